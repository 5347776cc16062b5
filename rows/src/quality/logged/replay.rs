//! Runs a version on the logged inputs of labelled rows.

use std::collections::HashMap;
use std::sync::Arc;

use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, Float64Array, Int64Array, ListArray, RecordBatch, UInt32Array,
};
use datafusion::arrow::compute::kernels::zip::zip;
use datafusion::arrow::compute::{cast, filter_record_batch, is_not_null, take};
use datafusion::arrow::datatypes::{DataType, Float64Type, Int64Type};
use datafusion::parquet::arrow::ArrowWriter;
use datafusion::parquet::errors::ParquetError;
use indexmap::IndexSet;
use starling_tensors::names::letters;

use super::QualityMeasurement;
use super::codes::Dictionary;
use super::join::LogPosition;
use super::outputs::ChosenOutputs;
use crate::mapping::MapOptions;
use crate::mapping::plan::plan;
use crate::model::{ColumnSpec, Element, RowModel};
use crate::quality::one_column_per_output;
use crate::quarantine::Quarantine;
use crate::record::parameters::{self, PARAMETERS_INPUT};
use crate::record::scan::{LogBatch, LogField, LogFiles, RowGroup};
use crate::scoring::{RowReceiver, RowScorer, score};
use crate::source::{Selection, Source};
use crate::{RowsError, cores};

/// The column with each row's index among the replayed rows.
const INDEX: &str = "starling_replayed_row";

/// The rows of small files of the log are scored together, because setting up the scoring costs more than they do.
const WAITING_BYTES_MAX: usize = 16 << 20;

/// A loaded version.
pub struct ReplayedModel {
    pub model: Arc<dyn RowModel>,
    /// The name of a matrix and those of its columns. The log may have one form, and the model take the other.
    pub named_matrix: Option<(String, Vec<String>)>,
    /// Inputs that the requests of the pair's other version have had from a time on. There NULL is a missing string.
    pub sent_inputs: Vec<(String, i64)>,
}

/// The rows that a replay has not scored.
pub(super) struct Skipped {
    /// The indexes of those whose inputs the log lacks, in order. The model has refused the others.
    pub incomplete: Vec<usize>,
    /// The rest of a sentence about the version, for each of the two causes.
    pub lacks: Option<String>,
    pub refuses: Option<String>,
}

