//! Plots of series over time, as SVG. `page.js` reads their values under the pointer from the attributes.

use std::ops::RangeInclusive;

use jiff::{SignedDuration, Timestamp};
use maud::{Html, html};

use super::plot_labels::{self, HEIGHT_PX, LabelBox};
use super::view::PageContext;

/// Mantissas at which an axis may end. Their halves are short numbers too.
const ROUND_MANTISSAS: [f64; 7] = [1.0, 1.2, 1.6, 2.0, 4.0, 6.0, 8.0];
/// The range of a quantity that may have any value.
pub(crate) const UNBOUNDED: RangeInclusive<f64> = f64::NEG_INFINITY..=f64::INFINITY;
/// Values of a sparkline are drawn in this height.
const SPARK_HEIGHT: f64 = 16.0;
/// Classes of lines that `page.css` gives colours of their own.
pub(crate) const COLOURS: [&str; 6] = ["c0", "c1", "c2", "c3", "c4", "c5"];

/// Class of the line at this position among several, such as the versions of a model.
pub(crate) fn colour(position: usize) -> &'static str {
    COLOURS[position % COLOURS.len()]
}

/// Lines that share a time axis. The newest time bucket is incomplete, so it is left out by the caller.
pub(crate) struct Plot<'a> {
    pub(crate) title: &'a str,
    /// Alternative text for screen readers.
    pub(crate) alt_text: &'a str,
    /// Time of the first values, and the time between two values.
    pub(crate) from: Timestamp,
    pub(crate) step: SignedDuration,
    pub(crate) lines: &'a [PlotLine<'a>],
    /// Follows each number, such as `%` or ` ms`.
    pub(crate) unit: &'a str,
    /// Whether the axis begins at 0. The axis of a ratio or a difference does not.
    pub(crate) is_from_zero: bool,
    /// A limit with its label, such as `alert above 1%`.
    pub(crate) limit: Option<(f64, &'a str)>,
    /// Changes within the plotted time, such as `v5=100%`.
    pub(crate) changes: &'a [(Timestamp, &'a str)],
}

pub(crate) struct PlotLine<'a> {
    pub(crate) name: &'a str,
    /// `new` for a single line, or a [`colour`] for one of several.
    pub(crate) class: &'static str,
    /// `None` where nothing was counted.
    pub(crate) values: &'a [Option<f64>],
    /// Lower and upper confidence bound of each value, NaN where unknown. Empty for a line without a band.
    pub(crate) band: &'a [(f64, f64)],
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct Axis {
    low: f64,
    high: f64,
    /// Digits after the point that its numbers need.
    digits: usize,
}

impl Axis {
    /// The axis ends at round numbers, or where the `range` of possible values does.
    fn new(values: impl Iterator<Item = f64>, is_from_zero: bool, range: &RangeInclusive<f64>) -> Self {
        let (low, high) =
            values.fold((f64::MAX, f64::MIN), |(low, high), value| (low.min(value), high.max(value)));
        let (low, high) = if low > high {
            (0.0, 1.0)
        } else if is_from_zero {
            (0.0, round_up(high))
        } else {
            let step = round_up((high - low) / 2.0);
            ((low / step).floor() * step, (high / step).ceil() * step)
        };
        let low = low.max(*range.start());
        let high = high.min(*range.end());
        // Widen an axis of zero length: upward if the range allows it, and otherwise downward.
        let high = if high > low { high } else { (low + 1.0).min(*range.end()) };
        let low = if high > low { low } else { (high - 1.0).max(*range.start()) };
        // An axis shorter than 1 gets three significant digits: a span of 0.05 gives 4 decimals.
        let digits = match high - low {
            1_000.0.. => 0,
            1.0.. => 1,
            span => (2.0 - span.log10().floor()).min(6.0) as usize,
        };
        Self { low, high, digits }
    }

