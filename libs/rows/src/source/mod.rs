//! Reads rows from files of several formats, standard input or a database, as one table that SQL can filter.
//! Fed columns are the inputs of the model, and kept columns are copied to the output.

mod catalog;
mod csv;
mod declared;
mod delta_changes;
mod delta_files;
mod files;
pub mod float_literals;
mod format;
mod images;
mod json;
mod json_rows;
mod long_numbers;
pub mod nan_order;
mod other_tables;
mod parquet;
mod partition;
mod picked;
mod piped;
mod row_origins;
mod slices;
pub mod sql_rewrite;
mod text;
mod time_literals;

#[cfg(fuzzing)]
pub use text::table::fuzzing;

use std::collections::BTreeSet;
use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::array::RecordBatchOptions;
use datafusion::arrow::datatypes::{Field, FieldRef, Schema};
use datafusion::common::Column;
use datafusion::dataframe::DataFrame;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::execution::context::SQLOptions;
use datafusion::execution::memory_pool::{FairSpillPool, TrackConsumersPool};
use datafusion::execution::runtime_env::RuntimeEnvBuilder;
use datafusion::logical_expr::Expr;
use datafusion::prelude::{SessionConfig, SessionContext};
use serde_json::{Map, Value};
use tempfile::{NamedTempFile, TempDir};

pub use self::catalog::Plan;
use self::catalog::{Catalog, CatalogTable};
pub use self::csv::CsvFormatOptions;
pub(crate) use self::csv::distinct_names;
pub(crate) use self::declared::SourceColumn;
use self::declared::{DeclaredColumns, PartitionTypes};
use self::files::InputFile;
use self::format::InputFormat;
pub use self::json::reader::as_json;
pub use self::json_rows::JsonRows;
pub(crate) use self::parquet::arrow_file::{converted, parquet_schema};
pub use self::parquet::avro_file::turn_uuids_into_texts;
pub(crate) use self::parquet::table::with_int96_as_utc;
use self::piped::PipedInput;
use self::row_origins::RowOrigins;
use self::text::hidden_columns;
use self::text::opened::OpenedText;
pub(crate) use self::text::table::ambiguous_number_error;
use self::text::table::{TextFormat, TextOptions, TextTable};
use crate::column::{ColumnTraits, holds_images};
use crate::mapping::{NeededKeys, UsedColumn};
use crate::quarantine::{Quarantine, RowOrigin, values_of};
use crate::sink::OutputTypes;
use crate::{RowsError, database, memory, unknown_names};

/// Name of the table in SQL.
pub const TABLE: &str = "input";

/// Maximum number of rows in a batch. A model receives one batch at a time, or a smaller part of it.
pub const BATCH_ROWS: usize = 8192;
pub const LARGE_BATCH_ROWS: usize = 4 * BATCH_ROWS;
const ALL_ROWS: Range<u64> = 0..u64::MAX;

/// The rows to read.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    /// Files, patterns and folders, or `-` alone for standard input.
    pub from: Vec<String>,
    /// Condition in SQL that a row must meet.
    pub filter: Option<String>,
    /// A complete SQL query over the table `input`.
    pub query: Option<String>,
    /// Maximum number of rows to read.
    pub limit: Option<usize>,
    /// Columns of text files that are read as text even if they look like numbers, in lower case.
    pub texts: Vec<String>,
    /// Format of CSV files, as far as the user states it.
    pub csv: CsvFormatOptions,
    /// Columns that are copied to the output keep the text of the file instead of being converted to their
    /// types.
    pub keeps_texts: bool,
    /// Parquet files are read in batches of up to [`LARGE_BATCH_ROWS`].
    pub has_large_batches: bool,
}

impl Selection {
    fn text_options(&self) -> TextOptions {
        TextOptions { texts: self.texts.clone(), form: self.csv.clone() }
    }
}

