//! Indexes the labels and the predicted classes of a query, once for all versions.

use std::collections::HashMap;

use starling_statistics::quality::QualityQuery;

use super::super::OutputNames;
use super::super::classes::sorted;
use super::super::codes::{Dictionary, NONE, VALUES_MAX};
use super::super::labels::Value;
use super::super::outputs::Predictions;
use crate::quality::{plain, targets};

/// Everything about the query and the labels that is the same for all versions.
pub(in crate::quality::logged) struct QueryReader<'a> {
    pub(super) query: &'a QualityQuery,
    /// The column of the score that the query names.
    pub(super) column: Option<usize>,
    pub(super) names: OutputNames,
    /// The label values that `LabelledRow::label` indexes.
    pub(super) values: &'a [Value],
    /// The name of each predicted class, by its number (its dictionary code).
    pub(super) classes: Vec<String>,
    /// The same class names, as the model has written them.
    pub(super) written_classes: Vec<String>,
    /// The different labels of the joined rows, the most frequent first; `None` if there are too many for classes.
    pub(super) labels: Option<Vec<String>>,
    /// For each value, its index in `labels`.
    pub(super) label_of_value: Vec<u16>,
    /// The number of different labels that are numbers; `usize::MAX` if one has a fraction.
    pub(super) different_numbers: usize,
}

impl<'a> QueryReader<'a> {
    /// `joined` has the label of each joined row, as an index into `values`.
    pub(in crate::quality::logged) fn new(
        query: &'a QualityQuery,
        column: Option<usize>,
        names: OutputNames,
        values: &'a [Value],
        classes: &Dictionary,
        joined: impl Iterator<Item = u32>,
    ) -> Self {
        let mut rows = vec![0_u64; values.len()];
        joined.for_each(|value| rows[value as usize] += 1);

        let used = || values.iter().zip(&rows).enumerate().filter(|(_, (_, rows))| **rows > 0);
        let mut counts: HashMap<String, u64> = HashMap::new();
        for (_, (value, rows)) in used() {
            *counts.entry(value.name()).or_default() += rows;
            if counts.len() > VALUES_MAX {
                break;
            }
        }

        let numbers = || counts.keys().filter_map(|label| label.parse::<f64>().ok());
        let has_fractions = numbers().any(|number| number.fract() != 0.0);
        let different_numbers = if has_fractions { usize::MAX } else { numbers().count() };
        let mut labels: Vec<String> = sorted(counts.keys());
        labels.sort_by_key(|label| std::cmp::Reverse(counts[label]));

        let labels = Some(labels).filter(|labels| labels.len() <= VALUES_MAX);
        let mut label_of_value = Vec::new();
        if let Some(labels) = &labels {
            let indexes: HashMap<&str, u16> = labels.iter().map(String::as_str).zip(0..).collect();
            label_of_value = vec![NONE; values.len()];
            used().for_each(|(index, (value, _))| label_of_value[index] = indexes[value.name().as_str()]);
        }

        let written_classes = classes.texts().map(str::to_owned).collect();
        let classes = classes.texts().map(plain).collect();
        Self {
            query,
            column,
            names,
            values,
            classes,
            written_classes,
            labels,
            label_of_value,
            different_numbers,
        }
    }

    /// The column of the score that the query names, unless that position has already chosen a target.
    pub(super) fn column(&self, predictions: &Predictions) -> Option<usize> {
        self.column.filter(|column| !targets::is_score_of(&predictions.score_name, Some(*column)))
    }
}