    /// Formats a value with the axis's number of decimals, or with more if three significant digits need them.
    fn number(self, value: f64) -> String {
        let significant = (2.0 - value.abs().log10().floor()).clamp(0.0, 6.0) as usize;
        // Trailing zeros do not count: 0.500 needs one decimal.
        let needed = shortest(value, significant).split_once('.').map_or(0, |(_, digits)| digits.len());
        format!("{value:.*}", self.digits.max(needed))
    }

    /// Decimals of the value under the mouse pointer. `page.js` reads it off the path, to a thousandth of the axis.
    fn pointer_digits(self) -> usize {
        self.digits.max(if self.high - self.low < 10.0 { 2 } else { 0 })
    }

    /// Distance of a value from the top, in percent.
    fn y(self, value: f64) -> f64 {
        (100.0 * (self.high - value) / (self.high - self.low)).clamp(0.0, 100.0)
    }
}

/// Rounds up to one of `ROUND_MANTISSAS` times a power of ten: 130 gives 160.
fn round_up(number: f64) -> f64 {
    if number <= 0.0 {
        return 1.0;
    }
    let power = 10_f64.powf(number.log10().floor());
    // The tolerance keeps a floating-point error from pushing a round number up to the next mantissa.
    let mantissa = ROUND_MANTISSAS.into_iter().find(|round| number <= round * power * (1.0 + 1e-9));
    mantissa.unwrap_or(10.0) * power
}

/// An SVG path through the values, which begins again after a gap. x is a value's index, and y runs from 0 at the top
/// to 100: `M0,80.0 1,60.0M3,70.0` lacks the value at index 2.
fn path(axis: Axis, values: &[Option<f64>]) -> String {
    let mut path = String::with_capacity(values.len() * 8);
    let mut is_open = false;
    for (index, value) in values.iter().enumerate() {
        if let Some(value) = value {
            path.push_str(if is_open { " " } else { "M" });
            path.push_str(&format!("{index},{:.1}", axis.y(*value)));
        }
        is_open = value.is_some();
    }
    path
}

/// Values without a neighbour, which no line reaches. A round cap makes a dot of each.
fn dots(axis: Axis, values: &[Option<f64>]) -> String {
    let is_gap = |index: usize| values.get(index).copied().flatten().is_none();
    let alone = |index: usize| (index == 0 || is_gap(index - 1)) && is_gap(index + 1);
    let dot = |(index, value): (usize, &Option<f64>)| {
        let value = (*value)?;
        alone(index).then(|| format!("M{index},{:.1}h0", axis.y(value)))
    };
    values.iter().enumerate().filter_map(dot).collect()
}

/// The area between the bounds, with a gap where they are unknown. Bounds without a neighbour become a narrow bar.
fn area(axis: Axis, band: &[(f64, f64)]) -> String {
    let band: Vec<(f64, (f64, f64))> = (0_u32..).map(f64::from).zip(band.iter().copied()).collect();
    let shape = |run: &[(f64, (f64, f64))]| {
        let run = match *run {
            [(x, bounds)] => vec![(x - 0.125, bounds), (x + 0.125, bounds)],
            _ => run.to_vec(),
        };
        let above = run.iter().map(|(x, (_, high))| (x, high));
        let below = run.iter().rev().map(|(x, (low, _))| (x, low));
        let points = above.chain(below).map(|(x, value)| format!("{x},{:.1}", axis.y(*value)));
        format!("M{}z", points.collect::<Vec<_>>().join(" "))
    };
    band.split(|(_, (low, _))| low.is_nan()).filter(|run| !run.is_empty()).map(shape).collect()
}

