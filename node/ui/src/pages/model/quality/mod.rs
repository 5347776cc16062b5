//! `/ui/models/{model}/quality`: the metrics of each version, over time and by segment, from the admin call `Quality`.

mod classes;
mod curves;
mod decline;
mod over_time;
mod segments;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::extract::Path;
use http::HeaderMap;
use jiff::Timestamp;
use maud::{Html, html};
use starling_monitoring::quality::Quality;
use starling_monitoring::quality::response::label_summary;
use starling_proto::admin::{
    GetResourceRequest, Model, QualityGroup, QualityMetric, QualityRequest, QualityResponse,
};
use starling_resources::Kind;
use starling_resources::metric_names::named_metrics;
use starling_resources::periods::{Period, PeriodLength};
use starling_statistics::quality::{Ideal, Metric};
use tonic::{Code, Status};

use super::super::query;
use super::report::{self, TimeAxis, flag_value, short};
use super::{find, history, is_recorded};
use crate::admin_client::AdminApi;
use crate::background::CallProgress;
use crate::formatting::{count, count_with_noun};
use crate::frame::{Page, PageRequest};
use crate::layout;
use crate::parts::command;
use crate::view::PageContext;

const LAST_DEFAULT: Duration = Duration::from_hours(30 * 24);
const POINTS_MAX: usize = 2_000;
const COVERAGE: &str = Metric::Coverage.name();
/// With more classes, the label coverage of each is not listed.
const COVERED_CLASSES_MAX: usize = 5;

/// The result of the slow part of the page.
pub(crate) struct QualityPanel {
    measured: QualityResponse,
    /// Changes of the traffic split, the newest first, with their labels.
    changes: Vec<(Timestamp, String)>,
}

/// A time range of length `last` that ends at `until` (or now), divided into periods of length `every`.
#[derive(Debug, Clone)]
struct Range {
    last: Duration,
    until: Option<Timestamp>,
    every: PeriodLength,
    zone: String,
}

impl Range {
    fn usual(last: Duration, view: &PageContext) -> Self {
        Self {
            last,
            until: None,
            every: report::default_every(last),
            zone: report::zone_name(view).to_owned(),
        }
    }

    fn new(view: &PageContext) -> Result<Self, String> {
        let last = report::length(view, "last")?.unwrap_or(LAST_DEFAULT);
        Ok(Self { until: report::until(view)?, every: report::every(view, last)?, ..Self::usual(last, view) })
    }
}

/// Returns the revision of the model's `quality` settings; `None` if it has none.
async fn settings_revision(api: &AdminApi, model: &str) -> Option<u64> {
    let request = GetResourceRequest { kind: Quality::NAME.to_owned(), name: model.to_owned(), stale: true };
    api.get_resource(request).await.ok().map(|resource| resource.revision)
}

async fn gather(api: AdminApi, model: Model, range: Range) -> Result<QualityPanel, Status> {
    let (every_ms, calendar) = PeriodLength::to_wire(Some(range.every));
    let request = QualityRequest {
        model: model.name.clone(),
        last_ms: range.last.as_millis() as u64,
        until_unix_us: range.until.map_or(0, Timestamp::as_microsecond),
        every_ms,
        calendar,
        time_zone: range.zone,
        with_segment_periods: true,
        ..QualityRequest::default()
    };
    let mut measured = api.quality(request).await?;
    let changes = history::splits_since(&api, &model, time(measured.from_unix_us)).await;
    if let Err(status) = &changes {
        measured.notes.push(format!("changes of the traffic split are not marked: {}", status.message()));
    }
    Ok(QualityPanel { measured, changes: changes.unwrap_or_default() })
}

fn time(unix_us: i64) -> Timestamp {
    Timestamp::from_microsecond(unix_us).unwrap_or_default()
}

pub(super) fn title(metric: &str) -> &str {
    Metric::named(metric).map_or(metric, |known| known.title())
}

