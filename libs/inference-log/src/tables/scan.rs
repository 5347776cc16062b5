//! Reads a few fields of the inference log straight from its Parquet files, one row group at a time.
//!
//! Unlike a SQL query, a scan decodes repeated strings as dictionaries, and can come back later for further
//! fields of chosen rows.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use datafusion::arrow::array::{ArrayRef, AsArray, RecordBatch};
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Schema, SchemaRef};
use datafusion::parquet::arrow::ProjectionMask;
use datafusion::parquet::arrow::arrow_reader::{
    ArrowReaderMetadata, ArrowReaderOptions, ParquetRecordBatchReader, RowSelection,
};
use datafusion::parquet::arrow::async_reader::{AsyncFileReader, ParquetRecordBatchStreamBuilder};
use datafusion::parquet::errors::ParquetError;
use datafusion::parquet::file::metadata::{ParquetMetaData, ParquetMetaDataReader};
use datafusion::parquet::file::statistics::Statistics;
use datafusion::prelude::DataFrame;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use indexmap::IndexSet;
use itertools::Itertools;
use object_store::local::LocalFileSystem;
use object_store::path::Path as StorePath;
use object_store::{ObjectStore, ObjectStoreExt};
use starling_rows::mapping::plan::listed;
use starling_rows::source::BATCH_ROWS;
use starling_rows::{RowsError, cores};
use url::Url;

use super::column_names::{ColumnIndex, ValueColumns, decode_suffixed, value_columns};
use super::query::{self, LoggedTables};
use super::requests::fields_of;
use super::table::InferenceLogTable;
use super::{labels, layout};

const FOOTERS_AT_ONCE: usize = 16;
/// Most footers fit into one read of this size.
const FOOTER_BYTES: usize = 64 << 10;
/// A bare name such as `age` refers to that field in all of these columns, because callers may have moved it
/// between them. `kept` has the pass-through fields.
const REQUEST_COLUMNS: [&str; 3] = ["kept", "inputs", "parameters"];

/// A column such as `time`, or a field of a column such as `inputs.age`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LogField {
    /// Each row takes its value from the first of these columns that has one.
    columns: Vec<String>,
    name: Option<String>,
    is_dictionary: bool,
    /// Whether only this exact spelling of the name is read.
    is_exact: bool,
}

impl LogField {
    pub(crate) fn column(column: &str) -> Self {
        Self { columns: vec![column.to_owned()], name: None, is_dictionary: false, is_exact: false }
    }

    pub(crate) fn named(column: &str, name: &str) -> Self {
        Self { name: Some(name.to_owned()), ..Self::column(column) }
    }

    /// Strings are read as a dictionary, which is faster if they have few different values.
    pub(crate) fn with_dictionary(self) -> Self {
        Self { is_dictionary: true, ..self }
    }

    pub(crate) fn spelled_exactly(self, is_exact: bool) -> Self {
        Self { is_exact, ..self }
    }

    /// The stored fields that hold the values, with their types: one for each type and spelling, its own spelling first.
    fn stored<'a>(&self, schema: &'a Schema) -> Vec<(FieldPath, &'a DataType)> {
        let mut stored = Vec::new();
        for column in &self.columns {
            let Ok(field) = schema.field_with_name(column) else { continue };
            let Some(name) = &self.name else { return vec![((column.clone(), None), field.data_type())] };
            let own_name = decode_suffixed(name);
            let ValueColumns { own, respelled } =
                value_columns(fields_of(schema, column), own_name.as_ref().unwrap_or(name));
            let mut logical_columns = own;
            if !self.is_exact {
                logical_columns.extend(respelled);
            }
            for field in logical_columns {
                stored.push(((column.clone(), Some(field.name().clone())), field.data_type()));
            }
        }
        stored
    }
}

#[derive(Debug, Clone)]
struct LogFile {
    store: Arc<dyn ObjectStore>,
    path: StorePath,
}

impl LogFile {
    fn unreadable(&self, error: impl ToString) -> RowsError {
        RowsError::storage(&self.path, error)
    }

    async fn with_footer(mut self) -> Result<(Self, ArrowReaderMetadata), RowsError> {
        let options = ArrowReaderOptions::new().with_skip_arrow_metadata(true);
        match ArrowReaderMetadata::load_async(&mut self, options).await {
            Ok(metadata) => Ok((self, metadata)),
            Err(error) => Err(self.unreadable(error)),
        }
    }
}

