//! Loads one version: fetches its file, checks it, and has the host open it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use starling_domain::models::VersionSettings;
use starling_engine::InferError;
use starling_engine::json_outputs::OutputForms;
use starling_engine::process::thread_priority::in_background;
use starling_engine::remote::{REMOTE_FILE, REMOTE_RUN_TIME_MAX};
use starling_raft::artifacts::{ArtifactError, ArtifactStore};

use super::placement_plan::{LoadOrder, Urgency};
use super::readiness_view::LoadFailure;
use super::unpack;
use crate::versions::host::{LoadedVersion, VersionHost};
use crate::versions::supervisor::LoadRequest;

/// Returns the version once a test inference (a probe) has passed through its request queue.
pub(super) async fn load(
    artifacts: ArtifactStore,
    host: VersionHost,
    order: LoadOrder,
    settings: VersionSettings,
    timeout: Duration,
) -> Result<Arc<LoadedVersion>, LoadFailure> {
    let request = request(artifacts, order, settings, timeout).await?;
    match tokio::time::timeout(timeout, host.load_as(request)).await {
        // A remote version is not probed, because it must load even while its service is down.
        Ok(Ok(loaded)) if loaded.is_remote() => Ok(loaded),
        // A version counts as ready only if an inference through its queue has worked.
        Ok(Ok(loaded)) => match loaded.probe().await {
            Ok(()) => Ok(loaded),
            Err(reason) => {
                loaded.fail(&reason);
                Err(transient_failure(format!(
                    "it was loaded, but a probe through its queue failed: {reason}"
                )))
            }
        },
        Ok(Err(error)) => {
            let refused = !matches!(error, InferError::Unavailable(_) | InferError::Cancelled);
            Err(LoadFailure::new(error.to_string(), refused))
        }
        Err(_) => Err(transient_failure(format!(
            "it was not loaded within {timeout:?} (config key `load_timeout`)"
        ))),
    }
}

/// Loads a second copy of a loaded version, with the order's `env`. The host then has that copy in place of the first.
pub(super) async fn load_copy(
    artifacts: ArtifactStore,
    host: VersionHost,
    order: LoadOrder,
    settings: VersionSettings,
    timeout: Duration,
) -> Result<Arc<LoadedVersion>, LoadFailure> {
    let request = request(artifacts, order, settings, timeout).await?;
    host.load_as(request).await.map_err(|error| transient_failure(error.to_string()))
}

async fn request(
    artifacts: ArtifactStore,
    order: LoadOrder,
    settings: VersionSettings,
    timeout: Duration,
) -> Result<LoadRequest, LoadFailure> {
    let version = &order.version;
    let path = fetch_and_unpack(artifacts, &order, timeout).await?;
    let is_remote = tokio::fs::try_exists(path.join(REMOTE_FILE)).await.unwrap_or(false);
    Ok(LoadRequest {
        key: order.key,
        file: path,
        signature: Arc::new(version.input_forms.complete(&version.signature).into_owned()),
        settings: if is_remote {
            with_node_defaults(version.settings, REMOTE_RUN_TIME_MAX)
        } else {
            settings
        },
        packages: version.packages.clone(),
        output_forms: OutputForms::from_version(version),
        may_fall_back: order.may_fall_back,
        env: order.env,
        is_awaited: order.urgency == Urgency::Requested,
    })
}

/// Runs the steps of a load that need none of the version's memory: fetches its files, and installs its packages.
pub(super) async fn prepare(
    artifacts: ArtifactStore,
    host: VersionHost,
    order: LoadOrder,
    timeout: Duration,
) -> Result<(), LoadFailure> {
    let path = fetch_and_unpack(artifacts, &order, timeout).await?;
    let runtime = host.runtime_for(&order.key, &order.version, order.may_fall_back).with_env(order.env);
    let prepared = tokio::task::spawn_blocking(move || runtime.prepare_packages(&path));
    match tokio::time::timeout(timeout, prepared).await {
        Ok(Ok(prepared)) => prepared.map_err(|reason| transient_failure(reason.to_string())),
        Ok(Err(panic)) => Err(transient_failure(format!("installing its packages panicked: {panic}"))),
        Err(_) => Err(transient_failure(format!(
            "its packages were not installed within {timeout:?} (config key `load_timeout`)"
        ))),
    }
}

/// A failure that may be temporary, so the load is retried.
fn transient_failure(reason: String) -> LoadFailure {
    LoadFailure::new(reason, false)
}

async fn fetch_and_unpack(
    artifacts: ArtifactStore,
    order: &LoadOrder,
    timeout: Duration,
) -> Result<PathBuf, LoadFailure> {
    let file = verified_file(&artifacts, order, timeout).await.map_err(transient_failure)?;
    let digest = order.version.digest;
    tokio::task::spawn_blocking(move || unpack::settle(&artifacts, digest, file))
        .await
        .map_err(|error| transient_failure(format!("unpacking panicked: {error}")))?
        .map_err(|error| transient_failure(error.to_string()))
}

/// Returns the artifact after comparing it with its digest, because a disk may have changed it since it was
/// written.
async fn verified_file(
    artifacts: &ArtifactStore,
    order: &LoadOrder,
    timeout: Duration,
) -> Result<PathBuf, String> {
    let LoadOrder { key, version, .. } = order;
    let ensure = || artifacts.ensure_local(version.digest, version.size_bytes, timeout);
    let file = ensure().await.map_err(|error| error.to_string())?;
    let store = artifacts.clone();
    let digest = version.digest;
    let check = move || store.check(digest);
    let checked = match order.urgency {
        Urgency::Requested => tokio::task::spawn_blocking(check).await,
        Urgency::Needed | Urgency::Spare => in_background(check).await,
    };
    match checked.map_err(|panic| format!("checking its file panicked: {panic}"))? {
        Ok(()) => Ok(file),
        Err(corruption @ ArtifactError::Damaged { .. }) => {
            tracing::error!(model = %key.model, version = %version.label, damaged = %corruption, "the file of a version is fetched again from a peer");
            ensure().await.map_err(|error| error.to_string())
        }
        Err(error) => Err(error.to_string()),
    }
}

/// Replaces zeroes in a version's settings by the defaults of this node.
pub(super) fn with_node_defaults(settings: VersionSettings, max_run_time: Duration) -> VersionSettings {
    let max_run_time_millis = match settings.max_run_time_millis {
        0 => starling_timing::as_millis(max_run_time),
        set => set,
    };
    VersionSettings { max_run_time_millis, ..settings }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_without_settings_gets_the_defaults_of_the_node() {
        let max_run_time = Duration::from_secs(30);
        let filled = with_node_defaults(VersionSettings::default(), max_run_time);
        assert_eq!(filled.max_run_time_millis, 30_000);
        let own = VersionSettings { max_queue: 7, max_run_time_millis: 9, ..VersionSettings::default() };
        assert_eq!(with_node_defaults(own, max_run_time), own);
    }
}
