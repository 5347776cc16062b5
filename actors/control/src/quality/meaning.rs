//! Decides what the outputs of a version mean: its score, its classes and its positive class. The settings come first,
//! then the version's signature and its own names for its classes. Pure.

use starling_domain::Signature;
use starling_engine::explanations::{is_label, is_probability, score_rank};
use starling_engine::named_classes::NamedClasses;

use super::{Quality, QualityTask};
use crate::explanations::ClassLabel;

/// Most classes that a description lists.
const LISTED_MAX: usize = 10;

/// An output of a version.
#[derive(Debug, Clone, Copy)]
pub struct Output<'a> {
    pub name: &'a str,
    pub is_float: bool,
    pub shape: &'a [i64],
}

impl<'a> Output<'a> {
    pub fn all_of(signature: &'a Signature) -> Vec<Self> {
        let outputs = signature.outputs.iter();
        outputs
            .map(|one| Self { name: &one.name, is_float: one.data_type.is_float(), shape: &one.shape })
            .collect()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Meaning {
    /// The output with the score. There are none or several if that is not known.
    pub(super) scores: Vec<String>,
    /// The class of each column of the score; empty if only logged predictions and labels can show them.
    pub classes: Vec<String>,
    positive: Option<String>,
    pub(super) is_classifier: bool,
}

impl Meaning {
    pub fn of(quality: &Quality, outputs: &[Output<'_>], named: Option<&NamedClasses>) -> Self {
        let is_regression = quality.task == Some(QualityTask::Regression);
        let numbers =
            outputs.iter().filter(|output| is_regression || output.is_float && !is_label(output.name));
        let rank = |output: &Output<'_>| {
            let is_named = named.is_some_and(|named| named.output == output.name);
            (!is_named, score_rank(output.name, matches!(output.shape, [_, (2..)])))
        };
        let best = numbers.clone().map(rank).min();
        let scores: Vec<String> = match &quality.score {
            Some(score) => vec![score.strip_prefix("outputs.").unwrap_or(score).to_owned()],
            None => {
                numbers.filter(|output| Some(rank(output)) == best).map(|it| it.name.to_owned()).collect()
            }
        };
        // A score such as `probabilities[2]` names a column, counted from 1.
        let (output, column) = match &scores[..] {
            [only] => only.strip_suffix(']').and_then(|rest| rest.rsplit_once('[')).unwrap_or((only, "")),
            _ => ("", ""),
        };
        let classes: Vec<String> = match named.filter(|named| named.output.eq_ignore_ascii_case(output)) {
            Some(named) if quality.classes.is_empty() && !is_regression => named.classes.clone(),
            _ => quality.classes.iter().map(ClassLabel::text).collect(),
        };
        let has_columns = column.is_empty()
            && outputs.iter().any(|one| one.name == output && matches!(one.shape, [_, (2..)]));
        let column = column.parse().ok().or_else(|| (classes.len() == 2).then_some(2_usize));
        let own = column.and_then(|column| classes.get(column.checked_sub(1)?)).cloned();
        let positive = quality.positive.as_ref().map(ClassLabel::text).or(own);
        let has_classes =
            has_columns || outputs.iter().any(|output| is_label(output.name) || is_probability(output.name));
        let is_classifier = !is_regression
            && (quality.task.is_some() || has_classes || !classes.is_empty() || positive.is_some());
        Self { scores, classes, positive, is_classifier }
    }

    /// The output with the score, if it is known.
    pub fn score(&self) -> Option<&str> {
        if let [only] = &self.scores[..] { Some(only) } else { None }
    }

    /// Such as `score probabilities; classes No, Yes; positive class Yes`. It asks for what is not known.
    pub fn describe(&self) -> String {
        let mut parts = vec![match &self.scores[..] {
            [] => "no score".to_owned(),
            [only] => format!("score {only}"),
            several => format!("the score is not known; set `score` to one of {}", listed(several)),
        }];
        match (&self.classes[..], &self.positive) {
            ([], None) if self.is_classifier => parts.push(
                "the model does not name its classes; unless they are 0, 1 and so on, list them in `classes`"
                    .to_owned(),
            ),
            ([], _) => {}
            (classes, _) => parts.push(format!("classes {}", listed(classes))),
        }
        parts.extend(
            self.positive.as_ref().map(|positive| format!("positive class {}", positive.escape_debug())),
        );
        parts.join("; ")
    }
}

fn listed(names: &[String]) -> String {
    let shown: Vec<String> =
        names.iter().take(LISTED_MAX).map(|name| name.escape_debug().to_string()).collect();
    let more = names.len() - shown.len();
    if more == 0 { shown.join(", ") } else { format!("{} and {more} more", shown.join(", ")) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn settings_come_before_the_models_own_names() {
        let classes = vec!["No".to_owned(), "Yes".to_owned()];
        let named = NamedClasses { output: "probabilities".to_owned(), classes };
        for (mut settings, outputs, expected) in [
            (
                json!({}),
                "label margin probabilities",
                "score probabilities; classes No, Yes; positive class Yes",
            ),
            (
                json!({ "score": "probabilities[1]" }),
                "probabilities",
                "score probabilities[1]; classes No, Yes; positive class No",
            ),
            (
                json!({ "classes": [1, 2], "positive": 1 }),
                "probabilities",
                "score probabilities; classes 1, 2; positive class 1",
            ),
            (
                json!({}),
                "label probability probabilities",
                "score probabilities; classes No, Yes; positive class Yes",
            ),
            (json!({}), "price", "score price"),
            (json!({}), "low high", "the score is not known; set `score` to one of low, high"),
            (
                json!({}),
                "proba",
                "score proba; the model does not name its classes; unless they are 0, 1 and so on, list them in `classes`",
            ),
        ] {
            settings["labels"] = json!("feedback");
            let outputs =
                Vec::from_iter(outputs.split(' ').map(|name| Output { name, is_float: true, shape: &[-1] }));
            let meaning = Meaning::of(&serde_json::from_value(settings).unwrap(), &outputs, Some(&named));
            assert_eq!(meaning.describe(), expected);
        }
    }
}
