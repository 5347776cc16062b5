//! Turns logged fields into a model's inputs. The log may have an input under several spellings, in several types,
//! as a matrix or by column.
//! A feed specifies which logged fields supply one input during a replay.

use std::collections::{HashMap, HashSet};
use std::iter::repeat_n;
use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, Float64Array, ListArray, RecordBatch, RecordBatchOptions, UInt32Array,
    new_null_array,
};
use datafusion::arrow::compute::kernels::zip::zip;
use datafusion::arrow::compute::{cast, is_not_null, take};
use datafusion::arrow::datatypes::{DataType, Field, Float64Type, Schema};
use indexmap::{IndexMap, IndexSet};
use starling_rows::RowsError;
use starling_rows::compare::own_input_name;
use starling_rows::mapping::InputColumns;
use starling_rows::model::{ColumnSpec, Element, PARAMETERS_INPUT, RowModel};
use starling_tensors::missing::{DROPPED_PARAMETER, SENT_INPUT};
use starling_tensors::names::{are_same_name, letters};

use super::requests::Request;
use super::windows::Window;
use super::{ReplayedModel, SkipReason, SkippedRows};
use crate::tables::parameters;
use crate::tables::scan::{LogBatch, LogField, LogFiles};

pub(super) struct Feeds<'a> {
    inputs: &'a [ColumnSpec],
    feeds: Vec<Feed<'a>>,
    /// The fields to read. The list ends with [`DROPPED_PARAMETER`], and then one field for each of `parameters`.
    pub fields: Vec<LogField>,
    parameters: Vec<&'a str>,
}

/// The indexes of one model input among the fields that are read.
struct Feed<'a> {
    input: &'a ColumnSpec,
    /// The field that has the input itself.
    own: Option<usize>,
    /// For each logged matrix that has the input as a column: its field, the column's index, and its width.
    in_matrices: Vec<(usize, usize, usize)>,
    /// If the input is a matrix that was logged column by column, the fields of these columns.
    columns: Option<Vec<usize>>,
    /// From this time on, a logged NULL is a missing value. Earlier, it means that the input was not sent.
    nullable_since: Option<i64>,
    /// NULL means that the caller has left the input to its default.
    has_default: bool,
}

/// The source of an input in one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum InputSource {
    /// An index into the input's [`merged_arrays`].
    MergedArray(usize),
    /// The input is missing in every row of the window, so there is no array to take it from.
    Gaps,
    Default,
}

/// Requests that have the same inputs in the same types.
pub(super) struct FeedGroup<'a> {
    pub requests: Vec<&'a Request>,
    pub rows: RecordBatch,
    /// The columns for each input of the model.
    pub feeds: Vec<InputColumns>,
}

