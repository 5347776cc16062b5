//! Writes rows to a Delta table, all in one commit.

use std::sync::{Arc, Once};

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, FieldRef, Schema, SchemaRef, TimeUnit};
use deltalake_core::kernel::engine::arrow_conversion::TryIntoKernel;
use deltalake_core::kernel::transaction::{CommitBuilder, CommitProperties, PROTOCOL, TransactionError};
use deltalake_core::kernel::{Action, Add, Remove, StructField, Transaction, normalize_for_delta};
use deltalake_core::logstore::{
    LogStore, LogStoreFactory, ObjectStoreFactory, ObjectStoreRef, StorageConfig, default_logstore,
    logstore_factories, object_store_factories,
};
use deltalake_core::operations::create::CreateBuilder;
use deltalake_core::protocol::{DeltaOperation, SaveMode};
use deltalake_core::writer::{DeltaWriter, RecordBatchWriter};
use deltalake_core::{DeltaTable, DeltaTableError};
use object_store::path::Path as StorePath;
use serde::{Deserialize, Serialize};
use starling_reason::Reason;
use url::Url;

use super::IfExists;
use super::staged::RunKey;
use crate::RowsError;
use crate::storage::{self, Folder};

/// Most attempts to commit. An attempt can fail because another writer commits at the same time.
const TRIES_MAX: usize = 4;
const IS_THERE: &str = "the table is there already";

pub(super) struct DeltaSink {
    folder: Folder,
    existing: Option<IfExists>,
    writer: RecordBatchWriter,
    /// Schema of the files that are written. An existing table keeps its own schema.
    schema: SchemaRef,
    /// For each column of the schema, its index in the rows.
    places: Vec<usize>,
    /// Columns for the table, used if the commit creates it.
    columns: Vec<StructField>,
    /// The folder did not exist before this run.
    is_new: bool,
    is_finished: bool,
}

/// Files in the table's folder that are not committed yet.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct UncommittedFiles {
    columns: Vec<StructField>,
    added: Vec<Add>,
}

impl UncommittedFiles {
    /// Adds the files of another writer.
    pub(super) fn add(&mut self, other: Self) {
        self.added.extend(other.added);
    }
}

impl DeltaSink {
    pub(super) async fn open(
        folder: Folder,
        is_new: bool,
        existing: Option<IfExists>,
        schema: SchemaRef,
    ) -> Result<Self, RowsError> {
        let table = writable(&folder, existing).await?;
        let fields =
            schema.fields().iter().map(|field| (**field).clone().with_data_type(storable(field.data_type())));
        let mut schema = normalize_for_delta(&Arc::new(Schema::new(fields.collect::<Vec<_>>())));
        let mut made = Vec::with_capacity(schema.fields().len());
        for field in schema.fields() {
            let one = Schema::new(vec![Arc::clone(field)]);
            made.extend(columns(&one).map_err(|error| {
                let reason = format!("Delta tables have no such column as '{}': {error}", field.name());
                RowsError::file(
                    &folder.name,
                    Reason::quoting("Delta tables do not allow the name or type of a column", reason),
                )
            })?);
        }
        let mut places: Vec<usize> = (0..made.len()).collect();
        let wrong = |error: DeltaTableError| RowsError::storage(&folder.name, error);
        let writer = match table.filter(|_| existing != Some(IfExists::Replace)) {
            Some(table) => {
                let writer = RecordBatchWriter::for_table(&table).map_err(wrong)?;
                let partitions = table.snapshot().map_err(wrong)?.metadata().partition_columns();
                places =
                    places_of(&writer.arrow_schema(), &schema, !partitions.is_empty()).map_err(|reason| {
                        RowsError::file(
                            &folder.name,
                            Reason::quoting("the Delta table has other columns than the output", reason),
                        )
                    })?;
                schema = writer.arrow_schema();
                writer
            }
            None => {
                RecordBatchWriter::try_new(&folder.url, Arc::clone(&schema), None, None).map_err(wrong)?
            }
        };
        Ok(Self { folder, existing, writer, schema, places, columns: made, is_new, is_finished: false })
    }

    pub(super) async fn write(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        let columns = self.schema.fields().iter().zip(&self.places);
        let columns = columns
            .map(|(field, place)| cast(rows.column(*place), field.data_type()))
            .collect::<Result<Vec<_>, _>>()?;
        let rows = RecordBatch::try_new(Arc::clone(&self.schema), columns)?;
        self.writer.write(rows).await.map_err(|error| RowsError::storage(&self.folder.name, error))
    }

