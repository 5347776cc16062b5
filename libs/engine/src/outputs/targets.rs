//! Recognises a classifier with several targets, such as a multilabel model, by its signature.

use starling_domain::models::TensorSpec;

use crate::outputs::score::is_label;

/// The index of the output with the predicted class, unless a setting names it. Outputs with one value in each row come
/// first.
pub fn class_output(outputs: &[TensorSpec]) -> Option<usize> {
    let is_class =
        |spec: &TensorSpec| spec.shape.len() <= 2 && (is_label(&spec.name) || !spec.data_type.is_float());
    let candidates = outputs.iter().enumerate().filter(|(_, spec)| is_class(spec));
    candidates
        .min_by_key(|(_, spec)| (columns(spec) != Some(1), !is_label(&spec.name)))
        .map(|(index, _)| index)
}

/// The length of the second axis, or 1 without such an axis. `None` if the length is dynamic.
pub fn columns(spec: &TensorSpec) -> Option<usize> {
    spec.shape.get(1).map_or(Some(1), |length| usize::try_from(*length).ok())
}

/// The number of targets, if the class output has two or more columns, and as many as the score.
pub fn count(class: &TensorSpec, score: &TensorSpec) -> Option<usize> {
    columns(class).filter(|count| *count > 1 && columns(score) == Some(*count) && own_target(score).is_none())
}

/// If the targets have different numbers of classes, each has an output such as `probabilities_0`. Returns that number.
pub fn own_target(score: &TensorSpec) -> Option<i64> {
    score.name.strip_prefix("probabilities_")?.parse().ok()
}