impl Plot<'_> {
    /// The legend shows the last known value of each line.
    pub(crate) fn show(&self, view: &PageContext) -> Html {
        self.show_within(&UNBOUNDED, view)
    }

    /// The axis stays within this range of possible values.
    pub(crate) fn show_within(&self, range: &RangeInclusive<f64>, view: &PageContext) -> Html {
        self.draw(&[], range, view)
    }

    /// The legend shows these texts, one for each line, in place of the last values.
    pub(crate) fn show_with_legend(&self, legend: &[String], view: &PageContext) -> Html {
        self.draw(legend, &UNBOUNDED, view)
    }

    fn draw(&self, legend: &[String], range: &RangeInclusive<f64>, view: &PageContext) -> Html {
        let point_count = self.lines.iter().map(|line| line.values.len()).max().unwrap_or(0);
        // The index of the last point is also the plot's width in SVG units, so it must not be 0.
        let last = point_count.saturating_sub(1).max(1);
        let values = self.lines.iter().flat_map(|line| line.values.iter().flatten().copied());
        let bounds =
            self.lines.iter().flat_map(|line| line.band.iter().flat_map(|(low, high)| [*low, *high]));
        let limit = self.limit.map(|(limit, _)| limit);
        let axis = Axis::new(values.chain(bounds).chain(limit), self.is_from_zero, range);
        let number = |value: f64| format!("{}{}", axis.number(value), self.unit);
        let label = |value: f64| format!("{}{}", shortest(value, axis.digits), self.unit);
        let seconds = self.step.as_secs_f64();
        let x = |at: Timestamp| 100.0 * at.duration_since(self.from).as_secs_f64() / seconds / last as f64;

        // A change before the first value or after the last is marked at the edge.
        let x = |at: Timestamp| x(at).clamp(0.0, 100.0);
        let high = label(axis.high);
        let middle = label((axis.low + axis.high) / 2.0);

        // The label of a limit near the top goes below its line, because there is no room above it.
        let limit_dy = |limit: f64| if axis.y(limit) < 15.0 { 14.0 } else { -5.0 };

        // The areas taken by other labels, which the labels of changes must avoid.
        let mut covered =
            vec![LabelBox::at_left_edge(&high, 12.0), LabelBox::at_left_edge(&middle, HEIGHT_PX / 2.0 - 4.0)];
        covered.extend(self.limit.map(|(limit, words)| {
            LabelBox::at_right_edge(words, axis.y(limit) * HEIGHT_PX / 100.0 + limit_dy(limit))
        }));

        let labels = plot_labels::place(self.changes.iter().map(|(at, words)| (x(*at), *words)), covered);
        html! {
            figure.plot {
                figcaption {
                    b { (self.title) }
                    @for (position, line) in self.lines.iter().enumerate() {
                        span.key {
                            svg aria-hidden="true" { line.(line.class) x2="100%" y1="50%" y2="50%" {} }
                            (line.name) " "
                            @let newest = line.values.iter().rev().find_map(|value| *value);
                            span.now {
                                @match legend.get(position) {
                                    Some(text) => (text),
                                    None => (newest.map_or_else(|| "–".to_owned(), number)),
                                }
                            }
                        }
                    }
                }
                svg.area role="img" aria-label=(self.alt_text) data-from=(self.from.to_string())
                    data-step=(seconds) data-last=(last) data-low=(axis.low) data-high=(axis.high)
                    data-digits=(axis.pointer_digits()) data-unit=(self.unit) {
                    @for y in ["0%", "50%", "100%"] { line.grid x2="100%" y1=(y) y2=(y) {} }
                    @for (at, words) in self.changes {
                        line.event x1=(percent(x(*at))) x2=(percent(x(*at))) y2="100%" {
                            @if !words.is_empty() { title { (words) } }
                        }
                    }
                    svg viewBox=(format!("0 0 {last} 100")) preserveAspectRatio="none" {
                        @for line in self.lines.iter().filter(|line| !line.band.is_empty()) {
                            path.band.(line.class) d=(area(axis, line.band)) {}
                        }
                        @if let Some(limit) = limit {
                            path.limit d=(format!("M0,{:.1}H{last}", axis.y(limit))) {}
                        }
                        @for line in self.lines {
                            path.(line.class) data-line d=(path(axis, line.values)) {}
                            @let dots = dots(axis, line.values);
                            @if !dots.is_empty() { path.dot.(line.class) d=(dots) {} }
                        }
                    }
                    text y="0%" dy="12" { (high) }
                    text y="50%" dy="-4" { (middle) }
                    @if !self.is_from_zero { text.low y="100%" dy="-4" { (label(axis.low)) } }
                    @if let Some((limit, words)) = self.limit {
                        text.limited x="100%" y=(percent(axis.y(limit))) dy=(limit_dy(limit)) text-anchor="end" {
                            (words)
                        }
                    }
                    @for label in &labels {
                        @let (dx, anchor) = if label.is_left_of_line { ("-5", "end") } else { ("5", "start") };
                        text x=(percent(label.x)) y=(label.baseline) dx=(dx) text-anchor=(anchor) { (label.text) }
                    }
                }
                div.times { @for time in self.times(view, last) { time { (time) } } }
            }
        }
    }

    /// The times below the plot, from its first value to its last. If they are long, there are fewer.
    fn times(&self, view: &PageContext, last: usize) -> Vec<String> {
        const MINUTE: i64 = 60;
        const DAY: i64 = 24 * 60 * MINUTE;
        let total_ms = (self.step.as_secs_f64() * 1e3 * last as f64) as i64;
        let (format, parts) = match total_ms / 1_000 {
            seconds if seconds >= 7 * DAY => ("%-d %b", 4),
            seconds if seconds > DAY => ("%-d %b %H:%M", 2),
            seconds if seconds >= 4 * MINUTE => ("%H:%M", 4),
            _ => ("%H:%M:%S", 2),
        };
        let time = |part: i64| {
            let at = self.from.saturating_add(SignedDuration::from_millis(total_ms / parts * part));
            at.unwrap_or(self.from).to_zoned_datetime(view.zone.clone()).strftime(format).to_string()
        };
        (0..=parts).map(time).collect()
    }
}

