//! Writes rows to a Delta table, all in one commit.

use std::collections::HashSet;
use std::panic::{self, PanicHookInfo};
use std::sync::{Arc, Once};

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Schema, SchemaRef, TimeUnit};
use deltalake_core::kernel::engine::arrow_conversion::{TryIntoArrow, TryIntoKernel};
use deltalake_core::kernel::transaction::{PROTOCOL, TransactionError};
use deltalake_core::kernel::{Action, LogicalFileView, Remove, StructField, StructType, normalize_for_delta};
use deltalake_core::logstore::{
    LogStore, LogStoreFactory, ObjectStoreFactory, ObjectStoreRef, StorageConfig, default_logstore,
    logstore_factories, object_store_factories,
};
use deltalake_core::protocol::{DeltaOperation, SaveMode};
use deltalake_core::table::state::DeltaTableState;
use deltalake_core::writer::{DeltaWriter, RecordBatchWriter};
use deltalake_core::{DeltaTable, DeltaTableError};
use object_store::path::Path as StorePath;
use starling_reason::Reason;
use url::Url;

use super::delta_commit::{self, UncommittedFiles};
use super::delta_features::{WritableSnapshot, has_change_feed, unsupported_in_use};
use super::partition::{PartitionBinding, invalid_value};
use super::staged::RunKey;
use super::{IfExists, SinkTarget, bad_rows};
use crate::RowsError;
use crate::address::{PartitionValue, typed};
use crate::column::without_json_mark;
use crate::convert::fits;
use crate::storage::{self, Folder};

pub(super) struct DeltaSink {
    folder: Folder,
    target: SinkTarget,
    /// Checks and fills the partition columns that the output address names, as in `scores/dt=2026-12-26/`.
    binding: PartitionBinding,
    writer: RecordBatchWriter,
    /// Schema of the files that are written. An existing table keeps its own schema.
    schema: SchemaRef,
    /// For each column of the schema, its index in the rows.
    indexes: Vec<usize>,
    /// The columns and the partition columns that the table has after the commit.
    columns: Vec<StructField>,
    partition_by: Vec<String>,
    /// The folder did not exist before this run.
    is_new: bool,
    is_finished: bool,
}

impl DeltaSink {
    pub(super) async fn open(
        folder: Folder,
        is_new: bool,
        target: &SinkTarget,
        row_schema: SchemaRef,
    ) -> Result<Self, RowsError> {
        let table = writable(&folder, target).await?;
        let table_schema = table.as_ref().and_then(schema_of).unwrap_or_else(|| Arc::new(Schema::empty()));
        let binding = PartitionBinding::for_table(target.partition(), &row_schema, &table_schema);
        let (output_schema, delta_columns) = new_table_columns(&folder, &binding.schema_with_columns())?;
        let storage_error = |error: DeltaTableError| RowsError::storage(&folder.name, error);
        let incompatible = |reason: String| column_mismatch(&folder.name, reason);
        let snapshot = table.as_ref().map(DeltaTable::state).transpose().map_err(storage_error)?;
        let partition_by =
            snapshot.map_or(&target.partition_by[..], |it| it.metadata().partition_columns()).to_vec();
        if let Some(problem) = partition_by.iter().find_map(|name| partition_problem(name, &output_schema)) {
            return Err(RowsError::file(&folder.name, problem));
        }

        let (writer, indexes, columns) = match (
            table.as_ref().zip(snapshot),
            indexes_of(&folder.name, &table_schema, &output_schema),
        ) {
            // The table exists, and the output fits its columns.
            (Some((table, snapshot)), Ok(indexes)) => {
                let columns = snapshot.schema().fields().cloned().collect();
                (RecordBatchWriter::for_table(table).map_err(storage_error)?, indexes, columns)
            }
            (Some((table, _)), Err(error)) if keeps_columns(table, target) => return Err(error),
            _ => {
                // The table is new, or its schema is replaced. An existing column that fits the new values is reused,
                // so that it keeps its comment and its constraints.
                let existing_column = |field: &Field| fitting_column(field, &table_schema, snapshot);
                let is_usable = |field: &Field| table.is_none() || existing_column(field).is_some();
                let can_partition_by = |name: &str| output_schema.field_with_name(name).is_ok_and(is_usable);
                if let Some(name) = partition_by.iter().find(|name| !can_partition_by(name)) {
                    return Err(incompatible(format!(
                        "the table is partitioned by '{name}', and the output has no such column of its type; keep it, or name a partition in the address"
                    )));
                }

                let columns = Vec::from_iter(
                    output_schema
                        .fields()
                        .iter()
                        .zip(delta_columns)
                        .map(|(field, new_column)| existing_column(field).unwrap_or(new_column)),
                );

                let delta_schema =
                    StructType::try_new(columns.clone()).map_err(|error| incompatible(error.to_string()))?;
                if snapshot.is_some_and(|it| {
                    PROTOCOL.check_can_write_timestamp_ntz(it.snapshot(), &delta_schema).is_err()
                }) {
                    return Err(incompatible("a time without a zone needs a newer protocol than the table has; CAST it in --query, or write elsewhere".to_owned()));
                }

                let schema =
                    if table.is_some() { Arc::new((&delta_schema).try_into_arrow()?) } else { output_schema };
                let writer =
                    RecordBatchWriter::try_new(&folder.url, schema, Some(partition_by.clone()), None);
                (writer.map_err(storage_error)?, (0..columns.len()).collect(), columns)
            }
        };

        let schema = writer.arrow_schema();
        let target = target.clone();
        Ok(Self {
            folder,
            target,
            binding,
            writer,
            schema,
            indexes,
            columns,
            partition_by,
            is_new,
            is_finished: false,
        })
    }

