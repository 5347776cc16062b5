//! Converts wall-clock times to *log time*, the cluster's monotonic clock, to discard a rollout's rewards in a window.
//! Events carry both clocks, so the events around a moment are used. Rewards are summed in time buckets (*slices*).

use std::ops::Range;
use std::time::Duration;

use starling_domain::{LogTime, Rollout};
use starling_proto::admin::DropRolloutLearningRequest;
use tonic::Status;

use super::super::lists;
use crate::caller::{Caller, find_rollout};
use crate::node::{Node, RunningNode};
use crate::servers::admin::events::pages::{EventFilter, page};

/// A moment on both clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Moment {
    wall_us: u64,
    log_us: u64,
}

/// The time window whose rewards will be discarded.
pub(super) struct Window {
    /// First moment in log time.
    pub(super) from: LogTime,
    /// Last moment in log time.
    pub(super) to: LogTime,
    /// The window by the wall clock, extended to whole slices and capped at the present.
    pub(super) forgotten_unix_us: Range<u64>,
}

impl Window {
    fn new(rollout: &Rollout, now: LogTime, request: &DropRolloutLearningRequest, log: [LogTime; 2]) -> Self {
        let [from, to] = log;
        // Converts the log time `target` to wall time, given that the log time `anchor` corresponds to `unix_us`.
        // Over such short spans, both clocks run at the same speed.
        let wall_time_at = |unix_us: u64, anchor: LogTime, target: LogTime| {
            let anchor = anchor.as_micros();
            let target = target.as_micros();
            if target >= anchor {
                unix_us.saturating_add(target - anchor)
            } else {
                unix_us.saturating_sub(anchor - target)
            }
        };
        let first = wall_time_at(request.from_unix_us, from, rollout.slice_around(from).start);
        let last = wall_time_at(request.to_unix_us, to, rollout.slice_around(to).end.min(now));
        Self { from, to, forgotten_unix_us: first..last.max(first) }
    }
}

/// Converts the requested window to log time, in whole slices.
pub(super) async fn for_window(
    node: &Node,
    caller: &Caller,
    request: &DropRolloutLearningRequest,
) -> Result<Window, Status> {
    if request.to_unix_us < request.from_unix_us {
        return Err(Status::invalid_argument("the window ends before it begins; swap --from and --to"));
    }
    let running = node.running()?;
    let applied = lists::state(running, false, caller.timeout).await?;
    let rollout = find_rollout(&applied.state, &request.name, &caller.models)?;
    let start =
        Moment { wall_us: rollout.started_wall.as_unix_micros(), log_us: rollout.started.as_micros() };
    let search = |wall_us| Search::new(start, rollout.started_at.get(), applied.index.get(), wall_us);
    let from = log_time(running, search(request.from_unix_us), caller.timeout).await?;
    let to = log_time(running, search(request.to_unix_us), caller.timeout).await?;
    Ok(Window::new(rollout, running.consensus.log_time_now(), request, [from, to]))
}

async fn log_time(running: &RunningNode, mut search: Search, timeout: Duration) -> Result<LogTime, Status> {
    while let Some(index) = search.next_read_index() {
        // Gaps in the history are ignored: the search then just uses events that are further from the moment.
        let page = page(running, EventFilter::All, index, 1, timeout).await?.records;
        search.learn(page.first().map(|record| {
            let wall_us = record.wall_time.as_unix_micros();
            let log_us = record.log_time.as_micros();
            (record.log_index.get(), Moment { wall_us, log_us })
        }));
    }
    Ok(LogTime::from_micros(search.log_us()))
}

/// Binary search over log indexes for the events on both sides of a moment. If the wall clock once jumped
/// back, the result is wrong by up to that jump.
struct Search {
    /// The moment to convert, in Unix microseconds.
    wall_us: u64,
    /// The closest event found so far that is not after the moment. Initially the rollout's start.
    before: Moment,
    /// The closest event found so far that is after the moment.
    after: Option<Moment>,
    /// Index of `before`, and the last index that may lie before the moment.
    indexes: (u64, u64),
}

impl Search {
    fn new(start: Moment, first_index: u64, last_index: u64, wall_us: u64) -> Self {
        Self { wall_us, before: start, after: None, indexes: (first_index, last_index) }
    }

    /// Index from which the next event has to be read; `None` if the search is complete.
    fn next_read_index(&self) -> Option<u64> {
        let (first, last) = self.indexes;
        (first < last).then(|| first + (last - first) / 2 + 1)
    }

    /// Narrows the search. `event` is the first event from `next_read_index` on, with its index, if there is one.
    fn learn(&mut self, event: Option<(u64, Moment)>) {
        let Some(wanted) = self.next_read_index() else { return };
        let (first, last) = self.indexes;
        match event.filter(|(index, _)| *index <= last) {
            Some((index, found)) if found.wall_us <= self.wall_us => {
                self.before = found;
                self.indexes = (index, last);
            }
            found => {
                self.after = found.map(|(_, found)| found).or(self.after);
                self.indexes = (first, wanted - 1);
            }
        }
    }

    /// Returns the log time of the moment. It is extrapolated from the preceding event, and capped at the following
    /// one. A moment before the rollout's start is extrapolated backwards from that start.
    fn log_us(&self) -> u64 {
        let Moment { wall_us, log_us } = self.before;
        if self.wall_us < wall_us {
            return log_us.saturating_sub(wall_us - self.wall_us);
        }
        let log_us = log_us.saturating_add(self.wall_us - wall_us);
        self.after.map_or(log_us, |after| log_us.min(after.log_us))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In this log, every seventh entry has an event, a second after the previous one. In half of each second
    /// the log time stands still, because there is no leader.
    fn first_event_from(index: u64) -> Option<(u64, Moment)> {
        let number = index.saturating_sub(10).div_ceil(7);
        let moment = Moment { wall_us: 1_000_000 * (number + 1), log_us: 500_000 * number + 500 };
        (number <= 1_000).then_some((10 + 7 * number, moment))
    }

    #[test]
    fn a_moment_is_found_between_the_events_around_it_in_a_few_reads() {
        let start = Moment { wall_us: 1_000_000, log_us: 500 };
        for (wall_us, log_us) in [
            (0, 0),
            (999_700, 200),
            (1_000_000, 500),
            (1_300_000, 300_500),
            (1_900_000, 500_500),
            (2_000_000, 500_500),
            (700_250_000, 349_750_500),
            (1_001_000_000, 500_000_500),
            (1_002_000_000, 501_000_500),
        ] {
            let mut search = Search::new(start, 10, 7_100, wall_us);
            let mut reads = 0;
            while let Some(index) = search.next_read_index() {
                search.learn(first_event_from(index));
                reads += 1;
            }
            assert_eq!(search.log_us(), log_us, "at {wall_us}");
            assert!(reads <= 13, "{reads} reads");
        }
    }
}
