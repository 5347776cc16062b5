//! The input files of a batch run: their format, columns and sizes, found before any row is read. A [`Plan`]
//! divides them into parts, which different nodes can read.

use std::io::Cursor;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use datafusion::arrow::datatypes::SchemaRef;
use datafusion::arrow::ipc::reader::StreamReader;
use datafusion::arrow::ipc::writer::StreamWriter;
use datafusion::catalog::TableProvider;
use futures::{StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use super::csv::CsvFormatOptions;
use super::declared::PartitionTypes;
use super::files::{self, InputFile};
use super::format::{self, InputFormat};
use super::parquet::table::{ParquetTable, TableSummary};
use super::parquet::{self, arrow_file, avro_file};
use super::partition::{self, PartitionColumn};
use super::row_origins::RowOrigins;
use super::slices::{self, Slice};
use super::text::opened::ByteSource;
use super::text::table::{TextFormat, TextOptions, TextTable};
use super::{images, text};
use crate::RowsError;
use crate::address::PartitionValue;
use crate::quarantine::Quarantine;
use crate::sink::PlannedTarget;
use crate::storage::{FileHandle, ObjectBucket};

/// Number of files whose tags (which change with the contents, like an ETag) are requested at the same time.
const CONCURRENT_REQUESTS: usize = 16;

/// Files of one format, with the columns they have in common.
pub(super) struct Catalog {
    pub format: InputFormat,
    pub files: Vec<InputFile>,
    /// Parquet copies of the files, if these are Arrow or Avro files.
    converted: Option<ParquetCopies>,
    /// Columns and sizes. For text files the numbers of rows are 0, since they are not known.
    pub found: TableSummary,
    pub partitions: Vec<PartitionColumn>,
    partition_types: PartitionTypes,
    /// Hints for the user about how the files are read.
    pub notes: Vec<String>,
}

/// A table over some rows of the catalogue.
pub(super) struct CatalogTable {
    pub table: Arc<dyn TableProvider>,
    pub origins: RowOrigins,
    /// The bucket with the files; `None` if they are on this machine.
    pub bucket: Option<ObjectBucket>,
    pub known_rows: Option<u64>,
    pub bytes: u64,
    pub bytes_read: Arc<AtomicU64>,
    /// Temporary folder with the converted files. It must outlive the reading.
    pub folder: Option<Arc<TempDir>>,
    pub partition_types: PartitionTypes,
}

/// Parquet copies of Arrow or Avro files. Dropping `folder` deletes them.
struct ParquetCopies {
    files: Vec<InputFile>,
    folder: Arc<TempDir>,
}

impl ParquetCopies {
    fn new(
        files: &[InputFile],
        convert: fn(ByteSource, &Path) -> Result<(), String>,
    ) -> Result<Self, RowsError> {
        let folder = tempfile::tempdir()?;
        let converted = |(index, file): (usize, &InputFile)| {
            let to = folder.path().join(format!("{index}.parquet"));
            let source = file.file.open().map_err(|error| RowsError::storage(&file.name, error))?;
            convert(source, &to).map_err(|reason| RowsError::rejected(&file.name, reason))?;
            Ok(InputFile { file: FileHandle::Local(to), ..file.clone() })
        };
        let files = files.iter().enumerate().map(converted).collect::<Result<_, RowsError>>()?;
        Ok(Self { files, folder: Arc::new(folder) })
    }

    async fn from_files(format: InputFormat, files: &[InputFile]) -> Result<Option<Self>, RowsError> {
        let convert = match format {
            InputFormat::Arrow => arrow_file::as_parquet,
            InputFormat::Avro => avro_file::as_parquet,
            InputFormat::Parquet | InputFormat::Csv | InputFormat::Ndjson | InputFormat::Images => {
                return Ok(None);
            }
        };
        let files = files.to_vec();
        let converted = tokio::task::spawn_blocking(move || Self::new(&files, convert)).await;
        converted.unwrap_or_else(|error| Err(RowsError::unusable(error))).map(Some)
    }
}

impl Catalog {
    pub(super) async fn inspect(
        mut files: Vec<InputFile>,
        specified: &TextOptions,
    ) -> Result<Self, RowsError> {
        let mut notes = Vec::new();
        // An empty file is normal: nothing happened on that day.
        if files.iter().any(|file| file.file.size() > 0) {
            notes.extend(
                files
                    .iter()
                    .filter(|file| file.file.size() == 0)
                    .map(|file| format!("{} is empty", file.name)),
            );
            files.retain(|file| file.file.size() > 0);
        }

        let format = if images::select(&mut files, &mut notes) {
            InputFormat::Images
        } else {
            common_format(&files, &specified.form)?
        };
        let converted = ParquetCopies::from_files(format, &files).await?;
        let mut found = match text_format(format) {
            None if format == InputFormat::Images => images::columns(&files),
            None => {
                parquet::table::inspect(converted.as_ref().map_or(&files, |converted| &converted.files))
                    .await?
            }
            Some(format) => text::table::inspect(&files, format, specified, &mut notes)?,
        };

        found.schema = partition::without_partly_stored(&found.schema, &files, &mut notes);
        let known: Vec<&str> = found.schema.fields().iter().map(|field| field.name().as_str()).collect();
        let partitions = partition::columns(&files, &known)?;
        let partition_types = PartitionTypes::new(&files, &partitions);
        Ok(Self { format, files, converted, found, partitions, partition_types, notes })
    }

    pub(super) fn all(&self) -> Vec<Slice> {
        slices::complete(&self.found.rows)
    }

    pub(super) fn open(
        &self,
        slices: &[Slice],
        form: &CsvFormatOptions,
        quarantine: Arc<Quarantine>,
    ) -> Result<CatalogTable, RowsError> {
        if self.format == InputFormat::Images {
            let files = slices.iter().map(|slice| self.files[slice.file].clone()).collect();
            return images::open(files, &self.partitions, quarantine);
        }

        let bytes_read = Arc::default();
        let partition_types = self.partition_types.clone();
        let Some(format) = text_format(self.format) else {
            let files = self.converted.as_ref().map_or(&self.files, |converted| &converted.files);
            let (table, origins, bucket) = ParquetTable::new(files, slices, &self.found, &self.partitions)?;
            let rows = slices.iter().map(|slice| slice.rows.end - slice.rows.start).sum();
            let table = Arc::new(table);
            let known_rows = Some(rows);
            let folder = self.converted.as_ref().map(|converted| Arc::clone(&converted.folder));
            return Ok(CatalogTable {
                table,
                origins,
                bucket,
                known_rows,
                bytes: 0,
                bytes_read,
                folder,
                partition_types,
            });
        };

        let files: Vec<InputFile> = slices.iter().map(|slice| self.files[slice.file].clone()).collect();
        let bytes = files.iter().map(|file| file.file.size()).sum();

        let (table, origins) = TextTable::new(
            files,
            None,
            format,
            form,
            &self.found.schema,
            &self.partitions,
            quarantine,
            Arc::clone(&bytes_read),
        );

        let table = Arc::new(table);
        Ok(CatalogTable {
            table,
            origins,
            bucket: None,
            known_rows: None,
            bytes,
            bytes_read,
            folder: None,
            partition_types,
        })
    }
}

pub(super) fn text_format(format: InputFormat) -> Option<TextFormat> {
    match format {
        InputFormat::Parquet | InputFormat::Arrow | InputFormat::Avro | InputFormat::Images => None,
        InputFormat::Csv => Some(TextFormat::Csv),
        InputFormat::Ndjson => Some(TextFormat::Ndjson),
    }
}

fn common_format(files: &[InputFile], form: &CsvFormatOptions) -> Result<InputFormat, RowsError> {
    let mut common: Option<(InputFormat, &InputFile)> = None;
    for file in files {
        // Checking a remote file means fetching it, so the same extension is assumed to mean the same format.
        if file.file.is_remote()
            && common.is_some_and(|(_, first)| first.file_extension() == file.file_extension())
        {
            continue;
        }
        let invalid = |reason: String| RowsError::file(&file.name, reason);
        let opened = file.file.open().map_err(|error| invalid(error.to_string()))?;
        let format = format::recognise(opened, form).map_err(invalid)?;
        match common {
            Some((other, first)) if other != format => {
                let reason = format!("it is {format}, and {} is {other}; choose with a pattern", first.name);
                return Err(invalid(reason));
            }
            _ => common = Some((format, file)),
        }
    }
    common
        .map(|(format, _)| format)
        .ok_or_else(|| RowsError::Refused("there are no files to read".to_owned()))
}

/// A run divided into parts, as a text that any node can read.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Plan {
    format: InputFormat,
    /// Columns of all files together: an Arrow stream without rows, in Base64.
    schema: String,
    /// Name of each partition column, and whether it holds integers.
    partitions: Vec<(String, bool)>,
    #[serde(default, skip_serializing_if = "PartitionTypes::is_empty")]
    partition_types: PartitionTypes,
    files: Vec<PlannedFile>,
    row_bytes: u64,
    parts: Vec<Vec<Slice>>,
    /// `None` if a node of an earlier release may score or commit a part.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<PlannedTarget>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct PlannedFile {
    name: String,
    size: u64,
    /// Tag of the stored file, which changes when the file does.
    tag: String,
    rows: u64,
    /// Set if a table's log has different values than the names of the folders.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    partitions: Option<Vec<PartitionValue>>,
}

