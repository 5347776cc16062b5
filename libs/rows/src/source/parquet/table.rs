//! Parquet files as a DataFusion table, which reads only the columns and row groups that a query needs.

use std::ops::RangeInclusive;
use std::sync::Arc;

use async_trait::async_trait;
use datafusion::arrow::datatypes::{DataType, FieldRef, Schema, SchemaRef, TimeUnit};
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::parquet_config::DFTimeUnit;
use datafusion::config::TableParquetOptions;
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::object_store::ObjectStoreUrl;
use datafusion::datasource::physical_plan::parquet::metadata::DFParquetMetadata;
use datafusion::datasource::physical_plan::parquet::{
    DefaultParquetFileReaderFactory, Int96Coercer, ParquetRowSelection,
};
use datafusion::datasource::physical_plan::{FileGroup, FileScanConfigBuilder, ParquetSource};
use datafusion::datasource::source::DataSourceExec;
use datafusion::datasource::table_schema::TableSchema;
use datafusion::error::DataFusionError;
use datafusion::logical_expr::{Expr, TableType};
use datafusion::parquet::arrow::arrow_reader::{ArrowReaderMetadata, RowSelection};
use datafusion::parquet::arrow::{ARROW_SCHEMA_META_KEY, RowNumber};
use datafusion::parquet::basic::LogicalType;
use datafusion::parquet::file::metadata::FileMetaData;
use datafusion::parquet::schema::types::SchemaDescriptor;
use datafusion::physical_plan::ExecutionPlan;
use datafusion::scalar::ScalarValue;
use futures::{StreamExt, TryStreamExt};

use crate::RowsError;
use crate::source::files::InputFile;
use crate::source::parquet::merged_schema::merged;
use crate::source::parquet::mixed_columns::MixedColumns;
use crate::source::parquet::row_count::{self, CountingReaders};
use crate::source::partition::PartitionColumn;
use crate::source::row_origins::{self, RowOrigins};
use crate::source::slices::Slice;
use crate::source::{BATCH_ROWS, LARGE_BATCH_ROWS};
use crate::storage::ObjectBucket;

/// Uncompressed size of a batch. Small ones stay in the caches, and reuse the memory of earlier batches.
const BATCH_BYTES: RangeInclusive<u64> = 1 << 20..=16 << 20;
/// Size that each column adds to a batch. With less, opening the column would take longer than reading it.
const COLUMN_BYTES: u64 = 32 << 10;
/// A batch has at least this many rows, unless they would exceed the upper end of [`BATCH_BYTES`].
const BATCH_ROWS_MIN: usize = 64;
/// Number of files whose metadata is read at the same time.
const CONCURRENT_METADATA_READS: usize = 16;

/// Spark's old timestamps (INT96) are read as microseconds. Nanoseconds would overflow after the year 2262, and
/// tables often use the year 9999 to mean "no end".
const INT96_TIME_UNIT: DFTimeUnit = DFTimeUnit::Microsecond;

/// Facts from the metadata at the end of each file.
pub(in crate::source) struct TableSummary {
    /// Columns of all files together.
    pub schema: SchemaRef,
    /// The columns as their writers define them, if that differs from how they are read.
    pub declared: Option<Schema>,
    /// Number of rows in each file.
    pub rows: Vec<u64>,
    /// Average uncompressed size of a row.
    pub row_bytes: u64,
}

#[derive(Debug)]
pub(in crate::source) struct ParquetTable {
    store: ObjectStoreUrl,
    files: Vec<PartitionedFile>,
    schema: TableSchema,
    /// Rows per batch: [`BATCH_ROWS`], or fewer if the rows are large, such as images.
    batch_rows: usize,
    /// Rows per batch if the session requests more than [`BATCH_ROWS`].
    large_batch_rows: usize,
}

