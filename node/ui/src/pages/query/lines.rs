//! Extracts time series from a query result: the first column is a time, string columns name the series, and
//! numeric columns are their values.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use maud::{Html, html};
use serde_json::Value;

use super::answer::{QueryResult, moment};
use crate::parts::excerpt_note;
use crate::plot::{COLOURS, Plot, PlotLine, colour};
use crate::view::PageContext;

/// Maximum number of steps of a plot.
const STEPS_MAX: i64 = 2_000;
/// Maximum number of plots, and of lines in each.
const PLOTS_MAX: usize = 3;
const LINES_MAX: usize = COLOURS.len();

/// Plot of one column.
#[derive(Debug, PartialEq)]
struct ColumnPlot {
    title: String,
    /// Names and values, the largest line first.
    lines: Vec<(String, Vec<Option<f64>>)>,
}

/// Evenly spaced times, in seconds.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Steps {
    from: i64,
    step: i64,
    count: i64,
}

impl Steps {
    /// `None` if the times are not evenly spaced, as in a list of requests.
    fn new(times: &[i64]) -> Option<Self> {
        let times: BTreeSet<i64> = times.iter().copied().collect();
        let from = *times.first()?;
        let last = *times.last()?;
        let step = times.iter().zip(times.iter().skip(1)).map(|(one, next)| next - one).min()?;
        let count = (last - from) / step + 1;
        let is_even = times.iter().all(|time| (time - from) % step == 0);
        (is_even && count <= STEPS_MAX).then_some(Self { from, step, count })
    }
}

fn seconds(cell: &Value) -> Option<i64> {
    moment(cell).filter(|at| at.subsec_nanosecond() == 0).map(Timestamp::as_second)
}

/// Returns the time axis and a plot for each numeric column; `None` if the result is not a time series.
fn extract_plots(answer: &QueryResult) -> Option<(Steps, Vec<ColumnPlot>)> {
    let has_type = |column: usize, kinds: &[&str]| kinds.contains(&answer.columns[column].datatype.as_str());
    if answer.columns.is_empty() || !has_type(0, &["timestamp", "date"]) {
        return None;
    }

    let times = answer.rows.iter().map(|row| seconds(row.first()?)).collect::<Option<Vec<i64>>>()?;
    let steps = Steps::new(&times)?;
    let (names, numbers): (Vec<usize>, Vec<usize>) = (1..answer.columns.len())
        .filter(|column| has_type(*column, &["text", "boolean", "integer", "number"]))
        .partition(|column| has_type(*column, &["text", "boolean"]));
    let mut plots = Vec::new();
    for column in numbers {
        let mut lines: BTreeMap<String, Vec<Option<f64>>> = BTreeMap::new();
        for (row, time) in answer.rows.iter().zip(&times) {
            let name: Vec<String> = names.iter().filter_map(|name| row.get(*name)).map(cell_text).collect();
            let line = lines.entry(name.join(" ")).or_insert_with(|| vec![None; steps.count as usize]);
            let slot = line.get_mut(((time - steps.from) / steps.step) as usize)?;
            // Several rows with the same time and name do not form a series.
            if slot.is_some() {
                return None;
            }
            *slot = row.get(column).and_then(finite_number);
        }

        let sum = |values: &[Option<f64>]| values.iter().flatten().sum::<f64>();
        let mut lines: Vec<_> = lines.into_iter().collect();
        lines.sort_by(|(_, one), (_, other)| sum(other).total_cmp(&sum(one)));
        plots.push(ColumnPlot { title: answer.columns[column].name.clone(), lines });
    }

    Some((steps, plots))
}

/// Floats arrive as strings.
fn finite_number(cell: &Value) -> Option<f64> {
    cell.as_f64().or_else(|| cell.as_str()?.parse().ok()).filter(|number| number.is_finite())
}

fn cell_text(cell: &Value) -> String {
    match cell {
        Value::String(text) => text.clone(),
        Value::Null => "–".to_owned(),
        other => other.to_string(),
    }
}

