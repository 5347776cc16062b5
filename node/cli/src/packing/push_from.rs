//! Turns a source such as `mlflow:churn@champion` into local files for `starling model push` and `starling ci`, and
//! finds out whether the cluster already has them.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use indicatif::HumanBytes;
use starling_api::version_settings::ModelOptions;
use starling_api::{model_sources, version_settings};
use starling_connectors::sources::{ModelSource, Poller, ResolvedSource, SourceError};
use starling_engine::bundle::{ModelKind, needs_entry, step_kind};
use starling_proto::admin::{Origin, Version, VersionSettings};
use tempfile::TempDir;
use tonic::{Code, Status};

use super::source_config;
use super::step_files::{StepArguments, StepFiles};
use crate::output::progress::with_progress;
use crate::{CliError, output};

/// A model of several files in a bucket or on a web server is fetched only after it was unchanged for this long.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// A model on this machine. If it was fetched, dropping it deletes its files.
pub struct LocalCopy {
    /// A file or folder.
    pub path: PathBuf,
    /// `None` if the model was here already.
    pub source: Option<ResolvedSource>,
    /// Set if several models were given as the steps of a pipeline. `path` is then the folder that gathers them.
    pub steps: Option<StepFiles>,
    /// Set if `path` is a compiled file: the name of the model from which it was compiled.
    compiled_from: Option<String>,
    _folders: Vec<TempDir>,
}

impl LocalCopy {
    pub fn at(path: &Path) -> Self {
        Self { path: path.to_owned(), source: None, steps: None, compiled_from: None, _folders: Vec::new() }
    }

    pub fn from_steps(steps: StepFiles) -> Self {
        let at = Self::at(steps.folder.path());
        Self { steps: Some(steps), ..at }
    }

    /// Replaces the model by its compiled file, which is in `folder`.
    #[cfg(feature = "tables")]
    pub fn compiled_to(self, path: PathBuf, folder: TempDir) -> Self {
        let compiled_from = Some(self.to_string());
        Self { path, source: self.source, steps: None, compiled_from, _folders: vec![folder] }
    }

    /// The origin to store with the version. `has_additions` is true if the version has more than the model's own files.
    pub fn origin(&self, has_additions: bool) -> Option<Origin> {
        let differs = has_additions || self.compiled_from.is_some();
        self.source.as_ref().map(|source| model_sources::origin(source, differs))
    }

    /// Replaces the temporary path in an error by the source's name, because the path is gone when the user reads it.
    pub fn name_source(&self, error: CliError) -> CliError {
        match error {
            CliError::Local(reason) => {
                CliError::Local(reason.replace(&*self.path.to_string_lossy(), &self.to_string()))
            }
            other => other,
        }
    }
}

impl fmt::Display for LocalCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(name) = &self.compiled_from {
            return f.write_str(name);
        }
        match (&self.source, &self.steps) {
            (Some(resolved), _) => f.write_str(&resolved.source),
            (None, Some(steps)) => f.write_str(&steps.name),
            (None, None) => write!(f, "{}", self.path.display()),
        }
    }
}

/// Returns the source that an argument names, or `None` if it names a file or folder.
pub fn source_in(argument: &Path) -> Result<Option<ModelSource>, CliError> {
    let text = argument.to_string_lossy();
    let is_source = text.contains("://")
        || ["mlflow:", "models:", "runs:/", "hf:"].iter().any(|form| text.starts_with(form));
    // The URL of a model's web page is treated as a file. The error that it is missing then suggests `hf:`.
    let is_page = text.starts_with("https://huggingface.co/") && !text.contains("/resolve/");
    if !is_source || is_page || argument.exists() {
        return Ok(None);
    }
    Ok(Some(ModelSource::parse(&text)?))
}

/// Fetches the model if the argument is a source, and not a file or folder.
pub async fn local_model(argument: &Path, trust_code: bool) -> Result<LocalCopy, CliError> {
    match source_in(argument)? {
        Some(source) => fetch(&source, resolve(&source).await?, trust_code).await,
        None => Ok(LocalCopy::at(argument)),
    }
}

/// Like [`local_model`], for at least one argument. Several are the steps of a pipeline.
pub async fn local_model_or_steps(
    arguments: &[PathBuf],
    options: &ModelOptions,
    trust_code: bool,
) -> Result<LocalCopy, CliError> {
    match StepArguments::parse(arguments, options.has_steps())? {
        Some(steps) => steps.gather(trust_code).await,
        None => local_model(&arguments[0], trust_code).await,
    }
}

/// Resolves the source to the model that it currently points to.
pub async fn resolve(source: &ModelSource) -> Result<ResolvedSource, CliError> {
    let config = source_config::from_environment();
    for warning in source.warnings(&config) {
        output::note(&format!("warning: {warning}"));
    }
    Ok(source.resolve(&config).await?)
}