fn external(error: object_store::Error) -> ParquetError {
    ParquetError::External(Box::new(error))
}

impl AsyncFileReader for LogFile {
    fn get_bytes(&mut self, range: Range<u64>) -> BoxFuture<'_, Result<Bytes, ParquetError>> {
        async move { self.store.get_range(&self.path, range).await.map_err(external) }.boxed()
    }

    fn get_byte_ranges(
        &mut self,
        ranges: Vec<Range<u64>>,
    ) -> BoxFuture<'_, Result<Vec<Bytes>, ParquetError>> {
        async move { self.store.get_ranges(&self.path, &ranges).await.map_err(external) }.boxed()
    }

    fn get_metadata<'a>(
        &'a mut self,
        _options: Option<&'a ArrowReaderOptions>,
    ) -> BoxFuture<'a, Result<Arc<ParquetMetaData>, ParquetError>> {
        let load = async move {
            let size = self.store.head(&self.path).await.map_err(external)?.size;
            let reader = ParquetMetaDataReader::new().with_prefetch_hint(Some(FOOTER_BYTES));
            reader.load_and_finish(self, size).await.map(Arc::new)
        };
        load.boxed()
    }
}

/// The files of one logged table, from all nodes.
#[derive(Debug, Default)]
pub struct LogFiles {
    files: Vec<LogFile>,
    schemas: Vec<SchemaRef>,
}

impl LogFiles {
    /// `tables` has the address of the table on each node.
    pub async fn open(tables: &[String]) -> Result<Self, RowsError> {
        let mut found = Self::default();
        for address in tables {
            let table = InferenceLogTable::at(address)?;
            let Some((files, schema)) = table.files().await? else { continue };
            let store: Arc<dyn ObjectStore> = match table.folder().bucket()? {
                Some(bucket) => bucket.store,
                None => Arc::new(LocalFileSystem::new()),
            };
            for file in files {
                let url = Url::parse(&file).map_err(|error| RowsError::storage(&file, error))?;
                let path = StorePath::from_url_path(url.path());
                let path = path.map_err(|error| RowsError::storage(&file, error))?;
                found.files.push(LogFile { store: Arc::clone(&store), path });
            }
            found.schemas.push(schema);
        }
        Ok(found)
    }

    /// A local Parquet file with columns of the log.
    pub(crate) async fn from_file(path: &Path) -> Result<Self, RowsError> {
        let path = StorePath::from_filesystem_path(path)
            .map_err(|error| RowsError::storage(path.display(), error))?;
        let (file, metadata) =
            LogFile { store: Arc::new(LocalFileSystem::new()), path }.with_footer().await?;
        Ok(Self { files: vec![file], schemas: vec![Arc::clone(metadata.schema())] })
    }

    pub(crate) fn schemas(&self) -> &[SchemaRef] {
        &self.schemas
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.schemas.is_empty()
    }

    /// The name and type of each field of a column such as `outputs`. A name occurs once for each of its types.
    pub(crate) fn fields_of(&self, column: &str) -> Vec<(&str, &DataType)> {
        let fields =
            self.schemas.iter().flat_map(|schema| layout::logical_columns(schema, column).into_keys());
        fields.collect::<IndexSet<_>>().into_iter().collect()
    }

