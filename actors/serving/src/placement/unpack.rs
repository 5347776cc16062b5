//! Unpacks a stored bundle into the folder from which its version is loaded.

use std::path::PathBuf;

use starling_domain::ArtifactDigest;
use starling_engine::bundle::{BundleError, is_bundle, is_unpacked_in, unpack};
use starling_raft::artifacts::ArtifactStore;

/// Returns the path from which an artifact can be read as a model: the file itself or, for a bundle, the
/// folder into which it is unpacked. A bundle is unpacked only once, unless the files in the folder have
/// changed since. Blocking.
pub fn settle(
    artifacts: &ArtifactStore,
    digest: ArtifactDigest,
    file: PathBuf,
) -> Result<PathBuf, BundleError> {
    if !is_bundle(&file)? {
        return Ok(file);
    }
    let path = artifacts.unpacked_path(digest);
    let io = |error| BundleError::io(&path, error);
    if path.is_dir() {
        if is_unpacked_in(&file, &path)? {
            return Ok(path);
        }
        tracing::error!(folder = %path.display(), "files of an unpacked model are corrupt; it is unpacked again");
        std::fs::remove_dir_all(&path).map_err(io)?;
    }
    let size_bytes = file.metadata().map_err(io)?.len();
    let scratch = artifacts.scratch_folder(size_bytes).map_err(io)?;
    unpack(&file, scratch.path())?;
    scratch.settle(&path).map_err(|error| BundleError::io(&path, error))?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use starling_engine::bundle::Contents;

    use super::*;
    use crate::versions::testing::{inspect, model_file};

    #[tokio::test]
    async fn an_artifact_is_unpacked_once_and_again_if_its_folder_is_gone() {
        let data = tempfile::tempdir().unwrap();
        let artifacts = ArtifactStore::open(data.path(), 1 << 20).unwrap();
        let keep = async |bytes: Vec<u8>| {
            let mut upload = artifacts.upload(0).await.unwrap();
            upload.write(bytes.into()).await.unwrap();
            upload.keep(None).await.unwrap().0
        };
        let mut tar = Vec::new();
        Contents::new(model_file("external/model").parent().unwrap(), &[]).unwrap().write(&mut tar).unwrap();
        let digest = keep(tar).await;
        let settled = || settle(&artifacts, digest, artifacts.path(digest).unwrap()).unwrap();
        let path = settled();
        assert_eq!(path, artifacts.unpacked_path(digest));
        let unpacked_at = path.metadata().unwrap().modified().unwrap();
        assert_eq!(settled(), path);
        assert_eq!(path.metadata().unwrap().modified().unwrap(), unpacked_at);

        fs::remove_dir_all(&path).unwrap();
        assert_eq!(settled(), path);
        inspect(&path).unwrap();

        // Imitates a failing disk: one bit of the weights changes, or the file is truncated.
        let weights = path.join("weights/w.bin");
        let sound = fs::read(&weights).unwrap();
        let mut rotten = sound.clone();
        rotten[3] ^= 1;
        for damaged in [&rotten[..], &sound[..sound.len() - 1]] {
            fs::write(&weights, damaged).unwrap();
            settled();
            assert_eq!(fs::read(&weights).unwrap(), sound);
        }
        let scratch = data.path().join("artefacts/incoming");
        assert_eq!(fs::read_dir(scratch).unwrap().count(), 0);

        let self_contained = keep(fs::read(model_file("matmul")).unwrap()).await;
        let file = artifacts.path(self_contained).unwrap();
        assert_eq!(settle(&artifacts, self_contained, file.clone()).unwrap(), file);
    }
}
