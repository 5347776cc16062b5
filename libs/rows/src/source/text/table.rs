//! CSV and NDJSON files as a table. Each column has one type in SQL, and rows with other values go to
//! quarantine. Hidden columns hold the values as text: as the file has them, and as a model reads them.
//!
//! For example, the cell `1,5` is a float in a SQL filter, `1.5` when it is fed to a numeric input of the model, and
//! `1,5` when it is fed to a string input. [`ColumnSource`] lists these views. A scan reads each column of the file
//! once, and derives only the requested views. The quarantine collects the rejected rows with their reasons.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use async_trait::async_trait;
use datafusion::arrow::array::{
    ArrayRef, AsArray, BooleanArray, Int64Array, RecordBatch, RecordBatchOptions,
};
use datafusion::arrow::compute::filter_record_batch;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Schema, SchemaRef};
use datafusion::catalog::{Session, TableProvider};
use datafusion::error::DataFusionError;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::logical_expr::{Expr, TableType};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::stream::RecordBatchReceiverStream;
use datafusion::physical_plan::streaming::{PartitionStream, StreamingTableExec};
use datafusion::scalar::ScalarValue;
use parking_lot::Mutex;
use serde_json::{Map, Value};
use starling_reason::Reason;
use starling_tensors::categories::Cells;

use crate::column::{self, ColumnTraits};
use crate::mapping::NeededKeys;
use crate::number_format::{DecimalMark, NumberFormat};
use crate::quarantine::{BadRow, Cause, ENCODING_ADVICE, Quarantine, RowOrigin, values_of};
use crate::sink::OutputTypes;
use crate::source::csv::{
    Block, ColumnSelection, CsvBlocks, CsvDialect, CsvFormatOptions, CsvReader, agreed_mark, cut_ending,
};
use crate::source::files::InputFile;
use crate::source::json;
use crate::source::json::absent_keys::AbsentCells;
use crate::source::json::keys::{self, ColumnKeys, KeyPaths, LateKeys};
use crate::source::json::reader::{LineObserver, NdjsonReader};
use crate::source::parquet::table::TableSummary;
use crate::source::partition::PartitionColumn;
use crate::source::row_origins::{self, RowOrigins};
use crate::source::text::columns::{TextColumn, TextColumns};
use crate::source::text::hidden_columns;
use crate::source::text::opened::{ByteSource, OpenedText, scattered_lines};
use crate::typing::{ColumnType, typed};
use crate::{RowsError, cores};

#[cfg(fuzzing)]
pub mod fuzzing;

/// Number of files that are sampled to recognise the types of the columns.
const SAMPLED_FILES: usize = 16;
/// Number of bytes of JSON files that are searched for keys before the columns are decided.
const KEY_SEARCH_BYTES: u64 = 256 << 20;
const BATCHES_AHEAD: usize = 2;
/// Maximum number of blocks of a CSV file that are read at the same time.
const BLOCKS_AT_ONCE: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::source) enum TextFormat {
    Csv,
    Ndjson,
}

/// Options of the user for text files.
#[derive(Debug, Clone, Default)]
pub(in crate::source) struct TextOptions {
    /// Columns that are read as text even if they look like numbers, in lower case.
    pub texts: Vec<String>,
    pub form: CsvFormatOptions,
}

/// Rows before type conversion: plain values as text, lists and objects with their types.
pub(in crate::source) struct RawRows {
    pub columns: Vec<ArrayRef>,
    /// For each column, the values that the model gets, if they differ from `columns`. May be empty if none differ.
    pub fed: Vec<Option<ArrayRef>>,
    /// Line number of each row.
    pub numbers: Vec<i64>,
}

/// Takes the number of an invalid line, its problem, and its values as far as they could be read.
pub(in crate::source) type Reject<'a> =
    &'a mut dyn FnMut(u64, Cause, String, Map<String, Value>) -> Result<(), RowsError>;

