//! Checks the files of a node for corruption and repairs them, one file after the other, at half the possible
//! speed.

use std::time::Duration;

use futures::{Stream, StreamExt, pin_mut, stream};
use starling_proto::peer::artefacts_client::ArtefactsClient;
use starling_proto::peer::check_request::File;
use starling_proto::peer::{CheckRequest, CheckResponse};
use tokio::time::{Instant, timeout_at};

use super::local_store::ReadSpeed;
use super::transfer::FetchTarget;
use super::{ArtifactError, ArtifactStore, blocking};
use crate::peers::PeerChannel;
use starling_domain::{ArtifactDigest, NodeId};

/// Time limit for fetching a good copy of a corrupt file from a peer.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileToCheck {
    pub digest: ArtifactDigest,
    pub size_bytes: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FilesChecked {
    /// Number of files that were read.
    pub files: u32,
    /// Corrupt files, each with the fault and what was done about it.
    pub faults: Vec<(ArtifactDigest, String)>,
    /// The reason if some files could not be checked.
    pub given_up: Option<String>,
}

impl ArtifactStore {
    /// Makes a node check the listed files that it holds.
    pub async fn check_on(&self, node: NodeId, files: &[FileToCheck], deadline: Instant) -> FilesChecked {
        let mut checked = FilesChecked::default();
        let call = async {
            let Some(artifact_peers) =
                self.inner.artifact_peers.get().filter(|peers| peers.this_node() != node)
            else {
                // The node to check is this one.
                let results = self.clone().check_each(files.to_vec());
                pin_mut!(results);
                while let Some((digest, fault)) = results.next().await {
                    checked.add(digest, fault);
                }
                return Ok(());
            };

            let channel = artifact_peers.channel(node).map_err(|unavailable| unavailable.reason)?;
            let request = request(files);
            let describe = |status: tonic::Status| status.message().to_owned();
            let mut results =
                ArtefactsClient::new(channel).check(request).await.map_err(describe)?.into_inner();
            while let Some(CheckResponse { sha256, fault }) = results.message().await.map_err(describe)? {
                if let Ok(digest) = ArtifactDigest::try_from(&sha256[..]) {
                    checked.add(digest, Some(fault).filter(|fault| !fault.is_empty()));
                }
            }
            Ok(())
        };
        let given_up = match timeout_at(deadline, call).await {
            Ok(call) => call.err(),
            Err(_) => Some("not all files were read in time".to_owned()),
        };

        FilesChecked { given_up, ..checked }
    }

    /// Checks and repairs the listed files that are on this node. Yields each digest with the file's fault, if any.
    pub(crate) fn check_each(
        self,
        files: Vec<FileToCheck>,
    ) -> impl Stream<Item = (ArtifactDigest, Option<String>)> + Send {
        stream::iter(files).filter_map(move |file| {
            let store = self.clone();
            async move { Some((file.digest, store.check_and_repair(file).await?)) }
        })
    }

    /// Returns `None` if the file is not on this node, `Some(None)` if it is intact, and otherwise its fault.
    async fn check_and_repair(&self, file: FileToCheck) -> Option<Option<String>> {
        let FileToCheck { digest, size_bytes } = file;
        self.path(digest)?;
        let _permit = self.inner.checks.acquire().await.ok()?;
        let local_store = self.inner.local_store.clone();
        let quarantined =
            match blocking(move || local_store.quarantine_if_corrupt(digest, ReadSpeed::Leisurely)).await {
                Ok(None) => return Some(None),
                Ok(Some(quarantined)) => quarantined,
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => return None,
                Err(error) => return Some(Some(format!("its file cannot be read: {error}"))),
            };
        let damaged = ArtifactError::Damaged { digest, quarantined };
        tracing::error!(%damaged, "a file is fetched again from a peer");
        Some(Some(match self.ensure_local(digest, size_bytes, REPAIR_TIMEOUT).await {
            Ok(_) => "its file was corrupt, and was fetched again from a peer".to_owned(),
            Err(error) => format!("its file is corrupt: {error}; push the model again"),
        }))
    }
}

impl FilesChecked {
    fn add(&mut self, digest: ArtifactDigest, fault: Option<String>) {
        self.files += 1;
        self.faults.extend(fault.map(|fault| (digest, fault)));
    }
}

/// Notifies a peer that it sent corrupt data, without waiting for the response.
pub(super) fn request_repair(mut peer: ArtefactsClient<PeerChannel>, wanted: &FetchTarget) {
    let request = request(&[FileToCheck { digest: wanted.digest, size_bytes: wanted.size_bytes }]);
    tokio::spawn(async move {
        let repair = async { peer.check(request).await?.into_inner().message().await };
        let _ = tokio::time::timeout(REPAIR_TIMEOUT, repair).await;
    });
}

fn request(files: &[FileToCheck]) -> CheckRequest {
    let file = |file: &FileToCheck| File {
        sha256: file.digest.bytes().to_vec().into(),
        size_bytes: file.size_bytes,
    };
    CheckRequest { files: files.iter().map(file).collect() }
}
