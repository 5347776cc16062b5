//! Refuses the data files of Iceberg and Hudi tables. Only a table's metadata tells which of their rows still count.

use std::collections::BTreeSet;

use serde_json::Value;

use super::files::InputFile;
use crate::RowsError;
use crate::address::{EnclosingTable, TableKind, partition_value};
use crate::storage::Folder;

/// Each check lists some folders, which takes long in a bucket.
const CHECKED_FOLDERS_MAX: usize = 16;

/// A file that the address names by itself is read as it is. So is an Iceberg table that has only been appended to.
pub(super) async fn refuse_among(address: &str, files: &[InputFile]) -> Result<(), RowsError> {
    let listed = files.iter().filter(|file| file.name != address && file.name.ends_with(".parquet"));
    for folder in
        BTreeSet::from_iter(listed.map(|file| above_partitions(&file.name))).iter().take(CHECKED_FOLDERS_MAX)
    {
        let Some(EnclosingTable { kind, root, .. }) = EnclosingTable::of(folder, TableKind::ALL).await?
        else {
            continue;
        };
        if kind == TableKind::Hudi || kind == TableKind::Iceberg && only_appends(&root).await != Some(true) {
            let reason = format!(
                "it has files of the {kind:?} table {root}, which may hold deleted or replaced rows; export the table's current rows with the tool that made it"
            );
            return Err(RowsError::file(address, reason));
        }
    }
    Ok(())
}

fn above_partitions(file: &str) -> &str {
    let mut folders = file.rmatch_indices('/').map(|(end, _)| &file[..end]);
    folders.find(|folder| folder.rsplit('/').next().and_then(partition_value).is_none()).unwrap_or(".")
}

/// `None` if the newest metadata cannot be read.
async fn only_appends(root: &str) -> Option<bool> {
    let folder = Folder::existing(&format!("{root}/{}", TableKind::Iceberg.folder())).ok()??;
    // The names are such as `v3.metadata.json` and `00003-UUID.metadata.json`.
    let version = |name: &String| name.trim_start_matches('v').split(['-', '.']).next()?.parse::<u64>().ok();
    let names = folder.answers().await.ok()?.into_iter().filter(|name| name.contains(".metadata.json"));
    let metadata: Value =
        serde_json::from_slice(&folder.get(&names.max_by_key(version)?).await.ok()??).ok()?;
    let snapshots = metadata["snapshots"].as_array()?;
    // After a rollback, or beside a branch, the last snapshot is not the current one.
    let is_current = snapshots.last()?["snapshot-id"] == metadata["current-snapshot-id"];
    let is_linear = snapshots.windows(2).all(|pair| pair[1]["parent-snapshot-id"] == pair[0]["snapshot-id"]);
    Some(is_current && is_linear && snapshots.iter().all(|it| it["summary"]["operation"] == "append"))
}
