//! Requests, failures and latency of a model over time, with the limits of its alerts and the changes of its
//! route.

use jiff::{SignedDuration, Timestamp};
use maud::{Markup, html};
use starling_control::alerts::{condition_of, is_meant};
use starling_proto::admin::series_request::About;
use starling_proto::admin::series_response::Line as Series;
use starling_proto::admin::{Model, Resource, SeriesRequest, SeriesResponse};

use super::super::plot::{Line, Plot};
use super::super::span::Span;
use super::super::view::View;
use super::super::words::number;
use super::past::{Past, labelled};
use crate::route_words::weights;

/// Values of each line.
const POINTS: u32 = 60;
/// Versions that have a line.
const VERSIONS_MAX: usize = 4;
/// Changes that are marked.
const CHANGES_MAX: usize = 5;

pub(super) const RATE: &str = "requestRate";
pub(super) const ERRORS: &str = "errorRatio";
pub(super) const P50: &str = "latencyP50";
pub(super) const P99: &str = "latencyP99";

pub(super) fn question(model: &str, span: &Span) -> SeriesRequest {
    let about = Some(About::Model(model.to_owned()));
    SeriesRequest { about, span_s: span.seconds, points: POINTS, ..SeriesRequest::default() }
}

/// Address of the numbers of the plots.
pub(super) fn numbers(model: &str, span: &Span, view: &View) -> String {
    format!("{}?span={}", view.link(&["models", model, "numbers.csv"]), span.name)
}

/// A signal with the title and unit of its plot.
struct Drawn {
    title: &'static str,
    signal: &'static str,
    unit: &'static str,
    /// Turns a value of the signal into one of this unit.
    times: f64,
}

const DRAWN: [Drawn; 3] = [
    Drawn { title: "Requests per second", signal: RATE, unit: "", times: 1.0 },
    Drawn { title: "Failed", signal: ERRORS, unit: "%", times: 100.0 },
    Drawn { title: "Latency p99", signal: P99, unit: " ms", times: 1_000.0 },
];

/// The limit of an alert.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Limit {
    pub(super) signal: &'static str,
    pub(super) value: f64,
    /// Such as `alert above 1%`.
    pub(super) words: String,
}

impl Limit {
    /// `None` if the alert has no limit, or watches other models.
    pub(super) fn of(alert: &Resource, model: &str) -> Option<Self> {
        let condition = condition_of(&alert.document).ok()?;
        let is_meant = condition.only.as_ref().is_none_or(|only| is_meant(only, model));
        let (value, signal) = (condition.limit().filter(|_| is_meant)?, condition.signal.name());
        let words = condition.in_words();
        // The plot says which signal it is, and the alert's own page over which time it counts.
        let words = words.strip_prefix(signal)?.split(" over ").next()?;
        Some(Self { signal, value, words: format!("alert{words}") })
    }
}

/// The values of a line. A version is named by its label, all together by an empty text.
pub(super) fn values<'a>(series: &'a SeriesResponse, signal: &str, version: &str) -> &'a [f64] {
    let line = series.lines.iter().find(|line| line.signal == signal && line.version == version);
    line.map_or(&[], |line| line.values.as_slice())
}

/// A line of every plot.
struct Shown<'a> {
    name: &'a str,
    /// Its label; empty for all versions together.
    version: &'a str,
    class: &'static str,
}

/// The versions with the most requests, in order of age. If nobody was asked, all together.
fn shown(series: &SeriesResponse) -> Vec<Shown<'_>> {
    let requests = |line: &Series| line.values.iter().filter(|value| value.is_finite()).sum::<f64>();
    let rates = series.lines.iter().filter(|line| line.signal == RATE && !line.version.is_empty());
    let mut asked: Vec<(usize, &Series)> =
        rates.enumerate().filter(|(_, line)| requests(line) > 0.0).collect();
    asked.sort_by(|(_, one), (_, other)| requests(other).total_cmp(&requests(one)));
    asked.truncate(VERSIONS_MAX);
    asked.sort_by_key(|(age, _)| *age);
    if asked.is_empty() {
        return vec![Shown { name: "all", version: "", class: "new" }];
    }
    let younger = (0..asked.len()).rev();
    let shown = asked.iter().zip(younger).map(|((_, line), younger)| Shown {
        name: &line.version,
        version: &line.version,
        class: ["new", "old"].get(younger).copied().unwrap_or("other"),
    });
    shown.collect()
}

/// The changes of the weights within the plots, with their words.
fn changes(past: &Past, model: &Model, series: &SeriesResponse) -> Vec<(Timestamp, String)> {
    let steps = series.lines.first().map_or(0, |line| line.values.len()) as u64;
    let end_s = series.start_unix_s + series.step_s * steps.saturating_sub(1);
    let is_seen = |at: Timestamp| {
        u64::try_from(at.as_second()).is_ok_and(|at| (series.start_unix_s..=end_s).contains(&at))
    };
    let mut seen: Vec<_> = past.changes.iter().filter(|change| is_seen(change.at)).collect();
    // The words of changes within one step would cover each other. The newest change is the one that holds.
    seen.dedup_by(|older, newer| newer.at.as_second().abs_diff(older.at.as_second()) < series.step_s);
    let seen = seen.into_iter().take(CHANGES_MAX);
    let words = |ordinals: &[(u64, u32)]| labelled(ordinals, model).map(|labelled| weights(&labelled));
    seen.map(|change| (change.at, words(&change.weights).unwrap_or_default())).collect()
}

