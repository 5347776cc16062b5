//! The table `events`, read from a file of JSON lines. The history grows without bound, so each scan reads
//! the file again instead of holding it in memory.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef, TimeUnit};
use datafusion::arrow::json::ReaderBuilder;
use datafusion::catalog::TableProvider;
use datafusion::catalog::streaming::StreamingTable;
use datafusion::error::DataFusionError;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::streaming::PartitionStream;
use futures::{TryStreamExt, stream};
use starling_rows::RowsError;

#[derive(Debug)]
struct EventLines {
    schema: SchemaRef,
    path: PathBuf,
}

impl PartitionStream for EventLines {
    fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    fn execute(&self, _: Arc<TaskContext>) -> SendableRecordBatchStream {
        let open = || {
            let lines = BufReader::new(File::open(&self.path)?);
            let batches = ReaderBuilder::new(Arc::clone(&self.schema)).build(lines)?;
            Ok::<_, DataFusionError>(stream::iter(batches).map_err(DataFusionError::from))
        };
        Box::pin(RecordBatchStreamAdapter::new(
            Arc::clone(&self.schema),
            stream::iter([open()]).try_flatten(),
        ))
    }
}

pub(super) fn open(path: &Path) -> Result<Arc<dyn TableProvider>, RowsError> {
    let field = |name: &str, data_type: DataType| Field::new(name, data_type, true);
    let schema = Arc::new(Schema::new(vec![
        field("log_index", DataType::Int64),
        field("time", DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into()))),
        field("principal", DataType::Utf8),
        field("class", DataType::Utf8),
        field("kind", DataType::Utf8),
        field("event", DataType::Utf8),
    ]));
    let lines = EventLines { schema: Arc::clone(&schema), path: path.to_owned() };
    Ok(Arc::new(StreamingTable::try_new(schema, vec![Arc::new(lines)])?))
}
