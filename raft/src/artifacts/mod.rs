//! Stores files by their content: `data/artefacts/sha256/ab/cdef…`. A file is written under another name,
//! synced and renamed. Peers copy files in chunks and verify them before use.

pub mod artifact_service;
mod check;
#[cfg(test)]
mod copies_tests;
mod local_store;
mod registered;
mod replicate;
mod transfer;
mod unpacked;
mod upload;

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use starling_disk::DiskFull;
use starling_proto::peer::artefacts_server::ArtefactsServer;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout_at};

pub use self::check::{FileToCheck, FilesChecked};
use self::local_store::{LocalStore, ReadSpeed};
use self::transfer::FetchTarget;
pub use self::unpacked::ScratchFolder;
pub use self::upload::Upload;
use crate::artifacts::artifact_service::ArtifactService;
use crate::peers::{PeerChannel, PeerUnavailable};
use starling_domain::{ArtifactDigest, Models, NodeId};

/// Maximum number of concurrent transfers. Further transfers wait.
const TRANSFERS_AT_ONCE: usize = 4;
/// An artifact is uploaded before its version is registered, so it is kept for this long without a version.
pub const REGISTRATION_GRACE: Duration = Duration::from_secs(60 * 60);
/// Pause after a transfer that failed before the caller's time was over.
const RETRY_PAUSE: Duration = Duration::from_millis(300);

#[derive(Debug, thiserror::Error)]
pub enum ArtifactError {
    #[error("artifact store at {path}: {source}")]
    Io {
        /// The file or folder that could not be read or written.
        path: PathBuf,
        source: io::Error,
    },
    /// The bytes do not have the announced digest.
    #[error("artifact has SHA-256 {found} instead of {expected}; send it again")]
    DigestMismatch {
        /// The announced digest.
        expected: ArtifactDigest,
        /// The digest of the bytes that were received.
        found: ArtifactDigest,
    },
    #[error("artifact is larger than {limit_bytes} bytes (config key `max_artefact_bytes`)")]
    TooLarge {
        /// Largest size allowed, from the configuration.
        limit_bytes: u64,
    },
    #[error(transparent)]
    DiskFull(#[from] DiskFull),
    /// The file on this node has changed since it was verified.
    #[error("the file of artifact {digest} on this node is corrupt; it was quarantined as {quarantined}")]
    Damaged {
        digest: ArtifactDigest,
        /// Path to which the corrupt file was moved.
        quarantined: PathBuf,
    },
    /// No reachable peer has the artifact.
    #[error("artifact {digest} could not be fetched from any peer: {reason}")]
    NotFetched {
        digest: ArtifactDigest,
        /// The error of each peer.
        reason: String,
    },
    #[error("artifact {digest} is held by {holders} of {voters} voters, a majority is needed: {reason}")]
    NoMajority {
        digest: ArtifactDigest,
        /// Number of voters that hold it.
        holders: usize,
        voters: usize,
        /// The errors of the other voters.
        reason: String,
    },
}

pub trait ArtifactPeers: Send + Sync + 'static {
    fn this_node(&self) -> NodeId;
    fn voters(&self) -> Vec<NodeId>;
    /// Nodes that are believed alive, with or without this node.
    fn live(&self) -> Vec<NodeId>;
    fn channel(&self, node_id: NodeId) -> Result<PeerChannel, PeerUnavailable>;
}

/// The store. Clones are cheap and share one state.
#[derive(Clone)]
pub struct ArtifactStore {
    inner: Arc<Inner>,
}

struct Inner {
    local_store: Arc<LocalStore>,
    limit_bytes: u64,
    artifact_peers: OnceLock<Arc<dyn ArtifactPeers>>,
    /// Transfers under way, by artifact. `Some` once a transfer has ended.
    transfers: Mutex<HashMap<ArtifactDigest, watch::Receiver<TransferEnd>>>,
    slots: Semaphore,
    /// Lets only one file be checked at a time.
    checks: Semaphore,
}

type TransferEnd = Option<Result<(), ArtifactFetchError>>;

