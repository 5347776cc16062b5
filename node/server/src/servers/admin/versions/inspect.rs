//! `InspectVersion` reads a model as a push does, and finds the versions that are the same model. It registers nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use futures::Stream;
use parking_lot::Mutex;
use serde_json::{Map, Value};
use starling_api::version_settings::LiveOptions;
use starling_api::version_settings::facts::feature_names;
use starling_api::version_settings::model_files::{ModelFiles, is_sample};
use starling_api::version_settings::option_keys::OptionKey;
use starling_domain::models::{OutputClasses, TrafficLoss, VersionSettings};
use starling_domain::{ArtifactDigest, Model, Version, VersionRef};
use starling_engine::Inspection;
use starling_engine::bundle::{GOLDEN_FOLDER, OPTIONS_FILE};
use starling_engine::outputs::output_classes;
use starling_proto::admin::{InspectClassesResponse, InspectVersionResponse, PushVersionRequest};
use tonic::Status;

use super::push::receive_artifact;
use super::pushed_kind;
use crate::caller::Caller;
use crate::error::OperationError;
use crate::node::Node;
use crate::releases::push;
use crate::servers::admin::lists;
use crate::servers::errors::artifact_status;

const CACHED_ARTIFACTS_MAX: usize = 4_096;
/// The file hashes of each artifact. Without this cache, every release would hash all earlier versions again.
static FILES: Mutex<BTreeMap<ArtifactDigest, Arc<ModelFiles>>> = Mutex::new(BTreeMap::new());

pub(crate) async fn inspect(
    node: Arc<Node>,
    caller: Caller,
    parts: impl Stream<Item = Result<PushVersionRequest, Status>> + Unpin,
) -> Result<InspectVersionResponse, Status> {
    let (announced, mut upload) = receive_artifact(&node, &caller, parts).await?;
    let file = upload.flushed_path().await.map_err(|error| artifact_status(&error))?;
    let check_kind = pushed_kind::checker(announced.settings, caller.code);
    let Inspection { signature, classes, json_outputs, stated_order, input_forms, is_remote, .. } =
        push::inspect_upload(&node, &announced, file.clone(), check_kind).await?;
    let files = read_files(file).await?;

    let state = lists::state(node.running()?, false, caller.timeout).await?.state;
    let mut response = InspectVersionResponse {
        signature: serde_json::to_string(&signature).map_err(OperationError::internal)?,
        feature_names: feature_names(&signature),
        classes: output_classes::to_wire(&output_classes::entries_to_store(&classes)),
        json_outputs,
        column_order: announced.column_order(&state, &signature, stated_order, is_remote),
        next_label: state.models.next_label(&announced.model).to_string(),
        ..InspectVersionResponse::default()
    };

    let Some(model) = state.models.get(announced.model.as_str()) else { return Ok(response) };

    if let Some(compared) = announced.label.and_then(|label| model.version(&VersionRef::Label(label))) {
        let file = local_file(&node, &caller, compared).await?;
        response.compared_feature_names =
            own_names(&node, &caller, model.name.as_str(), file, compared.settings).await?;
    }

    for version in model.versions.values() {
        // *Taken back* means that a user has removed the version's traffic, for example by undoing its rollout.
        let is_taken_back = version.traffic_loss() == Some(TrafficLoss::TakenBack);
        if version.signature != signature && !is_taken_back {
            continue;
        }

        let label = version.label.to_string();
        match files_of(&node, &caller, version).await {
            Ok(known) => {
                if is_taken_back && known.has_same_model_as(&files) {
                    response.taken_back.push(label.clone());
                }
                if version.signature == signature && version.input_forms == input_forms && *known == files {
                    response.same_versions.push(label);
                }
            }
            Err(status) => {
                response.notice = format!("the model was not compared with {label}: {}", status.message())
            }
        }
    }

    Ok(response)
}