    pub(super) async fn finish(mut self) -> Result<(), RowsError> {
        let written = self.written().await?;
        commit(&self.folder, self.existing, written, None).await
    }

    /// Closes the files. The table does not contain them before the commit.
    pub(super) async fn written(&mut self) -> Result<UncommittedFiles, RowsError> {
        let added =
            self.writer.flush().await.map_err(|error| RowsError::storage(&self.folder.name, error))?;
        self.is_finished = true;
        Ok(UncommittedFiles { columns: self.columns.clone(), added })
    }
}

/// Opens the table, if it exists. Fails if the table would refuse a commit.
pub(super) async fn writable(
    folder: &Folder,
    existing: Option<IfExists>,
) -> Result<Option<DeltaTable>, RowsError> {
    register_stores();
    if !folder.is_table().await? {
        return Ok(None);
    }
    if existing == Some(IfExists::Refuse) {
        return Err(RowsError::file(&folder.name, IS_THERE));
    }
    let wrong = |error: DeltaTableError| RowsError::storage(&folder.name, error);
    let table = deltalake_core::open_table(folder.url.clone()).await.map_err(wrong)?;
    let removed = Action::Remove(Remove { data_change: true, ..Remove::default() });
    let actions = if existing == Some(IfExists::Replace) { vec![removed] } else { Vec::new() };
    let operation = DeltaOperation::Write { mode: SaveMode::Append, partition_by: None, predicate: None };
    PROTOCOL
        .can_commit(table.snapshot().map_err(wrong)?, &actions, &operation)
        .map_err(|error| RowsError::rejected(&folder.name, unwritable(&error)))?;
    Ok(Some(table))
}

fn unwritable(error: &TransactionError) -> String {
    match error {
        TransactionError::UnsupportedTableFeatures(features) => {
            let mut names: Vec<String> = features.iter().map(ToString::to_string).collect();
            names.sort();
            format!(
                "Delta tables with {} cannot be written to; write to a folder of Parquet files, and load them with the tool that made the table",
                names.join(", ")
            )
        }
        TransactionError::DeltaTableAppendOnly => {
            "the table keeps its rows (delta.appendOnly); --write append adds to them".to_owned()
        }
        other => other.to_string(),
    }
}

/// For each column of an existing table, its index in the rows. Columns that the table lacks are refused, but
/// dropped if it has partitions.
fn places_of(table: &Schema, rows: &Schema, has_partitions: bool) -> Result<Vec<usize>, String> {
    let is_unknown = |field: &&FieldRef| table.index_of(field.name()).is_err();
    if let Some(field) = rows.fields().iter().find(is_unknown).filter(|_| !has_partitions) {
        let name = field.name();
        return Err(format!(
            "the table has no column '{name}'; leave it out with --keep, or write elsewhere"
        ));
    }
    let place = |column: &FieldRef| {
        let name = column.name();
        let place = rows.index_of(name).map_err(|_| {
            format!("the table has a column '{name}', and the answers have none; --query can make it")
        })?;
        let (values, kept) = (rows.field(place).data_type(), column.data_type());
        match fits(values, kept) {
            true => Ok(place),
            false => Err(format!(
                "column '{name}' is {values}, and {kept} in the table; CAST it in --query, or write elsewhere"
            )),
        }
    };
    table.fields().iter().map(place).collect()
}

/// Whether every value of the first type can be cast to the second without loss.
fn fits(values: &DataType, column: &DataType) -> bool {
    use DataType::{Decimal128, Float32, Float64, Int8, Int16, Int32, Int64, List, Map, Null, Struct};
    match (values, column) {
        (Null, _)
        | (Int8, Int16 | Int32 | Int64 | Float32 | Float64)
        | (Int16, Int32 | Int64 | Float32 | Float64)
        | (Int32, Int64 | Float64)
        | (Float32, Float64) => true,
        (Decimal128(digits, scale), Decimal128(digits_kept, scale_kept)) => {
            let whole = |digits: u8, scale: i8| i16::from(digits) - i16::from(scale);
            scale <= scale_kept && whole(*digits, *scale) <= whole(*digits_kept, *scale_kept)
        }
        (List(values), List(column)) => fits(values.data_type(), column.data_type()),
        // Libraries use different field names for keys and values, so only the types are compared.
        (Map(values, is_sorted), Map(column, is_kept_sorted)) => {
            is_sorted == is_kept_sorted
                && match (values.data_type(), column.data_type()) {
                    (Struct(values), Struct(column)) => {
                        values.iter().zip(column).all(|(one, other)| fits(one.data_type(), other.data_type()))
                    }
                    _ => false,
                }
        }
        (Struct(values), Struct(column)) => {
            let is_same = |(one, other): (&FieldRef, &FieldRef)| {
                one.name() == other.name() && fits(one.data_type(), other.data_type())
            };
            values.len() == column.len() && values.iter().zip(column).all(is_same)
        }
        _ => values == column,
    }
}

