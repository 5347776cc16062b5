//! Shows the values of gates and guardrails over time, with their verdicts. A guardrail is a secondary metric that an
//! experiment must not make worse.

use std::borrow::Cow;

use jiff::{SignedDuration, Timestamp};
use maud::{Html, html};
use starling_api::rollout_text::{event, is_rate, number};
use starling_proto::admin::rollout_gate::Test;
use starling_proto::admin::{
    GateHistoryResponse, GatePoint, GateSeries, Rollout, RolloutGateReport, RolloutHappening, RolloutVerdict,
};
use tonic::Status;

use super::stable;
use crate::formatting::{count, moment, weight};
use crate::parts::{Tone, heading, state};
use crate::plot::{Plot, PlotLine};
use crate::view::PageContext;

/// Maximum number of values of a plot.
const VALUES_MAX: usize = 120;

pub(super) fn show(
    rollout: &Rollout,
    gates: &Result<GateHistoryResponse, Status>,
    events: &[RolloutHappening],
    view: &PageContext,
) -> Html {
    let (series, problem) = match gates {
        Ok(gates) => (gates.gates.as_slice(), gates.problem.as_str()),
        Err(status) => (&[][..], status.message()),
    };
    let gates_with_history = gates_with_history(&rollout.gates, series);
    html! {
        @if !gates_with_history.is_empty() || !problem.is_empty() {
            section {
                (heading("Rollout checks", &format!("starling rollout status {}", rollout.name)))
                div.plots {
                    @for (report, points) in &gates_with_history { (gate(report, points, stable(rollout), events, view)) }
                }
                @if !problem.is_empty() {
                    p.more.soft.long { "Earlier values may be missing: " (problem) }
                }
            }
        }
    }
}

type GateEvidence<'a> = (Cow<'a, RolloutGateReport>, &'a [GatePoint]);

/// Pairs each gate's report with its history. Gates with a history come first. Gates of earlier stages, and of a
/// rollout that is over, keep their last values.
fn gates_with_history<'a>(
    reports: &'a [RolloutGateReport],
    series: &'a [GateSeries],
) -> Vec<GateEvidence<'a>> {
    let is_same_gate = |report: &RolloutGateReport, series: &GateSeries| {
        (&report.gate, &report.guardrail, &report.version)
            == (&series.gate, &series.guardrail, &series.version)
    };
    let with_points = series.iter().map(|series| {
        let report = reports.iter().find(|report| is_same_gate(report, series));
        (report.map_or_else(|| Cow::Owned(last_seen(series)), Cow::Borrowed), series.points.as_slice())
    });
    let others = reports.iter().filter(|report| !series.iter().any(|series| is_same_gate(report, series)));
    with_points.chain(others.map(|report| (Cow::Borrowed(report), &[][..]))).collect()
}

/// Builds a report from the last point of a gate that has no current report.
fn last_seen(series: &GateSeries) -> RolloutGateReport {
    let last = series.points.last().copied().unwrap_or_default();
    RolloutGateReport {
        gate: series.gate.clone(),
        guardrail: series.guardrail.clone(),
        version: series.version.clone(),
        verdict: last.verdict,
        value: Some(last.value),
        lower: last.lower,
        upper: last.upper,
        ..RolloutGateReport::default()
    }
}

fn gate(
    report: &RolloutGateReport,
    points: &[GatePoint],
    stable: &str,
    events: &[RolloutHappening],
    view: &PageContext,
) -> Html {
    let unit = GateUnit::new(report);
    let title = title(report, stable);

    let (tone, word) = verdict(report.verdict());
    let comparison = if unit.higher_is_better { "at least" } else { "at most" };
    let limit = points
        .last()
        .map(|last| format!("{comparison} {}", unit.format_value(last.limit)))
        .unwrap_or_default();
    let drawing = Drawing { title: &title, unit, class: "new", limit: &limit };
    let value = report.value.map_or_else(|| "–".to_owned(), |value| unit.format_value(value));
    html! {
        div {
            @match plot(&drawing, points, events, view) {
                Some(plot) => { (plot) }
                None => { h3 { (title) } p { (value) } }
            }
            p.small.soft {
                @if let Some(tone) = tone { (state(tone, word)) } @else { (word) }
                @if let Some((lower, upper)) = report.lower.zip(report.upper) {
                    ", between " (unit.format_value(lower)) " and " (unit.format_value(upper))
                }
                @if report.samples > 0 || report.samples_needed > 0 {
                    ", " (count(report.samples)) " samples"
                    @if report.samples < report.samples_needed && tone != Some(Tone::Error) {
                        " (" (count(report.samples_needed)) " needed)"
                    }
                }
            }
        }
    }
}

