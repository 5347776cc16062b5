//! Compares the predictions of one day with those of earlier days, by the shares of classes or by a mean score.
//! The age of a row is the number of full days between its time and the end of the checked period.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

use starling_engine::outputs::score::{is_label, score_rank};
use starling_inference_log::features::{self, FeatureSet};
use starling_monitoring::inference_log::drift::drift_reference::split_element;
use starling_monitoring::inference_log::names;
use starling_monitoring::inference_log::worker_protocol::PredictionDrift;
use starling_proto::admin::{DriftResponse, PredictionChange};
use starling_rows::RowsError;
use starling_statistics::drift::ColumnValues;
use starling_statistics::drift::predictions::{BASELINES, Change, Sums, change_of_classes, change_of_mean};
use starling_strings::sql_identifier;
use tempfile::NamedTempFile;

use super::{LoggedRows, ROWS_MIN, SqlPeriod, path_of};
use crate::ScoringError;

const DAY: Duration = Duration::from_hours(24);
const CLASSES_MAX: usize = 100;
const CLASS_CHARACTERS_MAX: usize = 64;
/// Number of rows that are read to find the outputs and their types.
const PROBED_ROWS: usize = 200;

impl<Query, Error> LoggedRows<'_, Query>
where
    Query: AsyncFn(String) -> Result<NamedTempFile, Error>,
    Error: From<ScoringError> + From<RowsError> + Display,
{
    /// Adds prediction drift to a report, if that covers one day.
    pub async fn add_prediction_drift(&self, report: &mut DriftResponse, last: Duration, end_us: i64) {
        if last != DAY {
            return;
        }
        match Box::pin(self.prediction_drift(end_us)).await {
            Ok(PredictionDrift { factor: Some(factor), rows, description }) => {
                report.notes.push(format!("predictionDrift is {factor:.2}: {description}"));
                report.prediction_drift = Some(PredictionChange { factor, rows, description });
            }
            Ok(_) => {}
            Err(error) => report.notes.push(format!("predictionDrift is not known: {error}")),
        }
    }

    /// Compares the 24 hours before `end_us` (age 0) with the earlier days whose ages are in `BASELINES`.
    pub async fn prediction_drift(&self, end_us: i64) -> Result<PredictionDrift, Error> {
        let ages = Vec::from_iter([0].into_iter().chain(BASELINES.concat()));
        let lookback = DAY * (1 + ages.iter().copied().max().unwrap_or_default());
        let table = self.rows_of(&SqlPeriod::before(Some(end_us), lookback, Duration::ZERO), &[]).await?.sql;
        let is_today = SqlPeriod::before(Some(end_us), DAY, Duration::ZERO).start;
        let [all, today] =
            self.numbers(["count(*)", &format!("count(*) FILTER (WHERE {is_today})")], &table).await?;
        if today.min(all - today) < ROWS_MIN as f64 {
            return Ok(too_few_rows());
        }
        let probe =
            (self.query)(format!("SELECT outputs.* FROM {table} AND {is_today} LIMIT {PROBED_ROWS}")).await?;
        let output_names =
            Vec::from_iter(features::columns(path_of(&probe)).await?.into_iter().map(|(name, _)| name));
        let mut outputs = features::read_current(&[path_of(&probe)], |_| None).await?;
        let redacted = names::matching(&self.outputs.redacted, output_names.iter().map(String::as_str));
        outputs
            .by_name
            .retain(|name, output| output.values.count() > 0 && !redacted.contains(split_element(name).0));

        let age = format!("({end_us} - 1 - CAST(time AS BIGINT)) / {}", DAY.as_micros());
        let listed = Vec::from_iter(ages.iter().map(u32::to_string)).join(", ");
        let rows = format!(r#"SELECT {age} AS "(age)", version AS "(version)", outputs.* FROM {table}"#);
        // Builds a filtered subquery with the columns `age`, `version` and `x`, where `x` is the SQL expression `value`.
        let values = |value: String| {
            format!(
                r#"(SELECT "(age)" AS age, "(version)" AS version, {value} AS x FROM ({rows})) WHERE age IN ({listed}) AND x IS NOT NULL"#
            )
        };

        // Prefer an output with classes, and fall back to a score.
        let classes = class_outputs(&output_names, &outputs).into_iter();
        let classes =
            classes.map(|name| Output { name, element: None, values: values(sql_identifier(name)) });
        let scores = score_outputs(&output_names, &outputs).into_iter().map(|(name, element)| Output {
            name,
            element: Some(element),
            values: values(format!("CAST({}{element} AS DOUBLE)", sql_identifier(name))),
        });
        self.first_with_signal(classes.chain(scores).collect()).await
    }

    /// Measures the first usable output that varies. A constant one is taken only if there is no other.
    async fn first_with_signal(&self, outputs: Vec<Output<'_>>) -> Result<PredictionDrift, Error> {
        let mut constant = Vec::new();
        for output in outputs {
            // A value that only a release changes, such as a threshold, is no prediction, unless it is the label.
            let groups = if is_label(output.name) { "" } else { "GROUP BY version" };
            let sql = format!("SELECT count(*) AS n FROM {} {groups} HAVING min(x) <> max(x)", output.values);
            if self.text_rows(sql).await?.is_empty() {
                constant.push(output);
            } else if let Some(found) = self.measure(&output).await? {
                return Ok(found);
            }
        }

        for output in constant {
            if let Some(found) = self.measure(&output).await? {
                return Ok(found);
            }
        }
        Ok(no_output())
    }

    /// `None` if the output has too many classes, or a negative score.
    async fn measure(&self, output: &Output<'_>) -> Result<Option<PredictionDrift>, Error> {
        let Output { name, element, values } = output;
        let mut found = if let Some(element) = element {
            // The bound of 1e150 keeps the squares finite.
            let sql = format!(
                "SELECT age, count(*) AS n, sum(x) AS total, sum(x * x) AS squares, min(x) AS lowest FROM {values} AND abs(x) < 1e150 GROUP BY age"
            );
            from_score(&format!("{name}{element}"), &self.text_rows(sql).await?)
        } else {
            // One row over the maximum is enough to tell that there are too many classes.
            let limit = (1 + BASELINES.concat().len()) * CLASSES_MAX + 1;
            let sql = format!("SELECT age, x, count(*) AS n FROM {values} GROUP BY age, x LIMIT {limit}");
            from_classes(&self.text_rows(sql).await?)
        };

        if let Some(found) = found.as_mut().filter(|found| found.factor.is_some()) {
            found.description = format!("{}, in output {name}", found.description);
        }
        Ok(found)
    }
}

/// An output whose drift may be measured.
struct Output<'a> {
    name: &'a str,
    /// For a score, its SQL subscript. `None` for classes.
    element: Option<&'static str>,
    /// The SQL that follows `FROM`, with the output in the column `x`.
    values: String,
}