/// A number without zeros at its end.
fn shortest(number: f64, digits: usize) -> String {
    let number = format!("{number:.digits$}");
    if digits == 0 { number } else { number.trim_end_matches('0').trim_end_matches('.').to_owned() }
}

fn percent(share: f64) -> String {
    format!("{share:.2}%")
}

/// A sparkline, for tables. Unknown values are NaN and leave a gap. The path uses relative integer
/// coordinates, which keep the HTML of long tables small.
pub(crate) fn sparkline(values: &[f64]) -> Html {
    let axis = Axis::new(values.iter().copied().filter(|value| value.is_finite()), true, &UNBOUNDED);
    let mut path = String::new();
    let mut before = None;
    for (index, value) in values.iter().enumerate() {
        let y = value.is_finite().then(|| (axis.y(*value) * SPARK_HEIGHT / 100.0).round() as i64);
        match (before, y) {
            (Some(before), Some(y)) => path.push_str(&format!("l1 {}", y - before)),
            (None, Some(y)) => path.push_str(&format!("M{index} {y}")),
            (_, None) => {}
        }
        before = y;
    }
    let size = format!("0 0 {} {SPARK_HEIGHT}", values.len().saturating_sub(1).max(1));
    html! {
        svg.spark viewBox=(size) preserveAspectRatio="none" aria-hidden="true" { path d=(path) {} }
    }
}

#[cfg(test)]
mod tests {
    use starling_resources::tokens::Role;

    use super::*;

    #[test]
    fn an_axis_ends_at_round_numbers() {
        for (values, is_from_zero, expected) in [
            (&[93.0, 96.5][..], true, (0.0, 100.0, 1)),
            (&[2.3, 1.0], true, (0.0, 4.0, 1)),
            (&[1_284.0], true, (0.0, 1_600.0, 0)),
            (&[0.0], true, (0.0, 1.0, 1)),
            (&[], true, (0.0, 1.0, 1)),
            (&[-5.0, 3.0], false, (-8.0, 4.0, 1)),
            (&[7.0, 7.0], false, (7.0, 8.0, 1)),
        ] {
            let Axis { low, high, digits } = Axis::new(values.iter().copied(), is_from_zero, &UNBOUNDED);
            assert_eq!((low, high, digits), expected, "{values:?}");
        }
    }

