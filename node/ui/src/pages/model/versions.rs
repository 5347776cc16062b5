//! The versions of a model: who pushed them, where they are loaded, and their request metrics.

use maud::{Html, html};
use starling_proto::admin::{self, SeriesResponse, VersionAbsence};
use starling_resources::signals::Signal;
use starling_resources::units::format_bytes;

use super::history::{ModelHistory, PushEvent};
use super::plots::{AlertLimit, ERRORS, P50, P99, RATE, values};
use crate::formatting::{count_with_noun, latency, percent, weight};
use crate::parts::{self, Tone, state};
use crate::table::{ColumnDef, HtmlTable, SortKey};
use crate::usage::Usage;
use crate::view::PageContext;

/// Error rate above which a version counts as failing, unless an alert sets another limit.
const FAILS_ABOVE: f64 = 0.01;
/// Maximum number of nodes that are listed as missing a version.
const MISSING_DISPLAYED_MAX: usize = 3;

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct VersionRow {
    pub(super) model: String,
    pub(super) label: String,
    pub(super) pushed: Option<PushEvent>,
    /// Such as `ready`.
    pub(super) phase: String,
    pub(super) reason: String,
    pub(super) nodes: usize,
    /// Whether the version is unloaded until the next request.
    pub(super) is_idle: bool,
    /// Nodes that should have the version loaded, but do not.
    pub(super) missing_on: Vec<VersionAbsence>,
    /// Memory limit for each process that runs the version; 0 for no limit.
    pub(super) max_memory_bytes: u64,
    /// Share of the traffic, in millionths.
    pub(super) weight_ppm: u32,
    /// Error rate over the plotted time.
    pub(super) error_ratio: Option<f64>,
    /// Whether the error rate is above the limit.
    pub(super) is_failing: bool,
    pub(super) p50_micros: Option<f64>,
    pub(super) p99_micros: Option<f64>,
    pub(super) usage: Usage,
}

const TABLE: HtmlTable<'static, VersionRow> =
    HtmlTable { kind: "version", columns: &COLUMNS, name: |version| &version.label };

const COLUMNS: [ColumnDef<VersionRow>; 9] = [
    ColumnDef {
        title: "Version",
        class: "",
        key: |_| SortKey::Nothing,
        cell: |version, view| {
            let address = view.link(&["models", &version.model, "versions", &version.label]);
            Some(html! { a class=[parts::wrap_class(&version.label)] href=(address) { (version.label) } })
        },
    },
    ColumnDef {
        title: "Pushed",
        class: "",
        key: |_| SortKey::Nothing,
        cell: |version, view| {
            let push = version.pushed.as_ref()?;
            Some(
                html! { (view.time_with_zone(push.at)) " " span.soft.wide { "by " (parts::name(push.user())) } },
            )
        },
    },
    ColumnDef {
        title: "Loaded on",
        class: "wide",
        key: |version| SortKey::Number(Some(version.nodes as f64)),
        cell: |version, _| Some(version.loaded_on()),
    },
    ColumnDef {
        title: "Traffic",
        class: "num",
        key: |version| SortKey::Number(Some(f64::from(version.weight_ppm))),
        cell: |version, _| Some(html! { (weight(version.weight_ppm)) }),
    },
    ColumnDef {
        title: "Error rate",
        class: "num",
        key: |version| SortKey::Number(version.error_ratio),
        cell: |version, _| {
            let error_ratio = percent(version.error_ratio?);
            Some(if version.is_failing {
                html! { b.wrong { (error_ratio) } }
            } else {
                html! { (error_ratio) }
            })
        },
    },
    ColumnDef {
        title: "p50",
        class: "num wide",
        key: |version| SortKey::Number(version.p50_micros),
        cell: |version, _| version.p50_micros.map(|micros| html! { (latency(micros)) }),
    },
    ColumnDef {
        title: "p99",
        class: "num",
        key: |version| SortKey::Number(version.p99_micros),
        cell: |version, _| version.p99_micros.map(|micros| html! { (latency(micros)) }),
    },
    ColumnDef {
        title: "CPU cores",
        class: "num wide",
        key: |version| version.usage.key(Signal::VersionCpu),
        cell: |version, _| version.usage.cell(Signal::VersionCpu),
    },
    ColumnDef {
        title: "Memory",
        class: "num wide",
        key: |version| version.usage.key(Signal::VersionMemory),
        cell: |version, _| version.usage.cell(Signal::VersionMemory),
    },
];

impl VersionRow {
    fn loaded_on(&self) -> Html {
        match self.phase.as_str() {
            "retired" => return html! { span.soft { "retired" } },
            "failed" => {
                return html! { (state(Tone::Error, "cannot be loaded")) br; span.small.soft.long { (self.reason) } };
            }
            _ => {}
        }

        html! {
            @if self.is_idle {
                span.soft { "idle" } br;
                span.small.soft { "the next request loads it" }
            } @else if self.nodes == 0 && self.weight_ppm > 0 {
                (state(Tone::Error, "no node"))
            } @else {
                (count_with_noun(self.nodes, "node"))
            }
            @if self.max_memory_bytes > 0 {
                br;
                span.small.soft { "up to " (format_bytes(self.max_memory_bytes)) " a process" }
            }
            @for missing in self.missing_on.iter().take(MISSING_DISPLAYED_MAX) {
                br;
                span.small.soft.long {
                    "not on " (missing.node_id) ": "
                    @if missing.reason.is_empty() { "loading" } @else { (parts::message(&missing.reason)) }
                }
            }
            (parts::excerpt_note(MISSING_DISPLAYED_MAX, self.missing_on.len(), "nodes without it", &html! { "The version's page has all of them." }))
        }
    }
}

