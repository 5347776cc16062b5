//! Requests, failures and latency of a model over time, with the limits of its alerts and the changes of its
//! route.

use jiff::{SignedDuration, Timestamp};
use maud::{Html, html};
use starling_api::route_text::weights;
use starling_monitoring::alerts::{condition_of, matches_pattern};
use starling_proto::admin::series_request::About;
use starling_proto::admin::series_response::Line as Series;
use starling_proto::admin::{Model, Resource, SeriesRequest, SeriesResponse, VersionTraffic};
use starling_tensors::spreadsheet::marked;

use super::history::{ModelHistory, labelled};
use crate::formatting::{number, weight};
use crate::parts::excerpt_note;
use crate::plot::{COLOURS, Plot, PlotLine, colour};
use crate::span::TimeRange;
use crate::view::PageContext;

/// Number of points of each line.
const POINTS: u32 = 60;
/// Maximum number of versions that get a line.
const VERSIONS_MAX: usize = COLOURS.len();
/// Maximum number of traffic split changes that are marked.
const CHANGES_MAX: usize = 5;

pub(super) const RATE: &str = "requestRate";
pub(super) const ERRORS: &str = "errorRatio";
pub(super) const P50: &str = "latencyP50";
pub(super) const P99: &str = "latencyP99";

pub(super) fn series_request(model: &str, span: &TimeRange) -> SeriesRequest {
    let about = Some(About::Model(model.to_owned()));
    SeriesRequest { about, span_s: span.seconds, points: POINTS, ..SeriesRequest::default() }
}

/// The URL of the CSV file with the plotted values.
pub(super) fn csv_url(model: &str, span: &TimeRange, view: &PageContext) -> String {
    format!("{}?span={}", view.link(&["models", model, "numbers.csv"]), span.name)
}

/// A metric with the title and unit of its plot.
struct PlottedMetric {
    title: &'static str,
    signal: &'static str,
    unit: &'static str,
    /// Multiplier that converts the metric's values to `unit`.
    multiplier: f64,
}

const PLOTTED_METRICS: [PlottedMetric; 3] = [
    PlottedMetric { title: "Requests per second", signal: RATE, unit: "", multiplier: 1.0 },
    PlottedMetric { title: "Error rate", signal: ERRORS, unit: "%", multiplier: 100.0 },
    PlottedMetric { title: "Latency p99", signal: P99, unit: " ms", multiplier: 1_000.0 },
];

#[derive(Debug, Clone, PartialEq)]
pub(super) struct AlertLimit {
    pub(super) signal: &'static str,
    pub(super) value: f64,
    /// Such as `alert above 1%`.
    pub(super) limit_label: String,
}

impl AlertLimit {
    /// `None` if the alert has no limit, or watches other models.
    pub(super) fn new(alert: &Resource, model: &str) -> Option<Self> {
        let condition = condition_of(&alert.document).ok()?;
        let is_match = condition.only.as_ref().is_none_or(|only| matches_pattern(only, model));
        if !is_match {
            return None;
        }
        let value = condition.limit()?;
        let signal = condition.signal.name();
        Some(Self { signal, value, limit_label: format!("alert {}", condition.describe_limit()?) })
    }
}

/// The values of a line. `version` is a version's label, or empty for the total of all versions.
pub(super) fn values<'a>(series: &'a SeriesResponse, signal: &str, version: &str) -> &'a [f64] {
    let line = series.lines.iter().find(|line| line.signal == signal && line.version == version);
    line.map_or(&[], |line| line.values.as_slice())
}

/// A version that has a line in each of the plots.
struct PlottedVersion<'a> {
    name: &'a str,
    /// Its label; empty for all versions together.
    version: &'a str,
    class: &'static str,
}

/// The share of the requests that a version gets now, in millionths.
fn weight_of(model: &Model, version: &str) -> u32 {
    let weights = model.route.iter().flat_map(|route| &route.weights);
    weights.filter(|weighted| weighted.version == version).map(|weighted| weighted.weight_ppm).sum()
}

/// The versions that get traffic now and those with the most requests, in order of age. If there are none, returns
/// one line for the total of all versions.
fn visible_versions<'a>(series: &SeriesResponse, model: &'a Model) -> Vec<PlottedVersion<'a>> {
    let rank = |label: &str| {
        let requests = values(series, RATE, label).iter().filter(|value| value.is_finite()).sum::<f64>();
        (weight_of(model, label), requests)
    };
    let versions = model.versions.iter().map(|version| (rank(&version.label), version));
    let mut busiest: Vec<_> =
        versions.filter(|((weight, requests), _)| *weight > 0 || *requests > 0.0).collect();
    busiest.sort_by(|((ppm, requests), _), ((other_ppm, other_requests), _)| {
        other_ppm.cmp(ppm).then(other_requests.total_cmp(requests))
    });
    busiest.truncate(VERSIONS_MAX);
    busiest.sort_by_key(|(_, version)| version.ordinal);
    if busiest.is_empty() {
        return vec![PlottedVersion { name: "all", version: "", class: "new" }];
    }
    let visible = busiest.into_iter().enumerate().map(|(position, (_, version))| PlottedVersion {
        name: &version.label,
        version: &version.label,
        class: colour(position),
    });
    visible.collect()
}

