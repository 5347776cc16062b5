//! Decides what the outputs of a version mean: its score, its classes and its positive class. The settings come first,
//! then the version's signature and its own names for its classes.
//!
//! The settings are the model's `quality`. The score is the probability or number that is compared with the labels. Its
//! path names an output, and may select one element by class or position: `probabilities[fraud]`, `probabilities[2]`.
//! The `missing` setting is the label that is assumed for predictions without one, so it is usually the negative class.

use starling_domain::Version;
use starling_domain::models::{OutputClasses, TensorSpec};
use starling_engine::outputs::output_ref::{Element, OutputRef, listed};
use starling_engine::outputs::score::{Purpose, ScoreError, choose_score, is_label, is_probability};
use starling_statistics::quality::class_names::{MAP_DETECTOR_SCORE, implied_positive, no_positive};

use super::elements::Elements;
use super::{Quality, QualityTask};
use crate::explanations::ClassLabel;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutputSemantics {
    /// The outputs that may hold the score. The score is known only if there is exactly one.
    pub(super) scores: Vec<String>,
    /// The class of each column of the output from which the score is taken. Empty if nothing names the classes.
    classes: Vec<String>,
    positive: Option<String>,
    pub(super) is_classifier: bool,
    /// If the version has several targets: the chosen one from 1, and their number.
    targets: Option<(Option<i64>, usize)>,
    /// Only the labels will show whether the columns of the score are classes or quantities.
    may_be_quantities: bool,
    pub(super) is_detector: bool,
}

impl OutputSemantics {
    /// `known` has the class names that the version itself gives to its outputs.
    pub fn new(quality: &Quality, outputs: &[TensorSpec], known: &[OutputClasses]) -> Self {
        let is_regression = quality.task == Some(QualityTask::Regression);
        let positive = quality.positive.as_ref().map(ClassLabel::text);
        let purpose = if is_regression {
            Purpose::Regression
        } else {
            Purpose::Classification { positive: positive.as_deref() }
        };

        // The `score` setting is used as it is, because it may name an output that `choose_score` would refuse:
        // one of integers, or one that is spelled differently.
        let scores = match (quality.score_name(), choose_score(outputs, known, None, purpose)) {
            (Some(score), _) => vec![score.to_owned()],
            (None, Ok(score)) => vec![outputs[score.output].name.clone()],
            (None, Err(ScoreError::Unclear(candidates))) => candidates,
            (None, Err(_)) => Vec::new(),
        };

        let score_path = if let [only] = &scores[..] { only.as_str() } else { "" };
        let OutputRef { output, element } =
            OutputRef::parse(score_path, |name| outputs.iter().any(|it| it.name == name));

        // With several targets, the element and the version's class names identify a target, and not a class.
        let elements = Elements::new(quality, outputs, Some(score_path));
        let targets = elements.target_count().map(|count| (elements.target(), count));
        let element = if targets.is_some() { None } else { element };
        let version_classes = if quality.classes.is_empty() && !is_regression && targets.is_none() {
            known.iter().find(|it| it.output.eq_ignore_ascii_case(output))
        } else {
            None
        };
        let classes: Vec<String> = match version_classes {
            Some(named) => named.classes.clone(),
            None => quality.classes.iter().map(ClassLabel::text).collect(),
        };

        // An output of the shape `[rows, 2 or more]` has one column for each class.
        let has_class_columns = element.is_none()
            && outputs.iter().any(|it| it.name == output && matches!(it.shape[..], [_, (2..)]));

        // Without a `positive` setting, the positive class is the element in the score's path (positions count
        // from 1), else the one class whose probability the version returns (`pick`), else that which the names imply.
        let implied = match (element, version_classes.and_then(|it| it.pick.as_ref())) {
            (Some(Element::Class(class)), _) => Some(class.to_owned()),
            (Some(Element::Position(position)), _) => {
                usize::try_from(position - 1).ok().and_then(|at| classes.get(at)).cloned()
            }
            (None, Some(pick)) => pick.class.clone(),
            (None, None) if classes.len() == 2 => {
                let missing = quality.missing.as_ref().map(ClassLabel::text);
                let index = implied_positive([0, 1].map(|at| Some(classes[at].as_str())), missing.as_deref());
                index.map(|index| classes[index].clone())
            }
            (None, None) => None,
        };
        let positive = positive.or(implied);

        let has_classes = targets.is_some()
            || outputs.iter().any(|output| is_label(&output.name) || is_probability(&output.name));
        let is_known_classifier =
            quality.task.is_some() || has_classes || !classes.is_empty() || positive.is_some();
        let is_classifier = !is_regression && (is_known_classifier || has_class_columns);
        let may_be_quantities = has_class_columns && !is_known_classifier && !elements.has_class_output();
        let is_detector = quality.task == Some(QualityTask::AnomalyDetection);
        Self { scores, classes, positive, is_classifier, targets, may_be_quantities, is_detector }
    }

