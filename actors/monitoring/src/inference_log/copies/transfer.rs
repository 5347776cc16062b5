//! Downloads the files of inference log tables from another node into a folder.
//!
//! Data files come before the Delta log that names them, so an interrupted transfer leaves older, readable tables.
//!
//! The node that sends the files is the holder. It sends either its own tables or its copy of another node's tables.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use futures::TryStreamExt;
use starling_disk::DiskFull;
use starling_domain::NodeId;
use starling_proto::peer::peer_record_client::PeerRecordClient;
use starling_proto::peer::record_files_response::File;
use starling_proto::peer::{FetchRecordFileRequest, RecordFilesRequest, RecordFilesResponse};
use starling_raft::file_transfer;
use starling_raft::peers::{PeerChannel, Peers};
use starling_resources::peer_health::while_healthy;
use tonic::{Code, Status};

use super::copy_space;
use super::copy_stamps::TableStamps;
use crate::inference_log::backgrounds::BACKGROUNDS;
use crate::inference_log::table_choice::{TableChoice, is_model_table, table_of};

/// Enough for the names of a few hundred thousand files.
pub(crate) const LIST_BYTES_MAX: usize = 32 << 20;
/// Time for another node to list its files. It writes its journal to its tables first.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for the next chunk of a file.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of tries of a transfer. It starts again if compaction or an erasure changes the tables meanwhile, but
/// keeps the data files that it has already downloaded.
pub(super) const TRIES_MAX: usize = 3;
/// The value of `copy_of` that requests the peer's own tables.
const PEER_TABLES: u64 = 0;
pub(crate) const DELTA_LOG: &str = "_delta_log";
/// The content of this file changes while its name stays the same.
const LAST_CHECKPOINT: &str = "_last_checkpoint";

#[derive(Debug, thiserror::Error)]
pub(crate) enum CopyError {
    #[error(transparent)]
    DiskFull(#[from] DiskFull),
    #[error("{0}")]
    Failed(String),
}

impl From<io::Error> for CopyError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

impl From<Status> for CopyError {
    fn from(status: Status) -> Self {
        Self::Failed(status.message().to_owned())
    }
}

impl From<String> for CopyError {
    fn from(reason: String) -> Self {
        Self::Failed(reason)
    }
}

/// How the files that a folder already has relate to the tables that are fetched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Existing<'a> {
    /// The files are an earlier state of these tables, copied at the given stamps (boot number and time). This is only
    /// trusted if the tables' node has not restarted since, because it may have restarted from another disk.
    Earlier(&'a TableStamps),
    /// Retention or an erasure may have changed the local files independently of the holder's. Two files of the Delta
    /// log may then differ although they have the same name.
    Diverged,
}

pub(crate) fn client(peers: &Peers, node: NodeId) -> Result<PeerRecordClient<PeerChannel>, String> {
    let channel = peers.channel(node).map_err(|error| error.to_string())?;
    Ok(PeerRecordClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX))
}

/// Downloads the chosen tables of `node` from `holder` into `folder`, and returns the list of their files. Local files
/// of these tables that the holder lacks are deleted, except for the paths in `kept`. If `holder` is `node` itself, the
/// tables include everything that it has served until now.
pub(super) async fn fetch_tables(
    peers: &Peers,
    holder: NodeId,
    node: NodeId,
    folder: &Path,
    choice: &TableChoice,
    existing: Existing<'_>,
    kept: &[&str],
) -> Result<RecordFilesResponse, CopyError> {
    let mut source = Source::new(peers, holder, node)?;
    let transfer = async {
        for _ in 0..TRIES_MAX {
            let listing = source.list(choice).await?;
            let is_complete = source.fetch_all(&listing, folder, choice, existing, kept).await?;
            // The holder may have replaced a copy during the download, so a copy is listed again and compared.
            if is_complete && (holder == node || source.list(choice).await? == listing) {
                return Ok(listing);
            }
        }
        Err(CopyError::Failed("its tables changed again and again while they were copied".to_owned()))
    };
    while_healthy(peers, holder, Box::pin(transfer)).await?
}

/// Downloads a file of SHAP background data from another node, if that node has it.
pub(crate) async fn fetch_background(
    peers: &Peers,
    node: NodeId,
    sha256: &str,
    folder: &Path,
) -> Result<(), String> {
    let mut source = Source::new(peers, node, node).map_err(|error| error.to_string())?;
    let path = format!("{BACKGROUNDS}/{sha256}");
    let fetched = while_healthy(peers, node, Box::pin(source.fetch(&path, None, folder))).await?;
    fetched.map(drop).map_err(|error| error.to_string())
}