fn verdict(verdict: RolloutVerdict) -> (Option<Tone>, &'static str) {
    match verdict {
        RolloutVerdict::Pass => (Some(Tone::Passes), "passes"),
        RolloutVerdict::Fail => (Some(Tone::Error), "fails"),
        RolloutVerdict::Inconclusive => (Some(Tone::Waits), "inconclusive"),
        RolloutVerdict::NotAsked => (None, "not checked in this stage"),
    }
}

fn title(report: &RolloutGateReport, stable: &str) -> String {
    let version = &report.version;
    if let Some(guardrail) = &report.guardrail {
        return format!("{}, {version} minus {stable}", guardrail.metric);
    }
    match report.gate.clone().and_then(|gate| gate.test) {
        Some(Test::ErrorRate(_)) => format!("Error rate of {version}"),
        Some(Test::ErrorRateDifference(_)) => format!("Error rate, {version} minus {stable}"),
        Some(Test::LatencyRatio(test)) => {
            format!("p{} of {version} against {stable}", weight(test.quantile_ppm).trim_end_matches('%'))
        }
        Some(Test::Agreement(_)) => format!("Agreement of {version} with {stable}"),
        Some(Test::RewardDifference(_)) => format!("Mean reward, {version} minus {stable}"),
        Some(Test::SimilarOutputs(_)) => format!("Outputs of {version} against {stable}"),
        Some(Test::Quality(test)) => {
            let metric = starling_api::rollout_text::gate_metric(&test);
            let metric = metric.as_ref().map_or("quality", |metric| metric.name());
            format!("Advantage of {version} over {stable} in {metric}")
        }
        None => format!("A check of {version}"),
    }
}

/// How a gate's values are displayed: multiplied by `factor`, and followed by `suffix`, such as `%`.
#[derive(Debug, Clone, Copy)]
pub(super) struct GateUnit {
    pub(super) factor: f64,
    pub(super) suffix: &'static str,
    /// Whether the value must be above its limit, and not below.
    pub(super) higher_is_better: bool,
    pub(super) is_from_zero: bool,
}

impl GateUnit {
    fn new(report: &RolloutGateReport) -> Self {
        let test = report.gate.clone().and_then(|gate| gate.test);
        let (factor, suffix) = match test {
            Some(Test::LatencyRatio(_)) => (1.0, "×"),
            _ if report.gate.as_ref().is_some_and(is_rate) => (100.0, "%"),
            _ => (1.0, ""),
        };
        let wants_less =
            matches!(test, Some(Test::ErrorRate(_) | Test::ErrorRateDifference(_) | Test::LatencyRatio(_)));
        let is_from_zero = matches!(test, Some(Test::ErrorRate(_)));
        Self { factor, suffix, higher_is_better: !wants_less, is_from_zero }
    }

    pub(super) fn format_value(self, value: f64) -> String {
        let value = value * self.factor;
        // Two decimals are enough, except for small numbers and for those that would become 100%.
        let rounded = (value * 100.0).round() / 100.0;
        number(if value.abs() >= 1.0 && rounded != 100.0 { rounded } else { value }) + self.suffix
    }
}

/// How the points of a gate, or of one arm of an experiment, are plotted.
pub(super) struct Drawing<'a> {
    pub(super) title: &'a str,
    pub(super) unit: GateUnit,
    pub(super) class: &'static str,
    /// Label of the line at the limit.
    pub(super) limit: &'a str,
}

