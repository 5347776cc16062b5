//! Defers the stores' counts of unusable values and defaults. The rows of a stream may be filled together and then
//! one by one, and only the attempt that is used may count.

use super::fetch::Task;
use super::{FeatureStore, ValueCounts};
use crate::default_streaks::DefaultStreaks;

#[derive(Default)]
pub(crate) struct Tally<'a> {
    stores: Vec<(&'a dyn FeatureStore, Count<'a>)>,
    /// The arguments of [`DefaultStreaks::count`].
    upstream: Vec<(&'a DefaultStreaks, &'a str, u64, bool)>,
}

enum Count<'a> {
    Values(ValueCounts),
    Defaults { field: &'a str, rows: u64, has_value: bool },
}

impl<'a> Tally<'a> {
    pub(super) fn add_values(&mut self, task: &'a Task<'_>, counts: ValueCounts) {
        if counts != ValueCounts::default() {
            self.add(task, Count::Values(counts));
        }
    }

    /// `index` is the index of a field of the lookup. `has_value` is true if another row had a value for it.
    pub(super) fn add_defaults(&mut self, task: &'a Task<'_>, index: usize, rows: u64, has_value: bool) {
        self.add(task, Count::Defaults { field: &task.lookup.fields[index], rows, has_value });
    }

    pub(super) fn add_upstream(
        &mut self,
        streaks: &'a DefaultStreaks,
        input: &'a str,
        rows: u64,
        has_value: bool,
    ) {
        self.upstream.push((streaks, input, rows, has_value));
    }

    fn add(&mut self, task: &'a Task<'_>, count: Count<'a>) {
        self.stores.extend(task.store.as_deref().map(|store| (store, count)));
    }

    pub(crate) fn count(self) {
        for (streaks, input, rows, has_value) in self.upstream {
            streaks.count(input, rows, has_value);
        }
        for (store, count) in self.stores {
            match count {
                Count::Values(counts) => store.count(counts),
                Count::Defaults { field, rows, has_value } => store.count_defaults(field, rows, has_value),
            }
        }
    }
}