pub(in crate::source) trait RowReader: Send {
    /// The next rows; `None` at the end. Invalid lines go to `reject`.
    fn next_rows(&mut self, rows_max: usize, reject: Reject<'_>) -> Result<Option<RawRows>, RowsError>;
}

#[derive(Debug)]
pub(in crate::source) struct TextTable {
    inner: Arc<Inner>,
    schema: SchemaRef,
}

struct Inner {
    files: Vec<InputFile>,
    /// Standard input, taken by the first scan because it can be read only once.
    stdin: Option<Mutex<Option<OpenedText>>>,
    format: TextFormat,
    form: CsvFormatOptions,
    columns: Vec<TextColumn>,
    /// Decimal mark for files that do not show one.
    mark: Option<DecimalMark>,
    has_all_keys: bool,
    partitions: Vec<PartitionColumn>,
    /// Source of each column of the table.
    sources: Vec<ColumnSource>,
    origins: RowOrigins,
    quarantine: Arc<Quarantine>,
    bytes_read: Arc<AtomicU64>,
}

/// Source of a column of the table. The numbers are indexes into the columns of the files, or into the
/// partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ColumnSource {
    /// The column that SQL sees, with its type.
    Typed(usize),
    Partition(usize),
    /// The index of the row's file.
    File,
    /// The row's line number in its file.
    Number,
    /// The values as text, for copying to the output.
    Written(usize),
    /// Replaces `Written` for a column that gets another type in the output: the cells as they are.
    Cells(usize),
    /// Like `Cells`, but for a numeric type: the cells with decimal points.
    NumberCells(usize),
    /// The values for a numeric input of the model, with decimal points.
    Fed(usize),
    /// The values for a string input of the model, unchanged.
    FedText(usize),
}

impl std::fmt::Debug for Inner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inner").field("files", &self.files).finish_non_exhaustive()
    }
}

/// Samples the first and the last files for the columns of all files together and the average size of a row.
pub(in crate::source) fn inspect(
    files: &[InputFile],
    format: TextFormat,
    specified: &TextOptions,
    notes: &mut Vec<String>,
) -> Result<TableSummary, RowsError> {
    let mut found = Vec::new();
    let uncounted = Arc::default();
    let mut bytes = 0;
    let mut lines = 0;
    let mut search_bytes = KEY_SEARCH_BYTES;
    let (first, rest) = files.split_at(files.len().min(SAMPLED_FILES / 2));
    for file in first.iter().chain(&rest[rest.len().saturating_sub(SAMPLED_FILES / 2)..]) {
        let invalid = |error| RowsError::file(&file.name, error);
        let open = || OpenedText::open(&file.file, &specified.form, &uncounted).map_err(invalid);
        let text = open()?;
        let (further, late) = match format {
            TextFormat::Csv => (scattered_lines(&file.file).map_err(invalid)?, None),
            TextFormat::Ndjson if text.complete => (Vec::new(), None),
            TextFormat::Ndjson => {
                let late = keys::find_late(open()?.read(), text.sampled_lines().len(), &mut search_bytes);
                // A corrupt file is reported when its rows are read.
                (Vec::new(), late.ok())
            }
        };
        found.push((
            file.name.clone(),
            inspect_text(&text, &further, late, format, &file.name, specified, notes)?,
        ));

        bytes += text.sample.len() as u64;
        lines += text.sample.iter().filter(|byte| **byte == b'\n').count() as u64;
    }

    let mut columns = TextColumns::joined(found);
    columns.has_all_keys &= files.len() <= SAMPLED_FILES;
    let schema = columns.into_schema(&specified.texts);
    Ok(TableSummary { schema, declared: None, rows: vec![0; files.len()], row_bytes: bytes / lines.max(1) })
}

/// Recognises the columns of a single text.
pub(in crate::source) fn infer_schema(
    text: &OpenedText,
    format: TextFormat,
    name: &str,
    specified: &TextOptions,
    notes: &mut Vec<String>,
) -> Result<SchemaRef, RowsError> {
    Ok(inspect_text(text, &[], None, format, name, specified, notes)?.into_schema(&specified.texts))
}