/// Plots a result that is a time series. Renders nothing for other results.
pub(super) fn show(answer: &QueryResult, view: &PageContext) -> Html {
    let Some((steps, plots)) = extract_plots(answer) else { return Html::default() };
    let rest = html! { a href="#rows" { "The table has the others." } };
    html! {
        @for plotted in plots.iter().take(PLOTS_MAX) {
            (plot(steps, plotted, view))
            (excerpt_note(LINES_MAX, plotted.lines.len(), "series, those with the largest sums", &rest))
        }
        (excerpt_note(PLOTS_MAX, plots.len(), "numeric columns as plots", &rest))
    }
}

fn plot(steps: Steps, ColumnPlot { title, lines }: &ColumnPlot, view: &PageContext) -> Html {
    let lines = &lines[..lines.len().min(LINES_MAX)];
    let drawn = lines.iter().enumerate().map(|(index, (name, values))| PlotLine {
        name,
        class: if lines.len() == 1 { "new" } else { colour(index) },
        values,
        band: &[],
    });
    let is_from_zero = lines.iter().flat_map(|(_, values)| values).flatten().all(|value| *value >= 0.0);
    let names: Vec<&str> =
        lines.iter().map(|(name, _)| name.as_str()).filter(|name| !name.is_empty()).collect();
    let of = if names.is_empty() { String::new() } else { format!(" of {}", names.join(", ")) };
    let plot = Plot {
        title,
        alt_text: &format!("{title} over time{of}"),
        from: Timestamp::from_second(steps.from).unwrap_or_default(),
        step: SignedDuration::from_secs(steps.step),
        lines: &drawn.collect::<Vec<_>>(),
        unit: "",
        is_from_zero,
        limit: None,
        changes: &[],
    };
    plot.show(view)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use starling_proto::admin::query_response::Column;
    use starling_resources::tokens::Role;

    use super::*;

    fn answer(columns: &[(&str, &str)], rows: Vec<Vec<Value>>) -> QueryResult {
        let column =
            |(name, datatype): &(&str, &str)| Column { name: (*name).into(), datatype: (*datatype).into() };
        QueryResult { columns: columns.iter().map(column).collect(), rows, ..QueryResult::default() }
    }

    fn at(minute: u32) -> Value {
        json!(format!("2026-12-22T14:{minute:02}:00Z"))
    }

    #[test]
    fn texts_name_lines_and_the_largest_comes_first() {
        let columns = [("minute", "timestamp"), ("vehicle", "text"), ("failed", "integer")];
        let rows = vec![
            vec![at(3), json!("car"), json!(1)],
            vec![at(3), json!("<b>&\""), json!(131)],
            vec![at(1), json!("<b>&\""), json!(0)],
            vec![at(2), json!("car"), json!(null)],
        ];
        let answer = answer(&columns, rows);
        let (steps, plots) = extract_plots(&answer).unwrap();
        assert_eq!((steps.step, steps.count), (60, 3));
        let lines = vec![
            ("<b>&\"".to_owned(), vec![Some(0.0), None, Some(131.0)]),
            ("car".to_owned(), vec![None, None, Some(1.0)]),
        ];
        assert_eq!(plots, [ColumnPlot { title: "failed".to_owned(), lines }]);
        let html = show(&answer, &PageContext::for_test("/ui/query", Role::Deployer)).into_string();
        assert!(html.contains("&lt;b&gt;&amp;&quot; <span class=\"now\">131.0</span>"), "{html}");
    }

    #[test]
    fn other_answers_have_no_lines() {
        let of_time = [("time", "timestamp"), ("latency_us", "integer")];
        let requests = [json!("2026-12-22T14:32:07.123Z"), json!("2026-12-22T14:32:08.5Z")];
        for (columns, rows) in [
            (&of_time[..], requests.into_iter().map(|time| vec![time, json!(7)]).collect()),
            (&of_time, vec![vec![at(1), json!(7)], vec![at(1), json!(8)], vec![at(2), json!(9)]]),
            (&of_time, vec![vec![at(1), json!(7)]]),
            (&of_time, vec![vec![json!(null), json!(7)], vec![at(1), json!(7)]]),
            (&[("model", "text"), ("requests", "integer")], vec![vec![json!("eta"), json!(7)]]),
            (&[], Vec::new()),
        ] {
            let answer = answer(columns, rows);
            assert!(extract_plots(&answer).is_none(), "{answer:?}");
        }
    }
}