/// Time of the newest change of the traffic split, if the last values of the plots count requests from before it.
fn changed_within_last_step(past: &ModelHistory, series: &SeriesResponse) -> Option<Timestamp> {
    let steps = series.lines.first()?.values.len() as u64;
    let last_step_s = series.start_unix_s + series.step_s * steps.saturating_sub(1);
    let at = past.changes.first()?.at;
    u64::try_from(at.as_second()).is_ok_and(|at| at > last_step_s).then_some(at)
}

/// The changes of the traffic split since the start of the plots, each with the new split as text.
fn changes(past: &ModelHistory, model: &Model, series: &SeriesResponse) -> Vec<(Timestamp, String)> {
    let is_in_range = |at: Timestamp| u64::try_from(at.as_second()).is_ok_and(|at| at >= series.start_unix_s);
    let mut marked: Vec<_> = past.changes.iter().filter(|change| is_in_range(change.at)).collect();
    // The labels of changes within one step would cover each other. The newest change is the one that holds.
    marked.dedup_by(|older, newer| newer.at.as_second().abs_diff(older.at.as_second()) < series.step_s);
    let marked = marked.into_iter().take(CHANGES_MAX);
    let split_label = |ordinals: &[(u64, u32)]| labelled(ordinals, model).map(|labelled| weights(&labelled));
    marked.map(|change| (change.at, split_label(&change.weights).unwrap_or_default())).collect()
}

/// `current_traffic` has the counts under the present route. Right after a change the legends show those, because the
/// last values of the lines still describe the split before it.
pub(super) fn show(
    series: &SeriesResponse,
    limits: &[AlertLimit],
    past: &ModelHistory,
    model: &Model,
    current_traffic: &[VersionTraffic],
    view: &PageContext,
) -> Html {
    let visible = visible_versions(series, model);
    let changes = changes(past, model, series);
    let is_active = |label: &str| {
        weight_of(model, label) > 0 || values(series, RATE, label).iter().any(|rate| *rate > 0.0)
    };
    let active = model.versions.iter().filter(|version| is_active(&version.label)).count();

    let changed_at = changed_within_last_step(past, series);
    let legend = |metric: &PlottedMetric| -> Vec<String> {
        let text = |line: &PlottedVersion<'_>| match changed_at {
            Some(_) => metric.since_change(line.version, model, current_traffic),
            None => metric.text(values(series, metric.signal, line.version).last().copied()),
        };
        visible.iter().map(text).collect()
    };

    html! {
        div.plots {
            @for metric in &PLOTTED_METRICS { (metric.show(series, &visible, &legend(metric), limits, &changes, view)) }
        }
        (excerpt_note(VERSIONS_MAX, active, "versions with traffic", &html! { a href="#versions" { "The table has the others." } }))
        @if let Some(at) = changed_at {
            p.more.soft {
                "The traffic split changed at " (view.exact_time(at))
                ". Until the lines catch up, the legends describe the traffic since then."
            }
        }
    }
}

impl PlottedMetric {
    fn text(&self, value: Option<f64>) -> String {
        let value = value.filter(|value| value.is_finite());
        value.map_or_else(|| "–".to_owned(), |value| number(value * self.multiplier) + self.unit)
    }

    /// The legend's text for the time since the traffic split changed. A request rate over a few seconds would be
    /// inexact, so the share of the traffic is shown instead.
    fn since_change(&self, version: &str, model: &Model, current_traffic: &[VersionTraffic]) -> String {
        let counted = current_traffic.iter().find(|counted| counted.version == version);
        match self.signal {
            RATE => format!("gets {}", weight(weight_of(model, version))),
            ERRORS => self.text(error_rate(counted)),
            _ => self
                .text(counted.map(|counted| counted.latency_p99_us / 1e6).filter(|seconds| *seconds > 0.0)),
        }
    }

