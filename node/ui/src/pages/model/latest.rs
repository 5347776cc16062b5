//! The main figures of a model or a version, as the leader has last measured them. Showing them reads nothing from the
//! inference log.

use maud::{Html, html};
use starling_proto::admin::{SignalValue, SignalsRequest};
use starling_resources::signals::Signal;
use starling_statistics::quality::Metric;
use strum::VariantArray;
use tonic::Status;

use super::quality::number;
use crate::admin_client::AdminApi;
use crate::formatting::{self, latency, percent};
use crate::usage::{Usage, estimate_note};

pub(super) async fn gather(api: &AdminApi, model: &str) -> Result<Vec<SignalValue>, Status> {
    Ok(api.signals(SignalsRequest { about: format!("model/{model}") }).await?.signals)
}

/// Leaves out what is unknown. `subject` is a model, or a version such as `churn v2`. Quality is that of `version`,
/// which is named in the same way.
pub(super) fn show(signals: &[SignalValue], subject: &str, version: &str) -> Html {
    let find = |name: &str, signal: &str| {
        signals.iter().find(|known| known.name == name && known.signal == signal && known.value.is_some())
    };
    let value = |signal: Signal| find(subject, signal.name())?.value;
    let known_metric = |metric: &Metric| Some((*metric, find(version, metric.name())?.value?));
    let quality =
        Metric::VARIANTS.iter().filter(|metric| **metric != Metric::Coverage).find_map(known_metric);
    let label = version.split_once(' ').map_or("", |(_, label)| label);
    let usage = Usage::from_signals(signals, subject);

    html! {
        dl.facts {
            @if let Some(rate) = value(Signal::RequestRate) { div { dt { "requests/s" } dd { (formatting::number(rate)) } } }
            @if let Some(share) = value(Signal::ErrorRatio) { div { dt { "error rate" } dd { (percent(share)) } } }
            @if let Some(seconds) = value(Signal::LatencyP99) { div { dt { "p99" } dd { (latency(seconds * 1e6)) } } }
            @if let Some((metric, value)) = quality {
                div { dt.long { (metric.title()) " of " (label) ", 7 days" } dd { (number(metric.name(), value)) } }
            }
            @if let Some(drift) = find(subject, Signal::Drift.name()) {
                div { dt { "drift" } dd.long { @if drift.value == Some(0.0) { "none" } @else { (drift.reason) } } }
            }
            @if let Some(cores) = usage.cell(Signal::VersionCpu) { div { dt { "CPU cores" } dd { (cores) } } }
            @if let Some(bytes) = usage.cell(Signal::VersionMemory) { div { dt { "memory" } dd { (bytes) } } }
        }
        (estimate_note([&usage]))
    }
}
