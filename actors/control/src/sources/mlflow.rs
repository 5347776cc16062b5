//! Models of MLflow's registry, by an alias or by their number.

use std::fmt;
use std::path::{Path, PathBuf};

use hyper::StatusCode;
use serde::Deserialize;
use url::Url;

use super::server::Server;
use super::{Access, FILES_MAX, Found, SourceError, buckets, inner_path};

const ALIAS: [&str; 5] = ["api", "2.0", "mlflow", "registered-models", "alias"];
const VERSION: [&str; 5] = ["api", "2.0", "mlflow", "model-versions", "get"];
const DOWNLOAD_URI: [&str; 5] = ["api", "2.0", "mlflow", "model-versions", "get-download-uri"];
const ARTIFACTS: [&str; 4] = ["api", "2.0", "mlflow-artifacts", "artifacts"];
/// State of a version whose files are complete.
const READY: &str = "READY";

/// A registered model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registered {
    model: String,
    version: Version,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Version {
    Alias(String),
    Number(String),
}

#[derive(Deserialize)]
struct Answer {
    model_version: ModelVersion,
}

#[derive(Deserialize)]
struct ModelVersion {
    version: String,
    run_id: Option<String>,
    status: Option<String>,
}

#[derive(Deserialize)]
struct DownloadUri {
    artifact_uri: String,
}

#[derive(Deserialize)]
struct Listed {
    #[serde(default)]
    files: Vec<Entry>,
}

#[derive(Deserialize)]
struct Entry {
    path: String,
    #[serde(default)]
    is_dir: bool,
}

/// Says what to do about a refusal.
pub(super) fn advice(status: StatusCode, said: &str) -> Option<&'static str> {
    match status {
        StatusCode::FORBIDDEN if said.contains("Host header") => Some(
            "the server was not told this host name: start it with `mlflow server --allowed-hosts HOST,HOST:PORT`",
        ),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Some(
            "MLFLOW_TRACKING_TOKEN, or MLFLOW_TRACKING_USERNAME and MLFLOW_TRACKING_PASSWORD, say who asks",
        ),
        _ => None,
    }
}

impl Registered {
    /// Reads `churn@champion` or `churn/2`.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let alias = text.rsplit_once('@').map(|(model, alias)| (model, Version::Alias(alias.to_owned())));
        let number = || {
            let (model, number) = text.rsplit_once('/')?;
            let is_number = number.bytes().all(|byte| byte.is_ascii_digit());
            is_number.then(|| (model, Version::Number(number.to_owned())))
        };
        match alias.or_else(number) {
            Some((model, version)) if !model.is_empty() && !version.text().is_empty() => {
                Ok(Self { model: model.to_owned(), version })
            }
            _ => Err("must be mlflow:MODEL@ALIAS or mlflow:MODEL/VERSION".to_owned()),
        }
    }

    pub(super) async fn newest(&self, server: &Server) -> Result<Found, SourceError> {
        let name = ("name", self.model.as_str());
        let url = match &self.version {
            Version::Alias(alias) => server.url(ALIAS, &[name, ("alias", alias.as_str())]),
            Version::Number(number) => server.url(VERSION, &[name, ("version", number.as_str())]),
        };
        let Answer { model_version: ModelVersion { version, run_id, status } } = server.ask(&url).await?;
        if let Some(status) = status.filter(|status| status != READY) {
            return Err(SourceError::Away(format!(
                "version {version} of {} is {status} in MLflow",
                self.model
            )));
        }
        Ok(Found {
            version_name: format!("mlflow-{version}"),
            source: format!("mlflow:{}/{version}", self.model),
            run: run_id.filter(|run| !run.is_empty()),
            digest: None,
            pin: version,
        })
    }

    pub(super) async fn fetch(
        &self,
        found: &Found,
        access: &Access,
        folder: &Path,
    ) -> Result<PathBuf, SourceError> {
        let server = access.mlflow()?;
        let named = [("name", self.model.as_str()), ("version", found.pin.as_str())];
        let url = server.url(DOWNLOAD_URI, &named);
        let DownloadUri { artifact_uri } = server.ask(&url).await?;
        if buckets::is_in_bucket(&artifact_uri) {
            return buckets::copy(&artifact_uri, access.buckets()?, folder).await;
        }
        let place = Url::parse(&artifact_uri).ok();
        let Some(place) = place.filter(|url| url.scheme() == "mlflow-artifacts" && !url.has_host()) else {
            let advice = "which MLflow does not hand through; start `mlflow server` with --serve-artifacts";
            return Err(SourceError::Refused(format!("{} lies in {artifact_uri}, {advice}", found.source)));
        };
        copy(&server, place.path().trim_matches('/'), folder).await?;
        Ok(folder.to_owned())
    }
}

/// Copies all files below a path that the server gives.
async fn copy(server: &Server, root: &str, folder: &Path) -> Result<(), SourceError> {
    let (mut folders, mut entries) = (vec![String::new()], 0);
    while let Some(inner) = folders.pop() {
        let path = format!("{root}/{inner}");
        let url = server.url(ARTIFACTS, &[("path", path.trim_end_matches('/'))]);
        let Listed { files } = server.ask(&url).await?;
        for Entry { path: name, is_dir } in files {
            entries += 1;
            let below = format!("{inner}{name}");
            let Some(to) = inner_path(&below).filter(|_| entries <= FILES_MAX) else {
                let reason =
                    format!("its file '{name}' has no usable name, or it has more than {FILES_MAX} files");
                return Err(SourceError::Refused(format!("the model cannot be fetched: {reason}")));
            };
            if is_dir {
                folders.push(format!("{below}/"));
                continue;
            }
            let path = ARTIFACTS.into_iter().chain(root.split('/')).chain(below.split('/'));
            server.download(&server.url(path, &[]), &folder.join(to)).await?;
        }
    }
    Ok(())
}

impl Version {
    fn text(&self) -> &str {
        match self {
            Self::Alias(text) | Self::Number(text) => text,
        }
    }
}

impl fmt::Display for Registered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mark = if matches!(self.version, Version::Alias(_)) { '@' } else { '/' };
        write!(f, "{}{mark}{}", self.model, self.version.text())
    }
}