/// Rows of files or a database, opened but not yet read.
pub struct Source {
    rows: DataFrame,
    origins: RowOrigins,
    notes: Vec<String>,
    /// Number of rows in all files, if the format records it and no condition applies.
    known_rows: Option<u64>,
    /// Total size of the text files, for reporting progress; 0 for other sources.
    bytes: u64,
    bytes_read: Arc<AtomicU64>,
    keeps_texts: bool,
    declared: DeclaredColumns,
    types: Arc<OutputTypes>,
    /// Names of the columns for the inference log. They are not converted to the output's types.
    logged: Vec<String>,
    needed_keys: Arc<NeededKeys>,
    is_repeatable: bool,
    /// Whether a query or a condition selects the rows.
    pub(crate) has_sql: bool,
    /// Empty unless the rows were exported from a database.
    pub(crate) losses: crate::database::ExportLosses,
    /// Copy of standard input or of a query result. Dropping it deletes the file.
    _spooled: Option<NamedTempFile>,
    _folder: Option<Arc<TempDir>>,
}

impl Source {
    /// Inspects the files without reading their rows. Rows that cannot be read will go to `quarantine`.
    pub async fn open(selection: &Selection, quarantine: Arc<Quarantine>) -> Result<Self, RowsError> {
        if let Some((name, piped)) = piped::open(&selection.from, &selection.csv).await? {
            return Self::piped(&name, piped, selection, quarantine).await;
        }
        if let Some(address) = selection.from.first().and_then(|from| database::DatabaseAddress::parse(from))
        {
            return Self::database(&address?, selection, ALL_ROWS, quarantine).await;
        }
        let mut catalog = Catalog::inspect(
            files::find(&selection.from, &mut BTreeSet::new()).await?,
            &selection.text_options(),
        )
        .await?;
        catalog.follow_table();
        let opened = catalog.open(&catalog.all(), &selection.csv, quarantine)?;
        Ok(Self {
            declared: catalog.declared(),
            is_repeatable: true,
            notes: catalog.notes,
            ..Self::over(opened, selection, ALL_ROWS).await?
        })
    }

    /// Opens one part of a plan. `rows` is the range to read, among those rows of the part that pass the filter.
    pub async fn open_part(
        plan: &Plan,
        part: usize,
        rows: Range<u64>,
        selection: &Selection,
        quarantine: Arc<Quarantine>,
    ) -> Result<Self, RowsError> {
        let address = selection.from.first().and_then(|from| database::DatabaseAddress::parse(from));
        if let Some(address) = address
            && plan.reads_database()
        {
            return Self::database(&address?, selection, rows, quarantine).await;
        }
        let (catalog, slices) = plan.part(part).await?;
        // The database has already run the query.
        let selection = Selection { query: None, ..selection.clone() };
        Self::over(catalog.open(&slices, &selection.csv, quarantine)?, &selection, rows).await
    }

    /// Exports the rows of a database to a temporary file, and reads that.
    async fn database(
        address: &database::DatabaseAddress,
        selection: &Selection,
        range: Range<u64>,
        quarantine: Arc<Quarantine>,
    ) -> Result<Self, RowsError> {
        if selection.from.len() > 1 {
            return Err(RowsError::file(
                address,
                "a database must be the only source of a run; remove the other sources",
            ));
        }
        let export_file = NamedTempFile::new()?;
        let losses =
            tokio::task::block_in_place(|| address.export(selection.query.as_deref(), export_file.path()))?;
        let files = vec![InputFile::exported(address.to_string(), export_file.path().to_owned())];
        let catalog = Catalog::inspect(files, &TextOptions::default()).await?;
        let opened = catalog.open(&catalog.all(), &selection.csv, quarantine)?;
        // The database has already run the query.
        let selection = Selection { query: None, ..selection.clone() };
        Ok(Self { losses, _spooled: Some(export_file), ..Self::over(opened, &selection, range).await? })
    }

