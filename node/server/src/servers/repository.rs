//! Handles Triton's requests to load or unload a model. The replicated cluster state decides which models are loaded,
//! so these requests change nothing.

use std::time::Duration;

use starling_engine::InferError;

use crate::node::{Node, RunningNode};

/// Waits until the model can serve requests, for `time_limit` or for the configured loading time. A `parameter`
/// is refused, because it would change how the model runs, which is fixed for each version.
pub(super) async fn load(
    node: &Node,
    model: &str,
    parameter: Option<&str>,
    time_limit: Option<Duration>,
) -> Result<(), InferError> {
    if let Some(parameter) = parameter {
        return Err(InferError::Unimplemented(format!(
            "failed to load '{model}': parameter '{parameter}' is not supported; `starling model push` makes a new version"
        )));
    }
    let timeout = node.settings.load_timeout;
    let timeout = time_limit.map_or(timeout, |time_limit| time_limit.min(timeout));
    tokio::select! {
        loaded = running(node)?.inference.wait_until_loaded(model, timeout) => loaded,
        () = node.stopping.cancelled() => Err(InferError::Unavailable(
            format!("failed to load '{model}': this node is stopping; try another one"),
        )),
    }
}

/// Always returns an error that explains why the model cannot be unloaded.
pub(super) fn unload(node: &Node, model: &str) -> InferError {
    let default_version = "";
    match running(node).and_then(|running| running.inference.model_ready(model, default_version)) {
        Ok(_) => InferError::Unimplemented(format!(
            "model '{model}' cannot be unloaded from one node; `starling model delete {model}` removes it from all"
        )),
        Err(error) => error,
    }
}

fn running(node: &Node) -> Result<&RunningNode, InferError> {
    node.running().map_err(|starting| InferError::Unavailable(starting.to_string()))
}
