//! Reads image files as rows with the columns `path` and `image`. The files are not decoded.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use datafusion::arrow::array::{ArrayRef, BinaryArray, Int32Array, Int64Array, RecordBatch, StringArray};
use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::catalog::streaming::StreamingTable;
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_plan::stream::RecordBatchReceiverStream;
use datafusion::physical_plan::streaming::PartitionStream;
use datafusion::scalar::ScalarValue;
use serde_json::{Map, Value};
use starling_tensors::media::{ImageFormat, SIGNATURE_BYTES};

use super::catalog::CatalogTable;
use super::declared::PartitionTypes;
use super::files::InputFile;
use super::parquet::table::TableSummary;
use super::partition::PartitionColumn;
use super::row_origins::{self, RowOrigins};
use crate::quarantine::{BadRow, Cause, Quarantine, RowOrigin};
use crate::{RowsError, column};

/// A batch ends with this many images, or once it has [`BATCH_BYTES`].
pub(super) const BATCH_ROWS: usize = 16;
const BATCH_BYTES: usize = 8 << 20;
/// A larger file is a bad row.
const IMAGE_BYTES_MAX: u64 = 64 << 20;
const PATH: &str = "path";
const IMAGE: &str = "image";
const EXTENSIONS: [&str; 10] = ["avif", "bmp", "gif", "heic", "jpeg", "jpg", "png", "tif", "tiff", "webp"];

/// Whether the name is that of a photo, although it begins with `_` like a marker file.
pub(super) fn is_camera_name(name: &str) -> bool {
    name.starts_with('_') && has_image_extension(name)
}

fn has_image_extension(name: &str) -> bool {
    Path::new(name)
        .extension()
        .is_some_and(|found| EXTENSIONS.iter().any(|known| found.eq_ignore_ascii_case(known)))
}

fn is_image(file: &InputFile) -> bool {
    let has_signature = |head: Bytes| ImageFormat::new(&head).is_some();
    match Path::new(&file.name).extension() {
        Some(_) => has_image_extension(&file.name),
        None => {
            !file.file.is_remote()
                && file
                    .file
                    .read_at(0, SIGNATURE_BYTES.min(file.file.size() as _) as _)
                    .is_ok_and(has_signature)
        }
    }
}

/// Returns whether the files are read as images, which they are if at least half of them are images. The others,
/// such as annotations, are then removed. Otherwise, images with hidden names such as `_plot.png` are removed.
pub(super) fn select(files: &mut Vec<InputFile>, notes: &mut Vec<String>) -> bool {
    let is_hidden = |file: &InputFile| is_camera_name(file.name.rsplit('/').next().unwrap_or_default());
    let (images, others): (Vec<&InputFile>, Vec<&InputFile>) = files.iter().partition(|file| is_image(file));
    let visible = images.iter().filter(|file| !is_hidden(file)).count();
    if images.is_empty() || visible < others.len() {
        files.retain(|file| !is_hidden(file));
        return false;
    }
    if let Some(first) = others.first() {
        notes.push(format!(
            "files that are not images are skipped: {}, such as {}",
            others.len(),
            first.name
        ));
    }
    *files = images.into_iter().cloned().collect();
    true
}

/// Each file is one row.
pub(super) fn columns(files: &[InputFile]) -> TableSummary {
    let bytes: u64 = files.iter().map(|file| file.file.size()).sum();
    let schema = Arc::new(Schema::new(vec![Field::new(PATH, DataType::Utf8, true), column::images(IMAGE)]));
    TableSummary {
        schema,
        declared: None,
        rows: vec![1; files.len()],
        row_bytes: bytes / files.len().max(1) as u64,
    }
}

/// Files that cannot be read will go to `quarantine`.
pub(super) fn open(
    files: Vec<InputFile>,
    partitions: &[PartitionColumn],
    quarantine: Arc<Quarantine>,
) -> Result<CatalogTable, RowsError> {
    let mut fields = columns(&[]).schema.fields().to_vec();
    fields.extend(partitions.iter().map(PartitionColumn::field));
    fields.extend([row_origins::file_field(), Arc::new(row_origins::number_field())]);
    let schema = Arc::new(Schema::new(fields));
    let names = Arc::new(files.iter().map(|file| file.name.clone()).collect());
    let known_rows = Some(files.len() as u64);
    let scan = ImageScan {
        schema: Arc::clone(&schema),
        files: files.into(),
        partitions: partitions.to_vec(),
        quarantine,
    };
    Ok(CatalogTable {
        partition_types: PartitionTypes::default(),
        table: Arc::new(StreamingTable::try_new(schema, vec![Arc::new(scan)])?),
        origins: RowOrigins { files: names, are_lines: false },
        bucket: None,
        known_rows,
        bytes: 0,
        bytes_read: Arc::default(),
        folder: None,
    })
}

#[derive(Clone)]
struct ImageScan {
    schema: SchemaRef,
    files: Arc<[InputFile]>,
    partitions: Vec<PartitionColumn>,
    quarantine: Arc<Quarantine>,
}

impl std::fmt::Debug for ImageScan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} images", self.files.len())
    }
}