/// Type in which a Delta table stores this one. Tables have a single type each for texts, bytes and lists, no
/// unsigned or half-precision numbers, and UTC as their only time zone.
pub(crate) fn storable(data_type: &DataType) -> DataType {
    let field = |field: &FieldRef| Arc::new((**field).clone().with_data_type(storable(field.data_type())));
    match data_type {
        DataType::UInt8 => DataType::Int16,
        DataType::UInt16 => DataType::Int32,
        DataType::UInt32 => DataType::Int64,
        DataType::UInt64 => DataType::Decimal128(20, 0),
        DataType::Float16 => DataType::Float32,
        DataType::LargeUtf8 | DataType::Utf8View => DataType::Utf8,
        DataType::LargeBinary | DataType::BinaryView | DataType::FixedSizeBinary(_) => DataType::Binary,
        DataType::Dictionary(_, values) => storable(values),
        DataType::Timestamp(_, Some(_)) => DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into())),
        DataType::List(element)
        | DataType::LargeList(element)
        | DataType::FixedSizeList(element, _)
        | DataType::ListView(element)
        | DataType::LargeListView(element) => {
            DataType::List(Arc::new(Arc::unwrap_or_clone(field(element)).with_name("element")))
        }
        DataType::Struct(fields) => DataType::Struct(fields.iter().map(field).collect()),
        DataType::Map(entries, is_sorted) => DataType::Map(field(entries), *is_sorted),
        other => other.clone(),
    }
}

pub(crate) fn columns(schema: &Schema) -> Result<Vec<StructField>, DeltaTableError> {
    let fields = schema.fields().iter().map(|field| field.as_ref().try_into_kernel());
    Ok(fields.collect::<Result<_, _>>()?)
}

/// Whether the table contains the rows of this run.
pub(super) async fn is_committed(folder: &Folder, run: &RunKey) -> Result<bool, RowsError> {
    register_stores();
    if !folder.is_table().await? {
        return Ok(false);
    }
    let asked = async {
        let table = deltalake_core::open_table(folder.url.clone()).await?;
        has(&table, run).await
    };
    asked.await.map_err(|error| RowsError::storage(&folder.name, error))
}

pub(crate) async fn has(table: &DeltaTable, run: &RunKey) -> Result<bool, DeltaTableError> {
    let last = table.snapshot()?.snapshot().transaction_version(table.log_store().as_ref(), &run.job).await?;
    Ok(last.is_some_and(|last| last >= run.number))
}

/// Commits the files. With a run key, the rows are added only once, however often the commit is repeated.
pub(super) async fn commit(
    folder: &Folder,
    existing: Option<IfExists>,
    written: UncommittedFiles,
    run: Option<&RunKey>,
) -> Result<(), RowsError> {
    // A commit may have succeeded although it returned an error. Only with a run key can the table tell, so
    // only then is it safe to try again.
    let tries = if run.is_some() { TRIES_MAX } else { 1 };
    let mut outcome = Ok(());
    for _ in 0..tries {
        outcome = try_to_commit(folder, existing, &written, run).await;
        if outcome.is_ok() {
            break;
        }
    }
    outcome.map_err(|error| RowsError::storage(&folder.name, error))
}