impl<'a> Feeds<'a> {
    /// Finds the model's inputs in the log.
    pub(super) fn new(log: &'a LogFiles, replayed: &'a ReplayedModel) -> Result<Self, RowsError> {
        let logged = log.index_of("inputs");
        let inputs = replayed.model.inputs();
        let data_inputs = Vec::from_iter(inputs.iter().filter(|input| input.name != PARAMETERS_INPUT));
        let mut feeds = Vec::new();
        let mut read = IndexSet::new();

        // Adds a logged input to the fields to read, and returns its index among them.
        let mut find = |name: &str| Some(read.insert_full(logged.find(name)?).0);

        let mut matrices_by_column = HashMap::<&str, Vec<(&str, usize, usize)>>::new();
        for (matrix, columns) in &replayed.named_matrices {
            for (index, column) in columns.iter().enumerate() {
                matrices_by_column.entry(column).or_default().push((matrix, index, columns.len()));
            }
        }

        let sent_since: HashMap<&str, i64> =
            replayed.sent_inputs.iter().rev().map(|(name, since)| (name.as_str(), *since)).collect();
        let all_have_one_input = replayed.versions.iter().all(|version| data_input_count(&**version) == 1);
        for &input in data_inputs.iter().filter(|input| !input.is_ignored) {
            let name = own_input_name(&input.name);
            let in_matrices = matrices_by_column.get(name).into_iter().flatten();
            let in_matrices =
                in_matrices.filter_map(|&(matrix, index, width)| Some((find(matrix)?, index, width)));
            let in_matrices = Vec::from_iter(in_matrices);
            let mut matrices = replayed.named_matrices.iter().filter(|(matrix, _)| matrix == name);
            let columns =
                matrices.find_map(|(_, columns)| columns.iter().map(|column| find(column)).collect());
            let is_dropped = replayed.dropped.iter().any(|dropped| covers(dropped, name));

            // A missing float is logged as NaN. Other missing values are NULL, like an input that was not sent.
            let was_integer_or_boolean = || logged.find(name).is_some_and(|it| is_integer_or_bool(log, it));

            let has_gaps =
                input.takes_gaps && !is_dropped && (!input.element.is_float() || was_integer_or_boolean());
            let nullable_since = if has_gaps { sent_since.get(name).copied() } else { None };
            let has_default = input.optional && !is_dropped;
            let feed = Feed { input, own: find(name), in_matrices, columns, nullable_since, has_default };
            let is_found = feed.own.is_some() || !feed.in_matrices.is_empty() || feed.columns.is_some();
            match &logged.columns[..] {
                _ if is_found => feeds.push(feed),
                // Exporters give a model's only input an arbitrary name, so the names need not match.
                [only] if all_have_one_input && !is_dropped => feeds.push(Feed { own: find(only), ..feed }),
                _ if has_default => feeds.push(feed),
                _ => {
                    let reason = if is_dropped { ", which `capture` drops" } else { "" };
                    return Err(RowsError::Refused(format!(
                        "the inference log does not have its input '{name}'{reason}"
                    )));
                }
            }
        }

        // If a version takes two spellings of a name, a missing value in one must not be filled from the
        // other.
        let mut spelled_twice = HashSet::new();
        for version in &replayed.versions {
            let mut seen = HashSet::new();
            let names = version.inputs().iter().map(|input| letters(&input.name));
            spelled_twice.extend(names.filter(|name| !seen.insert(name.clone())));
        }

        let is_spelled_twice = |column: &str| spelled_twice.contains(&letters(column));
        let field = |column| LogField::named("inputs", column).spelled_exactly(is_spelled_twice(column));
        let parameters =
            if data_inputs.len() < inputs.len() { log.index_of("parameters").columns } else { Vec::new() };
        let parameter_fields = parameters.iter().map(|name| LogField::named("parameters", name));
        let drop_list = LogField::named("parameters", DROPPED_PARAMETER);
        Ok(Self {
            inputs,
            feeds,
            fields: read.into_iter().map(field).chain([drop_list]).chain(parameter_fields).collect(),
            parameters,
        })
    }