    pub(super) async fn write(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        if rows.num_rows() == 0 {
            return Ok(());
        }

        self.binding.require_same(&self.folder.name, &rows)?;
        let rows = self.binding.with_columns(&rows)?;
        let columns = self.schema.fields().iter().zip(&self.indexes);
        let columns = columns
            .map(|(field, index)| cast(rows.column(*index), field.data_type()))
            .collect::<Result<Vec<_>, _>>()?;
        let rows = RecordBatch::try_new(Arc::clone(&self.schema), columns)?;
        self.writer.write(rows).await.map_err(|error| RowsError::storage(&self.folder.name, error))
    }

    pub(super) async fn finish(mut self) -> Result<(), RowsError> {
        let files = self.close_files().await?;
        let replaced = bad_rows::replaced(&self.folder, &self.target).await?;
        delta_commit::commit(&self.folder, &self.target, &files, None).await?;
        self.folder.remove(replaced).await
    }

    /// Closes the files. The table does not contain them before the commit.
    pub(super) async fn close_files(&mut self) -> Result<UncommittedFiles, RowsError> {
        let added =
            self.writer.flush().await.map_err(|error| RowsError::storage(&self.folder.name, error))?;
        self.is_finished = true;
        Ok(UncommittedFiles {
            columns: self.columns.clone(),
            partition_by: Some(self.partition_by.clone()),
            added,
        })
    }
}

/// The table's column with the name of `field`, if the values of `field` fit it.
fn fitting_column(
    field: &Field,
    table_schema: &Schema,
    snapshot: Option<&DeltaTableState>,
) -> Option<StructField> {
    let column = table_schema.field_with_name(field.name()).ok()?;
    if !fits(field.data_type(), column.data_type()) {
        return None;
    }
    snapshot?.schema().field(field.name()).cloned()
}

/// Whether the type `values` fits the column, after the sink's own conversion to a type that Delta supports.
pub(super) fn accepts(values: &DataType, column: &DataType) -> bool {
    let schema = Arc::new(Schema::new(vec![Field::new("", storable(values), true)]));
    fits(normalize_for_delta(&schema).field(0).data_type(), column)
}

