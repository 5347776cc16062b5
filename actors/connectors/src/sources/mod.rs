//! External sources of models: registries, hubs, buckets and web servers. `starling model push --from` and
//! automations use them in the same way: `resolve` determines what a source points to now, [`Poller`] waits
//! until it has stopped changing, and `fetch` downloads exactly that.

mod buckets;
mod config;
mod download;
mod endpoint;
mod hub_settings;
mod hugging_face;
pub mod identity;
mod mlflow;
mod mlflow_artifacts;
mod mlflow_settings;
mod poller;
#[cfg(test)]
mod tests;
mod web;

use std::fmt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

pub use buckets::{Buckets, StoredFile};
pub use config::{SourceConfig, SourceVariables};
use hugging_face::Repository;
use mlflow::RegisteredModel;
pub use poller::Poller;
use starling_engine::bundle;
use web::WebFile;

/// Maximum number of files of a model.
const FILES_MAX: usize = 10_000;
/// Timeout for downloading all files of a model. A stalled download times out much earlier.
const FETCH_TIMEOUT: Duration = Duration::from_hours(12);

const SOURCE_FORMATS: &str = "a source is mlflow:MODEL@ALIAS, mlflow:MODEL/VERSION, hf:OWNER/NAME@REVISION/FILE, s3://…, gs://…, az://… or https://…";

/// The location of a model, as users write it: `mlflow:churn@champion`.
/// `Display` writes the source without credentials.
#[derive(Debug, Clone, PartialEq, Eq, strum::Display)]
pub enum ModelSource {
    /// A model of MLflow's registry.
    #[strum(to_string = "mlflow:{0}")]
    Mlflow(RegisteredModel),
    /// A file, a folder or all of a repository on Hugging Face.
    #[strum(to_string = "hf:{0}")]
    HuggingFace(Repository),
    /// A file or folder in a bucket.
    #[strum(to_string = "{0}")]
    Bucket(String),
    /// A file of a web server.
    #[strum(to_string = "{0}")]
    Web(WebFile),
}

/// The model that a source points to at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResolvedSource {
    /// The label that the version gets unless it is taken, such as `mlflow-2`. It does not identify the model.
    pub default_label: String,
    /// A hash of the server, the model's identity there and the tags (ETags or dates) of its files.
    pub fingerprint: String,
    /// The source with its version or commit, such as `mlflow:churn/2`. Has no credentials.
    pub source: String,
    /// The run that has trained the model, if the source knows it.
    pub run: Option<String>,
    /// SHA-256 of the file in hexadecimal digits, if the source reports it.
    pub digest: Option<String>,
    /// The revision or tag by which `fetch` gets this model, and not a later one.
    pub pin: String,
    pub layout: FileLayout,
}

/// How the source stores the model's files. This determines whether a partial upload can be visible.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum FileLayout {
    /// A commit or a registered version, whose files appear together.
    #[default]
    Committed,
    /// One file. It may be an ONNX graph with external data, whose names are listed once they are known.
    File { data_files: Vec<String> },
    /// A folder in a bucket.
    Folder,
}

/// The reason why a source gives no model. Contains no credentials.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// The text is not a valid source, or a setting is missing or wrong.
    #[error("{0}")]
    Setting(String),
    /// The source has no such model, alias, version or file.
    #[error("{0}")]
    Missing(String),
    /// The source will refuse later tries too.
    #[error("{0}")]
    Refused(String),
    /// The source cannot be reached, is overloaded or is changing. Another try may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The source wants no further request for this time.
    #[error("{0}")]
    RateLimited(String, Duration),
    /// The files cannot be written, usually because the disk is full.
    #[error("{0}")]
    NotWritten(String),
}