    /// Builds the model inputs for a window (a batch of complete requests), and groups the requests by input types.
    pub(super) fn inputs<'r>(
        &self,
        window: &Window<'r>,
        skipped: &mut SkippedRows,
    ) -> Result<Vec<FeedGroup<'r>>, RowsError> {
        let batch = &window.batch;
        let merged_arrays =
            self.feeds.iter().map(|feed| merged_arrays(feed.candidate_arrays(batch)?, feed.input));
        let merged_arrays: Vec<Vec<ArrayRef>> = merged_arrays.collect::<Result<_, _>>()?;
        let mut by_sources = IndexMap::<Vec<InputSource>, Vec<(&Request, Range<usize>)>>::new();
        let first_parameter = self.fields.len() - self.parameters.len();
        let drop_lists = Vec::from_iter(
            batch.fields[first_parameter - 1].iter().filter_map(|values| values.as_string_opt::<i32>()),
        );
        for (request, rows) in &window.requests {
            let drop_list = drop_lists
                .iter()
                .find(|lists| lists.is_valid(rows.start))
                .map(|lists| lists.value(rows.start));
            let sources =
                self.feeds.iter().zip(&merged_arrays).map(|(feed, merged_arrays)| {
                    feed.source(merged_arrays, rows, request.sent_at, drop_list)
                });
            match sources.collect() {
                Ok(sources) => by_sources.entry(sources).or_default().push((request, rows.clone())),
                Err(cause) => skipped.leave_out(request, &cause),
            }
        }
        let named = self.parameters.iter().zip(&batch.fields[first_parameter..]);
        let named = named.flat_map(|(name, types)| types.iter().map(move |values| (*name, values)));
        let parameters =
            (!self.parameters.is_empty()).then(|| parameters::as_input(named, batch.rows)).transpose()?;
        let group = |(sources, requests)| self.group(sources, requests, &merged_arrays, parameters.as_ref());
        by_sources.into_iter().map(group).collect()
    }

    /// `sources` and `merged_arrays` have an entry for each feed.
    fn group<'r>(
        &self,
        sources: Vec<InputSource>,
        requests: Vec<(&'r Request, Range<usize>)>,
        merged_arrays: &[Vec<ArrayRef>],
        parameters: Option<&ArrayRef>,
    ) -> Result<FeedGroup<'r>, RowsError> {
        let all = requests.iter().flat_map(|(_, rows)| rows.clone());
        let all = UInt32Array::from_iter_values(all.map(|row| row as u32));
        let mut columns = IndexMap::<&str, ArrayRef>::new();
        for ((feed, merged_arrays), source) in self.feeds.iter().zip(merged_arrays).zip(sources) {
            let values = match source {
                InputSource::MergedArray(index) => take(&merged_arrays[index], &all, None)?,
                InputSource::Gaps if feed.input.element == Element::Bytes => {
                    new_null_array(&DataType::Utf8, all.len())
                }
                InputSource::Gaps => new_null_array(&DataType::Int64, all.len()),
                InputSource::Default => continue,
            };
            columns.insert(&feed.input.name, values);
        }

        if let Some(parameters) = parameters {
            // The log stores a large parameter only in a request's first row, so all rows take it from there.
            let firsts = requests.iter().flat_map(|(_, rows)| repeat_n(rows.start as u32, rows.len()));
            columns.insert(PARAMETERS_INPUT, take(parameters, &UInt32Array::from_iter_values(firsts), None)?);
        }

        let feed = |input: &ColumnSpec| {
            if columns.contains_key(input.name.as_str()) {
                InputColumns::Column(input.name.clone())
            } else {
                InputColumns::Default
            }
        };
        let feeds = self.inputs.iter().map(feed).collect();

        let fields = columns.iter().map(|(name, values)| Field::new(*name, values.data_type().clone(), true));
        let schema = Arc::new(Schema::new(Vec::from_iter(fields)));
        let count = Some(all.len());
        let options = RecordBatchOptions::new().with_row_count(count);
        let rows = RecordBatch::try_new_with_options(schema, columns.into_values().collect(), &options)?;
        Ok(FeedGroup { requests: requests.into_iter().map(|(request, _)| request).collect(), rows, feeds })
    }
}

impl Feed<'_> {
    /// All arrays in which the input may have been logged.
    fn candidate_arrays(&self, batch: &LogBatch) -> Result<Vec<ArrayRef>, RowsError> {
        let mut candidate_arrays: Vec<ArrayRef> =
            self.own.map(|own| batch.fields[own].clone()).unwrap_or_default();
        for &(matrix, column, width) in &self.in_matrices {
            for values in &batch.fields[matrix] {
                let Some(lists) = values.as_list_opt::<i32>() else {
                    // The log stores a matrix of one column as plain values.
                    candidate_arrays.extend((width == 1).then(|| Arc::clone(values)));
                    continue;
                };
                let index = |row: usize| {
                    let has_all_columns = lists.is_valid(row) && lists.value_length(row) as usize == width;
                    has_all_columns.then(|| lists.value_offsets()[row] as u32 + column as u32)
                };
                candidate_arrays.push(take(
                    lists.values(),
                    &(0..batch.rows).map(index).collect::<UInt32Array>(),
                    None,
                )?);
            }
        }

        if let Some(fields) = &self.columns {
            let mut columns: Vec<Float64Array> = Vec::new();
            for field in fields {
                let plain = batch.fields[*field].iter().filter(|values| !values.data_type().is_nested());
                let numbers =
                    plain.map(|values| cast(values, &DataType::Float64)).collect::<Result<_, _>>()?;
                let Some(column) = merged_arrays(numbers, self.input)?.pop() else {
                    return Ok(candidate_arrays);
                };
                columns.push(column.as_primitive::<Float64Type>().clone());
            }

            let row = |row: usize| {
                let has_all_columns = columns.iter().all(|column| column.is_valid(row));
                has_all_columns.then(|| columns.iter().map(move |column| Some(column.value(row))))
            };
            candidate_arrays.push(Arc::new(ListArray::from_iter_primitive::<Float64Type, _, _>(
                (0..batch.rows).map(row),
            )));
        }

        Ok(candidate_arrays)
    }

    fn source(
        &self,
        merged_arrays: &[ArrayRef],
        rows: &Range<usize>,
        sent_at: Option<i64>,
        drop_list: Option<&str>,
    ) -> Result<InputSource, SkipReason> {
        let name = own_input_name(&self.input.name);
        let was_dropped =
            || drop_list.is_some_and(|list| list.split(',').any(|dropped| covers(dropped, name)));
        if name == SENT_INPUT && was_dropped() {
            return Err(SkipReason::Originals);
        }

        let was_sent = self.nullable_since.is_some_and(|since| sent_at >= Some(since));
        match merged_arrays.iter().position(|values| rows.clone().any(|row| values.is_valid(row))) {
            Some(index)
                if self.input.takes_gaps || rows.clone().all(|row| merged_arrays[index].is_valid(row)) =>
            {
                Ok(InputSource::MergedArray(index))
            }
            None if was_dropped() => Err(SkipReason::Input(name.to_owned())),
            // Every array is NULL in these rows, so the first is as good as any.
            None if was_sent && self.own.is_some() => {
                Ok(if merged_arrays.is_empty() { InputSource::Gaps } else { InputSource::MergedArray(0) })
            }
            None if self.has_default => Ok(InputSource::Default),
            Some(_) | None => Err(SkipReason::Input(name.to_owned())),
        }
    }
}

