//! Draws the ROC curve and the precision-recall curve of each class against the others.

use std::cmp::Reverse;

use maud::{Html, html};
use starling_proto::admin::{ClassQuality, CurvePoint};

use crate::parts::excerpt_note;
use crate::plot::{COLOURS, colour};

struct CurveKind {
    title: &'static str,
    /// The metric that is the area under the curve.
    area: &'static str,
    axes: [&'static str; 2],
    point: fn(&CurvePoint) -> (f64, f64),
}

const ROC: CurveKind = CurveKind {
    title: "ROC curve",
    area: "auc",
    axes: ["false positive rate", "recall"],
    point: |point| (point.false_positive_rate, point.recall),
};
const PRECISION_RECALL: CurveKind = CurveKind {
    title: "Precision-recall curve",
    area: "averagePrecision",
    axes: ["recall", "precision"],
    point: |point| (point.recall, point.precision),
};

pub(super) fn show(classes: &[ClassQuality]) -> Html {
    let mut drawn: Vec<&ClassQuality> = classes.iter().filter(|class| !class.curve.is_empty()).collect();
    let total = drawn.len();
    if total > COLOURS.len() {
        drawn.sort_by_key(|class| Reverse(class.labeled));
        drawn.truncate(COLOURS.len());
    }
    html! { @if !drawn.is_empty() { (ROC.show(&drawn, total)) (PRECISION_RECALL.show(&drawn, total)) } }
}

impl CurveKind {
    fn show(&self, classes: &[&ClassQuality], total: usize) -> Html {
        let is_roc = self.area == ROC.area;
        let path = |class: &ClassQuality| {
            // Before the first point nothing is predicted to be of the class.
            let start = class.curve.first().map(|first| (0.0, if is_roc { 0.0 } else { first.precision }));
            let points = start.into_iter().chain(class.curve.iter().map(self.point));
            format!(
                "M{}",
                points
                    .map(|(x, y)| format!("{:.1},{:.1} ", 100.0 * x, 100.0 * (1.0 - y)))
                    .collect::<String>()
            )
        };

        let area = |class: &ClassQuality| {
            let value =
                class.metrics.iter().find(|metric| metric.name == self.area).and_then(|metric| metric.value);
            value.map(|value| format!("{value:.3}")).unwrap_or_default()
        };
        let areas: Vec<String> =
            classes.iter().map(|class| format!("{} for class {}", area(class), class.name)).collect();
        html! {
            figure.plot {
                figcaption {
                    b { (self.title) }
                    @for (position, class) in classes.iter().enumerate() {
                        span.key.long {
                            svg aria-hidden="true" { line.(colour(position)) x2="100%" y1="50%" y2="50%" {} }
                            "class " (class.name) ": " span.now { (area(class)) }
                        }
                    }
                }
                svg.area.tall role="img" aria-label=(format!("{}. Its area is {}.", self.title, areas.join(", "))) {
                    @for y in ["0%", "50%", "100%"] { line.grid x2="100%" y1=(y) y2=(y) {} }
                    @if is_roc { line.old y1="100%" x2="100%" y2="0%" {} }
                    svg viewBox="0 0 100 100" preserveAspectRatio="none" {
                        @for (position, class) in classes.iter().enumerate() { path.(colour(position)) d=(path(class)) {} }
                    }
                    text y="0%" dy="12" { "100%" }
                    text y="50%" dy="-4" { "50% " (self.axes[1]) }
                }
                div.times { span { "0%" } span { (self.axes[0]) } span { "100%" } }
                p.more.soft { "The legend has the area under each curve." }
                (excerpt_note(classes.len(), total, "classes, the most frequent ones", &html! {}))
            }
        }
    }
}