/// The values that a metric can have, multiplied by `scale`.
fn value_range(metric: &str, scale: f64) -> std::ops::RangeInclusive<f64> {
    match Metric::named(metric) {
        None | Some(Metric::Bias) => crate::plot::UNBOUNDED,
        Some(Metric::R2) => f64::NEG_INFINITY..=scale,
        Some(known) if known.is_share() => 0.0..=scale,
        Some(_) => 0.0..=f64::INFINITY,
    }
}

/// A value with the ends of its 95% interval.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Estimate {
    value: f64,
    low: f64,
    high: f64,
}

/// `None` if the metric is unknown for the group.
fn estimate(group: &QualityGroup, metric: &str) -> Option<Estimate> {
    let QualityMetric { value, low, high, .. } = group.metrics.iter().find(|known| known.name == metric)?;
    let value = value.filter(|value| value.is_finite())?;
    let [low, high] = [low, high].map(|end| end.filter(|end| end.is_finite()).unwrap_or(value));
    Some(Estimate { value, low, high })
}

/// Converts an estimate to a loss, so that a larger value is worse for every metric.
fn as_loss(ideal: Ideal, Estimate { value, low, high }: Estimate) -> Estimate {
    match ideal {
        Ideal::Smaller => Estimate { value, low, high },
        Ideal::Larger => Estimate { value: -value, low: -high, high: -low },
        // The loss is the distance from the ideal: `low` for the interval's nearest point, `high` for its farthest.
        Ideal::At(ideal) => Estimate {
            value: (value - ideal).abs(),
            low: (low - ideal).max(ideal - high).max(0.0),
            high: (high - ideal).max(ideal - low),
        },
    }
}

fn unknown_reason<'a>(group: &'a QualityGroup, metric: &str) -> Option<&'a str> {
    let known = group.metrics.iter().find(|known| known.name == metric)?;
    Some(known.unknown.as_str()).filter(|reason| !reason.is_empty())
}

pub(super) fn number(metric: &str, value: f64) -> String {
    match metric {
        COVERAGE | "mape" => format!("{:.1}%", value * 100.0),
        "mae" | "rmse" | "bias" => short(value, 4),
        _ if Metric::named(metric).is_none() => short(value, 4),
        _ => format!("{value:.3}"),
    }
}

/// The content of a table cell with a value and its interval.
fn cell(group: &QualityGroup, metric: &str) -> Html {
    html! {
        @match estimate(group, metric) {
            Some(Estimate { value, low, high }) => {
                (number(metric, value)) " "
                span.interval { (number(metric, low)) " to " (number(metric, high)) }
            }
            None => { span.soft title=[unknown_reason(group, metric)] { "–" } }
        }
    }
}

fn show(
    model: &str,
    range: &Result<Range, String>,
    found: &CallProgress<QualityPanel>,
    view: &PageContext,
) -> Html {
    let displayed_range = range.clone().unwrap_or_else(|_| Range::usual(LAST_DEFAULT, view));
    let periods = report::period_flags(displayed_range.until, displayed_range.every, &displayed_range.zone);
    let cli_command =
        format!("starling quality {model} --last {} {periods}", flag_value(displayed_range.last));

    let advice = |status: &Status| {
        html! {
            @match status.code() {
                Code::InvalidArgument | Code::FailedPrecondition => {
                    p { "Check the time range above, and the model's settings under " code { "quality" } ":" }
                    (command(&format!("starling get quality {model} -o yaml")))
                }
                Code::DeadlineExceeded | Code::ResourceExhausted => { p { "Choose a shorter time range above." } }
                _ => { p { "Check that this node can reach the labels and the inference log." } }
            }
        }
    };

    html! {
        (report::lead(model, "Model quality", Some(&cli_command), view))
        (report::range_picker(displayed_range.last, displayed_range.every, view))
        @match range {
            Err(problem) => { p.notice.after.long { "The time range cannot be used: " (problem) "." } }
            Ok(range) => (found.show(view, advice, |found| results(found, range.every, view))),
        }
    }
}