impl Plan {
    /// Aims at `rows_per_part` rows in each part. Text files are never divided.
    pub(super) async fn new(catalog: &Catalog, rows_per_part: u64) -> Result<Self, RowsError> {
        let found = &catalog.found;
        let sizes: Vec<u64> = catalog.files.iter().map(|file| file.file.size()).collect();
        let parts = match catalog.format {
            InputFormat::Parquet | InputFormat::Arrow | InputFormat::Avro => {
                slices::by_rows(&found.rows, rows_per_part)
            }
            _ => slices::by_bytes(&sizes, rows_per_part.saturating_mul(found.row_bytes)),
        };

        let tags = futures::stream::iter(catalog.files.iter().map(|file| file.file.tag()));
        let tags: Vec<String> = tags.buffered(CONCURRENT_REQUESTS).try_collect().await?;
        let files = catalog.files.iter().zip(sizes).zip(tags).zip(&found.rows);
        let files = files.map(|(((file, size), tag), rows)| PlannedFile {
            name: file.name.clone(),
            size,
            tag,
            rows: *rows,
            partitions: Some(file.partitions.clone())
                .filter(|it| *it != files::partitions(Path::new(&file.name))),
        });

        let mut schema = Vec::new();
        StreamWriter::try_new(&mut schema, &found.schema)?.finish()?;

        Ok(Self {
            format: catalog.format,
            schema: STANDARD.encode(schema),
            partitions: catalog.partitions.iter().map(PartitionColumn::to_plan).collect(),
            partition_types: catalog.partition_types.clone(),
            files: files.collect(),
            row_bytes: found.row_bytes,
            parts,
            target: None,
        })
    }

