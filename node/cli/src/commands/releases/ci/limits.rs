//! Limits for the quality of predictions, such as `--min auc=0.8`.

use starling_domain::models::{OutputClasses, TensorSpec};
use starling_engine::outputs::output_classes::for_output;
use starling_engine::outputs::output_ref::{Element, OutputRef};
use starling_engine::outputs::score::{Purpose, Score, ScoreError, choose_score, is_label};
use starling_engine::outputs::targets;
use starling_inference_log::quality::{MeasuredOutputs, Measurement, ScoreCollector};
use starling_statistics::quality::{Metric, Task};

use super::report::Check;
use crate::CliError;

/// A metric with the value that it must reach.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Limit {
    name: &'static str,
    measure: Metric,
    value: f64,
}

pub(super) fn at_least(text: &str) -> Result<Limit, String> {
    parse(text, true)
}

pub(super) fn at_most(text: &str) -> Result<Limit, String> {
    parse(text, false)
}

/// Parses `METRIC=NUMBER`. `--min` accepts only metrics where larger is better, and `--max` those where smaller is.
fn parse(text: &str, is_better_if_larger: bool) -> Result<Limit, String> {
    let all = Task::Binary
        .metrics()
        .iter()
        .chain(Task::Regression.metrics())
        .copied()
        .map(|metric| (metric.name(), metric))
        .filter(|(_, metric)| metric.is_better_if_larger() == Some(is_better_if_larger));
    let (name, value) = text.split_once('=').unwrap_or((text, ""));
    let found = all.clone().find(|(known, _)| *known == name.trim());
    let value = value.trim().parse().ok().filter(|value: &f64| value.is_finite());
    match found.zip(value) {
        Some(((name, measure), value)) => Ok(Limit { name, measure, value }),
        None => {
            let known = Vec::from_iter(all.map(|(name, _)| name)).join(", ");
            Err(format!("must be METRIC=NUMBER, with one of {known}"))
        }
    }
}

impl Limit {
    /// Computes the metric from the predictions and labels in `quality`, and compares it with the limit. `refused`
    /// describes the first row that the model could not score; any such row fails the check.
    pub(super) fn check(&self, quality: &ScoreCollector, refused: Option<&str>) -> Check {
        let measurement = match refused {
            Some(first) => Err(format!("not all rows can be scored. The first: {first}")),
            None => quality.measure(self.measure),
        };
        let Measurement { value: found, notes } = match measurement {
            Ok(measured) => measured,
            Err(reason) => return Check::failed(self.name, reason),
        };
        let (passed, bound) = if self.measure.is_better_if_larger() == Some(true) {
            (found >= self.value, "at least")
        } else {
            (found <= self.value, "at most")
        };
        let skipped_labels: String =
            quality.skipped_words.iter().map(|label| format!(" or with '{label}'")).collect();
        let unlabelled = match quality.unlabelled {
            0 => String::new(),
            count => format!(", and {count} without a label{skipped_labels} were skipped"),
        };
        let notes: String = notes.iter().flat_map(|note| ["; ", note.as_str()]).collect();
        Check {
            value: Some(found),
            found: format!("{found:.4}"),
            wanted: format!("{bound} {}", self.value),
            description: format!("on {} rows{unlabelled}{notes}", quality.rows),
            ..Check::new(self.name, Some(passed))
        }
    }
}