fn setup_instructions(model: &str, view: &PageContext) -> Html {
    html! {
        (report::lead(model, "Model quality", None, view))
        p { "Quality is not measured for this model yet. " (report::how_to_monitor()) " Then send labels as feedback." }
        p { "If the labels are in a table, use these settings, with the names of your own columns:" }
        pre.after {
            "spec:\n  capture: { retention: 180d }\n  passThrough: [customer_id]\n  quality:\n"
            "    labels: { from: s3://lake/outcomes/, column: churned, by: customer_id }\n"
            "    score: probabilities\n    segments: [country]"
        }
        div.after { (command("starling apply -f model.yaml")) }
    }
}

fn results(found: &QualityPanel, every: PeriodLength, view: &PageContext) -> Html {
    let measured = &found.measured;
    let range = Period { from_us: measured.from_unix_us, until_us: measured.until_unix_us };
    let periods = every.divide(range, &view.zone, POINTS_MAX).unwrap_or_default();
    let axis =
        &TimeAxis::new(periods.iter().map(|period| (period.from_us, period.until_us)).collect(), every);
    let (labeled, unlabeled): (Vec<QualityGroup>, Vec<QualityGroup>) =
        measured.versions.iter().cloned().partition(|group| group.labeled > 0);

    let is_known = |name: &&str| labeled.iter().any(|group| estimate(group, name).is_some());
    let metrics: Vec<&str> = named_metrics(measured).map(|(name, _)| name).filter(is_known).collect();
    let chosen = metrics.iter().find(|name| **name == view.parameter("metric"));
    let metric = chosen.or_else(|| metrics.first()).copied().unwrap_or(COVERAGE);
    let with_value = measured.periods.iter().filter(|group| estimate(group, metric).is_some());
    let has_trend = with_value.map(|group| group.from_unix_us).collect::<BTreeSet<_>>().len() > 1;

    html! {
        @if measured.versions.iter().all(|group| group.rows == 0) {
            p.notice.after {
                "There is nothing to measure yet. Choose a longer time range, or come back when the model has served requests."
            }
        } @else if metrics.iter().all(|name| *name == COVERAGE) && (!labeled.is_empty() || measured.notes.is_empty()) {
            p.notice.after {
                "There are too few labels to measure quality. Choose a longer time range, or check that labels arrive and that "
                code { "quality.labels" } " names their key."
            }
        }
        @if !labeled.is_empty() { (summary(&labeled, metric, &metrics, view)) }
        @for group in unlabeled.iter().filter(|group| group.rows > 0) {
            p.more.long { "None of the " (count(group.rows)) " predictions of " (group.version) " has a label." }
        }
        p.more.soft {
            "Predictions from " (view.time(time(measured.from_unix_us))) " to " (view.time(time(measured.until_unix_us))) "."
            @if !labeled.is_empty() { " Ranges and shaded bands are 95% confidence intervals." }
            @if !measured.positive.is_empty() { " The positive class is " span.long { (measured.positive) } "." }
            @if let Some(summary) = label_summary(measured, |count| count.to_string()) { " Labels: " (summary) "." }
        }
        (report::notes(&measured.notes))
        @if !labeled.is_empty() {
            @if has_trend { section { header { h2 { "Over time" } } (over_time::show(found, metric, axis, view)) } }
            (segments::show(measured, metric, axis, view))
            (classes::show(&labeled, view))
            section {
                header { h2 { "All metrics" } }
                (by_version(&labeled, &metrics))
            }
            @if !has_trend || measured.segments.is_empty() {
                p.after.soft {
                    @if !has_trend { "Plots appear once two periods have predictions with enough labels. " }
                    @if measured.segments.is_empty() {
                        "To see quality by segment, name fields such as a country under " code { "quality.segments" } " in the model's settings."
                    }
                }
            }
        }
    }
}

/// The chosen `metric` of each version.
fn summary(versions: &[QualityGroup], metric: &str, metrics: &[&str], view: &PageContext) -> Html {
    html! { section #summary {
        header {
            h2.long { (title(metric)) }
            (report::choice("Metric", "metric", metric, metrics.iter().map(|name| (*name, title(name))), view))
        }
        dl.facts { @for group in versions {
            @let known = estimate(group, metric);
            div {
                dt.long {
                    b { (group.version) } ": "
                    @if let Some(Estimate { low, high, .. }) = known { (number(metric, low)) " to " (number(metric, high)) ", " }
                    (count_with_noun(group.labeled as usize, "labeled row"))
                }
                dd { (known.map_or_else(|| "–".to_owned(), |known| number(metric, known.value))) }
            }
        } }
    } }
}