/// Calls `keep` with the index into `origins`, the score and the class of each row. `origins` are sorted by their
/// place in the log, and say whether the other version has answered the request.
pub(super) async fn replay(
    measurement: &QualityMeasurement<'_>,
    replayed: &ReplayedModel,
    groups: &[RowGroup],
    origins: &[(LogPosition, bool)],
    classes: &mut Dictionary,
    keep: impl FnMut(usize, (&str, &[f64]), u16),
) -> Result<Skipped, RowsError> {
    let (model, (feeds, mut fields)) = (&replayed.model, feeds(&measurement.log, replayed)?);
    let takes_parameters = model.inputs().iter().any(|input| input.name == PARAMETERS_INPUT);
    let logged = if takes_parameters { measurement.log.index_of("parameters").columns } else { Vec::new() };
    let first_parameter = fields.len();
    fields.extend(logged.iter().map(|name| LogField::named("parameters", name)));
    let outputs = model.outputs().iter().map(|output| output.name.clone()).collect();
    let mut receiver = Receiver { measurement, outputs, classes, keep };
    let scored = one_column_per_output(Arc::clone(model), Arc::default());
    let quarantine = Arc::new(Quarantine::new(None, u64::MAX));
    let (mut first, mut waiting) = (0, Vec::<RecordBatch>::new());
    let (mut lacking_input, mut incomplete) = (None, Vec::new());
    for origins in origins.chunk_by(|one, other| one.0.group == other.0.group) {
        let positions: Vec<u32> = origins.iter().map(|(origin, _)| origin.position).collect();
        let mut unread = origins;
        for batch in groups[origins[0].0.group as usize].read(&fields, Some(&positions)).await? {
            let batch = batch?;
            let indexes = Int64Array::from_iter_values(first..first + batch.rows as i64);
            first += batch.rows as i64;
            let origins = unread.split_off(..batch.rows).unwrap_or_default();
            let mut columns: Vec<(&str, ArrayRef)> = vec![(INDEX, Arc::new(indexes))];
            if !logged.is_empty() {
                let named = logged.iter().zip(&batch.fields[first_parameter..]);
                let named = named.flat_map(|(name, types)| types.iter().map(move |values| (*name, values)));
                columns.push((PARAMETERS_INPUT, parameters::as_input(named, batch.rows)?));
            }
            let mut is_complete = vec![true; batch.rows];
            for feed @ Feed { input, .. } in &feeds {
                // A missing number is logged as NaN, but a missing string as NULL, like an input that was not sent.
                let logged = feed.own.and_then(|own| batch.fields[own].first());
                let takes_null = input.element == Element::Bytes && input.takes_gaps;
                let sent = || replayed.sent_inputs.iter().find(|(name, _)| *name == input.name);
                let since = takes_null.then(sent).flatten().map(|(_, since)| *since);
                let gaps = logged.filter(|_| since.is_some());
                let values = feed.values(&batch)?.or_else(|| gaps.cloned());
                if values.is_some() || !input.optional {
                    let is_gap = |row: usize| {
                        gaps.is_some()
                            && origins.get(row).is_some_and(|(origin, is_of_other)| {
                                *is_of_other && Some(origin.time) >= since
                            })
                    };
                    let is_null = |row: usize| values.as_ref().is_none_or(|values| values.is_null(row));
                    for row in (0..batch.rows).filter(|row| is_null(*row) && !is_gap(*row)) {
                        lacking_input.get_or_insert(&input.name);
                        is_complete[row] = false;
                    }
                }
                columns.extend(values.map(|values| (input.name.as_str(), values)));
            }
            let start = first as usize - batch.rows;
            incomplete.extend((0..batch.rows).filter(|row| !is_complete[*row]).map(|row| start + row));
            let columns = columns.into_iter().map(|(name, values)| (name, values, true));
            let rows = filter_record_batch(
                &RecordBatch::try_from_iter_with_nullable(columns)?,
                &BooleanArray::from(is_complete),
            )?;
            let is_full =
                waiting.iter().map(RecordBatch::get_array_memory_size).sum::<usize>() >= WAITING_BYTES_MAX;
            if is_full || waiting.first().is_some_and(|first| first.schema() != rows.schema()) {
                Box::pin(score_batches(&scored, std::mem::take(&mut waiting), &quarantine, &mut receiver))
                    .await?;
            }
            waiting.extend((rows.num_rows() > 0).then_some(rows));
        }
    }
    Box::pin(score_batches(&scored, waiting, &quarantine, &mut receiver)).await?;
    let lacks = lacking_input
        .map(|input| format!("needs the input '{input}', for which logged requests have no value"));
    let refuses = quarantine.first().map(|first| {
        // The place of the row is in a temporary file.
        let reason = first.split_once(": ").map_or(first.as_str(), |(_, reason)| reason);
        format!("refuses {} logged rows, the first because of this: {reason}", quarantine.count())
    });
    Ok(Skipped { incomplete, lacks, refuses })
}

/// The places of one model input among the fields that are read.
struct Feed<'a> {
    input: &'a ColumnSpec,
    own: Option<usize>,
    /// The input is a named column: the logged matrix, the index of the column, and the number of columns.
    in_matrix: Option<(usize, usize, usize)>,
    /// The input is a matrix: its logged columns.
    columns: Option<Vec<usize>>,
}

