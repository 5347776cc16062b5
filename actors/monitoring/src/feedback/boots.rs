//! Determines which decisions this node can have made, and which are too old to be rewarded.
//!
//! A decision is identified by its boot, which is the time from one start of the node to the next, and by its sequence
//! number within that boot. A mark records how many decisions a boot had made at a given log time (the clock of the
//! Raft log), so marks tell the approximate age of any decision. The horizon is the maximum age of a decision that can
//! be rewarded.

use std::collections::BTreeMap;
use std::time::Duration;

use starling_domain::LogTime;
use starling_domain::decision::DecisionNumber;

use super::records::{StoredBoot, StoredBoots};

/// After a crash, the node may have made up to this many decisions since the last mark.
pub const DECISIONS_AFTER_MARK_MAX: u64 = 1 << 22;
const MARKS_PER_HORIZON: u32 = 64;
/// A sequence number that covers all decisions of a boot, and to which 1 can still be added.
const LAST_SEQUENCE: u64 = u64::MAX - 1;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct BootRecord {
    started: Option<LogTime>,
    /// Number of decisions until the last mark.
    decided: u64,
    /// The node shut down cleanly, so `decided` is exact.
    has_ended: bool,
    /// Log time, and the number of decisions until then. Both increase.
    marks: Vec<(LogTime, u64)>,
}

