//! Defers the stores' counts of unusable values and defaults. The rows of a stream may be filled together and then
//! one by one, and only the attempt that is used may count.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use starling_proto::peer::LookupReport;

use super::fetch::Task;
use super::{FeatureStore, ValueCounts};

/// For each input from an upstream model, the rows that have got its default since one had a value.
#[derive(Debug, Default)]
pub(crate) struct DefaultStreaks(Mutex<BTreeMap<String, u64>>);

/// The name under which a model's [`DefaultStreaks`] are reported. No lookup can have it.
pub fn streaks_name(model: &str) -> String {
    format!("model/{model}")
}

impl DefaultStreaks {
    pub(crate) fn report(&self, model: &str) -> Option<LookupReport> {
        let default_streaks = Some(self.0.lock().clone()).filter(|streaks| !streaks.is_empty())?;
        Some(LookupReport { name: streaks_name(model), default_streaks, ..LookupReport::default() })
    }
}

#[derive(Default)]
pub(crate) struct Tally<'a>(
    Vec<(&'a dyn FeatureStore, Count<'a>)>,
    Vec<(&'a DefaultStreaks, &'a str, Option<u64>)>,
);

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
        self.1.push((streaks, input, (!has_value).then_some(rows)));
    }

    fn add(&mut self, task: &'a Task<'_>, count: Count<'a>) {
        self.0.extend(task.store.as_deref().map(|store| (store, count)));
    }

    pub(crate) fn count(self) {
        for (streaks, input, defaulted_rows) in self.1 {
            match defaulted_rows {
                Some(rows) => *streaks.0.lock().entry(input.to_owned()).or_default() += rows,
                None => drop(streaks.0.lock().remove(input)),
            }
        }
        for (store, count) in self.0 {
            match count {
                Count::Values(counts) => store.count(counts),
                Count::Defaults { field, rows, has_value } => store.count_defaults(field, rows, has_value),
            }
        }
    }
}