    /// For a version that is known to be an anomaly detector. It is measured as one, unless the settings have a `task`.
    #[must_use]
    pub fn for_detector(self, quality: &Quality) -> Self {
        if quality.task.is_some() {
            return self;
        }
        let positive = quality.positive.as_ref().map(ClassLabel::text);
        Self { classes: Vec::new(), positive, is_classifier: true, is_detector: true, ..self }
    }

    /// The semantics of a stored version.
    pub(super) fn from_version(quality: &Quality, version: &Version) -> Self {
        let semantics =
            Self::new(quality, &version.signature.outputs, version.classes.as_deref().unwrap_or_default());
        if version.is_detector { semantics.for_detector(quality) } else { semantics }
    }

    /// The reason why some metrics are unknown, if the version names two classes and neither is the positive one.
    pub(super) fn no_positive(&self) -> Option<String> {
        let ([one, other], None, false) = (&self.classes[..], &self.positive, self.is_detector) else {
            return None;
        };
        Some(no_positive([one, other]))
    }

    /// The output with the score, if it is known.
    pub fn score(&self) -> Option<&str> {
        if let [only] = &self.scores[..] { Some(only) } else { None }
    }

    /// Such as `score probabilities; classes No, Yes; positive class Yes`. It also names the settings to add.
    pub fn describe(&self) -> String {
        let mut parts = vec![match &self.scores[..] {
            [] if self.is_detector => format!("no score, so no AUC; {MAP_DETECTOR_SCORE}"),
            [] => "no score".to_owned(),
            [only] => format!("score {only}"),
            several => format!("the score is not known; set `score` to one of {}", listed(several)),
        }];
        if self.is_detector {
            parts.insert(0, "anomaly detector".to_owned());
            parts.extend(
                self.positive.as_ref().map(|label| format!("anomaly label {}", label.escape_debug())),
            );
            return parts.join("; ");
        }

        parts.extend(self.targets.map(|(target, count)| match target {
            Some(target) => format!("target {target} of {count}"),
            None => format!("{count} targets; choose one with `score` or `prediction`"),
        }));
        match (&self.classes[..], &self.positive) {
            // The predicted classes of a target show which class each of its scores belongs to.
            ([], None) if self.targets.is_some() => {}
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
        parts.extend(self.no_positive());
        if let Some(score) = self.score()
            && self.may_be_quantities
        {
            parts.push(format!("if the columns are quantities, choose one with `score: {score}[N]`"));
        }
        parts.join("; ")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use starling_domain::models::{DataType, Pick};

    use super::*;

    #[test]
    fn settings_come_before_the_models_own_names() {
        let classes = vec!["No".to_owned(), "Yes".to_owned()];
        let matrix =
            OutputClasses { output: "probabilities".to_owned(), classes, ..OutputClasses::default() };
        let pick = Some(Pick { column: 0, class: Some("No".to_owned()), is_by_name: false });
        let known = [OutputClasses { output: "stays".to_owned(), pick, ..matrix.clone() }, matrix];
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
            (json!({}), "margin stays", "score stays; classes No, Yes; positive class No"),
            (
                json!({ "score": "probabilities[No]" }),
                "probabilities",
                "score probabilities[No]; classes No, Yes; positive class No",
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
            let spec = |name: &str| TensorSpec {
                name: name.into(),
                data_type: DataType::Fp64,
                shape: vec![-1],
                optional: false,
            };
            let outputs = Vec::from_iter(outputs.split(' ').map(spec));
            let meaning = OutputSemantics::new(&serde_json::from_value(settings).unwrap(), &outputs, &known);
            assert_eq!(meaning.describe(), expected);
        }
    }
}