/// Explains why the column `name` cannot name the folders of partitions; `None` if it can.
fn partition_problem(name: &str, output: &Schema) -> Option<String> {
    let data_type = output.field_with_name(name).ok()?.data_type();
    let problem = if StorePath::parse(format!("{name}=")).is_err() {
        "its name is not valid in a path; rename it"
    } else if data_type.is_nested() || data_type == &DataType::Binary {
        // The library would store bytes in an escaped form, which readers do not decode.
        "it has lists, objects or bytes; convert it to text"
    } else {
        return None;
    };
    Some(format!(
        "the table cannot be partitioned by {name:?}, because {problem}, or partition by another column"
    ))
}

/// The columns that a new table would have for these rows, in Arrow's form and in Delta's.
fn new_table_columns(folder: &Folder, rows: &Schema) -> Result<(SchemaRef, Vec<StructField>), RowsError> {
    let mut names = HashSet::new();
    if let Some(field) = rows.fields().iter().find(|field| !names.insert(field.name().to_lowercase())) {
        let problem = "differ only in case, which Delta tables do not allow; leave one out with `keep`";
        let message = format!("'{}' and another column {problem}", field.name());
        return Err(RowsError::file(
            &folder.name,
            Reason::quoting(format!("two columns {problem}"), message),
        ));
    }

    let fields = rows.fields().iter().map(|field| storable_field(field));
    let schema = normalize_for_delta(&Arc::new(Schema::new(fields.collect::<Vec<_>>())));
    let mut delta_columns = Vec::with_capacity(schema.fields().len());
    for field in schema.fields() {
        let one = Schema::new(vec![Arc::clone(field)]);
        delta_columns.extend(columns(&one).map_err(|error| {
            let reason = format!("Delta tables have no such column as '{}': {error}", field.name());
            RowsError::file(
                &folder.name,
                Reason::quoting("Delta tables do not allow the name or type of a column", reason),
            )
        })?);
    }
    Ok((schema, delta_columns))
}

/// `None` if the folder has no table.
pub(super) async fn open(folder: &Folder) -> Result<Option<DeltaTable>, RowsError> {
    register_stores();
    if !folder.is_table().await? {
        return Ok(None);
    }
    let table = deltalake_core::open_table(folder.url.clone()).await;
    table.map(Some).map_err(|error| RowsError::storage(&folder.name, error))
}

/// Opens the table, if it exists. Fails if the table would refuse a commit, or has no such partition as the target's.
pub(super) async fn writable(folder: &Folder, target: &SinkTarget) -> Result<Option<DeltaTable>, RowsError> {
    let Some(table) = open(folder).await? else { return Ok(None) };
    let snapshot = table.state().map_err(|error| RowsError::storage(&folder.name, error))?;
    // Ask whether the table would accept a commit like ours, without making one. Replacing rows removes files, so a
    // dummy removal reveals an append-only table before any row is written.
    let dummy_removal = Action::Remove(Remove { data_change: true, ..Remove::default() });
    let actions = if target.existing == Some(IfExists::Replace) { vec![dummy_removal] } else { Vec::new() };
    let operation = DeltaOperation::Write { mode: SaveMode::Append, partition_by: None, predicate: None };
    PROTOCOL
        .can_commit(&WritableSnapshot::new(snapshot.snapshot()), &actions, &operation)
        .map_err(|error| RowsError::file(&folder.name, unwritable(&error)))?;
    if let Some(feature) = unsupported_in_use(snapshot.metadata()) {
        return Err(RowsError::file(&folder.name, unsupported_features_message(feature)));
    }
    let problem = partition_conflict(
        &snapshot.snapshot().arrow_schema(),
        snapshot.metadata().partition_columns(),
        target,
    );
    problem.map_or(Ok(Some(table)), |reason| Err(RowsError::file(&folder.name, reason)))
}