/// Whether a name in `drop` is that of the input, or of an object around it: `address` covers `address.zip`.
fn covers(dropped: &str, input: &str) -> bool {
    are_same_name(dropped, input)
        || input.match_indices('.').any(|(end, _)| are_same_name(dropped, &input[..end]))
}

fn data_input_count(version: &dyn RowModel) -> usize {
    version.inputs().iter().filter(|input| input.name != PARAMETERS_INPUT).count()
}

/// Whether any of the types in which the log has the input is an integer or a boolean.
fn is_integer_or_bool(log: &LogFiles, input: &str) -> bool {
    let types = log.types_of(&LogField::named("inputs", input));
    types.into_iter().any(|logged| logged.is_integer() || *logged == DataType::Boolean)
}

/// Merges the logged arrays of one input into one array for each group of compatible types. Each row takes the first
/// value that is not NULL. The arrays that fit the input best come first.
fn merged_arrays(
    mut candidate_arrays: Vec<ArrayRef>,
    input: &ColumnSpec,
) -> Result<Vec<ArrayRef>, RowsError> {
    candidate_arrays.retain(|values| values.null_count() < values.len());
    let takes_lists = input.row_axes().iter().any(|length| *length != 1);
    candidate_arrays.sort_by_key(|values| {
        let is_text = matches!(values.data_type(), DataType::Utf8 | DataType::Binary);
        let takes_text = input.element == Element::Bytes && !takes_lists;
        let has_type_mismatch = is_text != takes_text;
        let has_shape_mismatch = values.data_type().is_nested() != takes_lists;
        (has_type_mismatch, has_shape_mismatch)
    });
    let mut merged_arrays: Vec<ArrayRef> = Vec::new();
    for values in candidate_arrays {
        let shared = merged_arrays
            .iter_mut()
            .find_map(|merged| Some((common_type(merged.data_type(), values.data_type())?, merged)));
        match shared {
            Some((common, merged)) => {
                *merged = zip(&is_not_null(merged)?, &cast(merged, &common)?, &cast(&values, &common)?)?;
            }
            None => merged_arrays.push(values),
        }
    }
    Ok(merged_arrays)
}

/// A type that holds the values of both without loss. There is none for an integer and a float.
fn common_type(one: &DataType, other: &DataType) -> Option<DataType> {
    match (one, other) {
        _ if one == other => Some(one.clone()),
        (DataType::List(one), DataType::List(other)) => {
            Some(DataType::new_list(common_type(one.data_type(), other.data_type())?, true))
        }
        _ if one.is_signed_integer() && other.is_signed_integer() => Some(DataType::Int64),
        _ if one.is_floating() && other.is_floating() => Some(DataType::Float64),
        _ => None,
    }
}
