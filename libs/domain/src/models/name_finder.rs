//! Finds many names among the inputs of a version, which may be thousands.

use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;

/// Building the index costs about as much as this many searches of the entire list.
const SEARCHES_MAX: usize = 32;

/// Finds exact names in a list of distinct ones. It allocates only for a long list whose names are looked up
/// out of order.
pub struct NameFinder<'a, T> {
    items: &'a [T],
    name_of: fn(&T) -> &str,
    /// The position after the last match, which is tried first.
    next: Cell<usize>,
    /// Number of linear searches so far.
    searches: Cell<usize>,
    index: OnceCell<BTreeMap<&'a str, usize>>,
}

impl<'a, T> NameFinder<'a, T> {
    pub fn new(items: &'a [T], name_of: fn(&T) -> &str) -> Self {
        Self { items, name_of, next: Cell::new(0), searches: Cell::new(0), index: OnceCell::new() }
    }

    pub fn position(&self, name: &str) -> Option<usize> {
        let items = self.items;
        let name_of = self.name_of;
        let next = self.next.get();
        let index = if items.get(next).is_some_and(|item| name_of(item) == name) {
            next
        } else if items.len() <= SEARCHES_MAX || self.searches.get() < SEARCHES_MAX {
            self.searches.set(self.searches.get() + 1);
            items.iter().position(|item| name_of(item) == name)?
        } else {
            *self.index.get_or_init(|| items.iter().map(name_of).zip(0..).collect()).get(name)?
        };
        self.next.set(index + 1);
        Some(index)
    }

    pub fn get(&self, name: &str) -> Option<&'a T> {
        self.items.get(self.position(name)?)
    }

    pub fn contains(&self, name: &str) -> bool {
        self.position(name).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_found_in_any_order_and_need_no_index_in_their_own() {
        let names: Vec<String> = (0..100).map(|number| format!("n{number}")).collect();
        let finder = NameFinder::new(&names, String::as_str);
        assert!(names.iter().enumerate().all(|(index, name)| finder.position(name) == Some(index)));
        assert!(finder.index.get().is_none());
        assert!(names.iter().enumerate().rev().all(|(index, name)| finder.position(name) == Some(index)));
        assert!(finder.index.get().is_some() && !finder.contains("n100"));
    }
}