    /// Encodes the plan for the nodes that read the parts.
    pub fn to_text(&self) -> Result<String, RowsError> {
        let packed = zstd::encode_all(&*serde_json::to_vec(self).map_err(std::io::Error::other)?, 0)?;
        Ok(STANDARD.encode(packed))
    }

    /// Decodes the text from [`Plan::to_text`].
    pub fn from_text(text: &str) -> Result<Self, RowsError> {
        let packed = STANDARD.decode(text).map_err(std::io::Error::other)?;
        Ok(serde_json::from_reader(zstd::Decoder::new(&*packed)?).map_err(std::io::Error::other)?)
    }

    /// A plan with a single part, for the entire result of a database query.
    pub fn from_database() -> Self {
        let format = InputFormat::Parquet;
        let parts = vec![Vec::new()];
        Self {
            format,
            schema: String::new(),
            partitions: Vec::new(),
            partition_types: PartitionTypes::default(),
            files: Vec::new(),
            row_bytes: 0,
            parts,
            target: None,
        }
    }

    /// Whether the only part reads the database itself.
    pub fn reads_database(&self) -> bool {
        self.files.is_empty()
    }

    /// Number of parts.
    pub fn parts(&self) -> usize {
        self.parts.len()
    }

    /// Number of rows in all files; `None` for text files and databases.
    pub fn rows(&self) -> Option<u64> {
        (text_format(self.format).is_none() && !self.reads_database())
            .then(|| self.files.iter().map(|file| file.rows).sum())
    }

    /// Names of all files.
    pub fn files(&self) -> impl Iterator<Item = &str> {
        self.files.iter().map(|file| file.name.as_str())
    }

    /// Whether both plans read the same files with the same contents.
    pub fn has_input_of(&self, other: &Self) -> bool {
        let files =
            |plan: &Self| Vec::from_iter(plan.files.iter().map(|it| (it.name.clone(), it.tag.clone())));
        files(self) == files(other)
    }