/// All versions, the newest first.
pub(super) fn version_rows(
    model: &admin::Model,
    past: &ModelHistory,
    series: &SeriesResponse,
    limits: &[AlertLimit],
    signals: &[admin::SignalValue],
) -> Vec<VersionRow> {
    let limit = error_limit(limits);
    let weights = model.route.as_ref().map_or(&[][..], |route| route.weights.as_slice());
    let version = |version: &admin::Version| {
        let label = version.label.clone();
        let newest_micros = |signal| {
            let seconds = values(series, signal, &label).iter().rfind(|seconds| seconds.is_finite());
            seconds.map(|seconds| seconds * 1e6)
        };
        let error_ratio = error_ratio(series, &label);
        VersionRow {
            model: model.name.clone(),
            pushed: past.pushes.get(&version.ordinal).cloned(),
            phase: version.phase.clone(),
            reason: version.reason.clone(),
            nodes: version.loaded_on.len(),
            is_idle: version.idle,
            missing_on: version.missing_on.clone(),
            max_memory_bytes: version.settings.unwrap_or_default().max_memory_bytes,
            weight_ppm: weights.iter().filter(|one| one.version == label).map(|one| one.weight_ppm).sum(),
            error_ratio,
            is_failing: error_ratio.is_some_and(|error_ratio| error_ratio > limit),
            p50_micros: newest_micros(P50),
            p99_micros: newest_micros(P99),
            usage: Usage::from_signals(signals, &format!("{} {label}", model.name)),
            label,
        }
    };
    model.versions.iter().rev().map(version).collect()
}

fn error_limit(limits: &[AlertLimit]) -> f64 {
    let limits = limits.iter().filter(|limit| limit.signal == ERRORS).map(|limit| limit.value);
    limits.reduce(f64::min).unwrap_or(FAILS_ABOVE)
}

/// Share of the requests that failed within the series. `None` if there were none.
fn error_ratio(series: &SeriesResponse, version: &str) -> Option<f64> {
    let rates = values(series, RATE, version);
    let ratios = values(series, ERRORS, version);
    let known = rates.iter().zip(ratios).filter(|(rate, ratio)| rate.is_finite() && ratio.is_finite());
    let mut requests = 0.0_f64;
    let mut errors = 0.0_f64;
    for (rate, ratio) in known {
        requests += rate;
        errors += rate * ratio;
    }
    (requests > 0.0).then_some(errors / requests)
}

pub(super) fn show(versions: &[VersionRow], view: &PageContext) -> Html {
    TABLE.list(versions, view)
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::series_response::Line;
    use starling_proto::admin::{Route, VersionSettings, WeightedVersion};
    use starling_resources::tokens::Role;

    use super::*;

    #[test]
    fn a_version_has_its_share_its_failures_and_its_nodes() {
        let line = |signal: &str, values: &[f64]| Line {
            signal: signal.to_owned(),
            version: "v5".to_owned(),
            values: values.to_vec(),
            ..Line::default()
        };
        let lines = vec![
            line(RATE, &[100.0, 300.0, 0.0]),
            line(ERRORS, &[0.0, 0.04, f64::NAN]),
            line(P99, &[0.009, 0.0098, f64::NAN]),
        ];

        let version = |ordinal, label: &str| admin::Version {
            ordinal,
            label: label.to_owned(),
            phase: "ready".to_owned(),
            loaded_on: vec![1001, 1002],
            settings: Some(VersionSettings { max_memory_bytes: 2 << 30, ..VersionSettings::default() }),
            ..admin::Version::default()
        };

        let weights = vec![WeightedVersion { version: "v5".to_owned(), weight_ppm: 1_000_000 }];
        let model = admin::Model {
            versions: vec![version(4, "v4"), version(5, "v5")],
            route: Some(Route { weights, ..Route::default() }),
            ..admin::Model::default()
        };
        let push = PushEvent { at: "2026-12-22T14:14:00Z".parse().unwrap(), by: "token:ci".to_owned() };
        let past = ModelHistory { pushes: [(5, push.clone())].into(), ..ModelHistory::default() };
        let series = SeriesResponse { lines, ..SeriesResponse::default() };
        let versions = version_rows(&model, &past, &series, &[], &[]);
        let v4 = &versions[1];
        let v5 = &versions[0];
        assert_eq!(
            (v5.error_ratio, v5.is_failing, v5.p99_micros, v5.p50_micros),
            (Some(0.03), true, Some(9_800.0), None)
        );
        assert_eq!((v5.pushed.as_ref(), v5.weight_ppm, v5.nodes), (Some(&push), 1_000_000, 2));
        assert_eq!((v4.label.as_str(), v4.weight_ppm, v4.error_ratio, v4.is_failing), ("v4", 0, None, false));
        assert!(v4.loaded_on().into_string().contains("up to 2GiB a process"));
    }

    #[test]
    fn three_hundred_versions_are_paginated_and_their_reasons_are_escaped() {
        let version = |number: usize| VersionRow {
            label: format!("v{number}"),
            phase: "failed".to_owned(),
            reason: "no such node <b>&\"".to_owned(),
            ..VersionRow::default()
        };
        let versions: Vec<VersionRow> = (0..300).map(version).collect();
        let html =
            show(&versions, &PageContext::for_test("/ui/models/eta?page=2", Role::Viewer)).into_string();
        assert_eq!(html.matches("<tr id=").count(), 50);
        assert!(html.contains("Page 2 of 6") && html.contains("no such node &lt;b&gt;&amp;&quot;"), "{html}");
    }
}