pub(super) fn show(
    series: &SeriesResponse,
    limits: &[Limit],
    past: &Past,
    model: &Model,
    view: &View,
) -> Markup {
    let (shown, changes) = (shown(series), changes(past, model, series));
    html! {
        div.plots { @for drawn in &DRAWN { (drawn.show(series, &shown, limits, &changes, view)) } }
    }
}

impl Drawn {
    fn show(
        &self,
        series: &SeriesResponse,
        shown: &[Shown<'_>],
        limits: &[Limit],
        changes: &[(Timestamp, String)],
        view: &View,
    ) -> Markup {
        let scaled = |value: &f64| value.is_finite().then_some(value * self.times);
        let scaled = |line: &Shown<'_>| -> Vec<Option<f64>> {
            values(series, self.signal, line.version).iter().map(scaled).collect()
        };
        let values: Vec<Vec<Option<f64>>> = shown.iter().map(scaled).collect();
        let newest = shown.iter().zip(&values).map(|(line, values)| {
            let newest = values.last().copied().flatten();
            let newest = newest.map_or_else(|| "–".to_owned(), |newest| number(newest) + self.unit);
            format!("{} {newest}", line.name)
        });
        let newest: Vec<String> = newest.collect();
        let lines = shown.iter().zip(&values);
        let lines: Vec<Line<'_>> = lines
            .map(|(line, values)| Line { name: line.name, class: line.class, values, band: &[] })
            .collect();
        let limits = limits.iter().filter(|limit| limit.signal == self.signal);
        let limit = limits.min_by(|one, other| one.value.total_cmp(&other.value));
        // The first plot has the words of the changes.
        let has_words = self.signal == RATE;
        let changes: Vec<(Timestamp, &str)> =
            changes.iter().map(|(at, words)| (*at, if has_words { words.as_str() } else { "" })).collect();
        let plot = Plot {
            title: self.title,
            sentence: &format!("{}, now {}", self.title, newest.join(", ")),
            from: Timestamp::from_second(series.start_unix_s as i64).unwrap_or(view.now),
            step: SignedDuration::from_secs(series.step_s as i64),
            lines: &lines,
            unit: self.unit,
            is_from_zero: true,
            limit: limit.map(|limit| (limit.value * self.times, limit.words.as_str())),
            changes: &changes,
        };
        plot.show(view)
    }
}

/// The numbers as a table, for other programs. What is not known is empty.
pub(super) fn csv(series: &SeriesResponse) -> String {
    let name = |line: &Series| format!("{} {}", line.signal, line.version).trim_end().to_owned();
    let names: Vec<String> = series.lines.iter().map(name).collect();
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
    #![allow(clippy::unwrap_used)]
    use starling_control::tokens::Role;
    use starling_proto::admin::Version;

    use super::super::past::Change;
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
    fn of_changes_within_one_step_the_newest_is_shown() {
        let version = |ordinal| Version { ordinal, label: format!("v{ordinal}"), ..Version::default() };
        let model = Model { versions: vec![version(4), version(5)], ..Model::default() };
        let at = |second| Timestamp::from_second(second).unwrap();
        let change = |second, ordinal| Change { at: at(second), weights: vec![(ordinal, 1_000_000)] };
        let past =
            Past { changes: vec![change(1_766_413_981, 4), change(1_766_413_980, 5)], ..Past::default() };
        assert_eq!(changes(&past, &model, &series()), [(at(1_766_413_981), "v4=100%".to_owned())]);
    }

    #[test]
    fn a_model_is_plotted_by_version_with_limits_and_changes() {
        let version =
            |ordinal, label: &str| Version { ordinal, label: label.to_owned(), ..Version::default() };
        let model = Model { versions: vec![version(4, "v4"), version(5, "<b>&\"")], ..Model::default() };
        let change = |second, weights| Change { at: Timestamp::from_second(second).unwrap(), weights };
        let past = Past {
            changes: vec![
                change(1_766_413_980, vec![(5, 1_000_000)]),
                change(1_766_000_000, vec![(4, 1_000_000)]),
            ],
            ..Past::default()
        };
        let limit = Limit { signal: ERRORS, value: 0.01, words: "alert above 1%".to_owned() };
        let view = View::of_test("/ui/models/eta", Role::Viewer);
        let shown = show(&series(), &[limit], &past, &model, &view).into_string();
        for part in [
            "aria-label=\"Requests per second, now v4 0, &lt;b&gt;&amp;&quot; 96.5\"",
            "aria-label=\"Failed, now v4 –, &lt;b&gt;&amp;&quot; 2.3%\"",
            "text-anchor=\"start\">&lt;b&gt;&amp;&quot;=100%</text>",
            "alert above 1%</text>",
        ] {
            assert!(shown.contains(part), "{part}: {shown}");
        }
        assert!(!shown.contains("<b>&") && !shown.contains("v3"), "{shown}");
        assert_eq!(shown.matches("<line class=\"event\"").count(), DRAWN.len(), "{shown}");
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
        let expected = Limit { signal: ERRORS, value: 0.01, words: "alert above 1%".to_owned() };
        assert_eq!(Limit::of(&errors, "eta-2"), Some(expected));
        assert_eq!(Limit::of(&errors, "fraud"), None);
        assert_eq!(Limit::of(&alert(r#"{"signal":"nodeDown"}"#), "eta"), None);
    }

    #[test]
    fn the_numbers_are_a_table() {
        let series = SeriesResponse { lines: series().lines.split_off(3), ..series() };
        let expected = "time,requestRate <b>&\",errorRatio <b>&\"\n\
            2025-12-22T14:32:00Z,0,\n2025-12-22T14:33:00Z,95,0.02\n2025-12-22T14:34:00Z,96.5,0.023\n";
        assert_eq!(csv(&series), expected);
    }
}
