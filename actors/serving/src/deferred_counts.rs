//! Defers counting and logging of requests until their predictions are committed. A stream job, which scores messages
//! from a broker such as Kafka, sends them again if its transaction fails. A group is the requests of one transaction.
//! Its items, which are counts or log entries, are held (buffered) until the commit.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_engine::InferError;

const GROUPS_MAX: usize = 256;
/// Groups with longer names are not held.
const NAME_BYTES_MAX: usize = 64;
/// Predictions are usually committed within this time, so an older group may be evicted.
const SETTLED_WITHIN: Duration = Duration::from_secs(10);
/// The longest time that a batch of a stream may take.
const FORGOTTEN_AFTER: Duration = Duration::from_hours(1);
/// Maximum number of names of dropped groups that are remembered.
const DROPPED_MAX: usize = 4_096;

/// Groups of items, with a size of at most `SIZE_MAX` together.
#[derive(Debug)]
pub(crate) struct DeferredCounts<T, const SIZE_MAX: u64>(Mutex<Groups<T>>);

/// Items of the group were dropped, so its predictions must not be committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GroupDropped;

impl From<GroupDropped> for InferError {
    fn from(_: GroupDropped) -> Self {
        Self::Unavailable(
            "the predictions of this group were dropped while they waited to be counted; send its requests again"
                .to_owned(),
        )
    }
}

#[derive(Debug)]
struct Groups<T> {
    held: BTreeMap<String, Group<T>>,
    /// Names of evicted groups, the oldest first.
    dropped: VecDeque<String>,
}

impl<T> Groups<T> {
    /// Drops the oldest group other than `kept`, if it is at least `age_min` old. Returns whether there was one.
    fn drop_oldest(&mut self, kept: &str, age_min: Duration, now: Instant) -> bool {
        let old = self
            .held
            .iter()
            .filter(|(name, group)| *name != kept && now.saturating_duration_since(group.started) >= age_min);
        let Some(oldest) = old.min_by_key(|(_, group)| group.started).map(|(name, _)| name.clone()) else {
            return false;
        };
        self.held.remove(&oldest);
        if self.dropped.len() >= DROPPED_MAX {
            self.dropped.pop_front();
        }
        self.dropped.push_back(oldest);
        true
    }

    fn check(&self, group: &str) -> Result<(), GroupDropped> {
        if self.dropped.iter().any(|name| name == group) { Err(GroupDropped) } else { Ok(()) }
    }
}

#[derive(Debug)]
struct Group<T> {
    started: Instant,
    size: u64,
    all: Vec<T>,
}

impl<T, const SIZE_MAX: u64> Default for DeferredCounts<T, SIZE_MAX> {
    fn default() -> Self {
        Self(Mutex::new(Groups { held: BTreeMap::new(), dropped: VecDeque::new() }))
    }
}

impl<T, const SIZE_MAX: u64> DeferredCounts<T, SIZE_MAX> {
    /// Holds an item for later. If the buffer is full, returns it to be counted now.
    pub(crate) fn hold(&self, group: &str, item: T, size: u64, now: Instant) -> Option<T> {
        let mut groups = self.0.lock();
        let is_new = !groups.held.contains_key(group);
        while is_new && groups.drop_oldest(group, FORGOTTEN_AFTER, now) {}
        if group.len() > NAME_BYTES_MAX {
            return Some(item);
        }
        let is_full = |groups: &BTreeMap<String, Group<T>>| {
            let held: u64 = groups.values().map(|group| group.size).sum();
            held.saturating_add(size) > SIZE_MAX || (is_new && groups.len() >= GROUPS_MAX)
        };
        while is_full(&groups.held) {
            // An old group is probably abandoned, because a failed transaction is retried under another group name.
            if !groups.drop_oldest(group, SETTLED_WITHIN, now) {
                return Some(item);
            }
        }
        match groups.held.get_mut(group) {
            Some(known) => {
                known.size += size;
                known.all.push(item);
            }
            None => drop(groups.held.insert(group.to_owned(), Group { started: now, size, all: vec![item] })),
        }
        None
    }