/// Reads the metadata at the end of each file.
pub(in crate::source) async fn inspect(files: &[InputFile]) -> Result<TableSummary, RowsError> {
    let footers = files.iter().map(|file| async move {
        let (bucket, one) = in_store(file)?;
        let read = DFParquetMetadata::new(&*bucket.store, &one.object_meta).fetch_metadata().await;
        let read = read.map_err(|error| match RowsError::from(error) {
            RowsError::Storage { reason, .. } => RowsError::Storage { path: file.name.clone(), reason },
            other => RowsError::file(&file.name, other.reason()),
        })?;
        let read = ArrowReaderMetadata::try_new(read, Default::default());
        read.map_err(|error| RowsError::rejected(&file.name, error))
    });
    let footers: Vec<_> =
        futures::stream::iter(footers).buffered(CONCURRENT_METADATA_READS).try_collect().await?;

    let mixed = MixedColumns::new(&footers);
    let mut schemas = Vec::with_capacity(files.len());

    // Spark defines its INT96 timestamps as UTC, but they are read without a zone. These schemas have the zone.
    let mut declared = Vec::new();
    let mut rows = Vec::with_capacity(files.len());
    let mut bytes = 0;
    for (file, footer) in files.iter().zip(footers) {
        rows.push(row_count::rows(footer.metadata()).max(0).cast_unsigned());
        let groups = footer.metadata().row_groups().iter();
        bytes += groups.map(|group| group.total_byte_size().max(0).cast_unsigned()).sum::<u64>();
        // The metadata that pandas and others add to the schema differs from file to file, so it is dropped.
        let columns = footer.metadata().file_metadata().schema_descr();
        let fields = footer.schema().fields().iter().map(|field| with_uuid_mark(field, columns));
        let schema = Schema::new(Vec::from_iter(fields));
        let with_int96_as_micros = Int96Coercer::new(columns, &schema, &TimeUnit::Microsecond).coerce();
        if with_int96_as_micros.is_some() {
            declared.extend(
                with_int96_as_utc(footer.metadata().file_metadata(), &schema)
                    .map(|it| (file.name.as_str(), it)),
            );
        }
        let schema = with_int96_as_micros.unwrap_or(schema);
        schemas.push((file.name.as_str(), mixed.with_strings(&schema, file, &footer)));
    }

    let schema = merged(&schemas)?;
    let row_bytes = bytes / rows.iter().sum::<u64>().max(1);
    let declared = if declared.is_empty() { None } else { merged(&[schemas, declared].concat()).ok() };
    Ok(TableSummary { schema: Arc::new(schema), declared, rows, row_bytes })
}

/// Gives a UUID column Arrow's extension type, which the reader sets only if the file embeds an Arrow schema.
fn with_uuid_mark(field: &FieldRef, columns: &SchemaDescriptor) -> FieldRef {
    let is_uuid = field.data_type() == &DataType::FixedSizeBinary(16)
        && columns.root_schema().get_fields().iter().any(|column| {
            column.name() == field.name().as_str()
                && matches!(column.get_basic_info().logical_type_ref(), Some(LogicalType::Uuid))
        });
    if !is_uuid {
        return Arc::clone(field);
    }

    let mut marked = field.as_ref().clone();
    marked.metadata_mut().insert("ARROW:extension:name".to_owned(), "arrow.uuid".to_owned());
    Arc::new(marked)
}

/// Returns the schema with its INT96 columns as timestamps in UTC, which is how Spark defines them. Returns `None`
/// if the file has no such column, or if it embeds an Arrow schema, which already states the time zones.
pub(crate) fn with_int96_as_utc(footer: &FileMetaData, schema: &Schema) -> Option<Schema> {
    if footer.key_value_metadata().into_iter().flatten().any(|it| it.key == ARROW_SCHEMA_META_KEY) {
        return None;
    }
    Int96Coercer::new(footer.schema_descr(), schema, &TimeUnit::Microsecond)
        .with_timezone(Some("UTC".into()))
        .coerce()
}

fn in_store(file: &InputFile) -> Result<(ObjectBucket, PartitionedFile), RowsError> {
    let (bucket, path) = file.file.in_store()?;
    let mut scan_file = PartitionedFile::new(String::new(), file.file.size());
    scan_file.object_meta.location = path;
    Ok((bucket, scan_file))
}