/// Returns the output classes of the uploaded model, and those of the version whose label the upload names.
pub(crate) async fn inspect_classes(
    node: Arc<Node>,
    caller: Caller,
    parts: impl Stream<Item = Result<PushVersionRequest, Status>> + Unpin,
) -> Result<InspectClassesResponse, Status> {
    let (announced, mut upload) = receive_artifact(&node, &caller, parts).await?;
    let file = upload.flushed_path().await.map_err(|error| artifact_status(&error))?;
    let own = own_classes(&node, &caller, announced.model.as_str(), file, announced.settings, None).await?;
    let state = lists::state(node.running()?, false, caller.timeout).await?.state;
    let mut response =
        InspectClassesResponse { own: output_classes::to_wire(&own), of_live_version: Vec::new() };
    if let Some((model, label)) = state.models.get(announced.model.as_str()).zip(announced.label)
        && let Some(live) = model.version(&VersionRef::Label(label))
    {
        response.of_live_version = output_classes::to_wire(&picks_of(&node, &caller, model, live).await?);
    }
    Ok(response)
}

/// Returns the classes of a model's outputs, ignoring the output map (the option that renames or selects outputs).
/// `options` are first merged into the model's own options.
pub(super) async fn own_classes(
    node: &Node,
    caller: &Caller,
    model: &str,
    file: PathBuf,
    settings: VersionSettings,
    options: Option<LiveOptions>,
) -> Result<Vec<OutputClasses>, Status> {
    let prepare = move |folder: &Path| {
        options.map(|options| options.write_to(folder)).transpose().map_err(OperationError::internal)?;
        remove_option(folder, OptionKey::OutputMap).map_err(OperationError::internal)
    };
    let check_kind = pushed_kind::checker(settings, caller.code);
    Ok(push::inspect(node, model, file, settings, check_kind, prepare).await?.classes)
}

/// Returns a version's output classes with their *picks*: the columns that its outputs select, as in
/// `probabilities[2]`. The version's file is read only if the classes that are already known include no pick.
pub(super) async fn picks_of(
    node: &Node,
    caller: &Caller,
    model: &Model,
    version: &Version,
) -> Result<Vec<OutputClasses>, Status> {
    let known = node.running()?.inference.classes(model, version);
    if known.iter().any(|it| it.pick.is_some()) {
        return Ok(known.to_vec());
    }
    let file = local_file(node, caller, version).await?;
    let check_kind = pushed_kind::checker(version.settings, caller.code);
    Ok(push::inspect(node, model.name.as_str(), file, version.settings, check_kind, |_| Ok(()))
        .await?
        .classes)
}

/// The names of the features in a model's own file. A model that cannot be read without its example rows has none.
pub(super) async fn own_names(
    node: &Node,
    caller: &Caller,
    model: &str,
    file: PathBuf,
    settings: VersionSettings,
) -> Result<Vec<String>, Status> {
    let prepare = |folder: &Path| remove_samples_and_columns(folder).map_err(OperationError::internal);
    let check_kind = pushed_kind::checker(settings, caller.code);
    match push::inspect(node, model, file, settings, check_kind, prepare).await {
        Ok(inspection) => Ok(feature_names(&inspection.signature)),
        Err(OperationError::InvalidArgument(_)) => Ok(Vec::new()),
        Err(error) => Err(error.into()),
    }
}

fn remove_samples_and_columns(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(is_sample) {
            fs::remove_file(entry.path())?;
        }
    }
    remove_option(folder, OptionKey::Columns)
}

/// Removes an option from an unpacked bundle. Also removes the golden samples (requests with their expected
/// responses), because they use the input or output names that the option defines.
fn remove_option(folder: &Path, key: OptionKey) -> io::Result<()> {
    let golden = folder.join(GOLDEN_FOLDER);
    let path = folder.join(OPTIONS_FILE);
    if golden.exists() {
        fs::remove_dir_all(golden)?;
    }
    if !path.exists() {
        return Ok(());
    }
    let mut options: Map<String, Value> =
        serde_json::from_str(fs::read_to_string(&path)?.trim_start_matches('\u{feff}'))?;
    options.remove(key.name());
    fs::write(path, Value::Object(options).to_string())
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
    let mut cache = FILES.lock();
    if cache.len() >= CACHED_ARTIFACTS_MAX {
        cache.pop_first();
    }
    cache.insert(version.digest, Arc::clone(&files));
    Ok(files)
}

pub(super) async fn read_files(file: PathBuf) -> Result<ModelFiles, Status> {
    let read =
        tokio::task::spawn_blocking(move || ModelFiles::read(&file, None)).await.map_err(io::Error::other);
    let (files, _sample_name) = read
        .flatten()
        .map_err(|error| Status::internal(format!("the model's files cannot be read: {error}")))?;
    Ok(files)
}
