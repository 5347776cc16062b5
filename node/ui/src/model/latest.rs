//! The quality and the drift that the leader has last measured. Showing them reads nothing from the inference log.

use maud::{Markup, html};
use starling_proto::admin::{SignalValue, SignalsRequest};

use super::super::admin_client::AdminApi;
use super::super::formatting::{count, percent};
use super::quality::{number, title};

const HEADLINE: [&str; 4] = ["auc", "accuracy", "mae", "r2"];

/// Fetches the model's current metrics (signals). Empty if they cannot be read.
pub(super) async fn gather(api: &AdminApi, model: &str) -> Vec<SignalValue> {
    let signals = api.signals(SignalsRequest { about: format!("model/{model}") }).await;
    signals.map(|answer| answer.signals).unwrap_or_default()
}

/// `only` is the label of a version; without it, all versions and the model's drift are shown.
pub(super) fn show(signals: &[SignalValue], model: &str, only: Option<&str>) -> Markup {
    let metric = |signal: &SignalValue| {
        let label = signal
            .name
            .strip_prefix(model)?
            .strip_prefix(' ')
            .filter(|label| only.is_none_or(|only| only == *label))?;
        let value = signal.value?;
        if signal.kind != "version" || !HEADLINE.contains(&signal.signal.as_str()) {
            return None;
        }
        Some((format!("{} of {label}, last 7 days", title(&signal.signal)), number(&signal.signal, value)))
    };
    let drift = |signal: &SignalValue| {
        if signal.signal != "drift" || only.is_some() {
            return None;
        }
        let share = signal.value?;
        Some((format!("of the columns have drifted in {} rows", count(signal.requests)), percent(share)))
    };
    let facts: Vec<(String, String)> =
        signals.iter().filter_map(metric).chain(signals.iter().filter_map(drift)).collect();
    html! { @if !facts.is_empty() { dl.facts { @for (words, value) in facts { div { dt.long { (words) } dd { (value) } } } } } }
}
