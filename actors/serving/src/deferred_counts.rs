//! Requests that are counted and recorded only once it is certain that their answers are kept. The
//! transaction of a stream may fail, and then its messages are sent again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const GROUPS_MAX: usize = 256;
/// Groups with longer names are not held.
const NAME_BYTES_MAX: usize = 64;
/// Answers are kept within this time, unless their transaction has failed.
const SETTLED_WITHIN: Duration = Duration::from_secs(10);
/// After this time the client must have died before its answers were kept.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(600);

/// By the name of the group, `SIZE_MAX` together.
#[derive(Debug)]
pub(crate) struct DeferredCounts<T, const SIZE_MAX: u64>(Mutex<BTreeMap<String, Group<T>>>);

#[derive(Debug)]
struct Group<T> {
    began: Instant,
    size: u64,
    all: Vec<T>,
}

impl<T, const SIZE_MAX: u64> Default for DeferredCounts<T, SIZE_MAX> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T, const SIZE_MAX: u64> DeferredCounts<T, SIZE_MAX> {
    /// Holds an item for later. If there is no room, returns it to be counted now.
    pub(crate) fn hold(&self, group: &str, one: T, size: u64, now: Instant) -> Option<T> {
        let mut groups = self.0.lock();
        let is_new = !groups.contains_key(group);
        if is_new {
            groups.retain(|_, group| now.saturating_duration_since(group.began) < FORGOTTEN_AFTER);
        }
        if group.len() > NAME_BYTES_MAX {
            return Some(one);
        }
        let is_full = |groups: &BTreeMap<String, Group<T>>| {
            let held: u64 = groups.values().map(|group| group.size).sum();
            held.saturating_add(size) > SIZE_MAX || (is_new && groups.len() >= GROUPS_MAX)
        };
        while is_full(&groups) {
            // The messages of a failed transaction are sent again under another name, so the oldest such
            // group can go.
            let failed = groups.iter().filter(|(name, other)| {
                *name != group && now.saturating_duration_since(other.began) >= SETTLED_WITHIN
            });
            let Some(oldest) = failed.min_by_key(|(_, group)| group.began).map(|(name, _)| name.clone())
            else {
                return Some(one);
            };
            groups.remove(&oldest);
        }
        match groups.get_mut(group) {
            Some(known) => {
                known.size += size;
                known.all.push(one);
            }
            None => drop(groups.insert(group.to_owned(), Group { began: now, size, all: vec![one] })),
        }
        None
    }

    /// Removes the items of a group, to be counted now.
    pub(crate) fn take(&self, group: &str) -> Vec<T> {
        let mut groups = self.0.lock();
        groups.remove(group).map(|group| group.all).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_that_failed_make_room_and_those_that_may_be_kept_do_not() {
        let (held, begun) = (DeferredCounts::<&str, 10>::default(), Instant::now());
        assert_eq!(held.hold("failed", "a", 6, begun), None);
        assert_eq!(
            held.hold("failed", "b", 5, begun),
            Some("b"),
            "one group has more than there is room for"
        );
        let soon = begun + Duration::from_secs(1);
        assert_eq!(held.hold("next", "c", 6, soon), Some("c"));
        let later = begun + Duration::from_secs(10);
        assert_eq!(held.hold("next", "d", 6, later), None);
        assert_eq!(held.hold("next", "e", 4, later), None);
        assert_eq!(held.take("failed"), Vec::<&str>::new());
        assert_eq!((held.take("next"), held.take("next")), (vec!["d", "e"], Vec::new()));
    }
}