impl Feed<'_> {
    /// Joins the forms and types in which the input was logged; `None` if no row has it.
    fn values(&self, batch: &LogBatch) -> Result<Option<ArrayRef>, RowsError> {
        let mut forms: Vec<ArrayRef> = self.own.map(|own| batch.fields[own].clone()).unwrap_or_default();
        if let Some((matrix, column, width)) = self.in_matrix {
            for lists in batch.fields[matrix].iter().filter_map(|lists| lists.as_list_opt::<i32>()) {
                let place = |row: usize| {
                    let is_whole = lists.is_valid(row) && lists.value_length(row) as usize == width;
                    is_whole.then(|| lists.value_offsets()[row] as u32 + column as u32)
                };
                forms.push(take(lists.values(), &(0..batch.rows).map(place).collect::<UInt32Array>(), None)?);
            }
        }
        if let Some(fields) = &self.columns {
            let mut columns: Vec<Float64Array> = Vec::new();
            for field in fields {
                let Some(column) = merged(&batch.fields[*field], self.input)? else { break };
                columns.push(cast(&column, &DataType::Float64)?.as_primitive::<Float64Type>().clone());
            }
            let row = |row: usize| {
                let is_whole =
                    columns.len() == fields.len() && columns.iter().all(|column| column.is_valid(row));
                is_whole.then(|| columns.iter().map(move |column| Some(column.value(row))))
            };
            forms.push(Arc::new(ListArray::from_iter_primitive::<Float64Type, _, _>(
                (0..batch.rows).map(row),
            )));
        }
        merged(&forms, self.input)
    }
}

/// Finds the model's inputs in the log, and returns the fields to read.
fn feeds<'a>(
    log: &LogFiles,
    replayed: &'a ReplayedModel,
) -> Result<(Vec<Feed<'a>>, Vec<LogField>), RowsError> {
    let logged = log.index_of("inputs");
    let inputs: Vec<&ColumnSpec> =
        replayed.model.inputs().iter().filter(|input| input.name != PARAMETERS_INPUT).collect();
    let (mut feeds, mut read) = (Vec::new(), IndexSet::new());
    let mut find = |name: &str| Some(read.insert_full(logged.find(name)?).0);
    let places: HashMap<&String, usize> =
        replayed.named_matrix.iter().flat_map(|(_, columns)| columns).zip(0..).collect();
    for &input in &inputs {
        let mut feed = Feed { input, own: find(&input.name), in_matrix: None, columns: None };
        if let Some((matrix, columns)) = &replayed.named_matrix {
            let column = places.get(&input.name).copied();
            feed.in_matrix = column.and_then(|column| Some((find(matrix)?, column, columns.len())));
            if input.name == *matrix {
                feed.columns = columns.iter().map(|column| find(column)).collect();
            }
        }
        match (feed.own.is_some() || feed.in_matrix.is_some() || feed.columns.is_some(), &logged.columns[..])
        {
            (true, _) => feeds.push(feed),
            // Exporters name a model's only input as they like.
            (false, [only]) if inputs.len() == 1 => feeds.push(Feed { own: find(only), ..feed }),
            (false, _) if input.optional => {}
            (false, _) => {
                return Err(RowsError::Refused(format!(
                    "the inference log does not have its input '{}'",
                    input.name
                )));
            }
        }
    }
    // If the model takes two spellings of a name, a gap in one must not be filled from the other.
    let mut spellings = HashMap::<String, usize>::new();
    inputs.iter().for_each(|input| *spellings.entry(letters(&input.name)).or_default() += 1);
    let is_shared = |column: &str| spellings.get(&letters(column)).is_some_and(|count| *count > 1);
    let field = |column| LogField::named("inputs", column).spelled_exactly(is_shared(column));
    Ok((feeds, read.into_iter().map(field).collect()))
}