    async fn piped(
        name: &str,
        piped: PipedInput,
        selection: &Selection,
        quarantine: Arc<Quarantine>,
    ) -> Result<Self, RowsError> {
        match piped {
            PipedInput::Text(text, format) => Self::text(text, format, name, selection, quarantine).await,
            PipedInput::Copy(kept) => {
                let files = vec![InputFile::local(kept.path().to_owned())?];
                let catalog = Catalog::inspect(files, &selection.text_options()).await?;
                let opened = catalog.open(&catalog.all(), &selection.csv, quarantine)?;
                Ok(Self {
                    _spooled: Some(kept),
                    declared: catalog.declared(),
                    ..Self::over(opened, selection, ALL_ROWS).await?
                })
            }
        }
    }

    async fn text(
        text: OpenedText,
        format: TextFormat,
        name: &str,
        selection: &Selection,
        quarantine: Arc<Quarantine>,
    ) -> Result<Self, RowsError> {
        let mut notes = Vec::new();
        let schema = text::table::infer_schema(&text, format, name, &selection.text_options(), &mut notes)?;
        let bytes_read = Arc::default();
        let (table, origins) = TextTable::new(
            Vec::new(),
            Some(text),
            format,
            &selection.csv,
            &schema,
            &[],
            quarantine,
            Arc::clone(&bytes_read),
        );

        let table = Arc::new(table);
        let partition_types = PartitionTypes::default();
        let opened = CatalogTable {
            table,
            origins,
            bucket: None,
            known_rows: None,
            bytes: 0,
            bytes_read,
            folder: None,
            partition_types,
        };
        Ok(Self { notes, ..Self::over(opened, selection, ALL_ROWS).await? })
    }

    /// Applies the query, the filter and the limit of `selection`. `range` selects among the resulting rows.
    async fn over(opened: CatalogTable, selection: &Selection, range: Range<u64>) -> Result<Self, RowsError> {
        let CatalogTable {
            table,
            origins,
            bucket,
            mut known_rows,
            bytes,
            bytes_read,
            folder,
            partition_types,
        } = opened;

        // Filters gather rows until a batch is full, which would be gigabytes of images.
        let has_images = table.schema().fields().iter().any(|field| holds_images(field));
        let rows = if selection.has_large_batches { LARGE_BATCH_ROWS } else { BATCH_ROWS };
        let context = context(if has_images { images::BATCH_ROWS } else { rows })?;
        if let Some(bucket) = bucket {
            context.register_object_store(&bucket.url, bucket.store);
        }
        let schema = table.schema();
        context.register_table(TABLE, table)?;

        long_numbers::check_literals(selection)?;
        let mut rows = match &selection.query {
            Some(query) => {
                // The query sees no file and row numbers: with them, `DISTINCT` would treat equal rows as
                // different.
                let names = schema.fields().iter().map(|field| field.name().clone());
                let visible: Vec<Expr> = names
                    .filter(|name| !hidden_columns::is_hidden(name))
                    .map(|name| {
                        long_numbers::check_in(partition_types.select(name.clone()), &schema)?
                            .alias_if_changed(name)
                    })
                    .collect::<Result<_, _>>()?;
                let view = context.table(TABLE).await?.select(visible)?.into_view();
                context.deregister_table(TABLE)?;
                context.register_table(TABLE, view)?;
                let options = SQLOptions::new()
                    .with_allow_ddl(false)
                    .with_allow_dml(false)
                    .with_allow_statements(false);
                known_rows = None;

                context.sql_with_options(query, options).await.map_err(|error| match unknown_names::table(
                    &context, query,
                ) {
                    Some(name) => RowsError::Refused(format!(
                        "--query: there is no table '{name}'; the rows are called {TABLE}"
                    )),
                    None => error.into(),
                })?
            }
            None => context.table(TABLE).await?,
        };

        if let Some(filter) = &selection.filter {
            let condition = rows.parse_sql_expr(filter)?;
            // The columns of a query have their types already.
            let condition = if selection.query.is_some() {
                condition
            } else {
                long_numbers::check_in(partition_types.cast_in(condition)?, &schema)?
            };
            rows = rows.filter(condition)?;
            known_rows = None;
        }

        let has_sql = selection.query.is_some() || selection.filter.is_some();
        if has_sql {
            rows = time_literals::compare_by_value(rows, &schema)?;
            rows = nan_order::rewrite_rows(float_literals::round_in_plan(rows)?)?;
        }

        let is_part = range != ALL_ROWS;
        if is_part || selection.limit.is_some() {
            let count = (range.end != u64::MAX).then(|| (range.end - range.start) as usize);
            rows = rows.limit(range.start as usize, count.or(selection.limit))?;
        }

        let keeps_texts = selection.keeps_texts;
        Ok(Self {
            rows,
            origins,
            notes: Vec::new(),
            known_rows,
            bytes,
            bytes_read,
            keeps_texts,
            declared: DeclaredColumns::default(),
            types: Arc::default(),
            logged: Vec::new(),
            needed_keys: Arc::default(),
            is_repeatable: false,
            has_sql,
            losses: Default::default(),
            _spooled: None,
            _folder: folder,
        })
    }