    pub(crate) fn index_of(&self, column: &str) -> ColumnIndex<'_> {
        ColumnIndex::new(self.fields_of(column).into_iter().map(|(name, _)| name))
    }

    pub(crate) fn types_of(&self, field: &LogField) -> Vec<&DataType> {
        self.schemas.iter().flat_map(|schema| field.stored(schema)).map(|(_, data_type)| data_type).collect()
    }

    /// Finds a field that has one value in each row, by a name such as `age` or `inputs.age`.
    /// Error messages begin with `setting`, the option in which the user gave the name.
    pub(crate) fn find(&self, setting: &str, wanted: &str) -> Result<LogField, RowsError> {
        let names = |column: &str| {
            self.fields_of(column).into_iter().map(|(name, _)| name).sorted_unstable().dedup().collect_vec()
        };

        let inside = |column: &str, name: &str| {
            self.index_of(column).find(name).map(|found| LogField::named(column, found))
        };
        let prefixed = wanted.split_once('.').and_then(|(column, name)| inside(column, name));
        let request_field = || {
            let field = REQUEST_COLUMNS.iter().find_map(|column| inside(column, wanted))?;
            Some(LogField { columns: REQUEST_COLUMNS.map(str::to_owned).into(), ..field })
        };
        let found = prefixed.or_else(request_field).or_else(|| inside("outputs", wanted));
        let found = found.unwrap_or_else(|| LogField::column(wanted));
        let types = self.types_of(&found);
        if types.iter().any(|data_type| data_type.is_nested()) {
            return Err(RowsError::Refused(format!("{setting}: '{wanted}' has several values in each row")));
        }
        if types.is_empty() {
            let in_full = |column| names(column).into_iter().map(move |name| format!("{column}.{name}"));
            let known: Vec<String> = REQUEST_COLUMNS.into_iter().flat_map(in_full).collect();
            return Err(RowsError::Refused(format!(
                "{setting}: the inference log has no field '{wanted}'; it has {}. A field that is not a model input is logged if the model lists it in `keep` and callers send it",
                listed(["decision", "request_id"].into_iter().chain(known.iter().map(String::as_str)))
            )));
        }

        Ok(found)
    }

    /// The row groups that may have rows of these times, in microseconds since 1970.
    pub(crate) async fn row_groups(&self, times: Range<i64>) -> Result<Vec<RowGroup>, RowsError> {
        let footers =
            stream::iter(self.files.iter().cloned()).map(LogFile::with_footer).buffered(FOOTERS_AT_ONCE);
        let mut groups = Vec::new();
        for (file, metadata) in footers.try_collect::<Vec<_>>().await? {
            let columns = metadata.parquet_schema().columns();
            let time = columns.iter().position(|column| column.path().parts() == ["time"]);
            for (index, group) in metadata.metadata().row_groups().iter().enumerate() {
                let is_outside = match time.and_then(|time| group.column(time).statistics()) {
                    Some(Statistics::Int64(known)) => {
                        known.max_opt().is_some_and(|newest| *newest < times.start)
                            || known.min_opt().is_some_and(|oldest| *oldest >= times.end)
                    }
                    _ => false,
                };
                if !is_outside {
                    groups.push(RowGroup { file: file.clone(), metadata: metadata.clone(), index });
                }
            }
        }
        Ok(groups)
    }
}

#[derive(Debug, Clone)]
pub(crate) struct RowGroup {
    file: LogFile,
    metadata: ArrowReaderMetadata,
    index: usize,
}

impl RowGroup {
    pub(crate) fn rows(&self) -> usize {
        self.metadata.metadata().row_group(self.index).num_rows() as usize
    }

    /// Fetches the fields; the batches are decoded as they are taken. `rows` chooses rows by their ascending
    /// positions in the group.
    pub(crate) async fn read(&self, fields: &[LogField], rows: Option<&[u32]>) -> Result<Batches, RowsError> {
        let schema = self.metadata.schema();
        let paths = |field: &LogField| field.stored(schema).into_iter().map(|(path, _)| path).collect();
        let paths: Vec<Vec<FieldPath>> = fields.iter().map(paths).collect();
        let encoded = fields.iter().zip(&paths).filter(|(field, _)| field.is_dictionary);
        let encoded: Vec<&FieldPath> = encoded.flat_map(|(_, paths)| paths).collect();

        let options = ArrowReaderOptions::new().with_schema(Arc::new(with_dictionaries(schema, &encoded)));
        let unreadable = |error: ParquetError| self.file.unreadable(error);
        let metadata = ArrowReaderMetadata::try_new(Arc::clone(self.metadata.metadata()), options);
        let metadata = metadata.map_err(unreadable)?;
        let leaves = metadata.parquet_schema();
        let is_wanted = |leaf: &usize| {
            let parts = leaves.columns()[*leaf].path().parts();
            paths.iter().flatten().any(|(column, name)| {
                parts.first() == Some(column) && name.as_ref().is_none_or(|name| parts.get(1) == Some(name))
            })
        };

        let mask = ProjectionMask::leaves(leaves, (0..leaves.num_columns()).filter(is_wanted));
        let all_rows = self.rows();
        let mut builder = ParquetRecordBatchStreamBuilder::new_with_metadata(self.file.clone(), metadata)
            .with_row_groups(vec![self.index])
            .with_projection(mask)
            .with_batch_size(BATCH_ROWS);
        if let Some(rows) = rows {
            let ranges = rows.iter().map(|row| *row as usize..*row as usize + 1);
            builder = builder.with_row_selection(RowSelection::from_consecutive_ranges(ranges, all_rows));
        }

        let reader = builder.build().map_err(unreadable)?.next_row_group().await.map_err(unreadable)?;
        Ok(Batches { reader, paths, position: 0 })
    }
}

