//! Lists the segments that have got worse, and then those that are worst compared with all rows of their version.

use jiff::Timestamp;
use maud::{Html, html};
use starling_proto::admin::{QualityGroup, QualityResponse};
use starling_resources::metric_names::find_metric;
use starling_statistics::quality::{Ideal, Metric};

use super::super::report::TimeAxis;
use super::decline::{self, Decline, History};
use super::{as_loss, cell, estimate, number, time, title};
use crate::formatting::{count, count_with_noun};
use crate::parts::{self, Tone, excerpt_note, state};
use crate::plot::{Plot, PlotLine};
use crate::table::{ColumnDef, HtmlTable, SortKey};
use crate::view::PageContext;

/// Maximum number of segments that get a plot.
const PLOTS_MAX: usize = 8;

struct Ranked<'a> {
    segment: &'a QualityGroup,
    /// Such as `country = DE v2`.
    name: String,
    metric: &'a str,
    /// The value of the metric over all rows of the segment's version.
    overall: f64,
    /// How much worse the segment is than its version; negative if it is better.
    excess_loss: f64,
    /// Whether the segment's whole confidence interval is worse than that of its version.
    is_clearly_worse: bool,
    history: History,
    decline: Option<Decline>,
    /// Start of the period in which the decline began.
    declined_at: Option<Timestamp>,
}

/// Sorts the segments that have declined over time first, and then those that are clearly worse than their version,
/// so that small, noisy segments do not push them out of the list.
fn rank<'a>(measured: &'a QualityResponse, metric: &'a str, axis: &TimeAxis) -> Vec<Ranked<'a>> {
    let ideal = find_metric(measured, metric).map_or(Ideal::Larger, Metric::ideal);
    let ranked = |segment: &'a QualityGroup| {
        let overall =
            estimate(measured.versions.iter().find(|group| group.version == segment.version)?, metric)?;
        let own = as_loss(ideal, estimate(segment, metric)?);
        let all = as_loss(ideal, overall);
        let history = decline::history(measured, segment, metric, axis);
        let decline = decline::find(&history, ideal);
        Some(Ranked {
            name: format!("{} = {} {}", segment.segment, segment.segment_value, segment.version),
            metric,
            decline,
            declined_at: decline.map(|decline| time(axis.periods[decline.since].0)),
            history,
            segment,
            overall: overall.value,
            excess_loss: own.value - all.value,
            is_clearly_worse: own.low > all.high,
        })
    };
    let mut ranked: Vec<Ranked<'a>> = measured.segments.iter().filter_map(ranked).collect();
    ranked.sort_by(|one, other| {
        let decline_size = |ranked: &Ranked<'_>| ranked.decline.map_or(0.0, |decline| decline.loss);
        decline_size(other)
            .total_cmp(&decline_size(one))
            .then(other.is_clearly_worse.cmp(&one.is_clearly_worse))
            .then(other.excess_loss.total_cmp(&one.excess_loss))
    });
    ranked
}

/// Plots the worst segments that have an estimate in several periods.
fn histories(ranked: &[Ranked<'_>], metric: &str, axis: &TimeAxis, view: &PageContext) -> Html {
    let plot = |Ranked { segment, history, declined_at, .. }: &Ranked<'_>| {
        let values: Vec<Option<f64>> =
            history.iter().map(|period| period.map(|(estimate, _)| estimate.value)).collect();
        let band: Vec<(f64, f64)> = history
            .iter()
            .map(|period| period.map_or((f64::NAN, f64::NAN), |(it, _)| (it.low, it.high)))
            .collect();
        let name = format!("{} = {}", segment.segment, segment.segment_value);
        // An unlabeled marker at the start of the period in which the decline began.
        let changes = Vec::from_iter(declined_at.map(|at| (at, "")));
        let plot = Plot {
            title: &name,
            alt_text: &format!("{} over time where {name}", title(metric)),
            from: axis.first_point,
            step: axis.step,
            lines: &[PlotLine { name: &segment.version, class: "new", values: &values, band: &band }],
            unit: "",
            is_from_zero: false,
            limit: None,
            changes: &changes,
        };
        let multiplier = 1.0;
        plot.show_within(&super::value_range(metric, multiplier), view)
    };
    let drawn = Vec::from_iter(ranked.iter().filter(|ranked| ranked.history.iter().flatten().count() > 1));
    html! {
        @if !drawn.is_empty() { div.plots.after { @for ranked in drawn.iter().take(PLOTS_MAX) { (plot(ranked)) } } }
        (excerpt_note(PLOTS_MAX, drawn.len(), "segments as plots", &html! { a href="#segments" { "The table has the others." } }))
    }
}

