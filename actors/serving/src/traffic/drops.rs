//! Notices that a full table has left out counts, so that no decision rests on what remains. Pure.

use std::time::{Duration, Instant};

use starling_proto::peer::node_report::Dropped;

/// Drops count as continuing for this long after the last one.
const CONTINUE_FOR: Duration = Duration::from_secs(10);

/// What the full tables of all nodes have left out.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Drops {
    /// Stages that began at this log index or before lack requests or copies. 0 if there are none.
    pub through_index: u64,
    /// A table of any kind is still full.
    pub are_continuing: bool,
}

/// Cumulative numbers of what the tables of one node have left out.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct DropCounts {
    /// Requests and copies, which gates and alerts count.
    pub of_ledgers: u64,
    /// Units and draws, which only A/B tests count.
    pub of_tests: u64,
}

/// The last drop that this node has made or heard of.
#[derive(Debug, Default)]
pub(super) struct LastDrop {
    counts: DropCounts,
    through_index: u64,
    at: Option<Instant>,
}

impl LastDrop {
    /// Compares this node's counts with those of the last call, and returns the section of its report.
    pub(super) fn observe(&mut self, counts: DropCounts, index: u64, now: Instant) -> Option<Dropped> {
        let before = std::mem::replace(&mut self.counts, counts);
        if counts.of_ledgers > before.of_ledgers {
            (self.through_index, self.at) = (index, Some(now));
        } else if counts.of_tests > before.of_tests {
            self.at = Some(now);
        }
        let ago_ms = starling_timing::as_millis(now.saturating_duration_since(self.at?));
        Some(Dropped { through_index: self.through_index, ago_ms })
    }

    /// Takes over the section of a report that arrives `now`.
    pub(super) fn learn(&mut self, dropped: Dropped, now: Instant) {
        self.through_index = self.through_index.max(dropped.through_index);
        self.at = self.at.max(now.checked_sub(Duration::from_millis(dropped.ago_ms)));
    }

    pub(super) fn drops(&self, now: Instant) -> Drops {
        let are_continuing = self.at.is_some_and(|at| now.saturating_duration_since(at) < CONTINUE_FOR);
        Drops { through_index: self.through_index, are_continuing }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_learns_which_stages_lack_counts_and_whether_drops_continue() {
        let (mut node, mut leader, began) = (LastDrop::default(), LastDrop::default(), Instant::now());
        for (second, of_ledgers, of_tests, through_index, are_continuing) in [
            (1, 0, 0, 0, false),
            (2, 0, 5, 0, true),
            (20, 0, 5, 0, false),
            (21, 1, 5, 21, true),
            (40, 1, 5, 21, false),
        ] {
            let now = began + Duration::from_secs(second);
            if let Some(dropped) = node.observe(DropCounts { of_ledgers, of_tests }, second, now) {
                leader.learn(dropped, now);
            }
            assert_eq!(leader.drops(now), Drops { through_index, are_continuing }, "after {second} s");
        }
    }
}
