//! The time that a majority of the members agrees on. Data is deleted by its age only on a node whose own clock shows
//! that time.

use std::time::Duration;

use starling_domain::WallTime;
use tokio::time::Instant;

/// Clocks that differ by no more than this agree.
const TOLERANCE: Duration = Duration::from_mins(1);
/// A clock reading expires after this time.
const READING_TTL: Duration = Duration::from_secs(30);

/// A reading of a wall clock, in microseconds since 1970, and when this node learned of it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClockReading {
    unix_us: u64,
    at: Instant,
}

impl ClockReading {
    /// `None` for 0, which a node sends if it has no time to report.
    pub(super) fn new(unix_us: u64) -> Option<Self> {
        (unix_us > 0).then(|| Self { unix_us, at: Instant::now() })
    }

    /// The time on that clock by now; `None` if the reading is too old.
    pub(super) fn now(self) -> Option<u64> {
        let passed = self.at.elapsed();
        (passed <= READING_TTL).then(|| self.unix_us.saturating_add(passed.as_micros() as u64))
    }

    /// This node's time, if it agrees with the reading.
    pub(crate) fn confirm_own(self) -> Option<WallTime> {
        let own = own_clock();
        agree(own, self.now()?).then(|| WallTime::from_unix_micros(own))
    }
}

pub(super) fn own_clock() -> u64 {
    starling_timing::unix_micros()
}

fn agree(one: u64, other: u64) -> bool {
    Duration::from_micros(one.abs_diff(other)) <= TOLERANCE
}

/// The median of the clocks, if more than half of all `members` agree with it.
pub(super) fn agreed_time(mut clocks: Vec<u64>, members: usize) -> Option<u64> {
    clocks.sort_unstable();
    let median = *clocks.get(clocks.len() / 2)?;
    (2 * clocks.iter().filter(|clock| agree(**clock, median)).count() > members).then_some(median)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_a_majority_of_all_members() {
        const DAY: u64 = 86_400_000_000;
        for (clocks, members, expected) in [
            (vec![DAY], 1, Some(DAY)),
            (vec![60 * DAY, DAY, DAY + 5], 3, Some(DAY + 5)),
            (vec![DAY, 60 * DAY], 2, None),
            (vec![DAY, 30 * DAY, 60 * DAY], 3, None),
            (vec![60 * DAY], 3, None),
            (vec![], 3, None),
        ] {
            assert_eq!(agreed_time(clocks.clone(), members), expected, "{clocks:?}");
        }
    }

    #[test]
    fn a_node_trusts_its_clock_only_if_it_shows_the_agreed_time() {
        assert!(ClockReading::new(own_clock()).unwrap().confirm_own().is_some());
        assert!(ClockReading::new(own_clock() - 3_600_000_000).unwrap().confirm_own().is_none());
    }
}