async fn try_to_commit(
    folder: &Folder,
    existing: Option<IfExists>,
    written: &UncommittedFiles,
    run: Option<&RunKey>,
) -> Result<(), DeltaTableError> {
    let is_table = folder.is_table().await.map_err(|error| DeltaTableError::generic(error.to_string()))?;
    let table = if is_table { Some(deltalake_core::open_table(folder.url.clone()).await?) } else { None };
    if let (Some(table), Some(run)) = (&table, run)
        && has(table, run).await?
    {
        return Ok(());
    }
    if table.is_some() && existing == Some(IfExists::Refuse) {
        return Err(DeltaTableError::generic(IS_THERE));
    }
    let transaction = run.map(|run| Transaction::new(&run.job, run.number));
    let properties =
        CommitProperties::default().with_application_transactions(transaction.into_iter().collect());
    let actions = written.added.iter().cloned().map(Action::Add);
    match table {
        Some(table) if existing != Some(IfExists::Replace) => {
            let operation =
                DeltaOperation::Write { mode: SaveMode::Append, partition_by: None, predicate: None };
            CommitBuilder::from(properties)
                .with_actions(actions.collect())
                .build(Some(table.snapshot()?.snapshot()), table.log_store(), operation)
                .await
                .map(drop)
        }
        table => {
            // The table is created by the same commit that adds the rows, so nobody sees it empty.
            let mode = if table.is_some() { SaveMode::Overwrite } else { SaveMode::ErrorIfExists };
            CreateBuilder::new()
                .with_location(folder.url.as_str())
                .with_columns(written.columns.iter().cloned())
                .with_save_mode(mode)
                .with_actions(actions)
                .with_commit_properties(properties)
                .await
                .map(drop)
        }
    }
}

impl Drop for DeltaSink {
    fn drop(&mut self) {
        if !self.is_finished {
            self.writer.reset();
            if self.is_new {
                self.folder.remove_if_empty();
            }
        }
    }
}

/// Opens Delta tables in buckets with the same credentials as other files.
struct InBuckets;

impl ObjectStoreFactory for InBuckets {
    fn parse_url_opts(
        &self,
        url: &Url,
        _config: &StorageConfig,
    ) -> Result<(ObjectStoreRef, StorePath), DeltaTableError> {
        Ok((storage::store(url)?, StorePath::from_url_path(url.path())?))
    }
}

impl LogStoreFactory for InBuckets {
    fn with_options(
        &self,
        prefixed_store: ObjectStoreRef,
        root_store: ObjectStoreRef,
        location: &Url,
        options: &StorageConfig,
    ) -> Result<Arc<dyn LogStore>, DeltaTableError> {
        Ok(default_logstore(prefixed_store, root_store, location, options))
    }
}

pub(crate) fn register_stores() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        for scheme in storage::SCHEMES {
            if let Ok(url) = Url::parse(&format!("{scheme}://")) {
                object_store_factories().insert(url.clone(), Arc::new(InBuckets));
                logstore_factories().insert(url, Arc::new(InBuckets));
            }
        }
    });
}

#[cfg(test)]
pub(crate) mod tests {
    use std::fs;
    use std::path::Path;

    use datafusion::arrow::array::{ArrayRef, FixedSizeListArray, StringArray};
    use datafusion::arrow::datatypes::{Field, Float32Type};

    use super::*;
    use crate::sink::{Sink, SinkFormat, SinkTarget, require_free};

