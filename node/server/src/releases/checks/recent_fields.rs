//! Asks all nodes which fields the recent requests of a model had.

use std::time::Duration;

use starling_proto::admin::SilentNode;
use starling_proto::peer::{FieldCounts, RecentFieldsRequest, RecentFieldsResponse};
use starling_raft::test_speedup::speedup;
use starling_serving::request_schema::recent_fields::RECENT_FIELDS_WINDOW;

use crate::error::{OperationError, Result};
use crate::node::RunningNode;
use crate::other_nodes::{OtherNode, query_all};

/// The time that the counts cover, for messages.
pub(crate) const WINDOW_TEXT: &str = "the last minute";

/// The sums of all nodes. Only successful requests count, so malformed ones cannot cause a change to be refused.
#[derive(Debug, Default)]
pub(crate) struct ClusterFieldCounts {
    /// Requests that follow the traffic split: the route's weights or a rollout chose their version.
    pub(super) drawn: FieldCounts,
    /// Requests that named their version, or for which a rule chose it.
    pub(super) directed: FieldCounts,
}

impl ClusterFieldCounts {
    pub(crate) fn requests(&self) -> u64 {
        self.drawn.requests + self.directed.requests
    }

    /// Number of requests that had the field, or a matrix with such a column.
    pub(crate) fn requests_with(&self, field: &str) -> u64 {
        with_field(&self.drawn, field) + with_field(&self.directed, field)
    }

    /// Like [`Self::requests_with`], for the requests that follow the traffic split.
    pub(super) fn routed_with(&self, field: &str) -> u64 {
        with_field(&self.drawn, field)
    }

    /// Number of requests that follow the traffic split and lacked the field.
    pub(super) fn routed_without(&self, field: &str) -> u64 {
        self.drawn.requests.saturating_sub(self.routed_with(field))
    }
}

fn with_field(counts: &FieldCounts, field: &str) -> u64 {
    counts.with_field.get(field).copied().unwrap_or(0)
}

/// Fails if a healthy node does not respond. A node that is down gets no requests, and is left out.
pub(crate) async fn gather(
    running: &RunningNode,
    model: &str,
    timeout: Duration,
) -> Result<ClusterFieldCounts> {
    let (sums, silent) = gather_available(running, model, timeout).await;
    let healthy = running.peers.health().borrow().healthy.clone();
    if let Some(node) = silent.iter().find(|node| healthy.iter().any(|id| id.get() == node.node_id)) {
        return Err(OperationError::Unavailable(format!(
            "node {} did not report which fields its recent requests had: {}; try again",
            node.node_id, node.why
        )));
    }
    Ok(sums)
}

/// Returns the sums of the nodes that respond in time, and a list of the nodes that did not.
pub(super) async fn gather_available(
    running: &RunningNode,
    model: &str,
    timeout: Duration,
) -> (ClusterFieldCounts, Vec<SilentNode>) {
    let within_ms = (RECENT_FIELDS_WINDOW / speedup().get()).as_millis() as u64;
    let request = RecentFieldsRequest { model: model.to_owned(), within_ms };
    let query = |mut other: OtherNode| {
        let request = request.clone();
        async move { other.recent_fields(request).await }
    };
    let (answers, silent) = query_all(running, timeout, own(running, &request), query).await;
    let mut sums = ClusterFieldCounts::default();
    for RecentFieldsResponse { drawn, directed } in answers {
        add(&mut sums.drawn, drawn.unwrap_or_default());
        add(&mut sums.directed, directed.unwrap_or_default());
    }
    (sums, silent)
}

fn add(sum: &mut FieldCounts, counts: FieldCounts) {
    sum.requests += counts.requests;
    for (field, count) in counts.with_field {
        *sum.with_field.entry(field).or_default() += count;
    }
}

pub(crate) fn own(running: &RunningNode, request: &RecentFieldsRequest) -> RecentFieldsResponse {
    running.inference.recent_fields(&request.model, Duration::from_millis(request.within_ms))
}