/// Explains why the target conflicts with a table that is partitioned by `columns`; `None` if it does not.
fn partition_conflict(table: &Schema, columns: &[String], target: &SinkTarget) -> Option<String> {
    let has = if columns.is_empty() {
        "has no partitions".to_owned()
    } else {
        format!("is partitioned by {}", columns.join(", "))
    };
    if !target.partition_by.is_empty() && target.partition_by != columns {
        return Some(format!("the table {has}, and keeps that; leave out `partitionBy`, or write elsewhere"));
    }
    if target.placement.is_shared_with_older_nodes && target.replaces_all() && !columns.is_empty() {
        return Some(format!(
            "the table {has}, which a node of an earlier release would drop; upgrade all nodes first"
        ));
    }
    // Each `name=value` in the address must name a different partition column, and have a value of that column's type.
    let problem = |(index, (name, value)): (usize, &PartitionValue)| match table.field_with_name(name) {
        _ if target.partition().columns().take(index).any(|earlier| earlier == name) => {
            Some(format!("the address names '{name}' twice"))
        }
        Ok(field) if columns.contains(name) => typed(value.as_deref(), field.data_type())
            .is_none()
            .then(|| invalid_value(name, field.data_type())),
        _ => Some(format!("the address names a partition by '{name}', but the table {has}")),
    };
    target.partition().0.iter().enumerate().find_map(problem)
}

/// Whether the table's schema must stay. It may change only if all rows are replaced and the table has no change
/// data feed, whose readers cannot follow a change of schema.
pub(super) fn keeps_columns(table: &DeltaTable, target: &SinkTarget) -> bool {
    !target.replaces_all() || has_change_feed(table)
}

pub(super) fn schema_of(table: &DeltaTable) -> Option<SchemaRef> {
    Some(table.state().ok()?.snapshot().arrow_schema())
}

/// The files of the target's partition.
pub(super) async fn files_in(
    table: &DeltaTable,
    target: &SinkTarget,
) -> Result<Vec<LogicalFileView>, DeltaTableError> {
    let snapshot = table.eager_snapshot().await?;
    let schema = snapshot.arrow_schema();
    let files = snapshot.log_data();
    Ok(files.iter().filter(|file| target.partition().holds(&schema, &file.partition_values_map())).collect())
}

pub(super) async fn has_rows(
    folder: &Folder,
    table: Option<&DeltaTable>,
    target: &SinkTarget,
) -> Result<bool, RowsError> {
    let Some(table) = table else { return Ok(false) };
    let files = files_in(table, target).await.map_err(|error| RowsError::storage(&folder.name, error))?;
    Ok(files.iter().any(|file| file.num_records() != Some(0)))
}

/// Fails if the target's table or partition already has rows, unless the run is to append or to replace.
pub(super) async fn require_free(
    folder: &Folder,
    table: Option<&DeltaTable>,
    target: &SinkTarget,
) -> Result<(), RowsError> {
    let may_change = matches!(target.existing, Some(IfExists::Append | IfExists::Replace));
    if may_change || !has_rows(folder, table, target).await? {
        return Ok(());
    }
    let what = if target.partition().is_entire_table() { "table" } else { "partition" };
    Err(RowsError::file(
        &folder.name,
        format!(
            "the {what} already exists; --write append adds to it, --write replace empties it (`write` in a job)"
        ),
    ))
}

fn unsupported_features_message(features: &str) -> String {
    format!(
        "Delta tables with {features} cannot be written to; write to a folder of Parquet files, and load them with the tool that made the table"
    )
}

fn unwritable(error: &TransactionError) -> Reason {
    match error {
        TransactionError::UnsupportedTableFeatures(features) => {
            let mut names: Vec<String> = features.iter().map(ToString::to_string).collect();
            names.sort();
            unsupported_features_message(&names.join(", ")).into()
        }
        TransactionError::DeltaTableAppendOnly => {
            "the table keeps its rows (delta.appendOnly); --write append adds to them".into()
        }
        other => Reason::quoting("the Delta table cannot be written to", other),
    }
}

/// For each column of an existing table, its index in the rows.
fn indexes_of(path: &str, table: &Schema, rows: &Schema) -> Result<Vec<usize>, RowsError> {
    if let Some(field) = rows.fields().iter().find(|field| table.index_of(field.name()).is_err()) {
        return Err(RowsError::NoSuchColumn { path: path.to_owned(), column: field.name().clone() });
    }
    let index = |column: &FieldRef| {
        let name = column.name();
        let index = rows
            .index_of(name)
            .map_err(|_| format!("the table has a column '{name}', and the output does not"))?;
        let values = rows.field(index).data_type();
        let kept = column.data_type();
        if fits(values, kept) {
            Ok(index)
        } else {
            Err(format!(
                "column '{name}' is {values}, and {kept} in the table; change its type, or write elsewhere"
            ))
        }
    };
    table
        .fields()
        .iter()
        .map(|column| index(column).map_err(|reason| column_mismatch(path, reason)))
        .collect()
}

