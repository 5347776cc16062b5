//! A small cache for data that pages have read from the cluster.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;

use parking_lot::Mutex;

/// Holds at most `MAX` values. When it is full, a new key empties it. Callers check whether a value is still current.
pub(crate) struct BoundedCache<K, V, const MAX: usize>(Mutex<HashMap<K, V>>);

impl<K, V, const MAX: usize> Default for BoundedCache<K, V, MAX> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Hash + Eq, V: Clone, const MAX: usize> BoundedCache<K, V, MAX> {
    pub(super) fn get<Q: Hash + Eq + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.0.lock().get(key).cloned()
    }

    pub(super) fn insert(&self, key: K, value: V) {
        let mut known = self.0.lock();
        if known.len() >= MAX && !known.contains_key(&key) {
            known.clear();
        }
        known.insert(key, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_key_empties_a_full_cache() {
        let cache = BoundedCache::<char, u8, 2>::default();
        [('a', 1), ('b', 2), ('b', 3)].into_iter().for_each(|(key, value)| cache.insert(key, value));
        assert_eq!([cache.get(&'a'), cache.get(&'b')], [Some(1), Some(3)]);
        cache.insert('c', 4);
        assert_eq!([cache.get(&'a'), cache.get(&'c')], [None, Some(4)]);
    }
}
