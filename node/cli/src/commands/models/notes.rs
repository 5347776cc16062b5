//! The notes that a push sends: the user's, and automatic ones with the git commit and the sample's hash.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use sha2::{Digest, Sha256};
use starling_api::client::connection::Channel;
use starling_api::version_settings::VersionSpec;
use starling_domain::models::Notes;
use starling_engine::SAMPLE_TABLES;
use starling_proto::admin::admin_client::AdminClient;
use tokio::process::Command;

use super::model;
use crate::packing::push_from::source_in;
use crate::{CliError, output};

const GIT_TIMEOUT: Duration = Duration::from_secs(2);
const COMMIT: &str = "commit";
const SAMPLE_HASH: &str = "sample.sha256";
const SAMPLE_ROWS: &str = "sample.rows";

/// The automatic notes are computed only for an upload, so an unchanged manifest runs no git and reads no sample.
#[derive(Clone, Default)]
pub struct PushNotes {
    pub explicit: Notes,
    /// Automatic notes that the Python client has computed.
    from_client: Notes,
    /// The folder of the model's files; `None` if they come from a source.
    folder: Option<PathBuf>,
    sample: Option<PathBuf>,
}

impl PushNotes {
    /// `files` are the model's files, folders or sources as the user has named them. Paths are relative to `base`.
    pub fn new(spec: &VersionSpec, files: &[PathBuf], base: &Path) -> Result<Self, CliError> {
        let explicit = spec.checked_notes().map_err(|error| CliError::Local(error.to_string()))?;
        let is_local = |file: &&PathBuf| !file.as_os_str().is_empty() && matches!(source_in(file), Ok(None));
        let local = files.iter().find(is_local).map(|file| base.join(file));
        let folder_of = |path: &Path| if path.is_dir() { path.to_owned() } else { path.with_file_name(".") };
        let sample = spec.sample.as_ref().map(|sample| base.join(sample));
        Ok(Self {
            explicit,
            from_client: spec.automatic_note.iter().cloned().collect(),
            folder: local.as_deref().map(folder_of),
            sample: sample.or_else(|| sample_in(local.as_deref()?)),
        })
    }

    /// Describes the sample in a fetched folder, unless the user has given one.
    pub fn with_fetched(mut self, folder: &Path) -> Self {
        self.sample = self.sample.or_else(|| sample_in(folder));
        self
    }

    /// Leaves out each note that cannot be determined.
    pub async fn automatic(&self) -> Notes {
        let mut notes = Notes::new();
        if let Some(folder) = &self.folder
            && !self.explicit.contains_key(COMMIT)
            && let Ok(Some(commit)) = tokio::time::timeout(GIT_TIMEOUT, commit(folder)).await
        {
            notes.insert(COMMIT.to_owned(), commit);
        }
        if let Some(sample) = self.sample.clone()
            && !self.from_client.contains_key(SAMPLE_HASH)
        {
            notes.extend(
                tokio::task::spawn_blocking(move || describe_sample(&sample)).await.unwrap_or_default(),
            );
        }
        notes.extend(self.from_client.clone());
        notes
    }

    /// Prints a line if the version has other notes than the explicit ones, because it existed already.
    pub async fn report_if_ignored(
        &self,
        client: &mut AdminClient<Channel>,
        model: &str,
        label: &str,
    ) -> Result<(), CliError> {
        if self.explicit.is_empty() {
            return Ok(());
        }
        let version =
            model::versions(client, model).await?.into_iter().find(|version| version.label == label);
        let stored = version.and_then(|version| version.provenance).unwrap_or_default().notes;
        if self.explicit.iter().any(|(name, text)| stored.get(name).map_or("", String::as_str) != text) {
            output::note(&format!("note: {label} keeps the notes of its first push"));
        }
        Ok(())
    }
}

/// The commit of the repository with this folder, or else of the one with the working directory.
async fn commit(folder: &Path) -> Option<String> {
    for folder in [folder, Path::new(".")] {
        // A repository's `core.fsmonitor` names a program that git would run.
        let mut git = Command::new("git");
        git.args([
            "-c",
            "core.fsmonitor=false",
            "describe",
            "--always",
            "--dirty",
            "--abbrev=40",
            "--exclude",
            "*",
        ]);
        let described =
            git.current_dir(folder).stdin(Stdio::null()).kill_on_drop(true).output().await.ok()?;
        if described.status.success() {
            return Some(String::from_utf8_lossy(&described.stdout).trim().to_owned());
        }
    }
    None
}

/// Chooses among several samples as the runner does.
fn sample_in(folder: &Path) -> Option<PathBuf> {
    let names = ["sample.csv", "sample.json"].into_iter().chain(SAMPLE_TABLES);
    names.map(|name| folder.join(name)).find(|path| path.is_file())
}

fn describe_sample(path: &Path) -> Notes {
    let is_json = path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("json"));
    let rows = if is_json { json_rows(path) } else { table_rows(path) };
    let notes = [(SAMPLE_HASH, sha256(path)), (SAMPLE_ROWS, rows.map(|rows| rows.to_string()))];
    notes.into_iter().filter_map(|(name, text)| Some((name.to_owned(), text?))).collect()
}

fn sha256(path: &Path) -> Option<String> {
    let mut file = BufReader::new(File::open(path).ok()?);
    let mut hasher = Sha256::new();
    loop {
        let chunk = file.fill_buf().ok()?;
        let length = chunk.len();
        if length == 0 {
            return Some(hex::encode(hasher.finalize()));
        }
        hasher.update(chunk);
        file.consume(length);
    }
}

/// Counts a list of rows, also under one of the keys that pandas, MLflow and the Python client write.
fn json_rows(path: &Path) -> Option<u64> {
    let sample: Value = serde_json::from_slice(&std::fs::read(path).ok()?).ok()?;
    let pointers = ["", "/data", "/array", "/dataframe_split/data", "/dataframe_records"];
    pointers.into_iter().find_map(|pointer| Some(sample.pointer(pointer)?.as_array()?.len() as u64))
}

#[cfg(feature = "tables")]
fn table_rows(path: &Path) -> Option<u64> {
    starling_rows::sample::count_rows(path).ok()
}

#[cfg(not(feature = "tables"))]
fn table_rows(_: &Path) -> Option<u64> {
    None
}
