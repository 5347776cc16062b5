//! Converts a classifier's scored table to a labelled sample, by the same rules as for the inference log.

use starling_rows::RowsError;
use starling_statistics::quality::{LabelledSample, Metric, QualityQuery, Task};

use super::OutputNames;
use super::codes::{Dictionary, NONE};
use super::join::LabelledRow;
use super::labels::Value;
use super::outputs::Predictions;
pub(in crate::quality) use super::reading::detector::is_ambiguous;
use super::reading::query_reader::QueryReader;

/// Recognises no output by its name, because the caller has already chosen the outputs.
const NO_NAMES: OutputNames =
    OutputNames { is_label: |_| false, is_probability: |_| false, score_rank: |_, _| 0 };

pub(in crate::quality) struct TableRow<'a> {
    pub label: &'a str,
    pub class: Option<&'a str>,
    pub scores: &'a [f64],
}

/// Returns the sample and the notes on how it was read. `query` has the settings for reading it.
/// Fails if the `metric` needs a positive class, and there is none.
pub(in crate::quality) fn read<'a>(
    score_name: &str,
    query: QualityQuery,
    metric: Metric,
    table: impl Iterator<Item = TableRow<'a>>,
) -> Result<(LabelledSample, Vec<String>), RowsError> {
    let mut labels = Dictionary::default();
    let mut predicted = Dictionary::default();
    let mut predictions = Predictions::default();
    let mut rows = Vec::from_iter(table.map(|row| {
        let index =
            predictions.push(score_name, row.scores, row.class.map_or(NONE, |class| predicted.number(class)));
        LabelledRow { unit: index.into(), label: labels.number(row.label).into(), index }
    }));
    if labels.is_full || predicted.is_full {
        return Err(RowsError::Refused("there are too many classes for this metric".to_owned()));
    }
    let values = Vec::from_iter(labels.texts().map(|label| Value::Text(label.to_owned())));
    let query = QualityQuery { task: Some(Task::Multiclass), ..query };
    let reader =
        QueryReader::new(&query, None, NO_NAMES, &values, &predicted, rows.iter().map(|row| row.label));
    // A scored table has no version name, and no other version to be compared with.
    let reading = reader.reading("", &predictions, None).map_err(RowsError::Refused)?;
    if metric.needs_positive()
        && let Some(reason) = reading.no_positive()
    {
        return Err(RowsError::Refused(reason.clone()));
    }
    rows.retain(|row| reader.is_usable(&reading, &predictions, row));
    Ok((reader.sample(&reading, &predictions, rows.iter()), reading.notes))
}