    /// The files of one part, and the rows to read from each.
    pub(super) async fn part(&self, part: usize) -> Result<(Catalog, Vec<Slice>), RowsError> {
        let damaged = || RowsError::Refused(format!("the plan has no part {part}"));
        let slices = self.parts.get(part).ok_or_else(damaged)?;
        let mut files = Vec::new();
        let mut rows = Vec::new();
        let mut read = Vec::new();
        for (index, slice) in slices.iter().enumerate() {
            let planned = self.files.get(slice.file).ok_or_else(damaged)?;
            let file = InputFile::known(&planned.name, planned.size)?;
            files.push(InputFile {
                partitions: planned.partitions.clone().unwrap_or(file.partitions),
                ..file
            });
            rows.push(planned.rows);
            read.push(Slice { file: index, rows: slice.rows.clone() });
        }
        let schema = STANDARD.decode(&self.schema).map_err(|_| damaged())?;
        let schema: SchemaRef = StreamReader::try_new(Cursor::new(schema), None)?.schema();
        let partitions = self.partitions.iter().map(PartitionColumn::from_plan).collect();
        let found = TableSummary { schema, declared: None, rows, row_bytes: self.row_bytes };
        let format = self.format;
        let converted = ParquetCopies::from_files(self.format, &files).await?;
        let partition_types = self.partition_types.clone();
        Ok((
            Catalog { format, files, converted, found, partitions, partition_types, notes: Vec::new() },
            read,
        ))
    }

    /// Refuses the part if one of its files has changed since the plan was made: old and new rows must not be
    /// mixed.
    pub async fn require_unchanged(&self, part: usize) -> Result<(), RowsError> {
        let files = self.parts.get(part).into_iter().flatten().filter_map(|slice| self.files.get(slice.file));
        let calls = files.map(|planned| async move {
            let tag = InputFile::known(&planned.name, planned.size)?.file.tag().await?;
            if tag == planned.tag { Ok(()) } else { Err(RowsError::Changed { path: planned.name.clone() }) }
        });
        futures::stream::iter(calls).buffered(CONCURRENT_REQUESTS).try_collect().await
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Planner, Selection, Source};
    use super::*;

    async fn planned(folder: &std::path::Path) -> (Plan, Selection) {
        for (name, ids) in [("a", 0..7), ("b", 7..10)] {
            let lines: String = ids.map(|id| format!("{id},{}\n", id * 2)).collect();
            std::fs::write(folder.join(format!("{name}.csv")), format!("id,x\n{lines}")).unwrap();
        }
        let selection = Selection { from: vec![folder.display().to_string()], ..Selection::default() };
        let planner = Planner::inspect(&selection, &mut Default::default()).await.unwrap().unwrap();
        (planner.plan(1).await.unwrap(), selection)
    }

    #[tokio::test]
    async fn a_plan_restored_from_text_reads_the_same_rows_of_a_part() {
        let folder = tempfile::tempdir().unwrap();
        let (plan, selection) = planned(folder.path()).await;
        let plan = Plan::from_text(&plan.to_text().unwrap()).unwrap();
        assert_eq!(plan.parts(), 2);
        let read = async |part: usize, rows: std::ops::Range<u64>| {
            let nobody = Arc::new(Quarantine::new(None, 0));
            let source = Source::open_part(&plan, part, rows, &selection, nobody).await.unwrap();
            let mut read = source.read(&[], &["id".to_owned()]).await.unwrap();
            let mut found = Vec::new();
            while let Some(batch) = read.next().await {
                let batch = batch.unwrap();
                found.extend((0..batch.len()).map(|row| batch.origin(row).to_string()));
            }
            found
        };
        assert_eq!((read(0, 0..u64::MAX).await.len(), read(1, 0..u64::MAX).await.len()), (7, 3));
        let of_part = read(0, 2..4).await;
        assert_eq!(of_part.len(), 2);
        assert!(of_part[0].ends_with("a.csv, line 4"), "{of_part:?}");
    }

    #[tokio::test]
    async fn a_workbook_is_not_read_for_its_format() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("broken.xlsx");
        std::fs::write(&path, b"PK\x03\x04....").unwrap();
        let files = vec![InputFile::local(path).unwrap()];
        assert_eq!(common_format(&files, &CsvFormatOptions::default()).unwrap(), InputFormat::Csv);
        let refused = Catalog::inspect(files, &TextOptions::default()).await.err().unwrap().to_string();
        assert!(refused.contains("broken.xlsx: the workbook cannot be read"), "{refused}");
    }

    #[tokio::test]
    async fn a_file_that_has_changed_since_is_noticed() {
        let folder = tempfile::tempdir().unwrap();
        let (plan, _) = planned(folder.path()).await;
        plan.require_unchanged(0).await.unwrap();
        std::fs::write(folder.path().join("a.csv"), "id,x\n1,2\n").unwrap();
        let changed = plan.require_unchanged(0).await.unwrap_err().to_string();
        assert!(
            changed.ends_with("a.csv: the file has changed since the run was planned; start a new run"),
            "{changed}"
        );
        plan.require_unchanged(1).await.unwrap();
    }
}