impl ParquetTable {
    /// A table of these slices of the files. Also returns the bucket that must be registered with DataFusion to
    /// read them.
    pub(in crate::source) fn new(
        files: &[InputFile],
        slices: &[Slice],
        found: &TableSummary,
        partitions: &[PartitionColumn],
    ) -> Result<(Self, RowOrigins, Option<ObjectBucket>), RowsError> {
        let columns = partitions.iter().map(PartitionColumn::field).chain([row_origins::file_field()]);
        let number = Arc::new(row_origins::number_field().with_extension_type(RowNumber));
        let schema = TableSchema::builder(Arc::clone(&found.schema))
            .with_table_partition_cols(columns.collect::<Vec<_>>())
            .with_virtual_columns(vec![number])
            .build();

        let mut partitioned = Vec::with_capacity(slices.len());
        let mut common: Option<ObjectBucket> = None;
        for slice in slices {
            let file = &files[slice.file];
            let (bucket, mut scan_file) = in_store(file)?;
            if common.as_ref().is_some_and(|common| common.url != bucket.url) {
                let reason =
                    "the file is in a different store than the files before it; a run reads from one bucket";
                return Err(RowsError::file(&file.name, reason));
            }

            let values = partitions.iter().map(|column| column.value(file));
            scan_file.partition_values =
                values.chain([ScalarValue::Int32(Some(slice.file as i32))]).collect();

            let all = found.rows[slice.file];
            if slice.rows != (0..all) {
                let range = slice.rows.start as usize..slice.rows.end as usize;
                let selection = RowSelection::from_consecutive_ranges([range].into_iter(), all as usize);
                scan_file = scan_file.with_extension(ParquetRowSelection::new(selection));
            }

            partitioned.push(scan_file);
            common.get_or_insert(bucket);
        }

        let names = files.iter().map(|file| file.name.clone()).collect();
        let origins = RowOrigins { files: Arc::new(names), are_lines: false };
        let batch_rows = rows_of_batch(found.schema.fields().len(), found.row_bytes);

        // A value takes 8 bytes in memory even if a dictionary stores it in fewer.
        let row_bytes = found.row_bytes.max(8 * found.schema.fields().len() as u64).max(1);

        // Rounds down to a power of two.
        let large_batch_rows =
            1 << ((BATCH_BYTES.end() / row_bytes) as usize).clamp(1, LARGE_BATCH_ROWS).ilog2();
        let store = match &common {
            Some(bucket) => ObjectStoreUrl::parse(&bucket.url)?,
            None => ObjectStoreUrl::local_filesystem(),
        };
        let table = Self { store, files: partitioned, schema, batch_rows, large_batch_rows };
        Ok((table, origins, common))
    }
}

fn rows_of_batch(columns: usize, row_bytes: u64) -> usize {
    let (bytes_min, bytes_max) = BATCH_BYTES.into_inner();
    let rows_in = |bytes: u64| (bytes / row_bytes.max(1)) as usize;
    let target_bytes = (columns as u64 * COLUMN_BYTES).clamp(bytes_min, bytes_max);
    let rows = rows_in(target_bytes).max(BATCH_ROWS_MIN);
    rows.next_power_of_two().min(rows_in(bytes_max)).clamp(1, BATCH_ROWS)
}

