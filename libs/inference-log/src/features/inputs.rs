//! Samples a table as a drift baseline. Converts its rows to model inputs, as the inference log would store them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use datafusion::arrow::array::{Array, ArrayRef, AsArray, BooleanArray, RecordBatch};
use datafusion::arrow::compute::{filter, filter_record_batch};
use datafusion::arrow::datatypes::Float64Type;
use starling_rows::RowsError;
use starling_rows::mapping::to_tensors::{self, InputValues};
use starling_rows::mapping::{InputColumns, Mapping, from_tensors};
use starling_rows::model::{ColumnSpec, Element, Tensor};
use starling_rows::quarantine::{BadRow, Cause, Quarantine};
use starling_rows::source::{LocatedBatch, Source};
use starling_statistics::drift::summary::scrambled;
use starling_tensors::missing::without_missing_texts;
use starling_tensors::{bytes_elements, media};

use super::measured::Survey;
use super::{DeclaredColumns, FeatureSet, files};

/// From a larger table, a random sample of between half this size and this size is read.
const ROWS_MAX: usize = 100_000;
/// The same limit for rows with files, each of which is decoded.
const FILE_ROWS_MAX: usize = 2_000;
const BYTES_MAX: usize = 256 << 20;

#[derive(Debug)]
pub struct TableInputs {
    pub features: FeatureSet,
    /// Number of rows in the sample.
    pub rows: u64,
    /// For each element of an input that several columns feed, such as `x[2]`, the name of its column.
    pub sources: BTreeMap<String, String>,
}

/// Consecutive rows of the sample.
struct Part {
    /// The random number of each row. A row stays in the sample while its number is at most a limit, which [`read`]
    /// halves whenever the sample grows too large.
    sampling_keys: Vec<u64>,
    columns: Vec<(String, ArrayRef)>,
}

/// Reads a random sample of the entire table. Rows that do not fit the inputs go to the quarantine.
pub async fn read(
    source: Source,
    inputs: &[ColumnSpec],
    mapping: &Mapping,
    declared: &DeclaredColumns,
    quarantine: &Quarantine,
) -> Result<TableInputs, RowsError> {
    let mut batches = source.read(&mapping.fed(inputs), &[]).await?;
    let mut parts = Vec::new();

    let mut limit = u64::MAX;
    let mut seen = 0;
    let mut rows = 0;
    let mut bytes = 0;
    let mut rows_max = ROWS_MAX;
    while let Some(batch) = batches.next().await {
        let batch = batch?;
        let sampling_keys: Vec<u64> = (seen..seen + batch.len() as u64).map(scrambled).collect();
        seen += batch.len() as u64;

        for part in convert(&batch, &sampling_keys, limit, inputs, &mapping.feeds, quarantine)? {
            rows += part.sampling_keys.len();
            bytes += part.bytes();
            if part.columns.iter().any(|(_, column)| files::has_file_facts(column)) {
                rows_max = FILE_ROWS_MAX;
            }
            parts.push(part);
        }

        while rows > rows_max || bytes > BYTES_MAX && rows > 1 {
            limit /= 2;
            parts = parts.into_iter().map(|part| part.thinned(limit)).collect::<Result<_, _>>()?;
            parts.retain(|part| !part.sampling_keys.is_empty());
            rows = parts.iter().map(|part| part.sampling_keys.len()).sum();
            bytes = parts.iter().map(Part::bytes).sum();
        }
    }

    let mut sources = BTreeMap::new();
    let mut multi_column_inputs = Vec::new();
    for (input, feed) in inputs.iter().zip(&mapping.feeds) {
        if let InputColumns::Columns(columns) = feed {
            multi_column_inputs.push(input.name.as_str());
            sources.extend(
                (1..).zip(columns).map(|(index, name)| (format!("{}[{index}]", input.name), name.clone())),
            );
        }
    }

    let mut survey = Survey::default();
    let mut features = FeatureSet::default();
    let columns = || parts.iter().flat_map(|part| &part.columns);
    columns().try_for_each(|(name, column)| survey.add(name, column))?;
    let inputs_with_categories =
        inputs.iter().filter(|input| input.categories.is_some()).map(|input| input.name.clone());
    let categorical = declared.categorical.iter().cloned().chain(inputs_with_categories).collect();
    let kinds = survey.kinds(&DeclaredColumns { categorical, ..declared.clone() }, &multi_column_inputs)?;
    columns().try_for_each(|(name, column)| features.add(name, column, kinds.get(name)))?;
    features.finish_baseline();
    Ok(TableInputs { features, rows: rows as u64, sources })
}