impl ModelSource {
    pub fn parse(text: &str) -> Result<Self, SourceError> {
        let invalid = |reason: String| SourceError::Setting(format!("'{}' {reason}", without_secrets(text)));
        let (scheme, rest) = text.split_once(':').unwrap_or_default();
        match scheme.to_ascii_lowercase().as_str() {
            "mlflow" => RegisteredModel::parse(rest).map(Self::Mlflow).map_err(invalid),
            "models" => {
                RegisteredModel::parse(rest.trim_start_matches('/')).map(Self::Mlflow).map_err(invalid)
            }
            "runs" => RegisteredModel::parse(text).map(Self::Mlflow).map_err(invalid),
            "hf" => Repository::parse(rest).map(Self::HuggingFace).map_err(invalid),
            "http" | "https" => WebFile::parse(text).map(Self::Web).map_err(invalid),
            scheme if buckets::SCHEMES.contains(&scheme) && rest.starts_with("//") => {
                if has_credentials(text) {
                    Err(invalid(
                        "has credentials in it; those of buckets come from the environment".to_owned(),
                    ))
                } else {
                    Ok(Self::Bucket(format!("{scheme}:{}", rest.trim_end_matches('/'))))
                }
            }
            _ => Err(invalid(format!("is no source; {SOURCE_FORMATS}"))),
        }
    }

    /// Names the variables that are set for this source's service, and that have no effect here.
    pub fn warnings(&self, config: &SourceConfig) -> Vec<String> {
        match self {
            Self::Mlflow(_) => config.ignored(mlflow_settings::UNSUPPORTED),
            Self::HuggingFace(_) => config.ignored(hub_settings::UNSUPPORTED),
            Self::Bucket(_) | Self::Web(_) => Vec::new(),
        }
    }

    /// Looks up what the source points to now, with a few small requests. The fingerprint of a single file does
    /// not cover its external data yet; [`Poller`] adds that.
    pub async fn resolve(&self, config: &SourceConfig) -> Result<ResolvedSource, SourceError> {
        // The futures of HTTP calls are boxed, because they are large.
        match self {
            Self::Mlflow(model) => Box::pin(model.resolve(&mlflow_settings::servers(config)?)).await,
            Self::HuggingFace(repository) => Box::pin(repository.resolve(&hub_settings::hub(config)?)).await,
            Self::Bucket(address) => buckets::resolve(address, config.buckets()?).await,
            Self::Web(file) => Box::pin(file.resolve(config)).await,
        }
    }

    /// Downloads the model into a folder that is empty, or that [`Poller`] has used for the same model. Returns
    /// the file or folder that is the model.
    pub async fn fetch(
        &self,
        resolved: &ResolvedSource,
        config: &SourceConfig,
        folder: &Path,
    ) -> Result<PathBuf, SourceError> {
        let fetching = Box::pin(async {
            let model = match self {
                Self::Mlflow(model) => return model.fetch(resolved, config, folder).await,
                Self::HuggingFace(repository) => {
                    return repository.fetch(resolved, &hub_settings::hub(config)?, folder).await;
                }
                Self::Bucket(address) => buckets::copy(address, config.buckets()?, folder).await?,
                Self::Web(file) => file.fetch(resolved, config, folder).await?,
            };
            // Files in buckets and on web servers can change during the download, so they are checked again.
            let now =
                self.with_data_files(self.resolve(config).await?, resolved.data_files(), config).await?;
            if now.fingerprint == resolved.fingerprint { Ok(model) } else { Err(changed(self)) }
        });
        let timed_out =
            |_| SourceError::Unavailable(format!("{self}: the download took more than {FETCH_TIMEOUT:?}"));
        tokio::time::timeout(FETCH_TIMEOUT, fetching).await.map_err(timed_out)?
    }

    /// Adds the tags of a graph's external data to its fingerprint.
    async fn with_data_files(
        &self,
        mut resolved: ResolvedSource,
        names: &[String],
        config: &SourceConfig,
    ) -> Result<ResolvedSource, SourceError> {
        for name in names {
            let tag = match self {
                Self::Bucket(address) => {
                    buckets::resolve(&buckets::sibling(address, name), config.buckets()?).await?.pin
                }
                Self::Web(file) => Box::pin(file.sibling_tag(name, config)).await?,
                Self::Mlflow(_) | Self::HuggingFace(_) => String::new(),
            };
            resolved.fingerprint = identity::fingerprint([&resolved.fingerprint, name, &tag]);
        }
        if let FileLayout::File { data_files } = &mut resolved.layout {
            *data_files = names.to_vec();
        }
        Ok(resolved)
    }
}

