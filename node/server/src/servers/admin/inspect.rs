//! `InspectVersion` reads a model as a push does, and finds the versions that are the same model. It registers nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use futures::Stream;
use parking_lot::Mutex;
use serde_json::{Map, Value};
use starling_api::version_settings::facts::{COLUMNS, feature_names};
use starling_api::version_settings::model_files::{ModelFiles, is_sample};
use starling_domain::models::{TrafficLoss, VersionSettings};
use starling_domain::{ArtifactDigest, Version, VersionRef};
use starling_engine::bundle::{GOLDEN_FOLDER, OPTIONS_FILE};
use starling_proto::admin::{InspectVersionResponse, PushVersionRequest};
use tonic::{Code, Status};

use super::{Caller, lists, push};
use crate::servers::Node;
use crate::servers::errors::artifact_status;

const FILES_KEPT_MAX: usize = 4_096;
/// A weekly release would otherwise hash all earlier ones again.
static FILES: Mutex<BTreeMap<ArtifactDigest, Arc<ModelFiles>>> = Mutex::new(BTreeMap::new());

pub(super) async fn inspect(
    node: Arc<Node>,
    caller: Caller,
    parts: impl Stream<Item = Result<PushVersionRequest, Status>> + Unpin,
) -> Result<InspectVersionResponse, Status> {
    let (announced, mut upload) = push::take_in(&node, &caller, parts).await?;
    let file = upload.flushed_path().await.map_err(|error| artifact_status(&error))?;
    let signature = push::inspect(
        &node,
        &caller,
        Some(announced.model.as_str()),
        file.clone(),
        announced.settings,
        |_| Ok(()),
    )
    .await?
    .signature;
    let files = read_files(file).await?;
    let state = lists::state(node.running()?, false, caller.timeout).await?.state;
    let mut response = InspectVersionResponse {
        signature: serde_json::to_string(&signature).map_err(|error| Status::internal(error.to_string()))?,
        feature_names: feature_names(&signature),
        next_label: state.models.next_label(&announced.model).to_string(),
        ..InspectVersionResponse::default()
    };
    let Some(model) = state.models.get(announced.model.as_str()) else { return Ok(response) };
    if let Some(compared) = announced.label.and_then(|label| model.version(&VersionRef::Label(label))) {
        let file = local_file(&node, &caller, compared).await?;
        response.compared_feature_names = own_names(&node, &caller, file, compared.settings).await?;
    }
    for version in model.versions.values() {
        let is_taken_back = version.traffic_loss() == Some(TrafficLoss::TakenBack);
        if version.signature != signature && !is_taken_back {
            continue;
        }
        let label = version.label.to_string();
        match files_of(&node, &caller, version).await {
            Ok(known) => {
                response
                    .taken_back
                    .extend((is_taken_back && known.has_model_of(&files)).then(|| label.clone()));
                response
                    .same_versions
                    .extend((version.signature == signature && *known == files).then_some(label));
            }
            Err(status) => {
                response.notice = format!("the model was not compared with {label}: {}", status.message())
            }
        }
    }
    Ok(response)
}

/// The names of the features in a model's own file. A model that cannot be read without its example rows has none.
pub(super) async fn own_names(
    node: &Node,
    caller: &Caller,
    file: PathBuf,
    settings: VersionSettings,
) -> Result<Vec<String>, Status> {
    match push::inspect(node, caller, None, file, settings, remove_facts).await {
        Ok(inspection) => Ok(feature_names(&inspection.signature)),
        Err(status) if status.code() == Code::InvalidArgument => Ok(Vec::new()),
        Err(status) => Err(status),
    }
}

/// Golden samples go too, because they have the given names.
fn remove_facts(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let (path, name) = entry.map(|entry| (entry.path(), entry.file_name()))?;
        if name == OPTIONS_FILE {
            let mut options: Map<String, Value> =
                serde_json::from_str(fs::read_to_string(&path)?.trim_start_matches('\u{feff}'))?;
            options.remove(COLUMNS);
            fs::write(path, Value::Object(options).to_string())?;
        } else if name == GOLDEN_FOLDER {
            fs::remove_dir_all(path)?;
        } else if name.to_str().is_some_and(is_sample) {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

pub(super) async fn local_file(node: &Node, caller: &Caller, version: &Version) -> Result<PathBuf, Status> {
    let file =
        node.running()?.artifacts.ensure_local(version.digest, version.size_bytes, caller.timeout).await;
    file.map_err(|error| artifact_status(&error))
}

pub(super) async fn files_of(
    node: &Node,
    caller: &Caller,
    version: &Version,
) -> Result<Arc<ModelFiles>, Status> {
    let known = FILES.lock().get(&version.digest).cloned();
    if let Some(known) = known {
        return Ok(known);
    }
    let files = Arc::new(read_files(local_file(node, caller, version).await?).await?);
    let mut kept = FILES.lock();
    if kept.len() >= FILES_KEPT_MAX {
        kept.pop_first();
    }
    kept.insert(version.digest, Arc::clone(&files));
    Ok(files)
}

pub(super) async fn read_files(file: PathBuf) -> Result<ModelFiles, Status> {
    let read =
        tokio::task::spawn_blocking(move || ModelFiles::read(&file, None)).await.map_err(io::Error::other);
    Ok(read
        .flatten()
        .map_err(|error| Status::internal(format!("the model's files cannot be read: {error}")))?
        .0)
}