/// Reason why a transfer has failed.
#[derive(Debug, Clone, thiserror::Error)]
enum ArtifactFetchError {
    #[error(transparent)]
    DiskFull(#[from] DiskFull),
    #[error("{0}")]
    Otherwise(String),
}

impl From<io::Error> for ArtifactFetchError {
    fn from(error: io::Error) -> Self {
        Self::Otherwise(error.to_string())
    }
}

impl ArtifactStore {
    /// Opens the store in `data_dir`, and creates its folders if necessary. Deletes the leftovers of
    /// interrupted uploads and transfers. Blocks briefly.
    pub fn open(data_dir: &Path, max_artefact_bytes: u64) -> Result<Self, ArtifactError> {
        let root = data_dir.join("artefacts");
        let open = || {
            std::fs::create_dir_all(&root)?;
            LocalStore::open(&root)
        };
        let local_store = open().map_err(|error| io_error(&root, error))?;
        Ok(Self {
            inner: Arc::new(Inner {
                local_store: Arc::new(local_store),
                limit_bytes: max_artefact_bytes,
                artifact_peers: OnceLock::new(),
                transfers: Mutex::default(),
                slots: Semaphore::new(TRANSFERS_AT_ONCE),
                checks: Semaphore::new(1),
            }),
        })
    }

    /// Whether the disk may be too full to open the Raft log.
    pub(crate) fn is_too_full_to_start(&self) -> io::Result<bool> {
        starling_disk::is_too_full_to_start(self.inner.local_store.folder())
    }

    /// Deletes artifacts whose versions are gone. If the disk is still too full to start, also deletes the unpacked
    /// folders, which can be recreated. Blocks the thread.
    pub(crate) fn free_space_to_start(&self) -> io::Result<()> {
        self.inner.local_store.delete_unneeded(Duration::MAX)?;
        if self.is_too_full_to_start()? {
            self.inner.local_store.delete_unpacked()?;
        }
        Ok(())
    }

    /// Connects the store to the peers with which it exchanges copies. Until then it knows only the files on
    /// this disk. Must be called only once.
    pub fn connect(&self, artifact_peers: Arc<dyn ArtifactPeers>) {
        if self.inner.artifact_peers.set(artifact_peers).is_err() {
            tracing::error!("the artifact store was connected twice; the first connection is kept");
        }
    }

    /// Returns the server for the peer port.
    pub fn server(&self) -> ArtefactsServer<ArtifactService> {
        ArtefactsServer::new(ArtifactService::new(self.clone()))
    }

    /// Begins an upload of `size_bytes`; 0 if the size is unknown.
    pub async fn upload(&self, size_bytes: u64) -> Result<Upload, ArtifactError> {
        self.free_space(size_bytes).await;
        let mut upload = Upload::begin(self.inner.local_store.clone(), self.inner.limit_bytes).await?;
        upload.expect(size_bytes).await?;
        Ok(upload)
    }

    /// Path of the verified file, if this node has it.
    pub fn path(&self, digest: ArtifactDigest) -> Option<PathBuf> {
        self.inner.local_store.find(digest)
    }

    /// Path for the folder that is made from an artifact. A folder at this path is complete. It is deleted
    /// together with the artifact.
    pub fn unpacked_path(&self, digest: ArtifactDigest) -> PathBuf {
        self.inner.local_store.unpacked_path(digest)
    }

    /// Creates an empty folder on the disk of the artifacts, if the disk has space for `size_bytes`. Blocks
    /// briefly.
    pub fn scratch_folder(&self, size_bytes: u64) -> io::Result<ScratchFolder> {
        let local_store = &self.inner.local_store;
        local_store.free_space(size_bytes)?;
        local_store
            .check_space(size_bytes)?
            .map_err(|full| io::Error::new(io::ErrorKind::StorageFull, full))?;
        local_store.scratch()
    }

    /// Compares an artifact on this node with its digest. Reads the whole file; blocks.
    ///
    /// # Errors
    /// `Damaged` if the file has changed. It is then no longer here and can be fetched again.
    pub fn check(&self, digest: ArtifactDigest) -> Result<(), ArtifactError> {
        let local_store = &self.inner.local_store;
        match local_store
            .quarantine_if_corrupt(digest, ReadSpeed::Fast)
            .map_err(|error| io_error(local_store.folder(), error))?
        {
            None => Ok(()),
            Some(quarantined) => Err(ArtifactError::Damaged { digest, quarantined }),
        }
    }