/// Makes one array of an input that was logged with several types or spellings. The first that fits the input counts.
fn merged(types: &[ArrayRef], input: &ColumnSpec) -> Result<Option<ArrayRef>, RowsError> {
    let is_text = |values: &&ArrayRef| values.as_string_opt::<i32>().is_some();
    let mut used: Vec<&ArrayRef> = types.iter().filter(|values| values.null_count() < values.len()).collect();
    let takes_lists = input.row_axes().iter().any(|length| *length != 1);
    used.sort_by_key(|it| {
        (is_text(it) != (input.element == Element::Bytes), it.data_type().is_nested() != takes_lists)
    });
    let Some((first, others)) = used.split_first() else { return Ok(None) };
    let mut all = Arc::clone(first);
    for other in others {
        let common = match (all.data_type(), other.data_type()) {
            (one, other) if one.is_integer() && other.is_integer() => DataType::Int64,
            (one, other) if one.is_numeric() && other.is_numeric() => DataType::Float64,
            (DataType::Utf8, DataType::Utf8)
            | (DataType::Boolean, DataType::Boolean)
            | (DataType::List(_), DataType::List(_)) => all.data_type().clone(),
            _ => continue,
        };
        all = zip(&is_not_null(&all)?, &cast(&all, &common)?, &cast(other, &common)?)?;
    }
    Ok(Some(all))
}

/// The rows go through a temporary file, so that they are scored exactly as those of a batch job are.
async fn score_batches(
    model: &Arc<dyn RowModel>,
    batches: Vec<RecordBatch>,
    quarantine: &Arc<Quarantine>,
    receiver: &mut impl RowReceiver,
) -> Result<(), RowsError> {
    let Some(first) = batches.first() else { return Ok(()) };
    let file = tempfile::Builder::new().suffix(".parquet").tempfile()?;
    let unwritable = |error: ParquetError| RowsError::storage(file.path().display(), error);
    let mut writer = ArrowWriter::try_new(file.as_file(), first.schema(), None).map_err(unwritable)?;
    batches.iter().try_for_each(|rows| writer.write(rows)).map_err(unwritable)?;
    writer.close().map_err(unwritable)?;
    let selection = Selection { from: vec![file.path().display().to_string()], ..Selection::default() };
    let source = Source::open(&selection, Arc::clone(quarantine)).await?;
    let options = MapOptions { keep: Some(vec![INDEX.to_owned()]), ..MapOptions::default() };
    let mapping = plan(&source.columns(), model.inputs(), &options)?;
    let scorer = RowScorer {
        model: Arc::clone(model),
        mapping,
        quarantine: Arc::clone(quarantine),
        watch: None,
        log: None,
    };
    score(source, scorer, cores::count(), receiver).await
}

struct Receiver<'a, Keep> {
    measurement: &'a QualityMeasurement<'a>,
    /// Names of the model's outputs, which are the last columns of a batch.
    outputs: Vec<String>,
    classes: &'a mut Dictionary,
    keep: Keep,
}

impl<Keep: FnMut(usize, (&str, &[f64]), u16)> RowReceiver for Receiver<'_, Keep> {
    async fn receive(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        let Some(indexes) = rows.column_by_name(INDEX).filter(|indexes| !indexes.is_empty()) else {
            return Ok(());
        };
        let columns = &rows.columns()[rows.num_columns().saturating_sub(self.outputs.len())..];
        let named = || self.outputs.iter().map(String::as_str).zip(columns);
        let types: Vec<(&str, &DataType)> =
            named().map(|(name, column)| (name, column.data_type())).collect();
        let chosen = ChosenOutputs::among(&types, self.measurement.query, self.measurement.names)?;
        let arrays = |wanted: &str| {
            named().filter(|(name, _)| *name == wanted).map(|(_, column)| Arc::clone(column)).collect()
        };
        let outputs = chosen.batch(&chosen.names().map(arrays).collect::<Vec<Vec<ArrayRef>>>())?;
        let classes = self.classes.numbers(&outputs.classes, &Vec::from_iter(0..rows.num_rows() as u32));
        for (row, (index, class)) in
            indexes.as_primitive::<Int64Type>().values().iter().zip(classes).enumerate()
        {
            (self.keep)(*index as usize, outputs.score(row), class);
        }
        Ok(())
    }
}
