//! Finds a stored version and its files, and what a worker process needs to run it.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use starling_connectors::remotes::through_node::RemoteAccess;
use starling_domain::{Model, State, Version, VersionRef};
use starling_engine::PythonSettings;
use starling_engine::devices::Device;
use starling_engine::remote::{REMOTE_FILE, RemoteLink};
use starling_serving::request_schema::declared;

use crate::error::{OperationError, Result};
use crate::node::Node;

pub(crate) fn named<'a>(state: &'a State, name: &str) -> Result<&'a Arc<Model>> {
    let missing = || {
        OperationError::NotFound(format!(
            "model '{name}' is not found; `starling get models` lists the models"
        ))
    };
    state.models.get(name).ok_or_else(missing)
}

/// Finds a version by its label or ordinal. An empty `wanted` selects the stable version.
pub(crate) fn version_of(state: &State, model: &Arc<Model>, wanted: &str) -> Result<Arc<Version>> {
    let found = match wanted {
        "" => state.stable_version(model),
        wanted => model.version(&wanted.parse::<VersionRef>().map_err(OperationError::invalid)?).cloned(),
    };
    found.ok_or_else(|| OperationError::NotFound(format!("model '{}' has no version '{wanted}'", model.name)))
}

/// Returns the file or folder of a version on this node, and fetches it first if needed.
pub(crate) async fn local_model(node: &Node, version: &Version) -> Result<PathBuf> {
    let artifacts = node.running()?.artifacts.clone();
    let digest = version.digest;
    let file = artifacts.ensure_local(digest, version.size_bytes, node.settings.load_timeout).await?;
    let model = tokio::task::spawn_blocking(move || {
        starling_serving::placement::unpack::settle(&artifacts, digest, file)
    })
    .await;
    let failed =
        |error: &dyn Display| OperationError::Unavailable(format!("the model cannot be read: {error}"));
    model.map_err(|panic| failed(&panic))?.map_err(|error| failed(&error))
}

/// The settings with which a worker process runs a Python version; `None` if this node runs no Python models.
pub(crate) fn python_on_cpu(node: &Node, model: &str, version: &Version) -> Option<PythonSettings> {
    let python = node.onnx.python().cloned()?;
    let running = node.running().ok()?;
    let state = running.consensus.applied().state;
    let serves_as_declared = running.inference.readiness_view().serves_as_declared(&state, version.digest);
    let python = python.for_version(version, declared::env(&state, model), serves_as_declared);
    Some(PythonSettings { devices: vec![Device::Cpu], ..python })
}

/// Returns the address and secret file with which a worker process calls the service through this node. Returns `None`
/// unless the folder `files` holds a remote version, so that workers for other models do not get the node's secret.
pub(crate) fn access(node: &Node, model: &str, files: &Path) -> Option<RemoteAccess> {
    if !files.join(REMOTE_FILE).is_file() {
        return None;
    }
    let (server, secret_file) = node.own_address.get()?.clone();
    Some(RemoteAccess { model: model.to_owned(), server, secret_file })
}

/// Whether `files` are those of a remote version whose service must get only live requests.
pub(crate) fn has_side_effects(node: &Node, model: &str, files: &Path) -> bool {
    let link = || RemoteLink::from_version(&node.onnx.clone().for_model(Some(model)), files);
    files.join(REMOTE_FILE).is_file() && link().and_then(|link| link.check_repeatable()).is_err()
}