/// Waits until the model has stopped changing, and downloads it. `first` is the result of [`resolve`].
pub async fn fetch(
    source: &ModelSource,
    first: ResolvedSource,
    trust_code: bool,
) -> Result<LocalCopy, CliError> {
    let temporary = || {
        tempfile::tempdir().map_err(|error| {
            CliError::Local(format!("the model cannot be stored in the temporary folder: {error}"))
        })
    };
    let config = source_config::from_environment();
    let folder = temporary()?;
    let scratch = temporary()?;
    output::note(&format!("fetching {}", first.source));
    let mut poller = Poller::default();
    let no_known_fingerprint = "";
    let resolved =
        Box::pin(poller.stable(source, first, &config, folder.path(), no_known_fingerprint, SETTLE_TIME))
            .await?;
    let so_far = || format!("fetching {}: {} so far", resolved.source, HumanBytes(bytes_in(folder.path())));
    let fetched = with_progress(source.fetch(&resolved, &config, folder.path()), so_far).await?;
    let path = model_sources::unpack_compressed(&fetched, scratch.path())?;

    // If the model's kind is not known, as for an archive, it is treated as if it had code.
    let kind =
        if needs_entry(&path) { Some(ModelKind::Python) } else { ModelKind::running(&path, None).ok() };
    require_trust(source, kind, trust_code)?;

    Ok(LocalCopy {
        path,
        source: Some(resolved),
        steps: None,
        compiled_from: None,
        _folders: vec![folder, scratch],
    })
}

/// Fetches one step of a pipeline. Trust is checked again, because a file such as an XGBoost model needs
/// Python when it is a step, although it runs without Python on its own.
pub async fn fetch_step(source: &ModelSource, trust_code: bool) -> Result<LocalCopy, CliError> {
    let copy = fetch(source, resolve(source).await?, trust_code).await?;
    require_trust(source, step_kind(&copy.path).ok().flatten(), trust_code)?;
    Ok(copy)
}

fn bytes_in(folder: &Path) -> u64 {
    let bytes = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => bytes_in(&entry.path()),
        found => found.map_or(0, |file| file.len()),
    };
    std::fs::read_dir(folder).into_iter().flatten().flatten().map(bytes).sum()
}

/// Refuses code from public sources, unless the user trusts it.
fn require_trust(source: &ModelSource, kind: Option<ModelKind>, is_trusted: bool) -> Result<(), CliError> {
    let is_public = matches!(source, ModelSource::HuggingFace(_) | ModelSource::Web(_));
    let has_no_code = kind.is_some_and(|kind| !kind.needs_python());
    if is_trusted || !is_public || has_no_code {
        return Ok(());
    }
    let advice = "which would run on the nodes, with all their rights. --trust-code allows that";
    Err(CliError::Local(format!("{source} may have code of its own, {advice}")))
}

/// Finds a version that makes the push unnecessary: it is registered or ready, has a matching label and settings,
/// and was made from the same source without added files, such as samples or options.
pub fn existing_version<'a>(
    versions: &'a [Version],
    resolved: &ResolvedSource,
    label: Option<&str>,
    settings: &VersionSettings,
) -> Option<&'a Version> {
    let fingerprint = resolved.version_fingerprint(false);
    versions.iter().find(|version| {
        label.map_or_else(|| resolved.has_named(&version.label), |label| label == version.label)
            && version.origin.as_ref().is_some_and(|origin| origin.fingerprint == fingerprint)
            && has_settings(version, settings)
            && ["registered", "ready"].contains(&version.phase.as_str())
    })
}

/// Chooses the label for an artifact. The label of a failed version counts as free, because a push replaces it.
pub fn label_for(
    versions: &[Version],
    resolved: &ResolvedSource,
    sha256: &str,
    settings: &VersionSettings,
) -> String {
    let usable = versions.iter().filter(|version| version.phase != "failed");
    // Each label in use, and whether its version equals the one to push.
    let taken = usable
        .map(|version| (version.label.as_str(), version.sha256 == sha256 && has_settings(version, settings)));
    resolved.label_for(sha256, &taken.collect::<Vec<_>>())
}

fn has_settings(version: &Version, settings: &VersionSettings) -> bool {
    version_settings::are_same(&version.settings.unwrap_or_default(), settings)
}

impl From<SourceError> for CliError {
    fn from(error: SourceError) -> Self {
        let code = match error {
            SourceError::Setting(_) | SourceError::NotWritten(_) => return Self::Local(error.to_string()),
            SourceError::Missing(_) => Code::NotFound,
            SourceError::Refused(_) => Code::PermissionDenied,
            SourceError::Unavailable(_) | SourceError::RateLimited(..) => Code::Unavailable,
        };
        Self::Refused(Box::new(Status::new(code, error.to_string())))
    }
}