    fn show(
        &self,
        series: &SeriesResponse,
        visible: &[PlottedVersion<'_>],
        legend: &[String],
        limits: &[AlertLimit],
        changes: &[(Timestamp, String)],
        view: &PageContext,
    ) -> Html {
        let in_unit = |value: &f64| value.is_finite().then_some(value * self.multiplier);
        let scaled = |line: &PlottedVersion<'_>| -> Vec<Option<f64>> {
            // A version whose requests are not plotted yet has no values, but the time axis needs all steps.
            let steps = series.lines.first().map_or(0, |first| first.values.len());
            let known = values(series, self.signal, line.version);
            (0..steps).map(|step| known.get(step).and_then(in_unit)).collect()
        };
        let values: Vec<Vec<Option<f64>>> = visible.iter().map(scaled).collect();

        let newest: Vec<String> =
            visible.iter().zip(legend).map(|(line, text)| format!("{} {text}", line.name)).collect();
        let lines = visible.iter().zip(&values);
        let lines: Vec<PlotLine<'_>> = lines
            .map(|(line, values)| PlotLine { name: line.name, class: line.class, values, band: &[] })
            .collect();
        let limits = limits.iter().filter(|limit| limit.signal == self.signal);
        let limit = limits.min_by(|one, other| one.value.total_cmp(&other.value));

        // The first plot has the labels of the changes.
        let has_labels = self.signal == RATE;
        let changes: Vec<(Timestamp, &str)> =
            changes.iter().map(|(at, label)| (*at, if has_labels { label.as_str() } else { "" })).collect();
        let plot = Plot {
            title: self.title,
            alt_text: &format!("{}, now {}", self.title, newest.join(", ")),
            from: Timestamp::from_second(series.start_unix_s as i64).unwrap_or(view.now),
            step: SignedDuration::from_secs(series.step_s as i64),
            lines: &lines,
            unit: self.unit,
            is_from_zero: true,
            limit: limit.map(|limit| (limit.value * self.multiplier, limit.limit_label.as_str())),
            changes: &changes,
        };
        plot.show_with_legend(legend, view)
    }
}

/// Failed requests among those that failed or succeeded, as `errorRatio` counts them. `None` if there were none.
pub(super) fn error_rate<'a>(traffic: impl IntoIterator<Item = &'a VersionTraffic>) -> Option<f64> {
    let mut errors = 0;
    let mut completed = 0;
    for counts in traffic {
        let rejected = counts.turned_away + counts.wrong_input + counts.declined;
        errors += counts.errors;
        completed += counts.requests.saturating_sub(rejected);
    }
    (completed > 0).then(|| errors as f64 / completed as f64)
}