    /// Lets a late item share the fate of its group. Returns it if the group is not held, and was not evicted either.
    /// The size limit does not apply, because few such items follow each one that [`Self::hold`] has accepted.
    pub(crate) fn follow(&self, group: &str, item: T, size: u64) -> Option<T> {
        let mut groups = self.0.lock();
        let Some(known) = groups.held.get_mut(group) else {
            return groups.check(group).is_ok().then_some(item);
        };
        known.size += size;
        known.all.push(item);
        None
    }

    /// Fails if the group was evicted.
    pub(crate) fn check(&self, group: &str) -> Result<(), GroupDropped> {
        self.0.lock().check(group)
    }

    /// Removes the items of a group, to be counted now.
    pub(crate) fn take(&self, group: &str) -> Result<Vec<T>, GroupDropped> {
        let mut groups = self.0.lock();
        let held = groups.held.remove(group).map(|group| group.all).unwrap_or_default();
        groups.check(group).map(|()| held)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_item_waits_with_its_group_and_is_dropped_with_it() {
        let held = DeferredCounts::<&str, 10>::default();
        let started = Instant::now();
        held.hold("failed", "a", 1, started);
        held.hold("kept", "b", 1, started + FORGOTTEN_AFTER);
        assert_eq!([held.follow("failed", "late a", 1), held.follow("kept", "late b", 1)], [None, None]);
        assert_eq!(held.take("kept"), Ok(vec!["b", "late b"]));
        assert_eq!(held.follow("kept", "later b", 1), Some("later b"));
    }

    #[test]
    fn failed_groups_are_evicted_and_groups_that_may_be_kept_are_not() {
        let held = DeferredCounts::<&str, 10>::default();
        let started = Instant::now();
        assert_eq!(held.hold("failed", "a", 6, started), None);
        assert_eq!(
            held.hold("failed", "b", 5, started),
            Some("b"),
            "one group has more than there is room for"
        );
        let soon = started + Duration::from_secs(1);
        assert_eq!(held.hold("next", "c", 6, soon), Some("c"));
        let later = started + Duration::from_secs(10);
        assert_eq!(held.hold("next", "d", 6, later), None);
        assert_eq!(held.hold("next", "e", 4, later), None);
        assert_eq!(held.take("failed"), Err(GroupDropped));
        assert_eq!((held.take("next"), held.take("next")), (Ok(vec!["d", "e"]), Ok(Vec::new())));
    }

    #[test]
    fn a_group_that_has_lost_items_fails_even_if_it_gets_further_ones() {
        let held = DeferredCounts::<&str, 10>::default();
        let started = Instant::now();
        assert_eq!(held.hold("slow", "a", 1, started), None);
        assert_eq!(held.hold("other", "b", 1, started + Duration::from_mins(59)), None);
        assert_eq!(held.check("slow"), Ok(()));
        assert_eq!(held.hold("third", "c", 1, started + FORGOTTEN_AFTER), None);
        assert_eq!(held.hold("slow", "d", 1, started + FORGOTTEN_AFTER), None);
        assert_eq!((held.take("slow"), held.take("slow")), (Err(GroupDropped), Err(GroupDropped)));
        assert_eq!(held.take("other"), Ok(vec!["b"]));
    }

    #[test]
    fn only_the_latest_dropped_groups_are_remembered() {
        let held = DeferredCounts::<(), 1>::default();
        let started = Instant::now();
        for number in 0..=DROPPED_MAX as u32 + 1 {
            assert_eq!(held.hold(&number.to_string(), (), 1, started + SETTLED_WITHIN * number), None);
        }
        assert_eq!((held.check("0"), held.check("1")), (Ok(()), Err(GroupDropped)));
    }
}
