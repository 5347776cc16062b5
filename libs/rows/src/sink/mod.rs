//! Writes rows to a file, a folder of files, a Delta table, a database or standard output. Except on standard
//! output, readers see nothing before all rows are written.

mod avro_file;
mod bad_rows;
mod csv_text;
pub mod delta;
mod delta_commit;
mod delta_features;
mod earlier_folders;
mod encoder;
mod existing_rows;
mod file;
mod folder;
mod other_layouts;
mod output_types;
mod overwrite_check;
mod parquet_file;
mod partition;
mod resolve;
mod staged;
mod target;
mod text_file;
mod unmarked_text;

use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::SchemaRef;

use self::delta::DeltaSink;
pub use self::existing_rows::require_no_removal;
use self::file::FileSink;
use self::folder::FolderSink;
pub use self::output_types::{KeptColumns, OutputLayout, OutputSelection, OutputTypes, TypeChoice};
pub use self::resolve::PlannedTarget;
pub use self::staged::{
    FilesRead, RunKey, StagedSink, commit, files_read, require_free, save_files_read, stage_bad_rows,
    stage_input,
};
use self::target::Destination;
pub use self::target::{IfExists, SinkFormat, SinkTarget};
use crate::RowsError;
use crate::storage::is_in_bucket;

/// Name of the only chunk of a run that a single process writes.
const PART: &str = "0";

/// Receives the rows of a run. If it is dropped before `finish`, it leaves nothing behind.
pub struct Sink(Kind);

enum Kind {
    /// The flag is set once the reader has closed the pipe.
    Stdout(FileEncoder, Arc<AtomicBool>),
    File(FileSink),
    Folder(Box<FolderSink>),
    Delta(Box<DeltaSink>),
    /// The rows form a single chunk, which is committed as soon as it is complete.
    Table(Box<StagedSink>, SinkTarget, RunKey),
}

impl Sink {
    pub async fn open(target: &SinkTarget, schema: SchemaRef) -> Result<Self, RowsError> {
        let target = &target.clone().resolve(&[]).await?;
        let SinkTarget { destination, format, existing, .. } = target;
        Ok(Self(match destination {
            Destination::Stdout => {
                let reader_is_gone = Arc::default();
                let stdout = Stdout { reader_is_gone: Arc::clone(&reader_is_gone) };
                let format = format.unwrap_or(SinkFormat::Csv);
                let encoder = FileEncoder::new(format, &schema, Path::new(""), Box::new(stdout));
                Kind::Stdout(encoder.map_err(|error| stdout_error(error, &reader_is_gone))?, reader_is_gone)
            }
            Destination::Table(table) => {
                table.require_free(target)?;
                let run = RunKey {
                    job: staged::LOCAL.to_owned(),
                    number: starling_timing::since_epoch().as_nanos() as i64,
                };
                Kind::Table(
                    Box::new(StagedSink::open(target, &run, PART, schema).await?),
                    target.clone(),
                    run,
                )
            }
            Destination::File(name) => {
                let format = format.unwrap_or(SinkFormat::Parquet);
                Kind::File(FileSink::new(name, format, *existing, &schema).await?)
            }
            Destination::Folder(name) => {
                let is_new = !is_in_bucket(name) && !Path::new(name).exists();
                match target.shared_folder()? {
                    (folder, SinkFormat::Delta) => {
                        require_free(target).await?;
                        Kind::Delta(Box::new(DeltaSink::open(folder, is_new, target, schema).await?))
                    }
                    (folder, format) => {
                        Kind::Folder(Box::new(FolderSink::new(folder, is_new, format, target, schema).await?))
                    }
                }
            }
        }))
    }

    pub async fn write(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        match &mut self.0 {
            Kind::Stdout(encoder, reader_is_gone) => tokio::task::block_in_place(|| {
                let written = encoder.write(&rows).and_then(|()| encoder.flush());
                written.map_err(|error| stdout_error(error, reader_is_gone))
            }),
            Kind::File(sink) => tokio::task::block_in_place(|| sink.write(&rows)),
            Kind::Folder(sink) => tokio::task::block_in_place(|| sink.write(&rows)),
            Kind::Delta(sink) => sink.write(rows).await,
            Kind::Table(sink, ..) => sink.write(rows).await,
        }
    }

    /// A warning if rows have other values in a partition column than the folder's path names.
    pub fn warning(&self) -> Option<&str> {
        if let Kind::Folder(sink) = &self.0 { sink.warning.as_deref() } else { None }
    }

    /// Completes the output and makes it visible to readers.
    pub async fn finish(self) -> Result<(), RowsError> {
        match self.0 {
            Kind::Stdout(encoder, reader_is_gone) => {
                let finished = tokio::task::block_in_place(|| encoder.finish());
                finished.map_err(|error| stdout_error(error, &reader_is_gone))
            }
            Kind::File(sink) => sink.finish().await,
            Kind::Folder(sink) => sink.finish().await,
            Kind::Delta(sink) => sink.finish().await,
            Kind::Table(sink, target, run) => {
                sink.finish().await?;
                let committed = commit(&target, &run, &[PART.to_owned()]).await;
                if let (Err(_), Destination::Table(table)) = (&committed, &target.destination) {
                    // A local run never retries its commit, so the staged rows are no longer needed.
                    let _ = tokio::task::block_in_place(|| table.drop_staged(&run, PART));
                }
                committed
            }
        }
    }
}

/// Records that the reader of standard output is gone. Some encoders return errors only as text, which hides
/// the cause.
struct Stdout {
    reader_is_gone: Arc<AtomicBool>,
}

impl Write for Stdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = io::stdout().write(bytes);
        if written.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe) {
            self.reader_is_gone.store(true, Ordering::Relaxed);
        }
        written
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stdout().flush()
    }
}

fn stdout_error(error: RowsError, reader_is_gone: &AtomicBool) -> RowsError {
    if reader_is_gone.load(Ordering::Relaxed) { RowsError::NobodyReads } else { error }
}

pub use self::encoder::FileEncoder;
pub(crate) use self::text_file::as_json;

pub(crate) fn parquet(
    schema: &SchemaRef,
    name: &Path,
    out: encoder::FileWriter,
) -> Result<FileEncoder, RowsError> {
    FileEncoder::new(SinkFormat::Parquet, schema, name, out)
}

#[cfg(test)]
mod tests;