    /// Deletes artifacts without a version if the disk is too full for `size_bytes`.
    async fn free_space(&self, size_bytes: u64) {
        let local_store = self.inner.local_store.clone();
        if let Err(error) = blocking(move || local_store.free_space(size_bytes)).await {
            tracing::warn!(%error, "unused artifacts could not be removed");
        }
    }

    /// Returns the path of the verified file. If this node lacks it, fetches it from the peers that have it.
    /// Concurrent calls for one digest share one transfer. Cancelling ends the wait, not the transfer.
    pub async fn ensure_local(
        &self,
        digest: ArtifactDigest,
        size_bytes: u64,
        timeout: Duration,
    ) -> Result<PathBuf, ArtifactError> {
        self.ensure_local_from(digest, size_bytes, Vec::new(), timeout).await
    }

    /// Works like [`ArtifactStore::ensure_local`], but also asks `holders`, whether or not gossip believes
    /// them alive.
    pub(crate) async fn ensure_local_from(
        &self,
        digest: ArtifactDigest,
        size_bytes: u64,
        holders: Vec<NodeId>,
        timeout: Duration,
    ) -> Result<PathBuf, ArtifactError> {
        let deadline = Instant::now() + timeout;
        let damaged = self.inner.local_store.quarantine_path(digest);
        let not_fetched = |mut reason: String| {
            if damaged.is_file() {
                reason +=
                    &format!("; the file that was here is corrupt and was moved to {}", damaged.display());
            }
            ArtifactError::NotFetched { digest, reason }
        };

        let limit_bytes = self.inner.limit_bytes;
        if size_bytes > limit_bytes {
            return Err(ArtifactError::TooLarge { limit_bytes });
        }

        loop {
            if let Some(path) = self.path(digest) {
                return Ok(path);
            }

            let artifact_peers =
                self.inner.artifact_peers.get().ok_or_else(|| {
                    not_fetched("this node takes part in no cluster yet; try again".to_owned())
                })?;
            let wanted = FetchTarget { digest, size_bytes, holders: holders.clone() };
            let mut transfer = self.transfer(artifact_peers, wanted, deadline);
            let end = match timeout_at(deadline, transfer.wait_for(Option::is_some)).await {
                Ok(Ok(end)) => end.clone().unwrap_or(Ok(())),
                Ok(Err(_)) => Err(ArtifactFetchError::Otherwise("the transfer was given up".to_owned())),
                Err(_) => return Err(not_fetched(format!("not complete within {timeout:?}"))),
            };
            let reason = match end {
                Ok(()) => continue,
                Err(ArtifactFetchError::DiskFull(full)) => return Err(full.into()),
                Err(ArtifactFetchError::Otherwise(reason)) => reason,
            };
            if Instant::now() + RETRY_PAUSE >= deadline {
                return Err(not_fetched(reason));
            }

            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns the listed artifacts that neither this node nor a live peer holds. Takes a few seconds at most.
    pub(crate) async fn unavailable(
        &self,
        digests: impl Iterator<Item = ArtifactDigest>,
    ) -> BTreeSet<ArtifactDigest> {
        let absent = digests.filter(|digest| self.path(*digest).is_none()).collect();
        match self.inner.artifact_peers.get() {
            Some(artifact_peers) => {
                transfer::held_by_none_of(&**artifact_peers, artifact_peers.live(), absent).await
            }
            None => absent,
        }
    }

    /// Returns the listed artifacts that none of these nodes holds. Takes a few seconds at most.
    pub(crate) async fn held_by_none_of(
        &self,
        nodes: &[NodeId],
        mut digests: BTreeSet<ArtifactDigest>,
    ) -> BTreeSet<ArtifactDigest> {
        let Some(artifact_peers) = self.inner.artifact_peers.get() else { return digests };
        if nodes.contains(&artifact_peers.this_node()) {
            digests.retain(|digest| self.path(*digest).is_none());
        }
        transfer::held_by_none_of(&**artifact_peers, nodes.to_vec(), digests).await
    }

    /// Returns once another node holds the artifact, which this node must have.
    pub(crate) async fn replicate_to(
        &self,
        node: NodeId,
        digest: ArtifactDigest,
        size_bytes: u64,
        timeout: Duration,
    ) -> Result<(), String> {
        let artifact_peers =
            self.inner.artifact_peers.get().ok_or("this node takes part in no cluster yet")?;
        let request = replicate::request(&**artifact_peers, digest, size_bytes);
        let (_, result) =
            replicate::replicate_with_retries(artifact_peers, node, request, Instant::now() + timeout).await;
        result
    }

    /// Returns the transfer of this artifact that is under way, or begins one.
    fn transfer(
        &self,
        artifact_peers: &Arc<dyn ArtifactPeers>,
        wanted: FetchTarget,
        deadline: Instant,
    ) -> watch::Receiver<TransferEnd> {
        let mut transfers = self.inner.transfers.lock();
        if let Some(transfer) = transfers.get(&wanted.digest) {
            return transfer.clone();
        }

        let (sender, transfer) = watch::channel(None);
        transfers.insert(wanted.digest, transfer.clone());

        let store = self.clone();
        let artifact_peers = artifact_peers.clone();
        tokio::spawn(async move {
            let cleanup_guard = EndOfTransfer { inner: &store.inner, digest: wanted.digest };
            let digest = wanted.digest;

            let end = match timeout_at(deadline, store.inner.slots.acquire()).await {
                Ok(_slot) => {
                    store.free_space(wanted.size_bytes).await;
                    transfer::fetch(store.inner.local_store.clone(), artifact_peers, wanted, deadline).await
                }
                Err(_) => {
                    Err(ArtifactFetchError::Otherwise("too many other transfers are under way".to_owned()))
                }
            };

            match &end {
                Ok(()) => tracing::info!(%digest, "artifact fetched from peers"),
                Err(reason) => tracing::warn!(%digest, %reason, "artifact could not be fetched"),
            }

            // The transfer leaves the table before its end is announced, so that a caller that learns of a
            // failure can start a new one.
            drop(cleanup_guard);
            sender.send_replace(Some(end));
        });

        transfer
    }

    /// Returns once a majority of voters holds the artifact, which this node must have. Gives up after
    /// `timeout`, or earlier if no majority of the voters has been reachable for `silence_max`.
    pub async fn replicate_to_majority(
        &self,
        digest: ArtifactDigest,
        size_bytes: u64,
        timeout: Duration,
        silence_max: Duration,
    ) -> Result<(), ArtifactError> {
        let Some(artifact_peers) = self.inner.artifact_peers.get() else {
            let reason = "this node takes part in no cluster yet; try again".to_owned();
            return Err(ArtifactError::NoMajority { digest, holders: 0, voters: 0, reason });
        };
        replicate::replicate(artifact_peers, digest, size_bytes, Instant::now() + timeout, silence_max).await
    }

    /// Resets the artifact's age, so that [`ArtifactStore::collect_garbage`] treats it as just pushed. Returns false
    /// if it is not on this node.
    pub(crate) async fn renew(&self, digest: ArtifactDigest) -> Result<bool, ArtifactError> {
        let local_store = self.inner.local_store.clone();
        blocking(move || local_store.renew(digest))
            .await
            .map_err(|error| io_error(self.inner.local_store.folder(), error))
    }

    /// Records which versions exist. Must be called with every state that this node has applied after it
    /// caught up with its own log. An earlier state may lack versions that are needed.
    pub fn follow(&self, models: &Models) {
        self.inner.local_store.update_refs(models);
    }

    /// Deletes artifacts to which no version refers. An artifact that had a version goes at once, others if
    /// they arrived or were last pushed longer than [`REGISTRATION_GRACE`] ago. Returns the number of
    /// deleted artifacts. Every node should call this at intervals.
    pub async fn collect_garbage(&self) -> Result<usize, ArtifactError> {
        let local_store = self.inner.local_store.clone();
        let deleted =
            blocking(move || local_store.delete_unneeded(crate::test_speedup::shortened(REGISTRATION_GRACE)))
                .await;
        Ok(deleted.map_err(|error| io_error(self.inner.local_store.folder(), error))?.len())
    }
}

/// Removes the transfer from the table, however it ends.
struct EndOfTransfer<'a> {
    inner: &'a Inner,
    digest: ArtifactDigest,
}

impl Drop for EndOfTransfer<'_> {
    fn drop(&mut self) {
        self.inner.transfers.lock().remove(&self.digest);
    }
}

fn io_error(path: &Path, source: io::Error) -> ArtifactError {
    ArtifactError::Io { path: path.to_owned(), source }
}

/// Runs disk work on a blocking thread.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(ended) => Err(io::Error::other(ended)),
    }
}