impl PartitionStream for ImageScan {
    fn schema(&self) -> &SchemaRef {
        &self.schema
    }

    fn execute(&self, _context: Arc<TaskContext>) -> SendableRecordBatchStream {
        let mut builder = RecordBatchReceiverStream::builder(Arc::clone(&self.schema), 1);
        let sender = builder.tx();
        let scan = self.clone();
        builder.spawn_blocking(move || {
            let mut unread = 0..scan.files.len();
            while let Some(batch) = scan.next_batch(&mut unread)? {
                // The reader may stop early, for example at a limit.
                if sender.blocking_send(Ok(batch)).is_err() {
                    break;
                }
            }
            Ok(())
        });
        builder.build()
    }
}

impl ImageScan {
    /// `unread` are the indexes of the remaining files. Blocking.
    fn next_batch(&self, unread: &mut impl Iterator<Item = usize>) -> Result<Option<RecordBatch>, RowsError> {
        let mut indexes = Vec::new();
        let mut images = Vec::new();
        let mut bytes = 0;
        while images.len() < BATCH_ROWS && bytes < BATCH_BYTES {
            let Some(index) = unread.next() else { break };
            if let Some(image) = self.read(&self.files[index])? {
                bytes += image.len();
                indexes.push(index);
                images.push(image);
            }
        }
        if images.is_empty() {
            return Ok(None);
        }
        let files = || indexes.iter().map(|index| &self.files[*index]);
        let mut columns: Vec<ArrayRef> = vec![
            Arc::new(StringArray::from_iter_values(files().map(|file| &file.name))),
            Arc::new(BinaryArray::from_iter_values(images)),
        ];
        for partition in &self.partitions {
            columns.push(ScalarValue::iter_to_array(files().map(|file| partition.value(file)))?);
        }
        columns.push(Arc::new(Int32Array::from_iter_values(indexes.iter().map(|index| *index as i32))));
        columns.push(Arc::new(Int64Array::from(vec![0; indexes.len()])));
        Ok(Some(RecordBatch::try_new(Arc::clone(&self.schema), columns)?))
    }

    /// Returns `None` for a bad row.
    fn read(&self, file: &InputFile) -> Result<Option<Bytes>, RowsError> {
        let reason = if file.file.size() > IMAGE_BYTES_MAX {
            format!("it is larger than {} MiB", IMAGE_BYTES_MAX >> 20)
        } else {
            match file.file.read_at(0, IMAGE_BYTES_MAX) {
                Ok(image) => return Ok(Some(image)),
                Err(error) if file.file.is_remote() => return Err(RowsError::storage(&file.name, error)),
                Err(error) => format!("it cannot be read: {error}"),
            }
        };
        let origin = RowOrigin { file: Some(file.name.clone()), unit: "row", number: 1 };
        let values = Map::from_iter([(PATH.to_owned(), Value::from(file.name.as_str()))]);
        self.quarantine.take(BadRow {
            origin,
            column: Some(IMAGE.to_owned()),
            cause: Cause::Unreadable,
            reason,
            values,
        })?;
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::source::{Selection, Source};

    fn selection(folder: &Path) -> Selection {
        Selection { from: vec![folder.display().to_string()], ..Selection::default() }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn batches_of_images_stay_small_behind_a_filter_and_a_huge_file_is_a_bad_row() {
        let folder = tempfile::tempdir().unwrap();
        for number in 0..100 {
            fs::write(folder.path().join(format!("{number:03}.JPG")), [number]).unwrap();
        }
        fs::File::create(folder.path().join("huge.png")).unwrap().set_len(IMAGE_BYTES_MAX + 1).unwrap();
        let filtered =
            Selection { filter: Some("path NOT LIKE '%/000.JPG'".to_owned()), ..selection(folder.path()) };
        let quarantine = Arc::new(Quarantine::new(None, 1));
        let source = Source::open(&filtered, Arc::clone(&quarantine)).await.unwrap();
        let mut rows = source.read(&[], &[IMAGE.to_owned()]).await.unwrap();
        let mut count = 0;
        while let Some(batch) = rows.next().await {
            let batch = batch.unwrap();
            assert!(batch.len() <= BATCH_ROWS, "{}", batch.len());
            count += batch.len();
        }
        assert_eq!(count, 99);
        assert!(
            quarantine
                .first()
                .unwrap()
                .ends_with("huge.png, row 1, column 'image': it is larger than 64 MiB")
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_folder_is_one_of_images_or_one_of_tables() {
        for (names, first_column, rows) in [
            (&["a.jpg", "_DSC1.JPG", "labels.csv"][..], PATH, Some(2)),
            (&["_DSC1.JPG", "_DSC2.JPG"], PATH, Some(2)),
            (&["_plot.png", "rows.csv"], "age", None),
        ] {
            let folder = tempfile::tempdir().unwrap();
            for name in names {
                fs::write(folder.path().join(name), "age,debt\n1,2\n").unwrap();
            }
            let source =
                Source::open(&selection(folder.path()), Arc::new(Quarantine::new(None, 0))).await.unwrap();
            assert_eq!(
                (source.columns()[0].name().as_str(), source.known_rows()),
                (first_column, rows),
                "{names:?}"
            );
        }
    }
}
