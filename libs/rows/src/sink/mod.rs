//! Writes rows to a file, a folder of files, a Delta table, a database or standard output. Except on standard
//! output, readers see nothing before all rows are written.

mod avro_file;
mod csv_text;
pub(crate) mod delta;
mod encoder;
mod file;
mod float_widths;
mod folder;
mod overwrite_check;
mod parquet_file;
mod staged;
mod text_file;
mod unmarked_text;

use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::SchemaRef;

use self::delta::DeltaSink;
use self::file::FileSink;
pub use self::float_widths::FloatWidths;
use self::folder::FolderSink;
pub use self::staged::{
    RunKey, StagedSink, commit, files_read, require_free, save_files_read, stage_bad_rows, stage_input,
};
use crate::storage::{Folder, is_in_bucket};
use crate::{RowsError, database};

/// Name of the only piece of a run that a single process writes.
const PIECE: &str = "0";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SinkFormat {
    Parquet,
    Csv,
    Ndjson,
    Avro,
    Delta,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfExists {
    /// Keeps the existing rows and adds the new ones.
    Append,
    /// Removes the existing rows once the new ones are complete.
    Replace,
    /// Fails without writing anything.
    Refuse,
}

impl SinkFormat {
    /// Ending of the files in a folder.
    fn ending(self) -> &'static str {
        match self {
            Self::Parquet | Self::Delta => "parquet",
            Self::Csv => "csv",
            Self::Ndjson => "ndjson",
            Self::Avro => "avro",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SinkTarget {
    destination: Destination,
    /// `None` if the format depends on the files in the bucket, or for a database.
    format: Option<SinkFormat>,
    existing: Option<IfExists>,
}

/// A file or folder is named as the user wrote it: by a path, or by an address in a bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Destination {
    Stdout,
    File(String),
    Folder(String),
    Table(database::DatabaseAddress),
}

impl SinkTarget {
    /// Parses the destination. `-` is standard output. An existing folder, or a name that ends with `/`, is a
    /// folder. The ending of a file selects the format, unless `format` is given.
    pub fn parse(
        to: &str,
        format: Option<SinkFormat>,
        existing: Option<IfExists>,
    ) -> Result<Self, RowsError> {
        let to = to.strip_prefix("file://").unwrap_or(to);
        let path = Path::new(to);
        if let Some(table) = database::DatabaseAddress::parse(to) {
            let table = table?;
            if !table.is_table() {
                return Err(RowsError::file(to, "answers go to a table, as in db://NAME/TABLE"));
            }
            return Ok(Self { destination: Destination::Table(table), format: None, existing });
        }
        if to.contains("://") && !is_in_bucket(to) {
            return Err(RowsError::file(
                to,
                "answers go to files of this machine, or to s3://, gs:// or az://",
            ));
        }
        let is_table = path.join("_delta_log").is_dir();
        let destination = match to {
            "-" => Destination::Stdout,
            _ if to.ends_with('/') || path.is_dir() || format == Some(SinkFormat::Delta) => {
                Destination::Folder(to.to_owned())
            }
            _ => Destination::File(to.to_owned()),
        };
        let format = match (&destination, format) {
            (Destination::Folder(_), None) if is_table => Some(SinkFormat::Delta),
            (Destination::Folder(_), None) if is_in_bucket(to) => None,
            (Destination::Folder(_), None) => Some(SinkFormat::Parquet),
            (Destination::Folder(_), Some(format)) if is_table && format != SinkFormat::Delta => {
                return Err(RowsError::file(to, "it is a Delta table; other files would not belong to it"));
            }
            (_, Some(format)) => Some(format),
            (Destination::Stdout, None) => Some(SinkFormat::Csv),
            (Destination::Table(_), None) => None,
            (Destination::File(_), None) => Some(format_of(path)?),
        };
        if destination == Destination::Stdout && format == Some(SinkFormat::Delta) {
            return Err(RowsError::file("standard output", "a Delta table is a folder"));
        }
        Ok(Self { destination, format, existing })
    }

    /// Whether the output is text, so that copied columns can keep the text of the file.
    pub fn is_of_texts(&self) -> bool {
        matches!(self.format, Some(SinkFormat::Csv | SinkFormat::Ndjson))
    }

    /// The file or folder; `None` for standard output. For an address in a bucket, only its last part; for a
    /// database, the name of the table.
    pub fn path(&self) -> Option<&Path> {
        match &self.destination {
            Destination::Stdout => None,
            Destination::Table(table) => Some(Path::new(table.table())),
            Destination::File(name) | Destination::Folder(name) if is_in_bucket(name) => {
                name.trim_end_matches('/').rsplit('/').next().map(Path::new)
            }
            Destination::File(name) | Destination::Folder(name) => Some(Path::new(name)),
        }
    }

    /// The folder that several processes write to, and its format.
    async fn shared_folder(&self) -> Result<(Folder, SinkFormat), RowsError> {
        match &self.destination {
            Destination::Folder(name) => self.folder(name).await,
            Destination::Stdout => Err(RowsError::file("-", "several nodes write to a folder")),
            Destination::Table(table) => Err(RowsError::file(table, "there are no files in a database")),
            Destination::File(name) => {
                Err(RowsError::file(name, "several nodes write to a folder; its name ends with /"))
            }
        }
    }

    async fn folder(&self, name: &str) -> Result<(Folder, SinkFormat), RowsError> {
        let folder = Folder::open(name)?;
        let format = match self.format {
            Some(format) => format,
            None if folder.is_table().await? => SinkFormat::Delta,
            None => SinkFormat::Parquet,
        };
        Ok((folder, format))
    }
}

fn format_of(path: &Path) -> Result<SinkFormat, RowsError> {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let name = name.trim_end_matches(".gz").trim_end_matches(".zst");
    match name.rsplit_once('.').map(|(_, ending)| ending) {
        Some("parquet" | "pq") => Ok(SinkFormat::Parquet),
        Some("csv" | "tsv" | "txt") => Ok(SinkFormat::Csv),
        Some("ndjson" | "jsonl" | "json") => Ok(SinkFormat::Ndjson),
        Some("avro") => Ok(SinkFormat::Avro),
        _ => Err(RowsError::file(
            path.display(),
            "its ending does not say which format it shall have: .parquet, .csv, .ndjson or .avro, or --format; a folder ends with /",
        )),
    }
}

/// Receives the rows of a run. If it is dropped before `finish`, it leaves nothing behind.
pub struct Sink(Kind);

enum Kind {
    Stdout(FileEncoder, Arc<AtomicBool>),
    File(FileSink),
    Folder(FolderSink),
    Delta(Box<DeltaSink>),
    /// The rows form a single piece, which is committed as soon as it is complete.
    Table(StagedSink, SinkTarget, RunKey),
}

impl Sink {
    pub async fn open(target: &SinkTarget, schema: SchemaRef) -> Result<Self, RowsError> {
        let SinkTarget { destination, format, existing } = target;
        Ok(Self(match destination {
            Destination::Stdout => {
                let reader_is_gone = Arc::default();
                let stdout = Stdout { reader_is_gone: Arc::clone(&reader_is_gone) };
                let format = format.unwrap_or(SinkFormat::Csv);
                let encoder = FileEncoder::new(format, &schema, Path::new(""), Box::new(stdout));
                Kind::Stdout(encoder.map_err(|error| stdout_error(error, &reader_is_gone))?, reader_is_gone)
            }
            Destination::Table(table) => {
                table.require_free(*existing)?;
                let run = RunKey {
                    job: staged::LOCAL.to_owned(),
                    number: starling_timing::since_epoch().as_nanos() as i64,
                };
                Kind::Table(StagedSink::open(target, &run, PIECE, schema).await?, target.clone(), run)
            }
            Destination::File(name) => {
                let format = format.unwrap_or(SinkFormat::Parquet);
                Kind::File(FileSink::new(name, format, *existing, &schema).await?)
            }
            Destination::Folder(name) => {
                let is_new = !is_in_bucket(name) && !Path::new(name).exists();
                let (folder, format) = target.folder(name).await?;
                match format {
                    SinkFormat::Delta => {
                        Kind::Delta(Box::new(DeltaSink::open(folder, is_new, *existing, schema).await?))
                    }
                    _ => Kind::Folder(FolderSink::new(folder, is_new, format, *existing, schema).await?),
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
                commit(&target, &run, &[PIECE.to_owned()]).await
            }
        }
    }
}

/// Notes that the reader of standard output is gone. Some encoders return errors only as text, which does not
/// tell.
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

pub(crate) use self::encoder::FileEncoder;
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