    /// Reads the kept columns for an output with these types.
    pub fn with_types(self, types: Arc<OutputTypes>) -> Self {
        Self { types, ..self }
    }

    /// Names the columns that lost digits when the file was exported from a database.
    pub fn with_losses(self, losses: crate::database::ExportLosses) -> Self {
        Self { losses, ..self }
    }

    pub(crate) fn with_needed_keys(self, keys: NeededKeys) -> Self {
        Self { needed_keys: Arc::new(keys), ..self }
    }

    pub(crate) fn with_logged(self, logged: Vec<String>) -> Self {
        Self { logged, ..self }
    }

    /// Whether [`Self::open`] would find the same rows again, which it does not in a pipe or a database.
    pub fn is_repeatable(&self) -> bool {
        self.is_repeatable
    }

    /// Name and type of each column.
    pub fn columns(&self) -> Vec<FieldRef> {
        let fields = self.rows.schema().fields().iter();
        fields.filter(|field| !hidden_columns::is_hidden(field.name())).cloned().collect()
    }

    /// Hints for the user about how the files were read.
    pub fn notes(&self) -> &[String] {
        &self.notes
    }

    /// Number of rows, if it is known before reading.
    pub fn known_rows(&self) -> Option<u64> {
        self.known_rows
    }

    /// Returns a function that reports the share of the text files read so far, from 0 to 1; `None` for other
    /// formats.
    pub fn share_read(&self) -> impl Fn() -> Option<f64> + Send + use<> {
        let bytes = self.bytes;
        let bytes_read = Arc::clone(&self.bytes_read);
        move || (bytes > 0).then(|| bytes_read.load(Ordering::Relaxed) as f64 / bytes as f64)
    }