impl TextTable {
    /// A table over `files`, or over `stdin` if that is set.
    #[allow(clippy::too_many_arguments, reason = "each is one fact of the files")]
    pub(in crate::source) fn new(
        files: Vec<InputFile>,
        stdin: Option<OpenedText>,
        format: TextFormat,
        form: &CsvFormatOptions,
        columns: &SchemaRef,
        partitions: &[PartitionColumn],
        quarantine: Arc<Quarantine>,
        bytes_read: Arc<AtomicU64>,
    ) -> (Self, RowOrigins) {
        let names = match &stdin {
            Some(_) => vec!["standard input".to_owned()],
            None => files.iter().map(|file| file.name.clone()).collect(),
        };
        let origins = RowOrigins { files: Arc::new(names), are_lines: true };
        let TextColumns { columns: found, marks, has_all_keys, has_texts, has_workbook } =
            TextColumns::new(columns);
        let cells = if has_workbook { Cells::OfWorkbook } else { Cells::OfText };
        let all = || columns.fields().iter().enumerate();
        let mut sources: Vec<(FieldRef, ColumnSource)> =
            all().map(|(index, field)| (Arc::clone(field), ColumnSource::Typed(index))).collect();
        sources.extend(
            partitions.iter().enumerate().map(|(index, one)| (one.field(), ColumnSource::Partition(index))),
        );
        sources.push((row_origins::file_field(), ColumnSource::File));
        sources.push((Arc::new(row_origins::number_field()), ColumnSource::Number));

        let as_texts = found.iter().enumerate().filter(|(_, column)| has_texts && column.nested.is_none());
        for (index, column) in as_texts {
            // JSON's long integers are read as text, but stay numbers in JSON.
            let has_long_integers = format == TextFormat::Ndjson
                && column.kind == ColumnType::Text
                && column.traits.has_long_numbers;
            let kind = if has_long_integers { ColumnType::Number } else { column.kind };
            let field = |name: String| Arc::new(column::written(&name, kind));
            sources.push((field(hidden_columns::written(&column.name)), ColumnSource::Written(index)));
            sources.push((field(hidden_columns::fed(&column.name, false)), ColumnSource::Fed(index)));
            let texts = column::written(&hidden_columns::fed(&column.name, true), column.kind);
            let texts = if format == TextFormat::Csv { column::as_cells(texts, cells) } else { texts };
            sources.push((Arc::new(texts), ColumnSource::FedText(index)));
        }

        let (fields, sources): (Vec<FieldRef>, Vec<ColumnSource>) = sources.into_iter().unzip();
        let inner = Inner {
            files,
            stdin: stdin.map(|text| Mutex::new(Some(text))),
            format,
            form: form.clone(),
            columns: found,
            mark: agreed_mark(&marks),
            has_all_keys,
            partitions: partitions.to_vec(),
            sources,
            origins: origins.clone(),
            quarantine,
            bytes_read,
        };
        (Self { inner: Arc::new(inner), schema: Arc::new(Schema::new(fields)) }, origins)
    }
}

/// Whether the column holds lists of objects, which may be the table that the user means.
fn is_list_of_objects(column: &TextColumn) -> bool {
    matches!(&column.nested, Some(DataType::List(item)) if matches!(item.data_type(), DataType::Struct(_)))
}

/// Infers the columns from the sample of `text` and from lines beyond it: `further` has lines from all over a CSV
/// file, and `late` has the JSON lines whose keys the sample lacks.
fn inspect_text(
    text: &OpenedText,
    further: &[String],
    late: Option<LateKeys>,
    format: TextFormat,
    name: &str,
    specified: &TextOptions,
    notes: &mut Vec<String>,
) -> Result<TextColumns, RowsError> {
    notes.extend(text.note.iter().map(|note| format!("{name}: {note}")));
    match format {
        TextFormat::Ndjson => {
            let has_all_keys = text.complete || late.as_ref().is_some_and(|late| late.is_complete);
            let late = late.map(|late| late.lines).unwrap_or_default();
            let columns = json::reader::columns(&[text.sampled_lines(), &late].concat());
            // A wrong encoding is the likelier cause. If some lines can be read, the others are bad rows.
            let columns = columns.map_err(|reason| {
                sampled_text(text, name).err().unwrap_or_else(|| RowsError::rejected(name, reason))
            })?;
            let is_single_line = text.complete && text.sample.trim_ascii().iter().all(|byte| *byte != b'\n');
            let table = columns.iter().find(|column| is_list_of_objects(column));
            if let Some(TextColumn { name: inner, .. }) = table
                && is_single_line
            {
                notes.push(format!(
                    "{name} is one JSON object, and so one row; if its table is the list '{inner}', write that alone: jq '.{inner}'"
                ));
            }

            Ok(TextColumns {
                columns,
                marks: BTreeSet::new(),
                has_all_keys,
                has_texts: true,
                has_workbook: false,
            })
        }
        TextFormat::Csv => {
            let dialect = dialect(text, further, &specified.form, name)?;
            notes.extend(dialect.notes.iter().map(|note| format!("{name}: {note}")));

            let columns = dialect.columns.into_iter().map(|column| TextColumn {
                name: column.name,
                kind: column.kind,
                nested: None,
                has_values: column.has_values,
                traits: column.traits,
            });

            Ok(TextColumns {
                columns: columns.collect(),
                marks: dialect.marks,
                has_all_keys: false,
                has_texts: true,
                has_workbook: text.is_workbook,
            })
        }
    }
}

