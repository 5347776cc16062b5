//! Counts how long the inputs from upstream models have got only their defaults.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use starling_proto::peer::LookupReport;

/// For each input of one model, the rows that have got its default since one had a value.
#[derive(Debug, Default)]
pub(crate) struct DefaultStreaks(Mutex<BTreeMap<String, u64>>);

/// The name under which a model's streaks are reported. No lookup can have it.
pub fn streaks_name(model: &str) -> String {
    format!("model/{model}")
}

impl DefaultStreaks {
    /// `rows` of a request have got the default. `has_value` is true if another row had a value.
    pub(crate) fn count(&self, input: &str, rows: u64, has_value: bool) {
        let mut streaks = self.0.lock();
        if has_value {
            streaks.remove(input);
        } else {
            *streaks.entry(input.to_owned()).or_default() += rows;
        }
    }

    pub(crate) fn report(&self, model: &str) -> Option<LookupReport> {
        let default_streaks = Some(self.0.lock().clone()).filter(|streaks| !streaks.is_empty())?;
        Some(LookupReport { name: streaks_name(model), default_streaks, ..LookupReport::default() })
    }
}