/// The outputs that may have a class, the most likely first.
fn class_outputs<'a>(output_names: &'a [String], outputs: &FeatureSet) -> Vec<&'a String> {
    let has_classes = |name: &&String| {
        outputs.by_name.get(*name).is_some_and(|output| match &output.values {
            ColumnValues::Numbers(numbers) => numbers.iter().all(|number| number.fract() == 0.0),
            ColumnValues::Categories(words) => words.len() <= CLASSES_MAX,
        })
    };
    let mut names = Vec::from_iter(output_names.iter().filter(has_classes));
    names.sort_by_key(|name| !is_label(name));
    names
}

/// Finds the scores, the most likely first: an output with a single number, or the second of two, as in a binary
/// classifier's probabilities. Each has its name and an SQL subscript such as `[2]`, which is empty for a scalar.
fn score_outputs<'a>(output_names: &'a [String], outputs: &FeatureSet) -> Vec<(&'a String, &'static str)> {
    let has_numbers = |name: &str, element: &str| {
        outputs
            .by_name
            .get(&format!("{name}{element}"))
            .is_some_and(|output| matches!(output.values, ColumnValues::Numbers(_)))
    };
    // SQL indexes start at 1, so this skips lists of three or more numbers.
    let scores = output_names.iter().filter(|name| !is_label(name) && !has_numbers(name, "[3]"));
    let scores = scores.filter_map(|name| {
        let element = ["", "[2]", "[1]"].into_iter().find(|element| has_numbers(name, element))?;
        Some((name, element))
    });
    let mut scores = Vec::from_iter(scores);
    scores.sort_by_key(|(name, element)| score_rank(name, *element == "[2]"));
    scores
}

/// Each row has an age, a class and a count. `None` if there are too many classes.
fn from_classes(rows: &[Vec<String>]) -> Option<PredictionDrift> {
    let mut days = BTreeMap::<u32, BTreeMap<String, f64>>::new();
    for row in rows {
        let [age, class, count] = &row[..] else { return None };
        days.entry(age.parse().ok()?).or_default().insert(class.clone(), count.parse().ok()?);
    }
    if days.values().flat_map(BTreeMap::keys).collect::<BTreeSet<_>>().len() > CLASSES_MAX {
        return None;
    }
    Some(change_of_classes(&days).map_or_else(too_few_rows, |(class, change)| {
        let class: String =
            class.chars().filter(|character| !character.is_control()).take(CLASS_CHARACTERS_MAX).collect();
        let [now, before] = [change.current, change.baseline].map(|sums| 100.0 * sums.mean());
        measured_drift(change, format!("class {class}: {now:.2}% of predictions, and {before:.2}% before"))
    }))
}

/// Each row has an age, a count, a sum, a sum of squares and a minimum. `None` if a score is negative.
fn from_score(name: &str, rows: &[Vec<String>]) -> Option<PredictionDrift> {
    let mut days = BTreeMap::new();
    for row in rows {
        let numbers = Vec::from_iter(row.iter().filter_map(|text| text.parse::<f64>().ok()));
        match numbers[..] {
            [age, rows, sum, squares, lowest] if lowest >= 0.0 => {
                days.insert(age as u32, Sums { rows, sum, squares })
            }
            _ => return None,
        };
    }
    Some(change_of_mean(&days).map_or_else(too_few_rows, |change| {
        measured_drift(
            change,
            format!("mean of {name}: {:.4}, and {:.4} before", change.current.mean(), change.baseline.mean()),
        )
    }))
}

fn measured_drift(change: Change, description: String) -> PredictionDrift {
    PredictionDrift { factor: Some(change.factor), rows: change.current.rows as u64, description }
}

fn too_few_rows() -> PredictionDrift {
    PredictionDrift::unknown(format!(
        "the last 24 hours and a day of the baseline each need {ROWS_MIN} logged predictions"
    ))
}

fn no_output() -> PredictionDrift {
    PredictionDrift::unknown(format!(
        "no logged output has up to {CLASSES_MAX} classes, or a score that is never negative"
    ))
}