fn sampled_text<'a>(text: &'a OpenedText, name: &str) -> Result<&'a str, RowsError> {
    let lines = text.sampled_lines();
    std::str::from_utf8(lines).map_err(|error| {
        let line = lines[..error.valid_up_to()].iter().filter(|byte| **byte == b'\n').count() + 1;
        RowsError::file(name, format!("line {line} is not UTF-8; {ENCODING_ADVICE}"))
    })
}

fn dialect(
    text: &OpenedText,
    further: &[String],
    form: &CsvFormatOptions,
    name: &str,
) -> Result<CsvDialect, RowsError> {
    let lines = sampled_text(text, name)?;
    if let Some(dialect) = CsvDialect::from_text_lines(lines, name, form) {
        return Ok(dialect);
    }
    // The cause may be the sheet that was chosen.
    let note = text.note.as_ref().map(|note| format!(" ({note})")).unwrap_or_default();
    CsvDialect::new(lines, further, form).map_err(|reason| {
        RowsError::file(
            name,
            Reason::quoting("the file cannot be split into rows and columns", format!("{reason}{note}")),
        )
    })
}

#[async_trait]
impl TableProvider for TextTable {
    fn schema(&self) -> SchemaRef {
        Arc::clone(&self.schema)
    }

    fn table_type(&self) -> TableType {
        TableType::Base
    }

