//! Reads the event history in pages. A page may be short because its events are large, so only an empty page
//! marks the end.

use std::ops::Range;

use starling_domain::{EventClass, LogIndex, WallTime};
use starling_raft::cluster_node::{ClusterNode, EventReader};
use starling_raft::log::history::{HistoryRecord, OlderEvents};
use tonic::Status;

use crate::servers::node::RunningNode;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::servers) enum EventFilter {
    /// All events.
    All,
    /// Events that show who changed what, without the rewards that nodes report constantly.
    Audit,
}

/// Returns about `count` events from an index on, in order; None if there are no more. The next page begins
/// one index after the last event.
pub(in crate::servers) async fn page(
    running: &RunningNode,
    of: EventFilter,
    from: u64,
    count: usize,
) -> Result<Vec<HistoryRecord>, Status> {
    let cluster = running.cluster.read().await;
    let (events, from) = (reader(cluster.as_ref())?, LogIndex::new(from));
    let page = match of {
        EventFilter::All => events.read(from, count).await,
        EventFilter::Audit => events.read_class(EventClass::Audit, from, count).await,
    };
    page.map_err(|error| unreadable(&error))
}

/// Searches one file of audit events backwards, for about `count` that are wanted.
pub(super) async fn page_back(
    running: &RunningNode,
    within: Range<LogIndex>,
    count: usize,
    is_wanted: impl Fn(&HistoryRecord) -> bool + Send + 'static,
) -> Result<OlderEvents, Status> {
    let cluster = running.cluster.read().await;
    let page = reader(cluster.as_ref())?.read_back(EventClass::Audit, within, count, is_wanted).await;
    page.map_err(|error| unreadable(&error))
}

/// Returns an index before which all audit events up to this time stand.
pub(super) async fn index_after(running: &RunningNode, time: WallTime) -> Result<LogIndex, Status> {
    let cluster = running.cluster.read().await;
    Ok(reader(cluster.as_ref())?.index_after(EventClass::Audit, time))
}

fn reader(cluster: Option<&ClusterNode>) -> Result<EventReader, Status> {
    Ok(cluster.ok_or_else(|| Status::unavailable("this node is stopping"))?.events())
}

fn unreadable(error: &std::io::Error) -> Status {
    Status::internal(format!("the history cannot be read: {error}"))
}