    /// Creates an empty table as other tools do, with one column `id` of whole numbers.
    pub(crate) fn make_table(folder: &Path, protocol: &str, of_column: &str, properties: &str) {
        let column = format!(r#"{{"name":"id","type":"long","nullable":true,"metadata":{of_column}}}"#);
        let schema = serde_json::to_string(&format!(r#"{{"type":"struct","fields":[{column}]}}"#)).unwrap();
        let log = format!(
            r#"{{"protocol":{protocol}}}
{{"metaData":{{"id":"5fba94ed-9794-4965-ba6e-6ee3c0d22af9","format":{{"provider":"parquet","options":{{}}}},"schemaString":{schema},"partitionColumns":[],"configuration":{properties},"createdTime":1}}}}
"#
        );
        fs::create_dir_all(folder.join("_delta_log")).unwrap();
        fs::write(folder.join("_delta_log/00000000000000000000.json"), log).unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_table_takes_later_runs_whatever_kind_of_text_their_files_have() {
        let folder = tempfile::tempdir().unwrap();
        let to = folder.path().join("scores").display().to_string();
        let target = SinkTarget::parse(&to, Some(SinkFormat::Delta), None).unwrap();
        let plans: ArrayRef = Arc::new(StringArray::from(vec!["a", "b"]));
        let vectors = FixedSizeListArray::from_iter_primitive::<Float32Type, _, _>(
            [Some(vec![Some(0.5), Some(1.0)]), None],
            2,
        );
        let vectors: ArrayRef = Arc::new(vectors);
        let dictionary = DataType::Dictionary(Box::new(DataType::Int32), Box::new(DataType::Utf8));
        for kind in [DataType::LargeUtf8, DataType::Utf8View, dictionary, DataType::Utf8] {
            let plans = cast(&plans, &kind).unwrap();
            let rows =
                RecordBatch::try_from_iter([("plan", plans), ("vector", Arc::clone(&vectors))]).unwrap();
            let mut sink = Sink::open(&target, rows.schema()).await.unwrap();
            sink.write(rows).await.unwrap();
            sink.finish().await.unwrap();
        }
        let table = deltalake_core::open_table(Folder::open(&to).unwrap().url).await.unwrap();
        assert_eq!((table.version(), table.get_file_uris().unwrap().count()), (Some(3), 4));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_table_with_features_that_cannot_be_kept_is_refused_before_anything_is_scored() {
        let folder = tempfile::tempdir().unwrap();
        let protocol =
            r#"{"minReaderVersion":1,"minWriterVersion":7,"writerFeatures":["appendOnly","invariants"]}"#;
        make_table(folder.path(), protocol, "{}", "{}");
        let target = SinkTarget::parse(&folder.path().display().to_string(), None, None).unwrap();
        let schema = Arc::new(Schema::new(vec![Field::new("id", DataType::Int64, true)]));
        let expected = "Delta tables with invariants cannot be written to; write to a folder of Parquet files, and load them with the tool that made the table";
        for refused in [require_free(&target).await, Sink::open(&target, schema).await.map(drop)] {
            let refused = refused.unwrap_err().to_string();
            assert!(refused.ends_with(expected), "{refused}");
        }
    }

    #[test]
    fn columns_are_found_by_name_and_refused_by_name() {
        let schema = |columns: &[(&str, DataType)]| {
            let fields = columns.iter().map(|(name, kind)| Field::new(*name, kind.clone(), true));
            Schema::new(fields.collect::<Vec<_>>())
        };
        let table = schema(&[("id", DataType::Int64), ("score", DataType::Float64)]);
        let fitting = schema(&[("score", DataType::Float32), ("id", DataType::Int32)]);
        assert_eq!(places_of(&table, &fitting, false), Ok(vec![1, 0]));
        let score = ("score", DataType::Float64);
        for (rows, expected) in [
            (
                schema(&[("id", DataType::Float64), score.clone()]),
                "column 'id' is Float64, and Int64 in the table; CAST it in --query, or write elsewhere",
            ),
            (
                schema(std::slice::from_ref(&score)),
                "the table has a column 'id', and the answers have none; --query can make it",
            ),
            (
                schema(&[("id", DataType::Int64), score, ("plan", DataType::Utf8)]),
                "the table has no column 'plan'; leave it out with --keep, or write elsewhere",
            ),
        ] {
            assert_eq!(places_of(&table, &rows, false), Err(expected.to_owned()));
        }
        let more = schema(&[("plan", DataType::Utf8), ("id", DataType::Int64), ("score", DataType::Float64)]);
        assert_eq!(places_of(&table, &more, true), Ok(vec![1, 2]));
    }

    #[test]
    fn types_become_those_that_tables_have() {
        let item = |kind: DataType| Arc::new(Field::new("item", kind, true));
        let texts = DataType::List(Arc::new(Field::new("element", DataType::Utf8, true)));
        for (kind, expected) in [
            (DataType::LargeUtf8, DataType::Utf8),
            (DataType::Utf8View, DataType::Utf8),
            (DataType::Dictionary(Box::new(DataType::Int8), Box::new(DataType::LargeUtf8)), DataType::Utf8),
            (DataType::FixedSizeBinary(16), DataType::Binary),
            (DataType::BinaryView, DataType::Binary),
            (DataType::LargeList(item(DataType::LargeUtf8)), texts.clone()),
            (DataType::FixedSizeList(item(DataType::Utf8View), 3), texts.clone()),
            (DataType::ListView(item(DataType::Utf8)), texts),
            (DataType::UInt64, DataType::Decimal128(20, 0)),
            (DataType::Utf8, DataType::Utf8),
        ] {
            assert_eq!(storable(&kind), expected, "{kind}");
        }
    }
}
