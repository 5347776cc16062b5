//! Counts the rows of a Parquet file by its row groups. Some writers leave the count of the entire file at 0,
//! and DataFusion's reader would treat such a file as empty.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::parquet::{
    DefaultParquetFileReaderFactory, ParquetFileReaderFactory,
};
use datafusion::parquet::arrow::arrow_reader::ArrowReaderOptions;
use datafusion::parquet::arrow::async_reader::AsyncFileReader;
use datafusion::parquet::errors::Result;
use datafusion::parquet::file::metadata::{FileMetaData, ParquetMetaData, ParquetMetaDataBuilder};
use datafusion::physical_plan::metrics::ExecutionPlanMetricsSet;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};

pub(in crate::source) fn rows(file: &ParquetMetaData) -> i64 {
    file.row_groups().iter().map(|group| group.num_rows()).sum()
}

fn with_right_count(metadata: Arc<ParquetMetaData>) -> Arc<ParquetMetaData> {
    let file = metadata.file_metadata();
    let rows = rows(&metadata);
    if file.num_rows() == rows {
        return metadata;
    }
    let created_by = file.created_by().map(str::to_owned);
    let notes = file.key_value_metadata().cloned();
    let schema = file.schema_descr_ptr();
    let orders = file.column_orders().cloned();
    let file = FileMetaData::new(file.version(), rows, created_by, notes, schema, orders);
    Arc::new(ParquetMetaDataBuilder::new(file).set_row_groups(metadata.row_groups().to_vec()).build())
}

/// Opens files like DataFusion's default factory, and corrects the number of rows.
#[derive(Debug)]
pub(in crate::source) struct CountingReaders(pub DefaultParquetFileReaderFactory);

impl ParquetFileReaderFactory for CountingReaders {
    fn create_reader(
        &self,
        partition: usize,
        file: PartitionedFile,
        size_hint: Option<usize>,
        metrics: &ExecutionPlanMetricsSet,
    ) -> datafusion::error::Result<Box<dyn AsyncFileReader + Send>> {
        Ok(Box::new(CountingReader(self.0.create_reader(partition, file, size_hint, metrics)?)))
    }
}

struct CountingReader(Box<dyn AsyncFileReader>);

impl AsyncFileReader for CountingReader {
    fn get_bytes(&mut self, range: Range<u64>) -> BoxFuture<'_, Result<Bytes>> {
        self.0.get_bytes(range)
    }

    fn get_byte_ranges(&mut self, ranges: Vec<Range<u64>>) -> BoxFuture<'_, Result<Vec<Bytes>>> {
        self.0.get_byte_ranges(ranges)
    }

    fn get_metadata<'a>(
        &'a mut self,
        options: Option<&'a ArrowReaderOptions>,
    ) -> BoxFuture<'a, Result<Arc<ParquetMetaData>>> {
        self.0.get_metadata(options).map_ok(with_right_count).boxed()
    }
}
