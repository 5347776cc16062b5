//! Shows one version of a classifier in detail: its confusion matrix, calibration, curves and metrics by class.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use maud::{Html, html};
use starling_proto::admin::{CalibrationBin, ClassQuality, ConfusionCell, QualityGroup};

use super::super::report;
use super::{cell, curves, title};
use crate::formatting::{count, percent};
use crate::view::PageContext;

/// Maximum number of classes in the matrix. The most frequent ones are shown.
const CLASSES_MAX: usize = 12;
/// CSS classes that shade a cell of the confusion matrix by its share of the row, from 0 to 100%.
const SHADES: [&str; 5] = ["shade0", "shade1", "shade2", "shade3", "shade4"];

pub(super) fn show(versions: &[QualityGroup], view: &PageContext) -> Html {
    let has_plots = |group: &&QualityGroup| {
        !group.confusion.is_empty() || !group.classes.is_empty() || !group.calibration.is_empty()
    };
    let versions: Vec<&QualityGroup> = versions.iter().filter(has_plots).collect();
    let chosen =
        versions.iter().find(|group| group.version == view.parameter("version")).or_else(|| versions.last());
    let Some(group) = chosen else { return html! {} };
    let labels = versions.iter().map(|group| (group.version.as_str(), group.version.as_str()));
    html! {
        section #classes {
            header {
                h2.long { "Predictions of " (group.version) " against their labels" }
                @if versions.len() > 1 { (report::choice("Version", "version", &group.version, labels, view)) }
            }
            div.halves {
                @if !group.confusion.is_empty() { (confusion(&group.confusion)) }
                @if !group.calibration.is_empty() { (calibration(&group.calibration)) }
                (curves::show(&group.classes))
            }
            @if !group.classes.is_empty() { (by_class(&group.classes)) }
        }
    }
}

fn by_class(classes: &[ClassQuality]) -> Html {
    let names = ["precision", "recall", "f1", "auc", "averagePrecision"];
    html! {
        div.scroll.after tabindex="0" role="region" aria-label="Metrics by class" {
            table.estimates {
                thead { tr {
                    th scope="col" { "Class" }
                    @for name in names { th scope="col" { (title(name)) } }
                    th.num scope="col" { "Labels" }
                } }
                tbody {
                    @for class in classes {
                        @let group = QualityGroup { metrics: class.metrics.clone(), ..QualityGroup::default() };
                        tr {
                            th.long scope="row" { (class.name) }
                            @for name in names {
                                td { @if class.metrics.iter().any(|metric| metric.name == name) { (cell(&group, name)) } @else { "–" } }
                            }
                            td.num { (count(class.labeled)) }
                        }
                    }
                }
            }
        }
    }
}

fn confusion(cells: &[ConfusionCell]) -> Html {
    // The number of rows by actual class. A class that was only predicted is included with 0.
    let mut actual = BTreeMap::<&str, u64>::new();
    let mut rows = BTreeMap::new();
    for cell in cells {
        *actual.entry(&cell.label).or_default() += cell.rows;
        actual.entry(&cell.predicted).or_default();
        rows.insert((cell.label.as_str(), cell.predicted.as_str()), cell.rows);
    }

    let mut classes: Vec<&str> = actual.keys().copied().collect();
    classes.sort_by_key(|class| Reverse(actual[class]));
    classes.truncate(CLASSES_MAX);
    classes.sort_by_key(|class| (class.parse::<i64>().ok(), *class));

    html! {
        figure.plot {
            figcaption { b { "Confusion matrix" } }
            div.scroll tabindex="0" role="region" aria-label="Confusion matrix" {
                table.confusion {
                    thead {
                        tr { td {} th scope="colgroup" colspan=(classes.len()) { "Predicted" } }
                        tr { th scope="col" { "Actual" } @for class in &classes { th.long scope="col" { (class) } } }
                    }
                    tbody {
                        @for label in &classes {
                            tr {
                                th.long scope="row" { (label) }
                                @for predicted in &classes {
                                    @let found = rows.get(&(*label, *predicted)).copied().unwrap_or_default();
                                    @let share = found as f64 / actual[label].max(1) as f64;
                                    td.(SHADES[(share * 4.0).round().min(4.0) as usize]) {
                                        (count(found)) span.small { (percent(share)) }
                                    }
                                }
                            }
                        }
                    }
                }
            }
            p.more.soft {
                "Percentages are shares of the actual class."
                @if actual.len() > classes.len() { " Of " (actual.len()) " classes, the " (classes.len()) " most frequent are shown." }
            }
        }
    }
}

fn calibration(bins: &[CalibrationBin]) -> Html {
    let bins: Vec<&CalibrationBin> = bins.iter().filter(|bin| bin.rows > 0).collect();
    // SVG coordinates in percent, where y grows downward.
    let point = |bin: &CalibrationBin| {
        (100.0 * bin.mean_score.clamp(0.0, 1.0), 100.0 * (1.0 - bin.positive_rate.clamp(0.0, 1.0)))
    };
    let line: Vec<String> =
        bins.iter().map(|bin| point(bin)).map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
    let largest = bins.iter().map(|bin| bin.rows).max().unwrap_or(1) as f64;

    let words = |bin: &CalibrationBin| {
        format!(
            "predicted {}, observed {} in {} rows",
            percent(bin.mean_score),
            percent(bin.positive_rate),
            count(bin.rows)
        )
    };

    let sentence =
        format!("Calibration: {}", bins.iter().map(|bin| words(bin)).collect::<Vec<_>>().join("; "));
    html! {
        figure.plot {
            figcaption {
                b { "Calibration" }
                @for (class, words) in [("new", "observed share"), ("old", "perfect")] {
                    span.key { svg aria-hidden="true" { line.(class) x2="100%" y1="50%" y2="50%" {} } (words) }
                }
            }
            svg.area.tall role="img" aria-label=(sentence) {
                @for y in ["0%", "50%", "100%"] { line.grid x2="100%" y1=(y) y2=(y) {} }
                line.old y1="100%" x2="100%" y2="0%" {}
                svg viewBox="0 0 100 100" preserveAspectRatio="none" {
                    @if !line.is_empty() { path.new d=(format!("M{}", line.join(" "))) {} }
                }
                @for bin in &bins {
                    @let (x, y) = point(bin);
                    circle cx=(format!("{x:.1}%")) cy=(format!("{y:.1}%"))
                        r=(format!("{:.1}", 2.0 + 4.0 * (bin.rows as f64 / largest).sqrt())) { title { (words(bin)) } }
                }
                text y="0%" dy="12" { "100%" }
                text y="50%" dy="-4" { "50%" }
            }
            div.times { span { "0%" } span { "predicted probability" } span { "100%" } }
            p.more.soft { "Points below the diagonal are overestimates. A larger point has more rows." }
        }
    }
}
