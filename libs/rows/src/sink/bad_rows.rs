//! Names and lists the files with the rows that a job could not score. They are replaced together with the
//! output of their partition.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::{Destination, IfExists, RunKey, SinkFormat, SinkTarget, delta};
use crate::RowsError;
use crate::address::{PartitionValue, partition_value};
use crate::storage::Folder;

const FOLDER: &str = "_bad_rows";
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');
/// A longer partition is left out of a file's name, which may have 255 bytes.
const PREFIX_BYTES_MAX: usize = 160;

impl SinkTarget {
    /// The folder or table in which a job leaves its bad rows. The target must be resolved.
    pub fn bad_rows_place(&self) -> String {
        match &self.destination {
            Destination::Folder(name) => format!("{}/{FOLDER}/", name.trim_end_matches('/')),
            Destination::Table(table) => table.bad_rows_address(),
            Destination::File(_) | Destination::Stdout => String::new(),
        }
    }
}

/// All partitions of a Delta table share one folder of bad rows.
fn shares_folder(target: &SinkTarget) -> bool {
    target.format == Some(SinkFormat::Delta) && !target.partition().is_entire_table()
}

pub(super) fn file_name(target: &SinkTarget, run: &RunKey, part: &str) -> String {
    let segment = |(column, value): &PartitionValue| {
        let value = utf8_percent_encode(value.as_deref().unwrap_or_default(), ESCAPED);
        format!("{}={value},", utf8_percent_encode(column, ESCAPED))
    };
    let prefix: String = target.partition().0.iter().map(segment).collect();
    let prefix = if shares_folder(target) && prefix.len() <= PREFIX_BYTES_MAX { prefix.as_str() } else { "" };
    format!("{FOLDER}/{prefix}{run}-{part}.ndjson")
}

/// Whether the name ends with a cluster, a job, a run and a chunk. The user may keep other files in the
/// folder.
fn is_from_job(path: &str) -> bool {
    let name =
        path.rsplit(['/', ',']).next().and_then(|name| name.strip_suffix(".ndjson")).unwrap_or_default();
    path.split('/').count() == 2
        && name.split('-').count() >= 4
        && name.trim_end_matches("end").chars().all(|it| it == '-' || it.is_ascii_hexdigit())
}

pub(super) async fn all(folder: &Folder) -> Result<Vec<String>, RowsError> {
    let mut files = folder.list_recursive(FOLDER).await?;
    files.retain(|name| is_from_job(name));
    Ok(files)
}

/// The files that a run into this target replaces.
pub(super) async fn replaced(folder: &Folder, target: &SinkTarget) -> Result<Vec<String>, RowsError> {
    if target.existing != Some(IfExists::Replace) {
        return Ok(Vec::new());
    }
    let mut files = all(folder).await?;
    if shares_folder(target) && !files.is_empty() {
        let schema = delta::open(folder).await?.as_ref().and_then(delta::schema_of);
        files.retain(|name| {
            let values = name.split(['/', ',']).filter_map(partition_value).collect();
            schema.as_ref().is_some_and(|schema| target.partition().holds(schema, &values))
        });
    }
    Ok(files)
}