    fn finder(&self) -> Finder<'_> {
        let fields = self.rows.schema().fields();
        // Reversed, so that the first of several columns with the same name wins.
        Finder(fields.iter().enumerate().rev().map(|(index, field)| (field.name().as_str(), index)).collect())
    }

    fn fields_at(&self, indexes: &[usize]) -> Vec<FieldRef> {
        with_user_names(
            indexes.iter().map(|index| Arc::clone(&self.rows.schema().fields()[*index])).collect(),
        )
    }

    /// The name of the hidden column that holds the original text of `name`, if the output keeps that text.
    fn original_text_column(&self, name: &str) -> Option<String> {
        self.keeps_texts.then(|| hidden_columns::written(name))
    }

    /// The indexes of the kept columns. If the output gives a column of a text file another type, its original text
    /// is read, because converting it to the guessed type first could lose information.
    fn kept_indexes(&self, finder: &Finder<'_>, kept: &[String]) -> Result<Vec<usize>, RowsError> {
        let index = |name: &String| {
            let cells = self.types.new_type(name).map(|_| hidden_columns::written(name));
            finder.index_of(name, cells.or_else(|| self.original_text_column(name)))
        };
        kept.iter().filter(|name| !self.types.leaves_out(name)).map(index).collect()
    }

    /// A column that is only logged is read as written, so that an odd cell in it does not make its row a bad one.
    fn logged_index(&self, finder: &Finder<'_>, name: &String, kept: &[String]) -> Result<usize, RowsError> {
        let is_written = self.keeps_texts || !kept.contains(name);
        finder.index_of(name, is_written.then(|| hidden_columns::written(name)))
    }

    /// The columns that are copied to the output, in its types.
    pub(crate) fn columns_kept(&self, kept: &[String]) -> Result<Vec<FieldRef>, RowsError> {
        let retyped = |field: FieldRef| match self.types.new_type(field.name()) {
            Some(to) => Arc::new(Field::new(field.name(), to.clone(), true)),
            None => field,
        };
        Ok(self.fields_at(&self.kept_indexes(&self.finder(), kept)?).into_iter().map(retyped).collect())
    }

    /// Reads only the columns that feed the model and those that are copied to the output.
    pub async fn read(self, fed: &[UsedColumn], kept: &[String]) -> Result<RowStream, RowsError> {
        let absent_cells = fed.iter().filter_map(|fed| Some((fed.name.clone(), fed.absent_as.clone()?)));
        let absent_cells = Arc::new(json::absent_keys::AbsentCells(absent_cells.collect()));
        let finder = self.finder();
        let fed = fed
            .iter()
            .map(|fed| finder.index_of(&fed.name, Some(hidden_columns::fed(&fed.name, fed.is_text))));
        let fed: Vec<usize> = fed.collect::<Result<_, _>>()?;
        let logged = self.logged.iter().map(|name| self.logged_index(&finder, name, kept));
        let logged: Vec<usize> = logged.collect::<Result<_, _>>()?;
        let kept = self.kept_indexes(&finder, kept)?;
        let origins: Vec<usize> =
            RowOrigins::columns().into_iter().filter_map(|name| finder.0.get(name).copied()).collect();

        let layout = Arc::new(Layout {
            fed: self.fields_at(&fed),
            kept: self.fields_at(&kept),
            logged: self.fields_at(&logged),
            types: Arc::clone(&self.types),
        });

        let (mut state, plan) = self.rows.into_parts();

        // The reader of text files gets these settings through DataFusion's session.
        state.config_mut().set_extension(absent_cells);
        state.config_mut().set_extension(self.needed_keys);
        state.config_mut().set_extension(self.types);

        let stream =
            picked::read(DataFrame::new(state, plan), &[fed, kept, logged].concat(), &origins).await?;
        Ok(RowStream {
            stream,
            layout,
            origins: self.origins,
            rows_before: 0,
            _spooled: self._spooled,
            _folder: self._folder,
        })
    }
}

/// The indexes of a source's columns, by their names.
struct Finder<'a>(HashMap<&'a str, usize>);

impl Finder<'_> {
    /// The column to read for `name`: the variant `hidden`, which holds the values as text, if the source has it.
    fn index_of(&self, name: &str, hidden: Option<String>) -> Result<usize, RowsError> {
        let found = hidden
            .and_then(|hidden| self.0.get(hidden.as_str()).copied())
            .or_else(|| self.0.get(name).copied());
        found.ok_or_else(|| RowsError::Refused(format!("the rows have no column '{name}'")))
    }
}

/// Renames the fields to the names that users know.
fn with_user_names(fields: Vec<FieldRef>) -> Vec<FieldRef> {
    let with_user_names = |field: FieldRef| {
        let name = hidden_columns::visible_name(field.name()).to_owned();
        Arc::new(ColumnTraits::detach_from(&field).with_name(name).with_nullable(true))
    };
    fields.into_iter().map(with_user_names).collect()
}