    #[test]
    fn an_axis_stays_within_the_range_of_its_metric() {
        for (values, expected) in
            [(&[0.3, 1.0][..], (0.0, 1.0)), (&[1.0, 1.0], (0.0, 1.0)), (&[0.0], (0.0, 1.0))]
        {
            let Axis { low, high, .. } = Axis::new(values.iter().copied(), false, &(0.0..=1.0));
            assert_eq!((low, high), expected, "{values:?}");
        }
    }

    #[test]
    fn a_legend_has_three_significant_digits() {
        let axis = Axis { low: 0.0, high: 1.0, digits: 1 };
        let formatted = [0.9137, 0.004_21, 0.5, 0.0, 131.0, -2.345_6].map(|value| axis.number(value));
        assert_eq!(formatted, ["0.914", "0.00421", "0.5", "0.0", "131.0", "-2.35"]);
    }

    #[test]
    fn a_line_has_a_gap_where_nothing_was_counted() {
        let axis = Axis { low: 0.0, high: 4.0, digits: 1 };
        assert_eq!(path(axis, &[Some(4.0), Some(3.0), None, Some(0.0)]), "M0,0.0 1,25.0M3,100.0");
        assert_eq!(area(axis, &[(1.0, 2.0), (0.0, 4.0)]), "M0,50.0 1,0.0 1,100.0 0,75.0z");
        let alone = [(f64::NAN, f64::NAN), (1.0, 2.0)];
        assert_eq!(area(axis, &alone), "M0.875,50.0 1.125,50.0 1.125,75.0 0.875,75.0z");
    }

    #[test]
    fn a_plot_shows_its_numbers_limits_and_changes() {
        let from = "2026-12-22T13:32:00Z".parse::<Timestamp>().unwrap();
        let step = SignedDuration::from_mins(15);
        let old = [Some(0.0), Some(0.0), None, None, None];
        let new = [None, None, Some(2.5), None, Some(2.3)];
        let plot = Plot {
            title: "Failed",
            alt_text: "Failed requests of <b>&\"",
            from,
            step,
            lines: &[
                PlotLine { name: "v4", class: "old", values: &old, band: &[] },
                PlotLine { name: "v5", class: "new", values: &new, band: &[] },
            ],
            unit: "%",
            is_from_zero: true,
            limit: Some((1.0, "alert above 1%")),
            changes: &[(from + SignedDuration::from_mins(45), "v5=100%")],
        };
        let formatted = plot.show(&PageContext::for_test("/ui/models/eta", Role::Viewer)).into_string();

        assert!(!formatted.contains("dot old"), "both values are on one line: {formatted}");
        for part in [
            "aria-label=\"Failed requests of &lt;b&gt;&amp;&quot;\"",
            "data-from=\"2026-12-22T13:32:00Z\" data-step=\"900\" data-last=\"4\"",
            "data-low=\"0\" data-high=\"4\" data-digits=\"2\" data-unit=\"%\"",
            "<span class=\"now\">0.0%</span>",
            "<span class=\"now\">2.3%</span>",
            "<text y=\"0%\" dy=\"12\">4%</text><text y=\"50%\" dy=\"-4\">2%</text>",
            "<path class=\"limit\" d=\"M0,75.0H4\"></path>",
            "<path class=\"new\" data-line d=\"M2,37.5M4,42.5\"></path>",
            "<path class=\"dot new\" d=\"M2,37.5h0M4,42.5h0\"></path>",
            "<text x=\"75.00%\" y=\"12\" dx=\"-5\" text-anchor=\"end\">v5=100%</text>",
            "<time>13:32</time><time>13:47</time><time>14:02</time><time>14:17</time><time>14:32</time>",
        ] {
            assert!(formatted.contains(part), "{part}: {formatted}");
        }
    }

    #[test]
    fn a_sparkline_begins_at_zero_and_has_a_gap_where_nothing_is_known() {
        let formatted = sparkline(&[0.0, 4.0, 2.0, f64::NAN, 2.0, 2.0]).into_string();
        assert!(
            formatted.contains("viewBox=\"0 0 5 16\"") && formatted.contains("d=\"M0 16l1 -16l1 8M4 8l1 0\""),
            "{formatted}"
        );
    }
}