    async fn scan(
        &self,
        state: &dyn Session,
        projection: Option<&[usize]>,
        _filters: &[Expr],
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>, DataFusionError> {
        let all = || (0..self.schema.fields().len()).collect();
        let picked = projection.map(<[usize]>::to_vec).unwrap_or_else(all);
        for position in &picked {
            let field = self.schema.field(*position);
            let source = self.inner.sources[*position];
            let unclear_value = ColumnTraits::new(field).unclear_value;
            if let (ColumnSource::Typed(_), Some(value)) = (source, unclear_value)
                && field.data_type().is_numeric()
            {
                return Err(ambiguous_number_error(field, &value).into());
            }
        }

        let schema = Arc::new(self.schema.project(&picked)?);
        let types: Arc<OutputTypes> = state.config().get_extension().unwrap_or_default();
        let source = |index: usize| match self.inner.sources[index] {
            ColumnSource::Written(column) => match types.new_type(&self.inner.columns[column].name) {
                Some(to) if to.is_numeric() => ColumnSource::NumberCells(column),
                Some(_) => ColumnSource::Cells(column),
                None => ColumnSource::Written(column),
            },
            other => other,
        };

        let picked = picked.into_iter().map(source).collect();
        let absent_cells = state.config().get_extension().unwrap_or_default();
        let needed_keys = state.config().get_extension().unwrap_or_default();
        let scan = Scan {
            inner: Arc::clone(&self.inner),
            picked,
            schema: Arc::clone(&schema),
            absent_cells,
            needed_keys,
            types,
        };
        let exec = StreamingTableExec::try_new(schema, vec![Arc::new(scan)], None, [], false, limit)?;

        Ok(Arc::new(exec))
    }
}

/// Refuses a column whose numbers can be read in two ways, and explains how to decide.
pub(crate) fn ambiguous_number_error(field: &Field, value: &str) -> RowsError {
    RowsError::Unusable(decimal_mark_advice(field.name(), value))
}

fn decimal_mark_advice(name: &str, value: &str) -> Reason {
    let other = value.replace(['.', ','], "");
    let advice =
        format!("--csv decimal=. or --csv decimal=, sets the decimal mark; --text {name} leaves it as it is");
    Reason::quoting(
        format!("column '{name}': is the mark in its numbers a decimal one, or one for thousands? {advice}"),
        format!("column '{name}': is {value} a number with a fraction, or {other}? {advice}"),
    )
}

/// A scan of the columns that a query needs. A bad value in any other column does not reject a row.
#[derive(Debug, Clone)]
struct Scan {
    inner: Arc<Inner>,
    picked: Vec<ColumnSource>,
    schema: SchemaRef,
    /// For some columns, the text that the model gets if a JSON line lacks their key.
    absent_cells: Arc<AbsentCells>,
    /// Decides whether the run fails when a JSON key turns up that has no column.
    needed_keys: Arc<NeededKeys>,
    types: Arc<OutputTypes>,
}

impl PartitionStream for Scan {
    fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    fn execute(&self, context: Arc<TaskContext>) -> SendableRecordBatchStream {
        let mut builder = RecordBatchReceiverStream::builder(Arc::clone(&self.schema), BATCHES_AHEAD);
        let sender = builder.tx();
        let scan = self.clone();
        let rows_max = context.session_config().batch_size().min(crate::source::BATCH_ROWS);
        builder.spawn_blocking(move || {
            // The reader may stop early, for example at a limit. That is not an error.
            scan.read(rows_max, &mut |batch| sender.blocking_send(Ok(batch)).is_ok()).map_err(Into::into)
        });
        builder.build()
    }
}

/// A file that is being read.
#[derive(Clone, Copy)]
struct OneFile<'a> {
    index: usize,
    file: Option<&'a InputFile>,
    /// The number format of each column that is read from a CSV file, by the same index as in `wanted`.
    formats: &'a BTreeMap<usize, NumberFormat>,
    /// The columns to read. The key is an index into `Inner::columns`, and the value is whether it feeds the model.
    wanted: &'a BTreeMap<usize, bool>,
    rows_max: usize,
}

impl OneFile<'_> {
    /// Applies `each` to the cells of a column, with its number format. Only CSV columns have such a format.
    fn rewrite(
        &self,
        index: usize,
        cells: &ArrayRef,
        each: fn(NumberFormat, &str) -> Cow<'_, str>,
    ) -> ArrayRef {
        match self.formats.get(&index) {
            Some(format) => Arc::new(format.rewrite(cells.as_string::<i32>(), each)),
            None => Arc::clone(cells),
        }
    }
}

impl Scan {
    fn read(&self, rows_max: usize, emit: &mut dyn FnMut(RecordBatch) -> bool) -> Result<(), RowsError> {
        let inner = &*self.inner;
        if let Some(stdin) = &inner.stdin {
            let text = stdin.lock().take();
            let once = "it can be read only once; save it to a file first";
            let text = text.ok_or_else(|| RowsError::file("standard input", once))?;
            return self.read_one(0, None, text, rows_max, emit).map(drop);
        }
        for (index, file) in inner.files.iter().enumerate() {
            let text = OpenedText::open(&file.file, &inner.form, &inner.bytes_read)
                .map_err(|error| RowsError::file(&file.name, error))?;
            if !self.read_one(index, Some(file), text, rows_max, emit)? {
                break;
            }
        }
        Ok(())
    }

    /// Index of each column to read, and whether it feeds the model.
    fn wanted(&self) -> BTreeMap<usize, bool> {
        let mut wanted = BTreeMap::new();
        for source in &self.picked {
            match source {
                ColumnSource::Typed(index)
                | ColumnSource::Written(index)
                | ColumnSource::Cells(index)
                | ColumnSource::NumberCells(index) => {
                    let _ = wanted.entry(*index).or_insert(false);
                }
                ColumnSource::Fed(index) | ColumnSource::FedText(index) => {
                    wanted.insert(*index, true);
                }
                ColumnSource::Partition(_) | ColumnSource::File | ColumnSource::Number => {}
            }
        }
        wanted
    }

