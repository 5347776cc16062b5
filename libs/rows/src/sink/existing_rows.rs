//! Checks whether a destination has rows. Files that a run wrote without any rows do not count, so that they do not
//! keep a later run from writing there.

use std::sync::Arc;

use datafusion::parquet::file::metadata::{ParquetMetaData, ParquetMetaDataReader};

use super::{Destination, IfExists, SinkFormat, SinkTarget, delta};
use crate::RowsError;
use crate::quarantine::Quarantine;
use crate::source::{Selection, Source};
use crate::storage::{Folder, is_in_bucket};

/// A Parquet file ends with the length of its footer, followed by `PAR1`.
const TAIL_BYTES: u64 = 8;
/// A larger file in another format is taken to have rows.
const HEADER_BYTES_MAX: u64 = 1 << 20;
/// Avro ends its header and each block with the same marker.
const AVRO_MARKER_BYTES: usize = 16;

/// Fails if a run without rows would remove some from the target.
pub async fn require_no_removal(target: &SinkTarget) -> Result<(), RowsError> {
    let removes_rows = match (&target.destination, target.existing) {
        (Destination::File(name), None | Some(IfExists::Replace)) => file_has_rows(name).await,
        (Destination::Folder(_) | Destination::Table(_), Some(IfExists::Replace)) => has_rows(target).await?,
        _ => false,
    };
    if removes_rows {
        let reason = "the run has no rows, so the earlier output is kept. To empty it, use --allow-empty (`allowEmpty: true` in a job)";
        return Err(RowsError::Refused(reason.to_owned()));
    }
    Ok(())
}

/// A file that cannot be read may have rows.
async fn file_has_rows(name: &str) -> bool {
    let selection = Selection { from: vec![name.to_owned()], limit: Some(1), ..Selection::default() };
    let first_rows = async {
        let source = Source::open(&selection, Arc::new(Quarantine::new(None, 0))).await?;
        source.read(&[], &[]).await?.next().await.transpose()
    };
    match Box::pin(first_rows).await {
        Ok(rows) => rows.is_some_and(|rows| !rows.is_empty()),
        Err(RowsError::NoFile { .. }) => false,
        Err(_) => is_in_bucket(name) || std::fs::metadata(name).is_ok_and(|file| file.len() > 0),
    }
}

/// Only the partition counts, if the address names one.
async fn has_rows(target: &SinkTarget) -> Result<bool, RowsError> {
    let target = target.clone().resolve(&[]).await?;
    if let Destination::Table(table) = &target.destination {
        return tokio::task::block_in_place(|| table.has_rows());
    }
    match target.shared_folder()? {
        (folder, SinkFormat::Delta) => {
            delta::has_rows(&folder, delta::writable(&folder, &target).await?.as_ref(), &target).await
        }
        (folder, _) => any_has_rows(&folder, &folder.data_files().await?).await,
    }
}

/// Runs name their files `part-…`. Any other file is assumed to have rows, without being read.
pub(super) async fn any_has_rows(folder: &Folder, files: &[String]) -> Result<bool, RowsError> {
    for file in files {
        if !file.starts_with("part-") || !is_empty(folder, file).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn is_empty(folder: &Folder, file: &str) -> Result<bool, RowsError> {
    let extension = file.rsplit('.').next();
    if extension == Some("parquet") {
        return Ok(parquet_footer(folder, file).await?.is_some_and(|it| it.file_metadata().num_rows() == 0));
    }
    let bytes = folder.tail(file, HEADER_BYTES_MAX).await?;
    Ok(match (extension, bytes.split_last_chunk::<AVRO_MARKER_BYTES>()) {
        _ if bytes.len() as u64 == HEADER_BYTES_MAX => false,
        (Some("csv"), _) => bytes.split_inclusive(|byte| *byte == b'\n').count() <= 1,
        (Some("avro"), Some((before, marker))) => before.windows(AVRO_MARKER_BYTES).all(|it| it != marker),
        _ => bytes.is_empty(),
    })
}

/// `None` if the file is not Parquet.
pub(super) async fn parquet_footer(
    folder: &Folder,
    file: &str,
) -> Result<Option<ParquetMetaData>, RowsError> {
    let tail = folder.tail(file, TAIL_BYTES).await?;
    let Some((length, b"PAR1")) = tail.split_first_chunk::<4>() else { return Ok(None) };
    let end = folder.tail(file, u64::from(u32::from_le_bytes(*length)) + TAIL_BYTES).await?;
    Ok(ParquetMetaDataReader::decode_metadata(&end[..end.len().saturating_sub(TAIL_BYTES as usize)]).ok())
}