pub(super) struct Source {
    client: PeerRecordClient<PeerChannel>,
    /// The node whose copy is requested, or [`PEER_TABLES`].
    copy_of: u64,
    /// Whether this node restores its own tables from the holder's copy. It then needs a smaller reserve of disk space.
    restores_own_tables: bool,
    /// Whether the holder lists its tables without flushing its journal first.
    pub(super) skips_flush: bool,
    /// [`Self::fetch_all`] stops after the first data file that ends later than this.
    pub(super) pause_at: Option<Instant>,
    /// The paths of the files that were downloaded so far.
    pub(super) downloaded: Vec<String>,
}

impl Source {
    /// The source of the tables of `node` on `holder`.
    pub(super) fn new(peers: &Peers, holder: NodeId, node: NodeId) -> Result<Self, CopyError> {
        Ok(Self {
            client: client(peers, holder)?,
            copy_of: if holder == node { PEER_TABLES } else { node.get() },
            restores_own_tables: node == peers.identity().node_id,
            skips_flush: false,
            pause_at: None,
            downloaded: Vec::new(),
        })
    }

    pub(super) fn is_paused(&self) -> bool {
        self.pause_at.is_some_and(|at| Instant::now() >= at)
    }

    pub(super) async fn list(&mut self, choice: &TableChoice) -> Result<RecordFilesResponse, CopyError> {
        let request = RecordFilesRequest {
            copy_of: self.copy_of,
            only: choice.to_wire(),
            skips_flush: self.skips_flush,
        };
        let listing = self.client.files(request);
        let listing = tokio::time::timeout(LIST_TIMEOUT, listing).await;
        let mut listing = listing.map_err(|_| format!("no answer within {LIST_TIMEOUT:?}"))??.into_inner();
        // An earlier release leaves `models` empty and ignores `choice`, so the list is completed and filtered here.
        let tables = BTreeSet::from_iter(listing.files.iter().filter_map(|file| table_of(&file.path)));
        listing.models.extend(tables.into_iter().filter(|table| is_model_table(table)).map(str::to_owned));
        listing.files.retain(|file| choice.has_file(&file.path));
        Ok(listing)
    }

    /// Downloads the listed files that are missing or may have changed, and then deletes the obsolete local files.
    /// Returns false if the holder deleted a file after listing it, or if the transfer is paused.
    pub(super) async fn fetch_all(
        &mut self,
        listing: &RecordFilesResponse,
        folder: &Path,
        choice: &TableChoice,
        existing: Existing<'_>,
        kept: &[&str],
    ) -> Result<bool, CopyError> {
        let mut local_files = listed(folder, choice)?;
        let boot = listing.stamp.unwrap_or_default().boot;
        let mut downloads = Vec::new();
        for File { path, size_bytes } in in_download_order(&listing.files) {
            let has_same_size = local_files.remove(path).is_some_and(|bytes| bytes == *size_bytes);
            let is_from_same_boot = match (existing, table_of(path)) {
                (Existing::Earlier(stamps), Some(table)) => stamps.get(table).boot == boot,
                _ => false,
            };
            // Within one boot of its node, a file of the Delta log keeps its content.
            let is_unchanged = is_data(path) || (is_from_same_boot && !path.ends_with(LAST_CHECKPOINT));
            if !(has_same_size && is_unchanged) {
                // A file that replaces one of its size needs no space.
                let added_bytes = if has_same_size { 0 } else { *size_bytes };
                downloads.push((path, *size_bytes, added_bytes));
            }
        }

        let mut space_needed = downloads.iter().map(|(_, _, bytes)| *bytes).fold(0, u64::saturating_add);
        for (path, size_bytes, added_bytes) in downloads {
            if space_needed > 0 {
                copy_space::check_transfer(folder, space_needed, self.restores_own_tables)??;
            }
            space_needed = space_needed.saturating_sub(added_bytes);
            // The size is checked only for data files, because other files may have changed since they were listed.
            if !self.fetch(path, is_data(path).then_some(size_bytes), folder).await? {
                return Ok(false);
            }
            self.downloaded.push(path.clone());
            // The Delta log is never left halfway, because the next call may have to fetch all of it again.
            if is_data(path) && self.is_paused() {
                return Ok(false);
            }
        }

        for obsolete in local_files.into_keys().filter(|path| !kept.contains(&path.as_str())) {
            match fs::remove_file(folder.join(obsolete)) {
                // This was a `.part` file of an interrupted transfer, which the download above has renamed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed?,
            }
        }

        Ok(true)
    }