/// Converts the rows whose random number is at most the limit. Each part has rows of one shape.
fn convert(
    located: &LocatedBatch,
    sampling_keys: &[u64],
    limit: u64,
    inputs: &[ColumnSpec],
    feeds: &[InputColumns],
    quarantine: &Quarantine,
) -> Result<Vec<Part>, RowsError> {
    let all = located.fed()?;
    let mut is_kept = sampling_keys.iter().map(|key| *key <= limit).collect::<Vec<bool>>();
    loop {
        let kept: Vec<usize> = (0..is_kept.len()).filter(|row| is_kept[*row]).collect();
        if kept.is_empty() {
            return Ok(Vec::new());
        }

        let batch: RecordBatch = filter_record_batch(&all, &BooleanArray::from(is_kept.clone()))?;
        let mut missing_count = 0;
        match to_tensors::convert(&batch, inputs, feeds, &mut missing_count)? {
            Ok(values) => {
                return parts(
                    &values,
                    inputs,
                    &kept.iter().map(|row| sampling_keys[*row]).collect::<Vec<_>>(),
                );
            }
            Err(invalid) => {
                for (row, (column, reason)) in invalid {
                    let row = kept[row];
                    let origin = located.origin(row);
                    let values = located.values(row);
                    quarantine.take(BadRow {
                        origin,
                        column: Some(column),
                        cause: Cause::Input,
                        reason,
                        values,
                    })?;
                    is_kept[row] = false;
                }
            }
        }
    }
}

fn parts(
    values: &[InputValues<'_>],
    inputs: &[ColumnSpec],
    sampling_keys: &[u64],
) -> Result<Vec<Part>, RowsError> {
    let is_list = |input: &&ColumnSpec| !matches!(input.row_axes(), [] | [1]);
    let lists: Vec<String> = inputs.iter().filter(is_list).map(|input| input.name.clone()).collect();
    let mut parts = Vec::new();
    let mut begin = 0;
    while begin < sampling_keys.len() {
        let rows =
            values.iter().map(|values| values.same_shape_from(begin, sampling_keys.len())).min().unwrap_or(1);
        let tensor = |values: &InputValues<'_>| {
            let mut tensor = as_logged(values.tensor(begin..begin + rows));
            // An input such as `[4]` has no axis for the rows.
            let has_no_row_axis =
                |input: &ColumnSpec| !input.shape.is_empty() && input.row_axes() == input.shape;
            if inputs.iter().any(|input| input.name == tensor.name && has_no_row_axis(input)) {
                tensor.shape.insert(0, rows as i64);
            }
            tensor
        };

        // A tensor holds files, such as images, if most of its elements are binary data instead of text.
        let has_files = |tensor: &Tensor| {
            tensor.element == Element::Bytes
                && !lists.contains(&tensor.name)
                && 2 * media::binary_elements(&tensor.raw) > rows
        };
        let (file_tensors, tensors): (Vec<Tensor>, Vec<Tensor>) =
            values.iter().map(tensor).partition(has_files);
        let columns = from_tensors::columns(&tensors, rows, &[], &lists).map_err(RowsError::Refused)?;
        let mut columns =
            Vec::from_iter(columns.into_iter().map(|(field, column)| (field.name().clone(), column)));
        // Booleans with missing values have become floats, and the log has them as booleans.
        for (name, column) in &mut columns {
            if let Some(floats) = column.as_primitive_opt::<Float64Type>()
                && inputs.iter().any(|input| input.name == *name && input.element == Element::Bool)
            {
                let flags = floats.iter().map(|it| it.filter(|it| !it.is_nan()).map(|it| it != 0.0));
                *column = Arc::new(BooleanArray::from_iter(flags));
            }
        }
        for tensor in file_tensors {
            columns.push((tensor.name, files::facts(bytes_elements::slices(&tensor.raw).map(Some))?));
        }

        parts.push(Part { sampling_keys: sampling_keys[begin..begin + rows].to_vec(), columns });
        begin += rows;
    }

    Ok(parts)
}

/// Copies a tensor, and replaces missing strings with empty ones. The copy lets the tensor's source batch be freed.
fn as_logged(tensor: Tensor) -> Tensor {
    if tensor.element != Element::Bytes {
        return Tensor { raw: Bytes::copy_from_slice(&tensor.raw), ..tensor };
    }
    Tensor { raw: without_missing_texts(&tensor.raw).0, ..tensor }
}

impl Part {
    fn bytes(&self) -> usize {
        self.columns.iter().map(|(_, column)| column.get_buffer_memory_size()).sum()
    }

    fn thinned(mut self, limit: u64) -> Result<Self, RowsError> {
        let stays: BooleanArray = self.sampling_keys.iter().map(|key| Some(*key <= limit)).collect();
        for (_, column) in &mut self.columns {
            *column = filter(column, &stays)?;
        }
        self.sampling_keys.retain(|key| *key <= limit);
        Ok(self)
    }
}