    /// Reads one file, or standard input if `file` is `None`. Returns `false` if `emit` wants no more rows.
    fn read_one(
        &self,
        index: usize,
        file: Option<&InputFile>,
        text: OpenedText,
        rows_max: usize,
        emit: &mut dyn FnMut(RecordBatch) -> bool,
    ) -> Result<bool, RowsError> {
        let wanted = self.wanted();
        let formats = BTreeMap::new();
        let current = OneFile { index, file, formats: &formats, wanted: &wanted, rows_max };
        if self.inner.format == TextFormat::Csv {
            return self.read_csv(current, text, emit);
        }

        let columns: Vec<&TextColumn> =
            wanted.keys().map(|position| &self.inner.columns[*position]).collect();
        let inner = &*self.inner;
        let needed_keys = &*self.needed_keys;
        let mut paths = KeyPaths::default();
        let column_keys = ColumnKeys::new(&inner.columns);
        let check_keys: LineObserver<'_> = Box::new(move |line| {
            let mut lost = Vec::new();
            paths.check(line, &column_keys, |key| lost.push(key));
            lost.iter().try_for_each(|key| needed_keys.check_lost(key))
        });

        let mut reader =
            NdjsonReader::new(text.read(), &columns, (!inner.has_all_keys).then_some(check_keys))
                .with_absent_cells(&self.absent_cells);

        while let Some(batch) = self.next_batch(&mut reader, current)? {
            if batch.num_rows() > 0 && !emit(batch) {
                return Ok(false);
            }
        }

        Ok(true)
    }

    /// Reads several blocks at the same time, and gives their rows in the order of the file.
    fn read_csv(
        &self,
        current: OneFile<'_>,
        text: OpenedText,
        emit: &mut dyn FnMut(RecordBatch) -> bool,
    ) -> Result<bool, RowsError> {
        let inner = &*self.inner;
        let name = &self.inner.origins.files[current.index];
        if text.has_equal_sheet && self.needed_keys.feed_a_model() {
            let reason = "several sheets have the same columns; choose one with --csv sheet=NAME (`csv.sheet` in a job)";
            return Err(RowsError::file(name, reason));
        }

        let dialect = match (dialect(&text, &[], &inner.form, name)?, current.file) {
            // Later values may show the decimal mark, as they did when the types were decided.
            (first, Some(file))
                if !text.complete && first.columns.iter().any(|column| column.ambiguous.is_some()) =>
            {
                let further = scattered_lines(&file.file).map_err(|error| RowsError::file(name, error))?;
                dialect(&text, &further, &inner.form, name)?
            }
            (first, _) => first,
        };

        let wanted = inner.select_csv_columns(&dialect, current.wanted, &self.needed_keys, name)?;
        let formats =
            self.number_formats(&dialect, current.wanted.keys().copied().zip(&wanted.indexes), name)?;
        let current = OneFile { formats: &formats, ..current };
        let entire = text.complete.then(|| text.sample.clone());
        let read_again = || match (&entire, current.file) {
            (Some(text), _) => Ok(Some(Box::new(Cursor::new(text.clone())) as ByteSource)),
            (None, Some(file)) => {
                Ok(Some(OpenedText::open(&file.file, &inner.form, &Arc::default())?.read()))
            }
            (None, None) => Ok(None),
        };
        let read = |mut block: Block| -> Result<Vec<RecordBatch>, RowsError> {
            if block.is_last {
                let cut = cut_ending(&mut block, &dialect, read_again);
                wanted.passed.other_lines(cut.map_err(|error| RowsError::file(name, error))?);
            }
            let mut reader = CsvReader::new(block, &dialect, &wanted);
            std::iter::from_fn(|| self.next_batch(&mut reader, current).transpose()).collect()
        };
        let mut blocks = CsvBlocks::new(text.read(), &dialect);

        // Starts with a single block, because the consumer may want only the first rows.
        let mut at_once = 1;
        loop {
            let mut next_blocks = Vec::with_capacity(at_once);
            while next_blocks.len() < at_once
                && let Some(block) = blocks.next().map_err(|error| in_file(error, name))?
            {
                next_blocks.push(block);
            }

            if next_blocks.is_empty() {
                return Ok(true);
            }

            at_once = (2 * at_once).min(cores::count()).min(BLOCKS_AT_ONCE);
            for batches in cores::parallel_map(next_blocks, read) {
                for batch in batches? {
                    if batch.num_rows() > 0 && !emit(batch) {
                        return Ok(false);
                    }
                }
            }
        }
    }

    /// `columns` yields the index of each column that is read, in the table and in the file. Refuses ambiguous
    /// numbers if they are needed as numbers.
    fn number_formats<'a>(
        &self,
        dialect: &CsvDialect,
        columns: impl Iterator<Item = (usize, &'a Option<usize>)>,
        name: &str,
    ) -> Result<BTreeMap<usize, NumberFormat>, RowsError> {
        let mut formats = BTreeMap::new();
        for (index, column) in columns.filter_map(|(index, own)| Some((index, &dialect.columns[(*own)?]))) {
            let format = match column.format {
                NumberFormat::Assumed(None) if dialect.marks.is_empty() => {
                    NumberFormat::Assumed(self.inner.mark)
                }
                format => format,
            };

            let is_typed = self.inner.columns[index].kind != ColumnType::Text;
            let is_parsed = || {
                self.picked.contains(&ColumnSource::Fed(index))
                    || self.picked.contains(&ColumnSource::NumberCells(index))
                    || (is_typed && self.picked.contains(&ColumnSource::Typed(index)))
            };
            if let Some(value) = column.ambiguous.as_ref()
                && format.mark().is_none()
                && is_parsed()
            {
                return Err(RowsError::file(name, decimal_mark_advice(&column.name, value)));
            }

            formats.insert(index, format);
        }

        Ok(formats)
    }

    /// The next rows with their types; `None` at the end.
    fn next_batch(
        &self,
        reader: &mut dyn RowReader,
        current: OneFile<'_>,
    ) -> Result<Option<RecordBatch>, RowsError> {
        let name = &self.inner.origins.files[current.index];
        let mut reject = |line, cause, reason, values| {
            let origin = RowOrigin { file: Some(name.clone()), unit: "line", number: line };
            self.inner.quarantine.take(BadRow { origin, column: None, cause, reason, values })
        };
        let rows = reader.next_rows(current.rows_max, &mut reject).map_err(|error| in_file(error, name))?;
        rows.map(|rows| self.batch(current, rows)).transpose()
    }

    /// Converts the columns to their types. Rows with wrong values go to quarantine.
    fn batch(&self, current: OneFile<'_>, read: RawRows) -> Result<RecordBatch, RowsError> {
        let inner = &*self.inner;
        let rows = read.numbers.len();
        let numbers = read.numbers;
        let fed = current.wanted.keys().zip(read.fed).filter_map(|(index, column)| Some((*index, column?)));
        let fed: BTreeMap<usize, ArrayRef> = fed.collect();
        let read: BTreeMap<usize, ArrayRef> = current.wanted.keys().copied().zip(read.columns).collect();

        // For each bad row, its first invalid column and the reason.
        let mut invalid: BTreeMap<usize, (String, String)> = BTreeMap::new();
        let mut columns: Vec<ArrayRef> = Vec::with_capacity(self.picked.len());
        let rewritten = |index: &usize, each| current.rewrite(*index, &read[index], each);
        for source in &self.picked {
            columns.push(match source {
                ColumnSource::Typed(index) => {
                    let column = &inner.columns[*index];
                    let values = &read[index];
                    if column.kind == ColumnType::Text {
                        columns.push(Arc::clone(values));
                        continue;
                    }

                    let plain = rewritten(index, NumberFormat::for_parsing);
                    let (mut values, mut reasons) = typed(plain.as_string::<i32>(), column.kind);

                    // Values that the guessed type rejects may be valid by the rules of the column's output type.
                    if !reasons.is_empty()
                        && let Some(converted) =
                            self.types.reparse(&column.name, &plain, values.data_type())?
                    {
                        values = converted.values;
                        reasons = converted.invalid;
                    }

                    for (row, reason) in reasons {
                        invalid.entry(row).or_insert_with(|| (column.name.clone(), reason));
                    }

                    values
                }
                ColumnSource::Fed(index) | ColumnSource::FedText(index) if fed.contains_key(index) => {
                    Arc::clone(&fed[index])
                }
                // Strings are fed exactly as the file has them. Numbers get a decimal point, whatever the
                // country.
                ColumnSource::FedText(index) | ColumnSource::Cells(index) => Arc::clone(&read[index]),
                ColumnSource::Written(index) if inner.columns[*index].kind == ColumnType::Text => {
                    Arc::clone(&read[index])
                }
                ColumnSource::Written(index) => rewritten(index, NumberFormat::for_output),
                ColumnSource::Fed(index) | ColumnSource::NumberCells(index) => {
                    rewritten(index, NumberFormat::for_parsing)
                }
                ColumnSource::Partition(index) => {
                    let value =
                        current.file.map_or(ScalarValue::Null, |file| inner.partitions[*index].value(file));
                    value.to_array_of_size(rows)?
                }
                ColumnSource::File => {
                    ScalarValue::Int32(Some(current.index as i32)).to_array_of_size(rows)?
                }
                ColumnSource::Number => Arc::new(Int64Array::from(numbers.clone())),
            });
        }

        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        let batch = RecordBatch::try_new_with_options(Arc::clone(&self.schema), columns, &options)?;
        if invalid.is_empty() {
            return Ok(batch);
        }

        let written = read
            .iter()
            .map(|(index, values)| (inner.columns[*index].name.as_str(), Arc::clone(values), true));
        let written = RecordBatch::try_from_iter_with_nullable(written)?;
        let are_good: BooleanArray = (0..rows).map(|row| Some(!invalid.contains_key(&row))).collect();

        for (row, (column, reason)) in invalid {
            let file = Some(inner.origins.files[current.index].clone());
            let origin = RowOrigin { file, unit: "line", number: numbers[row].cast_unsigned() };
            let values = values_of(&written, row);
            inner.quarantine.take(BadRow {
                origin,
                column: Some(column),
                cause: Cause::ColumnType,
                reason,
                values,
            })?;
        }

        Ok(filter_record_batch(&batch, &are_good)?)
    }
}