/// Renders nothing if there are fewer than two points.
pub(super) fn plot(
    &Drawing { title, unit, class, limit }: &Drawing<'_>,
    points: &[GatePoint],
    events: &[RolloutHappening],
    view: &PageContext,
) -> Option<Html> {
    let first = points.first()?;
    let last = points.last()?;
    let from = moment(first.unix_us)?;
    let until = moment(last.unix_us)?;
    let steps = points.len().min(VALUES_MAX) - 1;
    let step = until.duration_since(from).checked_div(i32::try_from(steps).ok()?);
    let step = step.filter(SignedDuration::is_positive)?;
    let visible = resample(points, steps);
    let values: Vec<Option<f64>> = visible.iter().map(|point| Some(point.value * unit.factor)).collect();
    let band: Vec<(f64, f64)> =
        clipped(&visible).into_iter().map(|(low, high)| (low * unit.factor, high * unit.factor)).collect();

    let changes: Vec<(Timestamp, String)> = events
        .iter()
        .filter(|entry| ["RolloutAdvanced", "RolloutHeld"].contains(&entry.kind.as_str()))
        .filter_map(|entry| Some((moment(entry.wall_time_us)?, event(entry))))
        .filter(|(at, _)| (from..=until).contains(at))
        .collect();

    let changes: Vec<(Timestamp, &str)> = changes.iter().map(|(at, what)| (*at, what.as_str())).collect();
    let alt_text =
        format!("{title} over time: now {}; the dotted line marks {limit}", unit.format_value(last.value));
    let plot = Plot {
        title,
        alt_text: &alt_text,
        from,
        step,
        lines: &[PlotLine { name: "", class, values: &values, band: &band }],
        unit: unit.suffix,
        is_from_zero: unit.is_from_zero,
        limit: Some((last.limit * unit.factor, limit)),
        changes: &changes,
    };
    Some(plot.show(view))
}

/// Resamples the points at even intervals, each with the newest value up to its time.
fn resample(points: &[GatePoint], steps: usize) -> Vec<GatePoint> {
    let (Some(first), Some(last)) = (points.first(), points.last()) else { return Vec::new() };
    let span = last.unix_us.saturating_sub(first.unix_us);
    let at = |step: usize| {
        let until = first.unix_us + span * step as u64 / steps.max(1) as u64;
        let first_newer = points.partition_point(|point| point.unix_us <= until);
        points.get(first_newer.saturating_sub(1)).copied().unwrap_or_default()
    };
    (0..=steps).map(at).collect()
}

/// Clips the confidence bounds. The first intervals are so wide that they would hide everything else, so the
/// values, the limit and the newest bounds determine the plot's range. An absent bound is the value itself.
fn clipped(points: &[GatePoint]) -> Vec<(f64, f64)> {
    let bounds = |point: &GatePoint| (point.lower.unwrap_or(point.value), point.upper.unwrap_or(point.value));
    let Some(last) = points.last() else { return Vec::new() };
    let (lower, upper) = bounds(last);
    let needed = points.iter().map(|point| point.value).chain([last.limit, lower, upper]);
    let (low, high) = needed.fold((f64::MAX, f64::MIN), |(low, high), one| (low.min(one), high.max(one)));
    let padding = (high - low) / 4.0;
    let low = low - padding;
    let high = high + padding;
    points.iter().map(bounds).map(|(lower, upper)| (lower.max(low), upper.min(high))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(unix_us: u64, value: f64, lower: f64, upper: f64) -> GatePoint {
        let lower = Some(lower);
        let upper = Some(upper);
        GatePoint { unix_us, value, lower, upper, limit: 1.0, ..GatePoint::default() }
    }

    #[test]
    fn points_are_spread_evenly_over_the_time() {
        let points = [10, 11, 12, 50].map(|at| point(at, at as f64, 0.0, 0.0));
        let values: Vec<f64> = resample(&points, 4).iter().map(|point| point.value).collect();
        assert_eq!(values, [10.0, 12.0, 12.0, 12.0, 50.0]);
        assert!(resample(&[], 4).is_empty());
    }

    #[test]
    fn first_bounds_do_not_hide_the_rest() {
        let points = [point(1, 0.5, -90.0, 90.0), point(2, 0.5, 0.2, 0.8)];
        assert_eq!(clipped(&points), [(0.0, 1.2), (0.2, 0.8)]);
        let without = GatePoint { value: 1.0, limit: 2.0, upper: Some(1.5), ..GatePoint::default() };
        assert_eq!(clipped(&[without]), [(1.0, 1.5)]);
    }
}
