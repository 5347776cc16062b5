//! `starling model push --from`: fetches a model from where it was trained or published, and pushes it under a name
//! that says which one it is.

use std::path::{Path, PathBuf};

use starling_control::sources::{Found, Source, SourceError};
use starling_node::model_sources;
use starling_proto::admin::{Origin, Version, VersionSettings};
use starling_serving::engine::bundle::ModelKind;
use tempfile::TempDir;
use tonic::{Code, Status};

use super::{CliError, output, version_settings};

/// A model on its way into the cluster. Dropping it deletes its files.
pub struct Fetched {
    /// File or folder.
    pub path: PathBuf,
    _folder: TempDir,
}

impl Fetched {
    /// Names the source in a refusal, because the temporary files are gone when the user reads it.
    pub fn refused(&self, found: &Found, error: CliError) -> CliError {
        match error {
            CliError::Local(reason) => {
                CliError::Local(reason.replace(&self.path.display().to_string(), &found.source))
            }
            other => other,
        }
    }
}

/// Asks what the source points to now.
pub async fn newest(source: &Source) -> Result<Found, CliError> {
    Ok(source.newest(&model_sources::access()?).await?)
}

pub async fn fetch(source: &Source, found: &Found) -> Result<Fetched, CliError> {
    let folder = tempfile::tempdir();
    let folder = folder.map_err(|error| {
        CliError::Local(format!("the model cannot be stored in the temporary folder: {error}"))
    })?;
    output::remark(&format!("fetching {}", found.source));
    let path = source.fetch(found, &model_sources::access()?, folder.path()).await?;
    Ok(Fetched { path, _folder: folder })
}

/// Refuses code from places where anybody publishes, unless the user trusts it.
pub fn require_trust(source: &Source, model: &Path, is_trusted: bool) -> Result<(), CliError> {
    let is_public = matches!(source, Source::HuggingFace(_) | Source::Web(_));
    // The kind of a packed model is not known yet.
    let has_no_code = matches!(ModelKind::of(model), Ok(ModelKind::Onnx | ModelKind::Text));
    if is_trusted || !is_public || has_no_code {
        return Ok(());
    }
    let advice = "which would run on the nodes, with all their rights. --trust-code lets it";
    Err(CliError::Local(format!("{source} may have code of its own, {advice}")))
}

pub fn origin(found: &Found) -> Origin {
    Origin { source: found.source.clone(), run: found.run.clone().unwrap_or_default() }
}

/// Returns the version that already has what was found, unless a push would load it again. Only the name that it has
/// at the source says so, because the address of a bucket stays when its content changes.
pub fn known<'a>(versions: &'a [Version], found: &Found, settings: &VersionSettings) -> Option<&'a Version> {
    versions.iter().find(|version| {
        version.label == found.version_name
            && version.origin.as_ref().is_some_and(|origin| origin.source == found.source)
            && version_settings::are_same(&version.settings.unwrap_or_default(), settings)
            && ["registered", "ready"].contains(&version.phase.as_str())
    })
}

impl From<SourceError> for CliError {
    fn from(error: SourceError) -> Self {
        let code = match error {
            SourceError::Setting(_) | SourceError::NotWritten(_) => return Self::Local(error.to_string()),
            SourceError::Missing(_) => Code::NotFound,
            SourceError::Refused(_) => Code::PermissionDenied,
            SourceError::Away(_) => Code::Unavailable,
        };
        Self::Refused(Box::new(Status::new(code, error.to_string())))
    }
}