/// Whether a decision can be rewarded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Age {
    /// The decision may be rewarded.
    Young,
    /// The decision is too old, for this reason.
    Late(String),
    /// The decision was never made, for this reason.
    Never(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Boots {
    /// The oldest boot whose rewards are known.
    first: u32,
    current: u32,
    pub(super) horizon: Duration,
    boots: BTreeMap<u32, BootRecord>,
    /// The first boot whose deltas list the decisions that were rewarded. Earlier releases sent only the sums.
    named_since: u32,
    /// Nodes periodically count the requests of each experiment arm. Since this boot, each count has also written a
    /// mark to the reward journal on disk, separate from `BootRecord::marks`. Earlier releases did not.
    marked_since: u32,
}

impl Boots {
    /// Begins the boot with number `current`. `stored` is `None` at the first start with feedback.
    pub(super) fn open(current: u32, horizon: Duration, stored: Option<StoredBoots>) -> Self {
        let stored = stored.unwrap_or_else(|| StoredBoots { first: current, ..StoredBoots::default() });
        // 0 means that no boot has stored the field yet.
        let [named_since, marked_since] =
            [stored.named_since, stored.marked_since].map(|since| if since == 0 { current } else { since });
        let records = stored
            .boots
            .into_iter()
            .map(|boot_record| (boot_record.boot, BootRecord::from(boot_record)))
            .collect();
        let mut boots =
            Self { first: stored.first, current, horizon, boots: records, named_since, marked_since };
        boots.boots.entry(current).or_default().has_ended = false;
        boots
    }

    pub(super) fn stored(&self) -> StoredBoots {
        let boots = self.boots.iter().map(|(boot, boot_record)| StoredBoot {
            boot: *boot,
            decided: boot_record.decided,
            has_ended: boot_record.has_ended,
            mark_times: boot_record.marks.iter().map(|(time, _)| time.as_micros()).collect(),
            mark_sequences: boot_record.marks.iter().map(|(_, sequence)| *sequence).collect(),
            started: boot_record.started.map(LogTime::as_micros),
        });
        StoredBoots {
            first: self.first,
            boots: boots.collect(),
            named_since: self.named_since,
            marked_since: self.marked_since,
        }
    }

    /// From now on, treats all decisions of earlier boots as too old to be rewarded.
    pub(super) fn give_up_earlier_boots(&mut self) {
        self.first = self.current;
    }

    /// Returns the last decision that may have been rewarded without being listed in a delta.
    pub fn last_unlisted_decision(&self) -> DecisionNumber {
        DecisionNumber { boot: self.named_since.saturating_sub(1), sequence: u64::MAX }
    }

    /// Whether the decision is from an earlier boot that wrote a mark for all requests that it counted. If no mark in
    /// the reward journal covers such a decision, its request was never counted.
    pub fn has_all_marks_for(&self, decision: DecisionNumber) -> bool {
        (self.marked_since..self.current).contains(&decision.boot)
    }

    /// Records that this boot has made `decided` decisions by now. Returns true if the new state should be
    /// written to disk.
    pub fn mark(&mut self, now: LogTime, decided: u64) -> bool {
        let mark_interval_micros = (self.horizon / MARKS_PER_HORIZON).as_micros() as u64;
        // Right after a restart, the node may still be catching up with the Raft log, so that `now` lies in the past.
        // Marks must never go back in time.
        let now = self.newest_mark().map_or(now, |newest| newest.max(now));
        let boot_record = self.boots.entry(self.current).or_default();
        let is_first = boot_record.started.is_none();
        boot_record.started.get_or_insert(now);
        let has_changed = decided > boot_record.decided;
        boot_record.decided = boot_record.decided.max(decided);
        let is_due = boot_record.marks.last().is_none_or(|(last, marked_sequence)| {
            now.as_micros() >= last.as_micros() + mark_interval_micros
                && boot_record.decided > *marked_sequence
        });
        if is_due {
            boot_record.marks.push((now, boot_record.decided));
        }
        is_first || has_changed
    }

    /// Called when this boot makes no more decisions.
    pub fn end(&mut self, now: LogTime, decided: u64) {
        self.mark(now, decided);
        self.boots.entry(self.current).or_default().has_ended = true;
    }

    /// Determines whether a decision may be rewarded. `decided` is the number of decisions in the current
    /// boot.
    pub fn age(&self, now: LogTime, decided: u64, decision: DecisionNumber) -> Age {
        let DecisionNumber { boot, sequence } = decision;
        if boot == 0 || sequence == 0 || boot > self.current {
            return Age::Never(format!("this node has started {} times, not {boot}", self.current));
        }
        if boot < self.first {
            return Age::Late(format!(
                "it was decided in start {boot} of its node, which keeps rewards since start {} only",
                self.first
            ));
        }
        let boot_record = self.boots.get(&boot);
        let highest_possible_sequence = match boot_record {
            _ if boot == self.current => decided,
            Some(boot_record) if boot_record.has_ended => boot_record.decided,
            Some(boot_record) => boot_record.decided.saturating_add(DECISIONS_AFTER_MARK_MAX),
            None => DECISIONS_AFTER_MARK_MAX,
        };
        if sequence > highest_possible_sequence {
            return Age::Never(format!("its node has not decided {sequence} times in its start {boot}"));
        }
        let last_expired = boot_record.and_then(|record| record.last_decision_by(self.cutoff(now)));
        if last_expired.is_some_and(|last| sequence <= last) {
            return Age::Late(too_late(self.horizon));
        }
        Age::Young
    }

    /// Returns the last decision of each boot that is too old by now, if there is one. Drops everything that
    /// is needed only for earlier decisions.
    pub fn forget(&mut self, now: LogTime) -> Vec<(u32, u64)> {
        let cutoff = self.cutoff(now);
        let mut forgotten = Vec::new();
        // If a boot started before the cutoff, all decisions of earlier boots are too old, so those boots are dropped.
        let started_long_ago =
            |boot_record: &BootRecord| boot_record.started.is_some_and(|started| started <= cutoff);
        let newest_old = self.boots.iter().rev().find(|(_, boot_record)| started_long_ago(boot_record));
        if let Some(first) = newest_old.map(|(boot, _)| *boot).filter(|boot| *boot > self.first) {
            self.first = first;
            let kept = self.boots.split_off(&first);
            let dropped = std::mem::replace(&mut self.boots, kept);
            forgotten.extend(dropped.into_keys().map(|boot| (boot, LAST_SEQUENCE)));
        }
        // In the remaining boots, only the decisions up to the last mark before the cutoff are too old.
        for (boot, boot_record) in &mut self.boots {
            let Some(last) = boot_record.last_decision_by(cutoff) else { continue };
            boot_record.marks.retain(|(_, marked_sequence)| *marked_sequence >= last);
            forgotten.push((*boot, last));
        }
        forgotten
    }

    fn newest_mark(&self) -> Option<LogTime> {
        self.boots.values().filter_map(|boot_record| boot_record.marks.last()).map(|(time, _)| *time).max()
    }

    /// Decisions that were made by this time are too old to be rewarded.
    fn cutoff(&self, now: LogTime) -> LogTime {
        let horizon = starling_timing::as_micros(self.horizon);
        LogTime::from_micros(now.as_micros().saturating_sub(horizon))
    }
}

impl BootRecord {
    /// Returns the last decision that is known to have been made by `cutoff`.
    fn last_decision_by(&self, cutoff: LogTime) -> Option<u64> {
        let (_, sequence) = self.marks.iter().rfind(|(time, _)| *time <= cutoff)?;
        Some(*sequence)
    }
}

impl From<StoredBoot> for BootRecord {
    fn from(stored: StoredBoot) -> Self {
        let times = stored.mark_times.into_iter().map(LogTime::from_micros);
        let marks = times.zip(stored.mark_sequences).collect();
        let started = stored.started.map(LogTime::from_micros);
        Self { started, decided: stored.decided, has_ended: stored.has_ended, marks }
    }
}

/// Reason for a decision that is older than the horizon.
pub(super) fn too_late(horizon: Duration) -> String {
    format!("it was decided more than {} ago (config key `feedback_horizon`)", format_age(horizon))
}

pub(super) fn format_age(duration: Duration) -> String {
    match duration.as_secs() {
        seconds if seconds >= 172_800 => format!("{} days", seconds / 86_400),
        seconds if seconds >= 7_200 => format!("{} hours", seconds / 3_600),
        seconds => format!("{seconds} seconds"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    fn number(boot: u32, sequence: u64) -> DecisionNumber {
        DecisionNumber { boot, sequence }
    }

    fn day(number: u64) -> LogTime {
        LogTime::from_micros(number * 86_400_000_000)
    }

    #[test]
    fn issued_decision_numbers_are_distinguished_from_those_never_issued() {
        let boots = Boots::open(
            3,
            30 * DAY,
            Some(StoredBoots { first: 1, boots: vec![], named_since: 1, marked_since: 0 }),
        );
        assert_eq!(boots.age(day(1), 10, number(3, 10)), Age::Young);
        assert!(matches!(boots.age(day(1), 10, number(3, 11)), Age::Never(_)));
        assert!(matches!(boots.age(day(1), 10, number(4, 1)), Age::Never(_)));
        assert!(matches!(boots.age(day(1), 10, number(0, 1)), Age::Never(_)));
        assert!(matches!(boots.age(day(1), 10, number(3, 0)), Age::Never(_)));
    }

    #[test]
    fn only_a_boot_that_crashed_may_have_decisions_after_its_last_mark() {
        let mut boots = Boots::open(1, 30 * DAY, None);
        boots.mark(day(1), 100);
        let crashed = Boots::open(2, 30 * DAY, Some(boots.stored()));
        assert_eq!(crashed.age(day(1), 0, number(1, 100 + DECISIONS_AFTER_MARK_MAX)), Age::Young);
        assert!(matches!(crashed.age(day(1), 0, number(1, 101 + DECISIONS_AFTER_MARK_MAX)), Age::Never(_)));
        boots.end(day(1), 120);
        let ended = Boots::open(2, 30 * DAY, Some(boots.stored()));
        assert_eq!(ended.age(day(1), 0, number(1, 120)), Age::Young);
        assert!(matches!(ended.age(day(1), 0, number(1, 121)), Age::Never(_)));
    }

    #[test]
    fn decisions_before_the_horizon_are_late_also_of_earlier_lives() {
        let mut boots = Boots::open(1, 30 * DAY, None);
        boots.mark(day(1), 100);
        boots.mark(day(10), 200);
        let mut boots = Boots::open(2, 30 * DAY, Some(boots.stored()));
        boots.mark(day(20), 50);
        assert_eq!(boots.age(day(30), 60, number(1, 1)), Age::Young);
        let late = boots.age(day(31), 60, number(1, 100));
        assert_eq!(
            late,
            Age::Late("it was decided more than 30 days ago (config key `feedback_horizon`)".into())
        );
        assert_eq!(boots.age(day(31), 60, number(1, 101)), Age::Young);
        assert!(matches!(boots.age(day(40), 60, number(1, 200)), Age::Late(_)));
        assert_eq!(boots.age(day(40), 60, number(2, 50)), Age::Young);
        assert_eq!(boots.forget(day(45)), [(1, 200)]);
        assert_eq!(boots.forget(day(50)), [(1, u64::MAX - 1), (2, 50)]);
        // The decisions that the first boot may have made after its last mark are too late as well.
        assert!(matches!(boots.age(day(50), 60, number(1, 201)), Age::Late(_)));
        assert_eq!(boots.age(day(50), 60, number(2, 51)), Age::Young);
    }

    #[test]
    fn a_decision_from_before_the_first_recorded_boot_is_late() {
        let boots = Boots::open(5, 30 * DAY, None);
        assert!(matches!(boots.age(day(1), 9, number(4, 1)), Age::Late(_)));
        assert_eq!(boots.age(day(1), 9, number(5, 9)), Age::Young);
    }

    #[test]
    fn marks_are_few() {
        let mut boots = Boots::open(1, 64 * DAY, None);
        for hour in 0..240 {
            boots.mark(LogTime::from_micros(hour * 3_600_000_000), hour.min(100));
        }
        assert_eq!(boots.boots[&1].marks.len(), 6);
    }

    #[test]
    fn marks_do_not_cover_the_boots_of_earlier_releases() {
        let legacy_boots = StoredBoots { first: 1, boots: vec![], named_since: 1, marked_since: 0 };
        let upgraded = Boots::open(3, DAY, Some(legacy_boots));
        let boots = Boots::open(4, DAY, Some(upgraded.stored()));
        let has_all_marks = |boot| boots.has_all_marks_for(DecisionNumber { boot, sequence: 1 });
        assert_eq!([2, 3, 4].map(has_all_marks), [false, true, false]);
    }
}