/// Formats the series as CSV. Unknown values are empty.
pub(super) fn csv(series: &SeriesResponse) -> String {
    let name = |line: &Series| format!("{} {}", line.signal, line.version).trim_end().to_owned();
    let names: Vec<String> = series.lines.iter().map(|line| marked(&name(line)).into_owned()).collect();
    let mut csv = format!("time,{}\n", names.join(","));
    let steps = series.lines.iter().map(|line| line.values.len()).max().unwrap_or(0);
    for step in 0..steps {
        let at = series.start_unix_s + series.step_s * step as u64;
        let at = Timestamp::from_second(at as i64).map(|at| at.to_string()).unwrap_or_default();
        csv.push_str(&at);
        for line in &series.lines {
            csv.push(',');
            if let Some(value) = line.values.get(step).filter(|value| value.is_finite()) {
                csv.push_str(&value.to_string());
            }
        }
        csv.push('\n');
    }
    csv
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::{Route, Version, WeightedVersion};
    use starling_resources::tokens::Role;

    use super::super::history::RouteChange;
    use super::*;

    fn series() -> SeriesResponse {
        let line = |signal: &str, version: &str, values: &[f64]| Series {
            signal: signal.to_owned(),
            version: version.to_owned(),
            values: values.to_vec(),
            ..Series::default()
        };
        let lines = vec![
            line(RATE, "", &[93.0, 95.0, 96.5]),
            line(RATE, "v3", &[0.0, 0.0, 0.0]),
            line(RATE, "v4", &[93.0, 0.0, 0.0]),
            line(RATE, "<b>&\"", &[0.0, 95.0, 96.5]),
            line(ERRORS, "<b>&\"", &[f64::NAN, 0.02, 0.023]),
        ];
        SeriesResponse { start_unix_s: 1_766_413_920, step_s: 60, lines, missing: Vec::new() }
    }

    #[test]
    fn only_the_newest_change_within_one_step_is_plotted() {
        let version = |ordinal| Version { ordinal, label: format!("v{ordinal}"), ..Version::default() };
        let model = Model { versions: vec![version(4), version(5)], ..Model::default() };
        let at = |second| Timestamp::from_second(second).unwrap();
        let change = |second, ordinal| RouteChange {
            at: at(second),
            weights: vec![(ordinal, 1_000_000)],
            is_rollout_step: false,
        };
        let past = ModelHistory {
            changes: vec![change(1_766_413_981, 4), change(1_766_413_980, 5)],
            ..ModelHistory::default()
        };
        assert_eq!(changes(&past, &model, &series()), [(at(1_766_413_981), "v4=100%".to_owned())]);
    }

    #[test]
    fn a_model_is_plotted_by_version_with_limits_and_changes() {
        let version =
            |ordinal, label: &str| Version { ordinal, label: label.to_owned(), ..Version::default() };
        let model = Model { versions: vec![version(4, "v4"), version(5, "<b>&\"")], ..Model::default() };

        let change = |second, weights| RouteChange {
            at: Timestamp::from_second(second).unwrap(),
            weights,
            is_rollout_step: false,
        };
        let past = ModelHistory {
            changes: vec![
                change(1_766_413_980, vec![(5, 1_000_000)]),
                change(1_766_000_000, vec![(4, 1_000_000)]),
            ],
            ..ModelHistory::default()
        };

        let limit = AlertLimit { signal: ERRORS, value: 0.01, limit_label: "alert above 1%".to_owned() };
        let view = PageContext::for_test("/ui/models/eta", Role::Viewer);
        let visible = show(&series(), &[limit], &past, &model, &[], &view).into_string();
        for part in [
            "aria-label=\"Requests per second, now v4 0, &lt;b&gt;&amp;&quot; 96.5\"",
            "aria-label=\"Error rate, now v4 –, &lt;b&gt;&amp;&quot; 2.3%\"",
            "text-anchor=\"start\">&lt;b&gt;&amp;&quot;=100%</text>",
            "alert above 1%</text>",
        ] {
            assert!(visible.contains(part), "{part}: {visible}");
        }

        assert!(!visible.contains("<b>&") && !visible.contains("v3"), "{visible}");
        assert_eq!(visible.matches("<line class=\"event\"").count(), PLOTTED_METRICS.len(), "{visible}");
    }

    #[test]
    fn right_after_a_rollback_the_legends_describe_the_new_split() {
        let version =
            |ordinal, label: &str| Version { ordinal, label: label.to_owned(), ..Version::default() };
        let weights = vec![WeightedVersion { version: "v3".to_owned(), weight_ppm: 1_000_000 }];
        let model = Model {
            versions: vec![version(3, "v3"), version(4, "v4")],
            route: Some(Route { weights, ..Route::default() }),
            ..Model::default()
        };
        let at = Timestamp::from_second(1_766_414_110).unwrap();
        let changes = vec![RouteChange { at, weights: vec![(3, 1_000_000)], is_rollout_step: false }];
        let counted = VersionTraffic {
            version: "v3".to_owned(),
            requests: 60,
            errors: 1,
            wrong_input: 10,
            ..Default::default()
        };
        let past = ModelHistory { changes, ..ModelHistory::default() };
        let view = PageContext::for_test("/ui/models/eta", Role::Viewer);
        let visible = show(&series(), &[], &past, &model, &[counted], &view).into_string();
        for part in
            ["now v3 gets 100%, v4 gets 0%", "now v3 2.0%, v4 –", "path class=\"c0\"", "path class=\"c1\""]
        {
            assert!(visible.contains(part), "{part}: {visible}");
        }
    }

    #[test]
    fn an_alert_sets_a_limit_for_the_models_that_it_watches() {
        let alert = |when: &str| Resource {
            document: format!(
                r#"{{"apiVersion":"starling/v1","kind":"Alert","metadata":{{"name":"a"}},"spec":{{"when":{when}}}}}"#
            ),
            ..Resource::default()
        };
        let errors = alert(r#"{"signal":"errorRatio","above":"1%","over":"5m","only":"eta*"}"#);
        let expected = AlertLimit { signal: ERRORS, value: 0.01, limit_label: "alert above 1%".to_owned() };
        assert_eq!(AlertLimit::new(&errors, "eta-2"), Some(expected));
        assert_eq!(AlertLimit::new(&errors, "fraud"), None);
        assert_eq!(AlertLimit::new(&alert(r#"{"signal":"nodeDown"}"#), "eta"), None);
    }

    #[test]
    fn the_numbers_are_a_table() {
        let series = SeriesResponse { lines: series().lines.split_off(3), ..series() };
        let expected = "time,requestRate <b>&\",errorRatio <b>&\"\n\
            2025-12-22T14:32:00Z,0,\n2025-12-22T14:33:00Z,95,0.02\n2025-12-22T14:34:00Z,96.5,0.023\n";
        assert_eq!(csv(&series), expected);
    }
}