    /// Returns false if the other node does not have the file.
    async fn fetch(
        &mut self,
        path: &str,
        expected_bytes: Option<u64>,
        folder: &Path,
    ) -> Result<bool, CopyError> {
        let timed_out = |_| format!("no answer within {CHUNK_TIMEOUT:?}");
        let request = FetchRecordFileRequest { path: path.to_owned(), copy_of: self.copy_of };
        let chunks = match tokio::time::timeout(CHUNK_TIMEOUT, self.client.fetch_file(request))
            .await
            .map_err(timed_out)?
        {
            Err(status) if status.code() == Code::NotFound => return Ok(false),
            answer => answer?.into_inner().map_ok(|response| response.chunk),
        };
        let final_path = folder.join(path);
        let temp_path = final_path.with_extension("part");
        fs::create_dir_all(final_path.parent().unwrap_or(folder))?;
        let received = file_transfer::receive(chunks, &temp_path, expected_bytes, CHUNK_TIMEOUT).await;
        received.map_err(|error| error.to_string())?;
        fs::rename(temp_path, final_path)?;
        Ok(true)
    }
}

/// Sorts the data files before the Delta log, and leaves out paths that would lead out of the folder.
fn in_download_order(files: &[File]) -> Vec<&File> {
    let mut files = Vec::from_iter(files.iter().filter(|file| stays_in_folder(&file.path)));
    // `_last_checkpoint` comes after the numbered files that it refers to, because digits sort before `_`.
    files.sort_by_key(|file| (is_in_log(&file.path), &file.path));
    files
}

fn is_in_log(path: &str) -> bool {
    path.split('/').any(|part| part == DELTA_LOG)
}

/// Data files have unique names, and never change.
pub(super) fn is_data(path: &str) -> bool {
    path.ends_with(".parquet") && !is_in_log(path)
}

/// Whether the path stays below the folder that it is joined to.
pub(crate) fn stays_in_folder(path: &str) -> bool {
    !path.is_empty() && Path::new(path).components().all(|part| matches!(part, Component::Normal(_)))
}

/// Returns the files of the chosen tables below a folder, with their sizes.
pub(super) fn listed(folder: &Path, choice: &TableChoice) -> io::Result<BTreeMap<String, u64>> {
    let mut files = BTreeMap::new();
    let mut folders = match choice {
        TableChoice::All => vec![PathBuf::new()],
        TableChoice::Only(tables) => {
            tables.iter().filter(|table| stays_in_folder(table)).map(PathBuf::from).collect()
        }
    };
    while let Some(below) = folders.pop() {
        let entries = match fs::read_dir(folder.join(&below)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let path = below.join(entry.file_name());
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => folders.push(path),
                Ok(metadata) => drop(files.insert(path.to_string_lossy().into_owned(), metadata.len())),
                // The file was deleted in the meantime.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_files_come_before_the_log_that_names_them() {
        let expected = [
            "a/part-1.parquet",
            "b/part-0.parquet",
            "a/_delta_log/09.json",
            "a/_delta_log/10.checkpoint.parquet",
            "a/_delta_log/10.json",
            "a/_delta_log/_last_checkpoint",
        ];
        let files = Vec::from_iter(
            expected.iter().rev().map(|path| File { path: (*path).to_owned(), size_bytes: 1 }),
        );
        assert_eq!(Vec::from_iter(in_download_order(&files).iter().map(|file| &file.path)), expected);
        assert_eq!(expected.map(is_data), [true, true, false, false, false, false]);
    }

    #[test]
    fn only_files_of_tables_are_given_away() {
        for (path, is_one) in [
            ("churn/part-0.parquet", true),
            ("churn/_delta_log/00000000000000000000.json", true),
            ("../journal/1", false),
            ("/etc/passwd", false),
            ("churn/../../secret", false),
            ("", false),
        ] {
            assert_eq!(stays_in_folder(path), is_one, "{path}");
        }
    }
}