#[async_trait]
impl TableProvider for ParquetTable {
    fn schema(&self) -> SchemaRef {
        Arc::clone(self.schema.table_schema())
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
        let mut options = TableParquetOptions::default();
        options.global.coerce_int96 = Some(INT96_TIME_UNIT);
        let store = state.runtime_env().object_store(&self.store)?;
        let readers = CountingReaders(DefaultParquetFileReaderFactory::new(store));
        let source = ParquetSource::new(self.schema.clone())
            .with_table_parquet_options(options)
            .with_parquet_file_reader_factory(Arc::new(readers));
        let source = Arc::new(source);
        let is_large = state.config().batch_size() > BATCH_ROWS;
        let config = FileScanConfigBuilder::new(self.store.clone(), source)
            .with_file_group(FileGroup::new(self.files.clone()))
            .with_projection_indices(projection.map(<[usize]>::to_vec))?
            .with_limit(limit)
            .with_batch_size(Some(if is_large { self.large_batch_rows } else { self.batch_rows }))
            .build();
        Ok(DataSourceExec::from_data_source(config))
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::path::Path;

    use datafusion::arrow::array::{
        Array, ArrayRef, DictionaryArray, Float64Array, Int32Array, Int64Array, LargeStringArray,
        RecordBatch, StringArray, TimestampMicrosecondArray, TimestampMillisecondArray,
        TimestampNanosecondArray,
    };
    use datafusion::arrow::datatypes::{DataType, Int32Type};
    use datafusion::arrow::util::display::array_value_to_string;
    use datafusion::parquet::arrow::ArrowWriter;

    use super::*;
    use crate::quarantine::Quarantine;
    use crate::source::{Selection, Source};

    fn column(name: &str, values: impl Array + 'static) -> (&str, ArrayRef) {
        (name, Arc::new(values))
    }

    fn write(path: &Path, columns: Vec<(&str, ArrayRef)>) {
        let rows = RecordBatch::try_from_iter_with_nullable(
            columns.into_iter().map(|(name, values)| (name, values, true)),
        )
        .unwrap();
        let mut writer = ArrowWriter::try_new(File::create(path).unwrap(), rows.schema(), None).unwrap();
        writer.write(&rows).unwrap();
        writer.close().unwrap();
    }

    /// Returns the types of the wanted columns and the values of each row.
    async fn read(from: &Path, wanted: &[&str]) -> (Vec<DataType>, Vec<String>) {
        let selection = Selection { from: vec![from.display().to_string()], ..Selection::default() };
        let source = Source::open(&selection, Arc::new(Quarantine::new(None, 0))).await.unwrap();
        let wanted: Vec<String> = wanted.iter().map(|name| (*name).to_owned()).collect();
        let mut rows = source.read(&[], &wanted).await.unwrap();
        let mut kinds = Vec::new();
        let mut read = Vec::new();
        while let Some(batch) = rows.next().await {
            let batch = batch.unwrap().kept().unwrap();
            kinds = batch.schema().fields().iter().map(|field| field.data_type().clone()).collect();
            for row in 0..batch.num_rows() {
                let values = batch.columns().iter().map(|column| array_value_to_string(column, row).unwrap());
                read.push(values.collect::<Vec<_>>().join("|"));
            }
        }
        (kinds, read)
    }

    #[test]
    fn batches_of_all_tables_are_neither_large_nor_split_into_crumbs() {
        let image = 600 << 10;
        for (columns, row_bytes, rows) in
            [(31, 131, 8_192), (2, 2_060, 512), (1_000, 8_000, 2_097), (2, image, 27), (1, 32 << 20, 1)]
        {
            assert_eq!(rows_of_batch(columns, row_bytes), rows, "{columns} columns, {row_bytes} bytes");
        }
    }

    #[tokio::test]
    async fn files_whose_columns_differ_in_type_are_read_as_one_table() {
        let folder = tempfile::tempdir().unwrap();
        // This is 9999-12-31, which does not fit into nanoseconds.
        let no_end = 253_402_214_400_000;
        write(
            &folder.path().join("1.parquet"),
            vec![
                column("id", Int32Array::from(vec![1, 2])),
                column("fee", Int64Array::from(vec![3, 4])),
                column("plan", DictionaryArray::<Int32Type>::from_iter(["a", "b"])),
                column("until", TimestampMillisecondArray::from(vec![0, no_end])),
            ],
        );

        write(
            &folder.path().join("2.parquet"),
            vec![
                column("until", TimestampNanosecondArray::from(vec![1_000])),
                column("plan", LargeStringArray::from(vec!["c"])),
                column("fee", Float64Array::from(vec![None::<f64>])),
                column("id", Int64Array::from(vec![1 << 40])),
            ],
        );

        let (kinds, rows) = read(folder.path(), &["until", "id", "fee", "plan"]).await;
        let time = DataType::Timestamp(TimeUnit::Microsecond, None);
        assert_eq!(kinds, [time, DataType::Int64, DataType::Float64, DataType::Utf8]);

        assert_eq!(
            rows,
            [
                "1970-01-01T00:00:00|1|3.0|a",
                "9999-12-31T00:00:00|2|4.0|b",
                "1970-01-01T00:00:00.000001|1099511627776||c",
            ]
        );
    }

    #[tokio::test]
    async fn a_column_that_a_file_lacks_is_null_there() {
        let folder = tempfile::tempdir().unwrap();
        let month = folder.path().join("month=5");
        fs::create_dir(&month).unwrap();
        let first = month.join("1.parquet");
        let second = month.join("2.parquet");
        write(&first, vec![column("id", Int64Array::from(vec![1]))]);
        write(
            &second,
            vec![
                column("plan", StringArray::from(vec!["a"])),
                column("at", TimestampMicrosecondArray::from(vec![0])),
                column("id", Int64Array::from(vec![2])),
            ],
        );
        let (_, rows) = read(folder.path(), &["plan", "month", "at", "id"]).await;
        assert_eq!(rows, ["|5||1", "a|5|1970-01-01T00:00:00|2"]);
        // From the first file, only the number of rows is read.
        assert_eq!(read(folder.path(), &["plan"]).await.1, ["", "a"]);
        let files = [first.clone(), second].map(|path| InputFile::local(path).unwrap());
        let found = inspect(&files).await.unwrap().schema;
        let absent =
            found.fields().iter().filter_map(|field| crate::column::ColumnTraits::new(field).absent_in);
        assert_eq!(absent.collect::<Vec<_>>(), vec![first.display().to_string(); 2]);
    }

    #[tokio::test]
    async fn rows_are_read_where_only_the_row_groups_count_them() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("old.parquet");
        write(&path, vec![column("id", Int64Array::from(vec![7, 8, 9]))]);
        let mut bytes = fs::read(&path).unwrap();
        // These bytes are the row count of the file (3, encoded as 6) and the start of its list of one row
        // group.
        let count = bytes.windows(4).position(|bytes| bytes == [0x16, 6, 0x19, 0x1c]).unwrap();
        bytes[count + 1] = 0;
        fs::write(&path, bytes).unwrap();
        assert_eq!(read(&path, &["id"]).await.1, ["7", "8", "9"]);
    }
}
