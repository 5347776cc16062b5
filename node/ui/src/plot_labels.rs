//! Places the labels of a plot so that none covers another. Does no I/O.
//!
//! The browser decides the width of a plot, so labels are placed for the narrowest one. In a wider plot they only
//! move apart.

use starling_strings::shorten;

const WIDTH_MIN_PX: f64 = 270.0;
/// As in `page.css`.
pub(super) const HEIGHT_PX: f64 = 128.0;
/// A generous estimate of a character's average width.
const CHARACTER_PX: f64 = 7.5;
const LINE_PX: f64 = 14.0;
/// Distance of a label from the line that it belongs to.
const GAP_PX: f64 = 5.0;
const BASELINES_PX: [f64; 6] = [12.0, 26.0, 40.0, 54.0, 68.0, 82.0];
/// Longer labels are truncated, so that they fit into half of the narrowest plot on either side of their
/// line.
const CHARACTERS_MAX: usize = 17;

#[derive(Debug, Clone, Copy)]
pub(super) struct LabelBox {
    left: f64,
    right: f64,
    baseline: f64,
}

#[derive(Debug, PartialEq)]
pub(super) struct PlacedLabel {
    pub(super) text: String,
    /// Horizontal position of the label's line, in percent.
    pub(super) x: f64,
    pub(super) baseline: f64,
    pub(super) is_left_of_line: bool,
}

impl LabelBox {
    pub(super) fn at_left_edge(text: &str, baseline: f64) -> Self {
        Self { left: 0.0, right: width(text), baseline }
    }

    pub(super) fn at_right_edge(text: &str, baseline: f64) -> Self {
        Self { left: WIDTH_MIN_PX - width(text), right: WIDTH_MIN_PX, baseline }
    }

    fn touches(&self, other: &Self) -> bool {
        (self.baseline - other.baseline).abs() < LINE_PX && self.left < other.right && other.left < self.right
    }
}

fn width(text: &str) -> f64 {
    text.chars().count() as f64 * CHARACTER_PX + GAP_PX
}

/// Gives each label, in order, the highest row that is free next to its line. A label without one is left
/// out.
pub(super) fn place<'a>(
    labels: impl Iterator<Item = (f64, &'a str)>,
    mut covered: Vec<LabelBox>,
) -> Vec<PlacedLabel> {
    let position_label = |(x, text): (f64, &str)| {
        let text = shorten(text, CHARACTERS_MAX).into_owned();
        let line = x * WIDTH_MIN_PX / 100.0;
        let is_left_of_line = x > 50.0;
        let left = if is_left_of_line { line - width(&text) } else { line };
        let mut rows =
            BASELINES_PX.into_iter().map(|baseline| LabelBox { left, right: left + width(&text), baseline });
        let free = rows.find(|row| !covered.iter().any(|other| row.touches(other)))?;
        covered.push(free);
        Some(PlacedLabel { text, x, baseline: free.baseline, is_left_of_line })
    };
    labels.filter(|(_, text)| !text.is_empty()).filter_map(position_label).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_avoid_each_other_the_axis_and_the_limit() {
        let fixed =
            vec![LabelBox::at_left_edge("100%", 12.0), LabelBox::at_right_edge("alert above 1%", 26.0)];
        let labels = [(98.0, "v1=100%"), (95.0, "v2=100%"), (2.0, "stage 2"), (30.0, "")];
        let rows: Vec<f64> = place(labels.into_iter(), fixed).iter().map(|label| label.baseline).collect();
        assert_eq!(rows, [12.0, 40.0, 26.0]);
    }

    #[test]
    fn a_long_label_is_truncated_and_one_that_does_not_fit_is_omitted() {
        let placed = place(std::iter::repeat_n((60.0, "champion=90% challenger=10%"), 10), Vec::new());
        assert_eq!((placed.len(), placed[0].text.as_str()), (BASELINES_PX.len(), "champion=90% cha…"));
    }
}
