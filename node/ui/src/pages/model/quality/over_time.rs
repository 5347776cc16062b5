//! Plots a quality metric and the label coverage over time, with a line for each version.

use jiff::Timestamp;
use maud::{Html, html};
use starling_proto::admin::{QualityGroup, QualityResponse};

use super::super::report::TimeAxis;
use super::{COVERAGE, Estimate, QualityPanel, estimate, number, time, title, value_range};
use crate::plot::{COLOURS, Plot, PlotLine, colour};
use crate::view::PageContext;

/// Maximum number of changes of the traffic split that are marked.
const CHANGES_MAX: usize = 20;

pub(super) fn show(found: &QualityPanel, metric: &str, axis: &TimeAxis, view: &PageContext) -> Html {
    let measured = &found.measured;
    let last_served = |version: &QualityGroup| {
        let periods =
            measured.periods.iter().filter(|group| group.version == version.version && group.rows > 0);
        periods.map(|group| group.from_unix_us).max()
    };
    let mut versions: Vec<&QualityGroup> = measured.versions.iter().collect();
    versions.sort_by_cached_key(|version| last_served(version));
    let hidden = versions.len().saturating_sub(COLOURS.len());
    let versions = &versions[hidden..];

    let within = time(measured.from_unix_us)..=time(measured.until_unix_us);
    let mut changes: Vec<(Timestamp, &str)> = found
        .changes
        .iter()
        .filter(|(at, _)| within.contains(at))
        .map(|(at, words)| (*at, words.as_str()))
        .collect();

    // The marks of a rollout's steps would cover each other. Of changes that are close, only the newest is kept.
    changes.dedup_by(|older, newer| newer.0.duration_since(older.0) < axis.step / 2);
    changes.truncate(CHANGES_MAX);

    html! {
        div.plots.large.trends {
            (plot(measured, versions, metric, axis, &changes, view))
            @if metric != COVERAGE { (plot(measured, versions, COVERAGE, axis, &changes, view)) }
        }
        p.more.soft {
            "The legend shows the last known value. A period with too few labels leaves a gap. "
            @if !changes.is_empty() { "Dotted lines mark changes of the traffic split. " }
            @if hidden > 0 { "Only the " (versions.len()) " versions that served most recently are drawn." }
        }
    }
}

fn plot(
    measured: &QualityResponse,
    versions: &[&QualityGroup],
    metric: &str,
    axis: &TimeAxis,
    changes: &[(Timestamp, &str)],
    view: &PageContext,
) -> Html {
    let (unit, scale) = if metric == COVERAGE { ("%", 100.0) } else { ("", 1.0) };
    let series = |version: &&QualityGroup| {
        let mut values = vec![None; axis.periods.len()];
        let mut band = vec![(f64::NAN, f64::NAN); axis.periods.len()];
        for group in measured.periods.iter().filter(|group| group.version == version.version) {
            if let (Some(index), Some(Estimate { value, low, high })) =
                (axis.index(group.from_unix_us), estimate(group, metric))
            {
                values[index] = Some(value * scale);
                band[index] = (low * scale, high * scale);
            }
        }
        (values, band)
    };

    let series: Vec<_> = versions.iter().map(series).collect();
    let mut lines = Vec::new();
    let mut trends = Vec::new();
    for (position, (version, (values, band))) in versions.iter().zip(&series).enumerate() {
        lines.push(PlotLine { name: &version.version, class: colour(position), values, band });
        let known = || values.iter().flatten().map(|value| number(metric, value / scale));
        trends.push(match (known().next(), known().next_back()) {
            (Some(first), Some(last)) => format!("{} from {first} to {last}", version.version),
            _ => format!("{} unknown", version.version),
        });
    }

    let plot = Plot {
        title: title(metric),
        alt_text: &format!("{} over time: {}", title(metric), trends.join(", ")),
        from: axis.first_point,
        step: axis.step,
        lines: &lines,
        unit,
        is_from_zero: metric == COVERAGE,
        limit: None,
        changes,
    };
    plot.show_within(&value_range(metric, scale), view)
}