fn column_mismatch(path: &str, reason: String) -> RowsError {
    RowsError::file(path, Reason::quoting("the Delta table has other columns than the output", reason))
}

/// Type in which a Delta table stores this one. Tables have a single type each for strings, bytes and lists,
/// no unsigned or half-precision numbers, and UTC as their only time zone.
pub fn storable(data_type: &DataType) -> DataType {
    let field = |field: &FieldRef| Arc::new(storable_field(field));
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

/// An extension type, such as a UUID, is dropped if the type of its values changes. Otherwise pyarrow could not
/// read the table.
fn storable_field(field: &Field) -> Field {
    let mut stored = without_json_mark(field).with_data_type(storable(field.data_type()));
    if stored.data_type() != field.data_type() {
        stored.metadata_mut().retain(|key, _| !key.starts_with("ARROW:extension:"));
    }
    stored
}

pub fn columns(schema: &Schema) -> Result<Vec<StructField>, DeltaTableError> {
    let fields = schema.fields().iter().map(|field| field.as_ref().try_into_kernel());
    Ok(fields.collect::<Result<_, _>>()?)
}

/// Whether the table has committed this run, or a later run of the same job.
pub async fn has_committed(table: &DeltaTable, run: &RunKey) -> Result<bool, DeltaTableError> {
    let last = table.state()?.snapshot().transaction_version(table.log_store().as_ref(), &run.job).await?;
    Ok(last.is_some_and(|last| last >= run.number))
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
struct BucketStoreFactory;

impl ObjectStoreFactory for BucketStoreFactory {
    fn parse_url_opts(
        &self,
        url: &Url,
        _config: &StorageConfig,
    ) -> Result<(ObjectStoreRef, StorePath), DeltaTableError> {
        Ok((storage::store(url)?, StorePath::from_url_path(url.path())?))
    }
}

impl LogStoreFactory for BucketStoreFactory {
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

pub fn register_stores() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        hide_abort_panics();
        for scheme in storage::SCHEMES {
            if let Ok(url) = Url::parse(&format!("{scheme}://")) {
                object_store_factories().insert(url.clone(), Arc::new(BucketStoreFactory));
                logstore_factories().insert(url, Arc::new(BucketStoreFactory));
            }
        }
    });
}

/// If a file cannot be stored, deltalake aborts its upload, catches the panic that this causes, and returns the
/// original error. The panic hook would still report that panic. This wraps the hook that the process has set.
fn hide_abort_panics() {
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        if !is_abort_panic(info) {
            report(info);
        }
    }));
}