/// A column, and a stored field of it.
type FieldPath = (String, Option<String>);

fn with_dictionaries(schema: &Schema, encoded: &[&FieldPath]) -> Schema {
    let encode = |field: &FieldRef, column: &str, name: Option<&str>| {
        let is_encoded = encoded.iter().any(|path| path.0 == column && path.1.as_deref() == name);
        let dictionary = DataType::Dictionary(Box::new(DataType::Int32), Box::new(DataType::Utf8));
        if is_encoded && *field.data_type() == DataType::Utf8 {
            Field::clone(field).with_data_type(dictionary)
        } else {
            Field::clone(field)
        }
    };
    let column = |column: &FieldRef| match column.data_type() {
        DataType::Struct(fields) => {
            let fields = fields.iter().map(|field| encode(field, column.name(), Some(field.name())));
            Field::clone(column).with_data_type(DataType::Struct(fields.collect()))
        }
        _ => encode(column, column.name(), None),
    };
    Schema::new(schema.fields().iter().map(column).collect::<Vec<_>>())
}

/// Rows of a row group.
pub(crate) struct LogBatch {
    /// The number of rows that were read from the group before these.
    pub position: usize,
    pub rows: usize,
    /// For each wanted field, one array for each type that it has in this file.
    pub fields: Vec<Vec<ArrayRef>>,
}

pub(crate) struct Batches {
    reader: Option<ParquetRecordBatchReader>,
    paths: Vec<Vec<FieldPath>>,
    position: usize,
}

impl Iterator for Batches {
    type Item = Result<LogBatch, RowsError>;

    fn next(&mut self) -> Option<Self::Item> {
        let batch: RecordBatch = match self.reader.as_mut()?.next()? {
            Ok(batch) => batch,
            Err(error) => return Some(Err(RowsError::storage("a file of the inference log", error))),
        };
        let array = |(column, name): &FieldPath| {
            let column = batch.column_by_name(column)?;
            let Some(name) = name else { return Some(Arc::clone(column)) };
            column.as_struct_opt()?.column_by_name(name).cloned()
        };
        let fields = self.paths.iter().map(|paths| paths.iter().filter_map(array).collect()).collect();
        let position = self.position;
        let rows = batch.num_rows();
        self.position += rows;
        Some(Ok(LogBatch { position, rows, fields }))
    }
}

/// Calls `take` with every batch and the index of its group, on all cores and in no fixed order.
pub(crate) fn for_each_batch(
    groups: &[RowGroup],
    fields: &[LogField],
    take: impl Fn(usize, LogBatch) -> Result<(), RowsError> + Sync,
) -> Result<(), RowsError> {
    let runtime = tokio::runtime::Handle::current();
    let failure = std::sync::OnceLock::new();
    let read = |(index, group): (usize, &RowGroup)| {
        runtime.block_on(group.read(fields, None))?.try_for_each(|batch| take(index, batch?))
    };
    tokio::task::block_in_place(|| {
        cores::parallel_map(groups.iter().enumerate().collect(), |group| {
            if failure.get().is_none()
                && let Err(error) = read(group)
            {
                let _ = failure.set(error);
            }
        })
    });
    failure.into_inner().map_or(Ok(()), Err)
}

/// The labels that were sent as feedback for a model, with the columns of the SQL table `labels`. For a ranker, also
/// counts the labels of items that their request did not return, among the requests in `period`.
pub(crate) async fn feedback_labels(
    recording: &LoggedTables,
    period: &Range<i64>,
) -> Result<(DataFrame, u64), RowsError> {
    let address = recording.tables.first().ok_or(RowsError::NothingRecorded)?;
    let context = query::context(InferenceLogTable::at(address)?.folder())?;
    let predictions = query::joined(&context, &recording.tables, &[]).await?;
    let (predictions, _) = predictions.ok_or(RowsError::NothingRecorded)?;
    let not_served = match predictions.schema().index_of("rank") {
        Ok(_) => labels::not_served(&context, recording, Arc::clone(&predictions), period).await?,
        Err(_) => 0,
    };
    Ok((labels::for_model(&context, recording, predictions).await?, not_served))
}
