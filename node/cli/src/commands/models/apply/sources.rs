//! Fetches the versions of a manifest whose `artifact` is a source, such as `mlflow:churn@champion`.

use std::path::PathBuf;

use starling_api::model_sources;
use starling_api::version_settings::VersionSpec;
use starling_connectors::sources::ModelSource;
use starling_proto::admin::Model;

use super::CliError;
use super::manifest::ModelManifest;
use crate::packing::artifact::LocalArtifact;
use crate::packing::push_from::{self, LocalCopy};

pub struct PendingFetch {
    pub source: ModelSource,
    pub spec: VersionSpec,
    /// The sample paths in `spec` are relative to this folder.
    pub folder: PathBuf,
}

/// Downloads the versions that the cluster does not have under the same label. The caller must keep the returned
/// copies until they are pushed.
pub async fn fetch(
    manifest: &mut ModelManifest,
    current: Option<&Model>,
    trust_code: bool,
) -> Result<Vec<LocalCopy>, CliError> {
    let known = current.map_or(&[][..], |model| &model.versions);
    let mut copies = Vec::new();
    for version in &mut manifest.versions {
        let Some(PendingFetch { source, spec, folder }) = version.to_fetch.take().map(|boxed| *boxed) else {
            // The upload checks this too, but other parts of the manifest may have been applied by then.
            if !known.iter().any(|stored| stored.sha256 == version.artifact.sha256) {
                version.artifact.check_private_files()?;
            }
            continue;
        };
        let resolved = push_from::resolve(&source).await?;
        let existing = push_from::existing_version(known, &resolved, Some(&version.label), &version.settings);
        if let Some(existing) = existing
            && !spec.adds_files()
        {
            version.artifact = LocalArtifact::in_cluster(existing.sha256.clone());
            continue;
        }
        let copy = push_from::fetch(&source, resolved, trust_code).await?;
        version.artifact = LocalArtifact::from_version(&copy.path, &spec, &folder)
            .map_err(|error| copy.name_source(error))?;
        version.artifact.origin =
            copy.source.as_ref().map(|source| model_sources::origin(source, spec.adds_files()));
        if !known.iter().any(|stored| stored.sha256 == version.artifact.sha256) {
            version.artifact.check_private_files()?;
        }
        version.notes = version.notes.clone().with_fetched(&copy.path);
        copies.push(copy);
    }
    Ok(copies)
}