/// Columns of a batch: first those that feed the model, then those that are copied to the output, then the logged ones.
#[derive(Default)]
struct Layout {
    fed: Vec<FieldRef>,
    kept: Vec<FieldRef>,
    logged: Vec<FieldRef>,
    types: Arc<OutputTypes>,
}

/// Rows that are being read, batch by batch.
pub struct RowStream {
    stream: SendableRecordBatchStream,
    layout: Arc<Layout>,
    origins: RowOrigins,
    rows_before: u64,
    _spooled: Option<NamedTempFile>,
    _folder: Option<Arc<TempDir>>,
}

/// A batch of rows that knows the file and line of each row.
#[derive(Clone)]
pub struct LocatedBatch {
    batch: RecordBatch,
    layout: Arc<Layout>,
    origins: RowOrigins,
    rows_before: u64,
}

impl RowStream {
    /// The next batch; `None` at the end.
    pub async fn next(&mut self) -> Option<Result<LocatedBatch, RowsError>> {
        use futures::StreamExt;
        let batch = match self.stream.next().await? {
            Ok(batch) => batch,
            Err(error) => return Some(Err(error.into())),
        };
        let rows_before = self.rows_before;
        self.rows_before += batch.num_rows() as u64;
        let layout = Arc::clone(&self.layout);
        let origins = self.origins.clone();
        Some(Ok(LocatedBatch { batch, layout, origins, rows_before }))
    }
}

impl LocatedBatch {
    /// Rows that come from no file.
    pub fn new(fed: &RecordBatch, kept: &RecordBatch) -> Result<Self, RowsError> {
        let fields = |rows: &RecordBatch| rows.schema_ref().fields().to_vec();
        let schema = Arc::new(Schema::new([fields(fed), fields(kept)].concat()));
        let batch = RecordBatch::try_new(schema, [fed.columns(), kept.columns()].concat())?;
        let layout = Arc::new(Layout { fed: fields(fed), kept: fields(kept), ..Layout::default() });
        Ok(Self { batch, layout, origins: RowOrigins::default(), rows_before: 0 })
    }

    /// Columns that feed the model.
    pub fn fed(&self) -> Result<RecordBatch, RowsError> {
        self.part(0, &self.layout.fed)
    }

    /// Columns that are copied to the output.
    pub fn kept(&self) -> Result<RecordBatch, RowsError> {
        self.part(self.layout.fed.len(), &self.layout.kept)
    }

    pub(crate) fn logged(&self) -> Result<RecordBatch, RowsError> {
        self.part(self.layout.fed.len() + self.layout.kept.len(), &self.layout.logged)
    }

    pub(crate) fn output_types(&self) -> &OutputTypes {
        &self.layout.types
    }

    fn part(&self, begin: usize, fields: &[FieldRef]) -> Result<RecordBatch, RowsError> {
        let columns = self.batch.columns()[begin..begin + fields.len()].to_vec();
        let options = RecordBatchOptions::new().with_row_count(Some(self.batch.num_rows()));
        Ok(RecordBatch::try_new_with_options(Arc::new(Schema::new(fields.to_vec())), columns, &options)?)
    }

    /// Number of rows.
    pub fn len(&self) -> usize {
        self.batch.num_rows()
    }

    /// Whether the batch has no rows.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// All values of a row, by column name.
    pub fn values(&self, row: usize) -> Map<String, Value> {
        let mut values = self.fed().map(|rows| values_of(&rows, row)).unwrap_or_default();
        values.extend(self.kept().map(|rows| values_of(&rows, row)).unwrap_or_default());
        values
    }

    /// Index of a row among all rows read so far, from 0.
    pub fn position(&self, row: usize) -> u64 {
        self.rows_before + row as u64
    }

