//! Reads the event history in pages. A page may be short because its events are large, so only an empty page
//! marks the end.
//!
//! This node may still be fetching some events from its peers. A read of those waits for up to half of `timeout`, and
//! then fails. Events that no node has any more are *lost*: a page lists their ranges, which callers must report.

use std::ops::Range;
use std::time::Duration;

use starling_domain::{EventClass, LogIndex, WallTime};
use starling_raft::cluster_node::{ClusterNode, EventReader};
use starling_raft::log::history::{HistoryError, HistoryGap, HistoryPage, HistoryRecord, OlderEvents};
use tonic::Status;

use crate::node::RunningNode;

/// Kind of the entry that represents lost events in a stream of events. It has their last index, so a client
/// that continues after it does not get it again.
pub(crate) const HISTORY_LOST: &str = "HistoryLost";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::servers) enum EventFilter {
    /// All events.
    All,
    /// Events that show who changed what, without the rewards that nodes report constantly.
    Audit,
}

/// Returns about `count` events from an index on, in order. The next page begins one index after the last event.
pub(in crate::servers) async fn page(
    running: &RunningNode,
    filter: EventFilter,
    from: u64,
    count: usize,
    timeout: Duration,
) -> Result<HistoryPage, Status> {
    let class = (filter == EventFilter::Audit).then_some(EventClass::Audit);
    let page = reader(running).await?.read(class, LogIndex::new(from), count, timeout / 2).await;
    page.map_err(|error| unreadable(&error))
}

/// Searches one history file backwards, and returns about `count` audit events that `is_wanted` accepts.
pub(crate) async fn page_back(
    running: &RunningNode,
    within: Range<LogIndex>,
    count: usize,
    timeout: Duration,
    is_wanted: impl Fn(&HistoryRecord) -> bool + Send + 'static,
) -> Result<OlderEvents, Status> {
    let page =
        reader(running).await?.read_back(EventClass::Audit, within, count, timeout / 2, is_wanted).await;
    page.map_err(|error| unreadable(&error))
}

/// Returns a log index that follows all audit events up to this time.
pub(super) async fn index_after(running: &RunningNode, time: WallTime) -> Result<LogIndex, Status> {
    Ok(reader(running).await?.index_after(EventClass::Audit, time))
}

/// Returns an index before which all audit events are older than this time.
pub(crate) async fn index_before(running: &RunningNode, time: WallTime) -> Result<LogIndex, Status> {
    Ok(reader(running).await?.index_before(EventClass::Audit, time))
}

/// Describes a range of lost events.
pub(in crate::servers) fn lost_text(gap: &HistoryGap) -> String {
    format!("{gap} are lost, because no node has them any more")
}

/// The timestamp to show for a range of lost events: that of the first record after it, or else the current time.
pub(crate) fn lost_time_us(gap: &HistoryGap, records: &[HistoryRecord]) -> u64 {
    let later = records.iter().filter(|record| record.log_index.get() >= gap.last_index());
    let next = later.min_by_key(|record| record.log_index);
    next.map_or_else(starling_timing::unix_micros, |record| record.wall_time.as_unix_micros())
}

pub(crate) async fn reader(running: &RunningNode) -> Result<EventReader, Status> {
    from_cluster(running, ClusterNode::events).await
}

/// Gets a value from the cluster node. The lock is released at once, because shutdown needs it.
pub(crate) async fn from_cluster<T>(running: &RunningNode, get: fn(&ClusterNode) -> T) -> Result<T, Status> {
    let cluster = running.cluster.read().await;
    cluster.as_ref().map(get).ok_or_else(|| Status::unavailable("this node is stopping; try another one"))
}

pub(crate) fn unreadable(error: &HistoryError) -> Status {
    match error {
        HistoryError::Incomplete(_) => Status::unavailable(error.to_string()),
        HistoryError::Io(_) => Status::internal(error.to_string()),
    }
}