impl Inner {
    /// Finds the columns in a CSV file.
    fn select_csv_columns(
        &self,
        dialect: &CsvDialect,
        wanted: &BTreeMap<usize, bool>,
        needed_keys: &NeededKeys,
        name: &str,
    ) -> Result<ColumnSelection, RowsError> {
        let known = self.columns.iter().map(|it| &it.name).chain(self.partitions.iter().map(|it| &it.name));
        let known: BTreeSet<&String> = known.collect();
        for column in dialect.columns.iter().filter(|it| it.has_values && !known.contains(&it.name)) {
            needed_keys.check_lost(&column.name).map_err(|error| in_file(error, name))?;
        }

        let mut indexes = Vec::with_capacity(wanted.len());
        // Nothing shows which value a short row lacks, so a model would get the others in the wrong columns.
        let last_used = dialect.columns.iter().rposition(|column| column.has_values);
        let mut width_min = if needed_keys.feed_a_model() { last_used.unwrap_or(0) + 1 } else { 1 };
        let in_file: BTreeMap<&String, usize> =
            dialect.columns.iter().enumerate().rev().map(|(index, one)| (&one.name, index)).collect();
        for (index, feeds) in wanted {
            let column = &self.columns[*index].name;
            let index = in_file.get(column).copied();
            if *feeds {
                let reason = format!("it has no column '{column}', which feeds the model");
                width_min = width_min.max(index.ok_or_else(|| RowsError::file(name, reason))? + 1);
            }
            indexes.push(index);
        }
        let missing = self.form.missing.clone();
        let passed = Arc::clone(self.quarantine.passed());
        Ok(ColumnSelection { indexes, width_min, missing, passed })
    }
}

fn in_file(error: RowsError, name: &str) -> RowsError {
    match error {
        RowsError::Refused(reason) => RowsError::file(name, reason),
        RowsError::Unusable(reason) => RowsError::file(name, reason),
        other => other,
    }
}
