//! Finds the plan of a past run that the state does not have any more, because the rollout was started again
//! or forgotten. The first event of the run contains the plan.

use std::future::Future;
use std::io;

use starling_domain::rollouts::RolloutSpec;
use starling_domain::{Event, EventClass, LogIndex, RolloutEvent, RolloutName};
use starling_raft::cluster_node::EventReader;
use starling_raft::log::history::HistoryRecord;

/// Most events that are read at once.
const PAGE: usize = 4_096;
/// Number of log entries that are searched first, going back from the event. Most runs began not long before.
/// Each further stretch is [`TIMES_LONGER`] times as long as the previous one.
const ENTRIES_FIRST: u64 = 10_000;
const TIMES_LONGER: u64 = 8;

pub(crate) trait AuditHistory: Sync {
    /// Returns some events in order, beginning at a log index; empty if there are no more.
    fn page(&self, from: LogIndex) -> impl Future<Output = io::Result<Vec<HistoryRecord>>> + Send;
}

impl AuditHistory for EventReader {
    async fn page(&self, from: LogIndex) -> io::Result<Vec<HistoryRecord>> {
        self.read_class(EventClass::Audit, from, PAGE).await
    }
}

/// Returns the plan of the run that was active at this log entry; `None` if the history does not go back that
/// far.
pub(super) async fn past_plan(
    history: &impl AuditHistory,
    name: &RolloutName,
    at: LogIndex,
) -> io::Result<Option<RolloutSpec>> {
    let (mut end, mut entries) = (at.get(), ENTRIES_FIRST);
    while end > 0 {
        let start = end.saturating_sub(entries);
        if let Some(plan) = newest_plan(history, name, start, end).await? {
            return Ok(Some(plan));
        }
        (end, entries) = (start, entries.saturating_mul(TIMES_LONGER));
    }
    Ok(None)
}

/// Returns the plan of the last run that began at or after `start` and before `end`.
async fn newest_plan(
    history: &impl AuditHistory,
    name: &RolloutName,
    start: u64,
    end: u64,
) -> io::Result<Option<RolloutSpec>> {
    let (mut from, mut newest) = (start, None);
    while from < end {
        let page = history.page(LogIndex::new(from)).await?;
        let Some(last) = page.last().map(|record| record.log_index.get()) else { break };
        for record in page.into_iter().take_while(|record| record.log_index.get() < end) {
            if let Event::Rollout(RolloutEvent::RolloutStarted { name: begun, spec, .. }) = record.event
                && begun == *name
            {
                newest = Some(*spec);
            }
        }
        from = last + 1;
    }
    Ok(newest)
}