/// Says once for each reason which metrics it leaves unknown.
fn unknown_metrics(versions: &[QualityGroup]) -> Html {
    let mut by_reason: BTreeMap<&str, (BTreeSet<&str>, BTreeSet<&str>)> = BTreeMap::new();
    for group in versions {
        for metric in group.metrics.iter().filter(|metric| !metric.unknown.is_empty()) {
            let (titles, labels) = by_reason.entry(&metric.unknown).or_default();
            titles.insert(title(&metric.name));
            labels.insert(&group.version);
        }
    }

    let list = |names: BTreeSet<&str>| Vec::from_iter(names).join(", ");
    html! { @for (reason, (titles, labels)) in by_reason {
        p.more.soft.long { "No " (list(titles)) " for " (list(labels)) ": " (reason) "." }
    } }
}

fn by_version(versions: &[QualityGroup], metrics: &[&str]) -> Html {
    let covered = versions.iter().flat_map(|group| &group.coverage_by_class);
    let classes: BTreeSet<&str> = covered.map(|covered| covered.predicted.as_str()).collect();

    let class_coverage = |group: &QualityGroup, class: &str| {
        let covered =
            group.coverage_by_class.iter().find(|covered| covered.predicted == class && covered.rows > 0);
        covered.map_or_else(
            || "–".to_owned(),
            |covered| number(COVERAGE, covered.labeled as f64 / covered.rows as f64),
        )
    };

    html! {
        div.scroll tabindex="0" role="region" aria-label="Metrics by version" {
            table.estimates {
                thead { tr {
                    th scope="col" { "Metric" }
                    @for group in versions { th.long scope="col" { (group.version) } }
                } }
                tbody {
                    @for name in metrics {
                        tr { th scope="row" { (title(name)) } @for group in versions { td { (cell(group, name)) } } }
                    }
                    tr {
                        th scope="row" { "Labeled rows" }
                        @for group in versions { td { (count(group.labeled)) " " span.interval { "of " (count(group.rows)) } } }
                    }
                    @if versions.iter().any(|group| group.measured > 0 && group.measured != group.labeled) {
                        tr {
                            th scope="row" { "Measured rows" }
                            @for group in versions { td { (count(group.measured)) } }
                        }
                    }
                    @if classes.len() <= COVERED_CLASSES_MAX {
                        @for class in &classes {
                            tr {
                                th.long scope="row" { "Label coverage where " (class) " is predicted" }
                                @for group in versions { td { (class_coverage(group, class)) } }
                            }
                        }
                    }
                }
            }
        }
        (unknown_metrics(versions))
        @if versions.len() > 1 {
            p.more.soft {
                "The versions served different requests, so this table does not show which is better. "
                code { "starling quality MODEL VERSION VERSION" } " compares two of them "
                @if metrics.contains(&Metric::Ndcg.name()) { "on the traffic of a rollout." }
                @else { "on the same rows." }
            }
        }
    }
}

pub(crate) async fn page(page_request: PageRequest, Path(name): Path<String>, headers: HeaderMap) -> Page {
    let PageRequest { api, view } = &page_request;
    let model = find(api, &name).await?;
    let title = format!("Quality of {name}");
    let revision = settings_revision(api, &name).await;
    if revision.is_none() && !is_recorded(api, &name).await {
        return Ok(layout::page(view, &title, false, &setup_instructions(&name, view)));
    }
    let range = Range::new(view);
    let found = match &range {
        // A link from another site must not start a query of the inference log.
        Ok(range) if query::is_user_initiated(&headers) => {
            let key = format!("{name} {revision:?} {range:?}");
            api.leader.qualities.renew_on_reload(&key, &headers);
            api.leader.qualities.progress(key, gather(api.clone(), model, range.clone())).await
        }
        _ => CallProgress::NotStarted,
    };
    Ok(layout::page(view, &title, false, &show(&name, &range, &found, view)))
}