    /// File and line, or file and row number, of a row.
    pub fn origin(&self, row: usize) -> RowOrigin {
        self.origins.get(&self.batch, row, self.rows_before)
    }
}

fn column(name: String) -> Expr {
    Expr::Column(Column::from_name(name))
}

/// Uses one partition, so that rows keep their order.
fn context(batch_rows: usize) -> Result<SessionContext, RowsError> {
    let mut config = SessionConfig::new().with_target_partitions(1).with_batch_size(batch_rows);
    // Column names keep their upper and lower case.
    config.options_mut().sql_parser.enable_ident_normalization = false;
    let consumers_displayed = std::num::NonZeroUsize::MIN;
    let pool = TrackConsumersPool::new(FairSpillPool::new(memory::for_queries()), consumers_displayed);
    let runtime = RuntimeEnvBuilder::new().with_memory_pool(Arc::new(pool)).build_arc()?;
    let context = SessionContext::new_with_config_rt(config, runtime);

    // Without a zone, `TIMESTAMPTZ` and `now()` would be compared as local times of a column. It is set after the
    // functions are registered, so that `to_timestamp` still adds no zone to a local time that it parses.
    let state = context.state_ref();
    state.write().config_mut().options_mut().execution.time_zone = Some("+00:00".parse()?);
    Ok(context)
}

/// Names of all files that [`Source::open`] would read for these addresses.
pub(crate) async fn source_file_names(addresses: &[String]) -> Result<Vec<String>, RowsError> {
    Ok(files::find(addresses, &mut BTreeSet::new()).await?.into_iter().map(|file| file.name).collect())
}

/// Whether a file is Parquet, Arrow, Avro or CSV. JSON files are left to other readers.
pub(crate) fn is_table(path: &Path) -> bool {
    let opened = File::open(path)
        .ok()
        .and_then(|file| format::recognise_source(Box::new(file), &CsvFormatOptions::default()).ok());
    opened.is_some_and(|detected| detected.format != InputFormat::Ndjson)
}

/// Inspects all files and divides them into parts.
pub struct Planner {
    catalog: Catalog,
}

impl Planner {
    /// Skips the files in `scored`, and adds those to it to which a Delta table has moved their rows. `None` if no
    /// others exist.
    pub async fn inspect(
        selection: &Selection,
        scored: &mut BTreeSet<String>,
    ) -> Result<Option<Self>, RowsError> {
        let mut files = files::find(&selection.from, scored).await?;
        files.retain(|file| !scored.contains(&file.name));
        if files.is_empty() {
            return Ok(None);
        }
        Ok(Some(Self { catalog: Catalog::inspect(files, &selection.text_options()).await? }))
    }

    /// Takes the columns of a Delta table from its schema, and not only from the files.
    pub fn follow_table(&mut self) {
        self.catalog.follow_table();
    }

    /// Opens all rows. The caller reads the first ones to measure how fast the model scores them.
    pub async fn open(&self, selection: &Selection) -> Result<Source, RowsError> {
        let uncounted = Arc::new(Quarantine::new(None, u64::MAX));
        let opened = self.catalog.open(&self.catalog.all(), &selection.csv, uncounted)?;
        Ok(Source { declared: self.catalog.declared(), ..Source::over(opened, selection, ALL_ROWS).await? })
    }

    /// Plans parts of about `rows_per_part` rows. For text files that is an estimate.
    pub async fn plan(&self, rows_per_part: u64) -> Result<Plan, RowsError> {
        Plan::new(&self.catalog, rows_per_part).await
    }

    /// Number of rows in all files, estimated from the size for text files.
    pub fn rows(&self) -> u64 {
        let found = &self.catalog.found;
        match self.catalog.format {
            InputFormat::Parquet | InputFormat::Arrow | InputFormat::Avro => found.rows.iter().sum(),
            _ => self.catalog.files.iter().map(|file| file.file.size()).sum::<u64>() / found.row_bytes.max(1),
        }
    }
}
