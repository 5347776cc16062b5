//! Plots a quality metric and the label coverage over time, with a line for each version.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use maud::{Markup, html};
use starling_proto::admin::{QualityGroup, QualityResponse};

use super::super::super::plot::{COLOURS, Plot, PlotLine, colour};
use super::super::super::view::PageContext;
use super::{COVERAGE, Estimate, QualityPanel, estimate, number, time, title};

/// Most changes of the traffic split that are marked.
const CHANGES_MAX: usize = 20;
const POINTS_MAX: i64 = 2_000;

/// Periods of equal length that cover the time range. The first and the last may reach beyond it.
struct Grid {
    start_us: i64,
    every_us: i64,
    periods: usize,
}

impl Grid {
    fn of(measured: &QualityResponse, every: Duration) -> Self {
        let (from, every_us) = (measured.from_unix_us, (every.as_micros() as i64).max(1));
        let whole =
            measured.periods.iter().find(|group| group.until_unix_us - group.from_unix_us == every_us);
        let start_us = from - whole.map_or(0, |group| (from - group.from_unix_us).rem_euclid(every_us));
        let periods = (measured.until_unix_us - start_us + every_us - 1) / every_us;
        Self { start_us, every_us, periods: periods.clamp(1, POINTS_MAX) as usize }
    }

    fn index(&self, group: &QualityGroup) -> Option<usize> {
        let middle = i64::midpoint(group.from_unix_us, group.until_unix_us);
        usize::try_from((middle - self.start_us) / self.every_us).ok().filter(|index| *index < self.periods)
    }

    /// A period is drawn at its middle.
    fn first_point(&self) -> Timestamp {
        time(self.start_us + self.every_us / 2)
    }
}

pub(super) fn show(found: &QualityPanel, metric: &str, every: Duration, view: &PageContext) -> Markup {
    let (measured, grid) = (&found.measured, Grid::of(&found.measured, every));
    let newest = |version: &QualityGroup| {
        let periods =
            measured.periods.iter().filter(|group| group.version == version.version && group.rows > 0);
        periods.map(|group| group.from_unix_us).max()
    };
    let mut versions: Vec<&QualityGroup> = measured.versions.iter().collect();
    versions.sort_by_cached_key(|version| newest(version));
    let hidden = versions.len().saturating_sub(COLOURS.len());
    let versions = &versions[hidden..];
    let within = time(measured.from_unix_us)..=time(measured.until_unix_us);
    let mut changes: Vec<(Timestamp, &str)> = found
        .changes
        .iter()
        .filter(|(at, _)| within.contains(at))
        .map(|(at, words)| (*at, words.as_str()))
        .collect();
    // The marks of a rollout's steps would cover each other. The newest change within a period is the one that holds.
    changes.dedup_by(|older, newer| newer.0.as_microsecond() - older.0.as_microsecond() < grid.every_us / 2);
    changes.truncate(CHANGES_MAX);
    let known = measured.periods.iter().filter(|group| estimate(group, metric).is_some());
    let known: BTreeSet<i64> = known.map(|group| group.from_unix_us).collect();
    html! {
        div.plots.large.trends {
            (plot(measured, versions, metric, &grid, &changes, view))
            @if metric != COVERAGE { (plot(measured, versions, COVERAGE, &grid, &changes, view)) }
        }
        p.more.soft {
            @if known.is_empty() { "No period has enough labels for this metric; choose a longer one under “One point per”. " }
            @else if known.len() == 1 { "Only one period has enough labels. For a new model, choose a shorter time range. " }
            @else { "The legend shows the last period. A period with too few labels leaves a gap. " }
            @if !changes.is_empty() { "Dotted lines mark changes of the traffic split. " }
            @if hidden > 0 { "Only the " (versions.len()) " versions that served most recently are drawn." }
        }
    }
}

fn plot(
    measured: &QualityResponse,
    versions: &[&QualityGroup],
    metric: &str,
    grid: &Grid,
    changes: &[(Timestamp, &str)],
    view: &PageContext,
) -> Markup {
    let (unit, times) = if metric == COVERAGE { ("%", 100.0) } else { ("", 1.0) };
    let series = |version: &&QualityGroup| {
        let (mut values, mut band) = (vec![None; grid.periods], vec![(f64::NAN, f64::NAN); grid.periods]);
        for group in measured.periods.iter().filter(|group| group.version == version.version) {
            if let (Some(index), Some(Estimate { value, low, high })) =
                (grid.index(group), estimate(group, metric))
            {
                (values[index], band[index]) = (Some(value * times), (low * times, high * times));
            }
        }
        (values, band)
    };
    let series: Vec<_> = versions.iter().map(series).collect();
    let (mut lines, mut trends) = (Vec::new(), Vec::new());
    for (position, (version, (values, band))) in versions.iter().zip(&series).enumerate() {
        lines.push(PlotLine { name: &version.version, class: colour(position), values, band });
        let known = || values.iter().flatten().map(|value| number(metric, value / times));
        trends.push(match (known().next(), known().next_back()) {
            (Some(first), Some(last)) => format!("{} from {first} to {last}", version.version),
            _ => format!("{} unknown", version.version),
        });
    }
    let plot = Plot {
        title: title(metric),
        sentence: &format!("{} over time: {}", title(metric), trends.join(", ")),
        from: grid.first_point(),
        step: SignedDuration::from_micros(grid.every_us),
        lines: &lines,
        unit,
        is_from_zero: metric == COVERAGE,
        limit: None,
        changes,
    };
    plot.show(view)
}
