//! Writes a folder of files. `_SUCCESS` is written last, so a reader that waits for it sees all rows.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use tempfile::NamedTempFile;

use super::encoder::FileEncoder;
use super::existing_rows::any_has_rows;
use super::partition::{PartitionBinding, other_values_warning};
use super::{IfExists, SinkFormat, SinkTarget, bad_rows};
use crate::RowsError;
use crate::address::Partition;
use crate::storage::Folder;

/// Rows after which the next file begins.
const FILE_ROWS: usize = 5_000_000;
pub(super) const DONE: &str = "_SUCCESS";

pub(super) struct FolderSink {
    folder: Folder,
    /// The folder did not exist before this run.
    is_new: bool,
    format: SinkFormat,
    existing: Option<IfExists>,
    /// Omits the partition columns in the path, such as `day=2026-01-31`, as long as all rows have the path's values.
    binding: PartitionBinding,
    pub warning: Option<String>,
    /// Start time in nanoseconds. It makes the file names of this run differ from those of other runs.
    run: u128,
    /// The final name and the content of each file that waits to be published.
    closed_files: Vec<(String, NamedTempFile)>,
    current: Option<CurrentFile>,
}

pub(super) struct CurrentFile {
    pub name: String,
    temp_file: NamedTempFile,
    encoder: FileEncoder,
    rows: usize,
}

impl CurrentFile {
    pub(super) fn new(
        folder: &Folder,
        name: String,
        format: SinkFormat,
        schema: &SchemaRef,
    ) -> Result<Self, RowsError> {
        let temp_file = folder.temp_file(&name)?;
        let out = temp_file.reopen().map_err(|error| RowsError::file(&name, error))?;
        let encoder = FileEncoder::new(format, schema, Path::new(&name), Box::new(out))?;
        Ok(Self { name, temp_file, encoder, rows: 0 })
    }

    pub(super) fn write(&mut self, rows: &RecordBatch) -> Result<(), RowsError> {
        self.rows += rows.num_rows();
        self.encoder.write(rows)
    }

    /// Closes the file. Returns its final name and the temporary file.
    pub(super) fn end(self) -> Result<(String, NamedTempFile), RowsError> {
        self.encoder.finish()?;
        Ok((self.name, self.temp_file))
    }
}

impl FolderSink {
    pub(super) async fn new(
        folder: Folder,
        is_new: bool,
        format: SinkFormat,
        target: &SinkTarget,
        schema: SchemaRef,
    ) -> Result<Self, RowsError> {
        let existing = target.existing;
        let binding = PartitionBinding::new(target.partition(), schema);
        require_empty(&folder, existing, "").await?;
        let run = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos());
        let mut sink = Self {
            folder,
            is_new,
            format,
            existing,
            binding,
            warning: None,
            run,
            closed_files: Vec::new(),
            current: None,
        };
        sink.current = Some(sink.next_file()?);
        Ok(sink)
    }

    pub(super) fn write(&mut self, rows: &RecordBatch) -> Result<(), RowsError> {
        if let Some(column) = self.binding.differing_column(rows)? {
            self.warning = Some(other_values_warning(column));
            self.restore_columns()?;
        }
        let mut current = match self.current.take() {
            Some(current) => current,
            None => self.next_file()?,
        };
        current.write(&self.binding.without_columns(rows)?)?;
        if current.rows >= FILE_ROWS {
            self.closed_files.push(current.end()?)
        } else {
            self.current = Some(current)
        }
        Ok(())
    }

    /// Writes the rows so far again, with the partition columns.
    fn restore_columns(&mut self) -> Result<(), RowsError> {
        let unbound = PartitionBinding::new(&Partition::default(), self.binding.schema_with_columns());
        let binding = std::mem::replace(&mut self.binding, unbound);
        let current = self.current.take().map(CurrentFile::end).transpose()?;
        for (_, file) in std::mem::take(&mut self.closed_files).into_iter().chain(current) {
            let reader = ParquetRecordBatchReaderBuilder::try_new(file.reopen()?).and_then(|it| it.build());
            for rows in reader.map_err(RowsError::unusable)? {
                self.write(&binding.with_columns(&rows?)?)?;
            }
        }
        Ok(())
    }

    pub(super) async fn finish(mut self) -> Result<(), RowsError> {
        if let Some(current) = self.current.take() {
            self.closed_files.push(tokio::task::block_in_place(|| current.end())?);
        }
        let _locked = self.folder.lock().await?;
        // Another run may have written files in the meantime.
        let empty = require_empty(&self.folder, self.existing, "").await?;
        self.is_new = false;
        let old = match self.existing {
            Some(IfExists::Replace) => {
                [self.folder.data_files().await?, bad_rows::all(&self.folder).await?].concat()
            }
            _ => empty,
        };
        self.folder.remove(vec![DONE.to_owned()]).await?;
        for (name, temp_file) in self.closed_files.drain(..) {
            self.folder.put_file(&name, temp_file).await?;
        }
        self.folder.remove(old).await?;
        self.folder.put(DONE, Vec::new()).await?;
        self.folder.sync_folder()
    }

    fn next_file(&self) -> Result<CurrentFile, RowsError> {
        let name =
            format!("part-{:x}-{:05}.{}", self.run, self.closed_files.len(), self.format.file_extension());
        CurrentFile::new(&self.folder, name, self.format, &self.binding.schema_without_columns()?)
    }
}

/// Refuses a folder that has rows, unless the user chose to append or replace. Returns the files without rows
/// that the output replaces. Files whose names begin with `own_prefix` are ignored, unless that is empty.
pub(super) async fn require_empty(
    folder: &Folder,
    existing: Option<IfExists>,
    own_prefix: &str,
) -> Result<Vec<String>, RowsError> {
    if existing.is_some_and(|existing| existing != IfExists::Refuse) {
        return Ok(Vec::new());
    }
    let mut others = folder.data_files().await?;
    others.retain(|name| own_prefix.is_empty() || !name.starts_with(own_prefix));
    if any_has_rows(folder, &others).await? {
        let reason = "there are files in it; --write append leaves them, --write replace removes them (`write` in a job)";
        Err(RowsError::file(&folder.name, reason))
    } else {
        Ok(others)
    }
}

impl Drop for FolderSink {
    fn drop(&mut self) {
        if self.is_new {
            self.current = None;
            self.closed_files.clear();
            self.folder.remove_if_empty();
        }
    }
}