/// Chooses the outputs of the target that `--score` names. Returns `None` unless the model has several targets.
pub(super) fn measured_target(
    outputs: &[TensorSpec],
    classes: &[OutputClasses],
    setting: Option<&str>,
) -> Result<Option<MeasuredOutputs>, CliError> {
    let Some(class) = targets::class_output(outputs) else { return Ok(None) };
    let index_of = |name: &str| outputs.iter().position(|spec| spec.name == name);
    let reference = setting.map(|setting| OutputRef::parse(setting, |name| index_of(name).is_some()));
    let score = match reference.map(|reference| index_of(reference.output)) {
        Some(None) => return Ok(None),
        Some(Some(named)) if named != class => named,
        _ => choose_score(outputs, classes, None, Purpose::Classification { positive: None })
            .map_or(class, |score| score.output),
    };
    let Some(count) = targets::count(&outputs[class], &outputs[score]) else { return Ok(None) };

    match reference.and_then(|reference| reference.element) {
        Some(Element::Position(position)) if (1..=count as i64).contains(&position) => {
            Ok(Some(MeasuredOutputs {
                class: Some(class),
                score: (score != class).then_some((score, None)),
                number: Some((score, None)),
                target: Some(position as usize - 1),
            }))
        }
        _ => Err(CliError::Local(format!(
            "the model predicts {count} targets, and a row has one label; choose one with --score '{}[N]', from 1 to {count}",
            outputs[score].name
        ))),
    }
}

/// Chooses which outputs hold the predicted `class`, a classifier's `score` and a regression's `number`. The last
/// two are pairs of an output index and an optional column. If `--score` is given, only that output is measured.
pub(super) fn measured_outputs(
    outputs: &[TensorSpec],
    classes: &[OutputClasses],
    score: Option<&str>,
) -> Result<MeasuredOutputs, ScoreError> {
    let chosen = choose_score(outputs, classes, score, Purpose::Classification { positive: None });
    if score.is_some() {
        let Score { output, column, .. } = chosen?;
        return Ok(MeasuredOutputs {
            class: None,
            score: Some((output, column)),
            number: Some((output, column)),
            target: None,
        });
    }

    let score = match chosen {
        // If several outputs are equally plausible, the first is used.
        Err(ScoreError::Unclear(names)) => {
            outputs.iter().position(|output| Some(&output.name) == names.first())
        }
        other => Some(other?.output),
    };

    let has_one_value = |output: &TensorSpec| matches!(output.shape[..], [] | [_] | [_, 1]);
    let first_scalar = |predicate: fn(&TensorSpec) -> bool| {
        outputs.iter().position(|one| has_one_value(one) && predicate(one))
    };
    Ok(MeasuredOutputs {
        class: first_scalar(|output| is_label(&output.name))
            .or_else(|| first_scalar(|output| !output.data_type.is_float())),
        score: score.filter(|output| outputs[*output].shape.len() <= 2).map(|output| (output, None)),
        number: outputs.iter().position(|output| output.data_type.is_float()).map(|output| (output, None)),
        target: None,
    })
}

/// Returns the class name of each column of an output; empty if unknown. For an output that holds only the score of one
/// picked class, such as `spam`, returns `["not spam", "spam"]`.
pub(super) fn score_classes(classes: &[OutputClasses], output: &TensorSpec) -> Vec<String> {
    let Some(known) = for_output(classes, &output.name) else { return Vec::new() };
    match known.picked_class() {
        Some(class) => vec![format!("not {class}"), class.to_owned()],
        None if known.pick.is_none() && output.shape.len() == 2 => known.classes.clone(),
        None => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_names_a_measure_that_is_better_on_its_side() {
        assert_eq!(at_least("auc=0.8").unwrap(), Limit { name: "auc", measure: Metric::Auc, value: 0.8 });
        assert_eq!(at_most("rmse = 3").unwrap(), Limit { name: "rmse", measure: Metric::Rmse, value: 3.0 });
        for text in ["auc", "auc=high", "rmse=3", "f2=1"] {
            assert_eq!(
                at_least(text).unwrap_err(),
                "must be METRIC=NUMBER, with one of auc, averagePrecision, accuracy, precision, recall, f1, r2"
            );
        }
        assert_eq!(
            at_most("auc=1").unwrap_err(),
            "must be METRIC=NUMBER, with one of logLoss, brier, mae, rmse, mape"
        );
    }
}