fn segment_cell(ranked: &Ranked<'_>, view: &PageContext) -> Html {
    let Ranked { segment, metric, is_clearly_worse, decline, declined_at, .. } = ranked;
    html! {
        span.long { (segment.segment) " = " (segment.segment_value) }
        @if *is_clearly_worse { " " (state(Tone::Waits, "worse")) }
        @if let Some((Decline { before, after, .. }, since)) = decline.zip(*declined_at) {
            br;
            (state(Tone::Waits, "got worse")) " "
            span.interval {
                "from " (number(metric, before)) " to " (number(metric, after)) " since " (view.time(since))
            }
        }
    }
}

fn column<'a>(
    title: &'static str,
    class: &'static str,
    cell: fn(&Ranked<'a>, &PageContext) -> Option<Html>,
) -> ColumnDef<Ranked<'a>> {
    ColumnDef { title, class, key: |_| SortKey::Nothing, cell }
}

pub(super) fn show(measured: &QualityResponse, metric: &str, axis: &TimeAxis, view: &PageContext) -> Html {
    let ranked = rank(measured, metric, axis);
    let unknown = measured.segments.len() - ranked.len();
    let columns = [
        column("Segment", "", |row, view| Some(segment_cell(row, view))),
        column("Version", "", |row, _| Some(parts::name(&row.segment.version))),
        column("Estimate", "", |row, _| Some(cell(row.segment, row.metric))),
        column("Whole version", "num wide", |row, _| Some(html! { (number(row.metric, row.overall)) })),
        column("Labeled rows", "num wide", |row, _| Some(html! { (count(row.segment.labeled)) })),
    ];
    let table: HtmlTable<'_, Ranked<'_>> =
        HtmlTable { kind: "segment", columns: &columns, name: |row| &row.name };

    html! {
        @if !measured.segments.is_empty() {
            section #segments {
                header { h2 { (title(metric)) ": worst segments first" } }
                @if !ranked.is_empty() { div.estimates { (table.list(&ranked, view)) } }
                (histories(&ranked, metric, axis, view))
                p.more.soft {
                    "Each segment is compared with all rows of its version. "
                    @if ranked.iter().any(|ranked| ranked.decline.is_some()) { "A segment got worse if its later periods are clearly worse than its earlier ones, including those of earlier versions. " }
                    @if ranked.iter().any(|ranked| ranked.is_clearly_worse) { "A segment is marked as worse if its interval and that of the whole version do not overlap. " }
                    @if unknown > 0 { "This metric is unknown for " (count_with_noun(unknown, "segment")) " with too few labels; a longer time range has more." }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::QualityMetric;

    use super::*;

    #[test]
    fn worse_depends_on_the_metric_and_noise_ranks_below_evidence() {
        for (metric, overall, expected) in [
            ("auc", 0.9, [("low", true), ("noisy", false), ("high", false)]),
            ("logLoss", 0.9, [("high", true), ("low", false), ("noisy", false)]),
            ("calibration", 1.0, [("high", true), ("low", true), ("noisy", false)]),
        ] {
            let group = |name: &str, value: f64, margin: f64| {
                let name = name.to_owned();
                let low = Some(value - margin);
                let high = Some(value + margin);
                let known = QualityMetric {
                    name: metric.to_owned(),
                    value: Some(value),
                    low,
                    high,
                    ..Default::default()
                };
                QualityGroup { segment_value: name, metrics: vec![known], ..QualityGroup::default() }
            };

            let segments = vec![
                group("noisy", 0.6, 0.5),
                group("low", 0.8, 0.01),
                group("high", 1.3, 0.01),
                QualityGroup::default(),
            ];

            let versions = vec![group("", overall, 0.01)];
            let measured = QualityResponse { versions, segments, ..QualityResponse::default() };
            let ranked = rank(
                &measured,
                metric,
                &TimeAxis::new(Vec::new(), starling_resources::periods::PeriodLength::parse("day").unwrap()),
            );
            let found = ranked.iter().map(|one| (one.segment.segment_value.as_str(), one.is_clearly_worse));
            assert_eq!(found.collect::<Vec<_>>(), expected, "{metric}");
        }
    }
}