fn is_abort_panic(info: &PanicHookInfo<'_>) -> bool {
    info.payload_as_str() == Some("Already shut down")
        && info.location().is_some_and(|location| location.file().contains("object_store"))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::fs;
    use std::path::Path;

    use datafusion::arrow::array::{ArrayRef, FixedSizeListArray, Int64Array, StringArray};
    use datafusion::arrow::datatypes::Float32Type;

    use super::*;
    use crate::sink::{Sink, SinkFormat, require_free};

    /// Creates an empty table as other tools do, with one column `id` of integers.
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
        let target = SinkTarget::parse(&to, Some(SinkFormat::Delta), Some(IfExists::Append)).unwrap();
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
        assert_eq!((table.version(), table.get_file_uris().await.unwrap().count()), (Some(3), 4));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_table_with_features_that_cannot_be_kept_is_refused_before_anything_is_scored() {
        let folder = tempfile::tempdir().unwrap();
        let protocol = r#"{"minReaderVersion":1,"minWriterVersion":7,"writerFeatures":["invariants","identityColumns"]}"#;
        make_table(folder.path(), protocol, "{}", "{}");
        let target = SinkTarget::parse(&folder.path().display().to_string(), None, None).unwrap();
        let schema = Arc::new(Schema::new(vec![Field::new("id", DataType::Int64, true)]));
        let expected = "Delta tables with identityColumns cannot be written to; write to a folder of Parquet files, and load them with the tool that made the table";
        for refused in [require_free(&target).await, Sink::open(&target, schema).await.map(drop)] {
            let refused = refused.unwrap_err().reason().to_string();
            assert!(refused.ends_with(expected), "{refused}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_column_with_an_invariant_is_refused_because_nothing_checks_it() {
        let folder = tempfile::tempdir().unwrap();
        let invariant = r#"{"delta.invariants":"{\"expression\":{\"expression\":\"id > 0\"}}"}"#;
        make_table(folder.path(), r#"{"minReaderVersion":1,"minWriterVersion":2}"#, invariant, "{}");
        let target = SinkTarget::parse(&folder.path().display().to_string(), None, None).unwrap();
        assert!(require_free(&target).await.unwrap_err().to_string().contains("with invariants"));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn constraints_and_generated_columns_are_refused_by_name() {
        for (of_column, properties, feature) in [
            ("{}", r#"{"delta.constraints.positive":"id > 0"}"#, "with checkConstraints cannot"),
            (r#"{"delta.generationExpression":"1"}"#, "{}", "with generatedColumns cannot"),
        ] {
            let folder = tempfile::tempdir().unwrap();
            make_table(
                folder.path(),
                r#"{"minReaderVersion":1,"minWriterVersion":4}"#,
                of_column,
                properties,
            );
            let target = SinkTarget::parse(&folder.path().display().to_string(), None, None).unwrap();
            assert!(require_free(&target).await.unwrap_err().reason().to_string().contains(feature));
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_table_with_a_change_feed_keeps_its_protocol_and_columns_across_a_checkpoint() {
        for protocol in [
            r#"{"minReaderVersion":1,"minWriterVersion":4}"#,
            r#"{"minReaderVersion":1,"minWriterVersion":7,"writerFeatures":["changeDataFeed","invariants"]}"#,
        ] {
            let folder = tempfile::tempdir().unwrap();
            let properties = r#"{"delta.enableChangeDataFeed":"true","delta.checkpointInterval":"2"}"#;
            make_table(folder.path(), protocol, "{}", properties);
            let to = folder.path().display().to_string();
            let target = SinkTarget::parse(&to, None, Some(IfExists::Replace)).unwrap();
            let rows = |name| {
                RecordBatch::try_from_iter([(name, Arc::new(Int64Array::from(vec![1])) as ArrayRef)]).unwrap()
            };
            for _ in 0..3 {
                let mut sink = Sink::open(&target, rows("id").schema()).await.unwrap();
                sink.write(rows("id")).await.unwrap();
                sink.finish().await.unwrap();
            }
            assert!(folder.path().join("_delta_log/_last_checkpoint").exists());
            let table = open(&Folder::open(&to).unwrap()).await.unwrap().unwrap();
            assert_eq!(serde_json::to_string(table.state().unwrap().protocol()).unwrap(), protocol);
            assert!(Sink::open(&target, rows("other").schema()).await.is_err());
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
        assert_eq!(indexes_of("t", &table, &fitting).unwrap(), [1, 0]);
        let score = ("score", DataType::Float64);
        for (rows, expected) in [
            (
                schema(&[("id", DataType::Float64), score.clone()]),
                "column 'id' is Float64, and Int64 in the table; change its type, or write elsewhere",
            ),
            (schema(std::slice::from_ref(&score)), "the table has a column 'id', and the output does not"),
            (
                schema(&[("id", DataType::Int64), score, ("plan", DataType::Utf8)]),
                "the table has no column 'plan'; add it to the table, leave out a column of the input with `keep` (--keep), or choose the outputs with `outputs` (--map-output in `starling run`)",
            ),
        ] {
            assert_eq!(indexes_of("t", &table, &rows).unwrap_err().to_string(), format!("t: {expected}"));
        }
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
