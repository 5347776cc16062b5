//! Shows the CPU and memory of a model or a version.

use maud::{Html, html};
use starling_proto::admin::SignalValue;
use starling_resources::signals::Signal;
use starling_resources::signals::usage::{ESTIMATE_NOTE, format_usage};

use super::table::SortKey;

/// The known signals of usage of one subject.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Usage(Vec<SignalValue>);

impl Usage {
    /// `name` is that of a model, or such as `churn v2`.
    pub(crate) fn from_signals<'a>(signals: impl IntoIterator<Item = &'a SignalValue>, name: &str) -> Self {
        let names = [Signal::VersionCpu.name(), Signal::VersionMemory.name()];
        let is_own =
            |it: &&SignalValue| it.name == name && it.value.is_some() && names.contains(&it.signal.as_str());
        Self(signals.into_iter().filter(is_own).cloned().collect())
    }

    fn get(&self, signal: Signal) -> Option<&SignalValue> {
        self.0.iter().find(|known| known.signal == signal.name())
    }

    pub(crate) fn key(&self, signal: Signal) -> SortKey {
        SortKey::Number(self.get(signal).and_then(|known| known.value))
    }

    pub(crate) fn cell(&self, signal: Signal) -> Option<Html> {
        let known = self.get(signal)?;
        Some(html! { (format_usage(signal, known.value?, known.is_estimate)) })
    }
}

/// Explains the `~`, if one of the figures has it.
pub(crate) fn estimate_note<'a>(all: impl IntoIterator<Item = &'a Usage>) -> Html {
    let has_estimate = all.into_iter().flat_map(|usage| &usage.0).any(|known| known.is_estimate);
    html! { @if has_estimate { p.more.soft.small { (ESTIMATE_NOTE) "." } } }
}