impl ResolvedSource {
    fn data_files(&self) -> &[String] {
        match &self.layout {
            FileLayout::File { data_files } => data_files,
            FileLayout::Committed | FileLayout::Folder => &[],
        }
    }
}

impl SourceError {
    /// Whether the same request may succeed later.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Unavailable(_) | Self::RateLimited(..) | Self::NotWritten(_))
    }

    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::RateLimited(_, pause) => Some(*pause),
            _ => None,
        }
    }
}

/// Whether an address has a user, a password, or a parameter such as a signature or a token.
pub fn has_credentials(address: &str) -> bool {
    const SECRET_WORDS: [&str; 6] = ["signature", "credential", "token", "secret", "password", "apikey"];
    const SECRET_NAMES: [&str; 7] = ["sig", "key", "accesskey", "auth", "authorization", "code", "jwt"];
    let Some((scheme, rest)) = address.split_once("://") else { return false };
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    // Azure writes the container where other schemes have the user.
    let is_azure = ["abfs", "abfss", "az", "azure", "wasbs"].contains(&scheme.to_ascii_lowercase().as_str());
    let has_user = authority.rsplit_once('@').is_some_and(|(user, _)| !is_azure || user.contains(':'));
    let query = rest.split_once('?').map_or("", |(_, query)| query);
    let has_secret = url::form_urlencoded::parse(query.as_bytes()).any(|(name, _)| {
        let name = name.to_ascii_lowercase().replace(['-', '_'], "");
        SECRET_NAMES.contains(&name.as_str()) || SECRET_WORDS.iter().any(|word| name.contains(word))
    });
    has_user || has_password(rest) || has_secret
}

/// Detects a password such as that in `user:pa/ss@host`.
/// A password with a slash or a question mark ends the authority early, and looks like an invalid port.
fn has_password(after_scheme: &str) -> bool {
    let authority = after_scheme.split(['/', '?', '#']).next().unwrap_or_default();
    let is_invalid_port = |(_, port): (&str, &str)| !port.ends_with(']') && port.parse::<u16>().is_err();
    after_scheme.contains('@') && authority.rsplit_once(':').is_some_and(is_invalid_port)
}

/// Removes the user, the password and the parameters from a text that may be an address, even an invalid one.
pub fn without_secrets(text: &str) -> String {
    let Some((scheme, rest)) = text.split_once("://") else { return text.to_owned() };
    let location = rest.split('?').next().unwrap_or_default();
    let has_login = has_credentials(&format!("{scheme}://{location}"));
    // A password may contain a question mark, too.
    let login_has_question_mark =
        rest.split_once('@').is_some_and(|(login, _)| login.contains('?') && has_password(rest));
    let location = match rest.rsplit_once('@') {
        Some((_, host)) if login_has_question_mark => host.split('?').next().unwrap_or_default(),
        _ if has_login => location.rsplit('@').next().unwrap_or_default(),
        _ => location,
    };
    format!("{scheme}://{location}")
}

fn changed(source: &dyn fmt::Display) -> SourceError {
    SourceError::Unavailable(format!("{source} has changed meanwhile; try again"))
}

/// Converts a name that a server gave to a path below the model's folder. `None` if it leads elsewhere.
fn inner_path(name: &str) -> Option<PathBuf> {
    let path = Path::new(name);
    let is_inner = |component| matches!(component, Component::Normal(_));
    (!name.is_empty() && !name.contains('\0') && path.components().all(is_inner)).then(|| path.to_owned())
}

/// Returns the names of the files in which an ONNX file keeps its weights. A file of another format has none;
/// the push reports what is wrong with it.
async fn external_data(model: &Path) -> Result<Vec<String>, SourceError> {
    let model = model.to_owned();
    let read = tokio::task::spawn_blocking(move || bundle::external_data(&model)).await;
    let named = read.map_err(|error| SourceError::NotWritten(error.to_string()))?.unwrap_or_default();
    if let Some(name) = named.keys().find(|name| inner_path(name).is_none()) {
        return Err(SourceError::Refused(format!("the model keeps data in '{name}', outside its folder")));
    }
    if named.len() > FILES_MAX {
        return Err(SourceError::Refused(format!("the model keeps data in more than {FILES_MAX} files")));
    }
    Ok(named.into_keys().collect())
}
