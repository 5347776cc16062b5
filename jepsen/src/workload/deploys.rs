//! Deploys one version after the other: a push, then a canary until the version has all traffic.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use starling_proto::admin::admin_client::AdminClient;
use starling_proto::admin::rollouts_client::RolloutsClient;
use starling_proto::admin::{DeleteVersionRequest, GetRolloutRequest, RolloutEnding};

use super::models::{self, POLL_INTERVAL};
use super::nodes::{CALL_LIMIT, request_id};
use super::{Shared, rollouts};
use crate::checks::progress::has_deployed;
use crate::event::{DeployEvent, HistoryEvent, ModelRole};
use crate::history::RunHistory;

const PAUSE: Duration = Duration::from_secs(4);
/// Number of the newest versions that remain when old ones are deleted.
const VERSIONS_KEPT: usize = 2;

/// Never returns.
pub(super) async fn run(shared: Arc<Shared>) {
    for number in 1..=u64::MAX {
        let started_ns = shared.recorder.now_ns();
        let mut deploy = DeployEvent { version: format!("d{number}"), started_ns, ..DeployEvent::default() };
        if let Err(error) = Box::pin(deploy_version(&shared, &mut deploy)).await {
            record(&shared, &mut deploy, format!("failed: {error:#}"));
        }
        tokio::time::sleep(if shared.recorder.read(awaits_deploy) { POLL_INTERVAL } else { PAUSE }).await;
    }
}

/// Whether a fault is in effect during which no deploy has finished yet. A pause would then use up the time that
/// the progress check gives the cluster.
fn awaits_deploy(history: &RunHistory) -> bool {
    history.faults.last().is_some_and(|fault| fault.ended_ns.is_none() && !has_deployed(history, fault))
}

async fn deploy_version(shared: &Shared, deploy: &mut DeployEvent) -> Result<()> {
    let model = shared.model_name(ModelRole::Deployed);
    let label = deploy.version.clone();
    record(shared, deploy, "waiting for the push".to_owned());
    models::push(shared, &model, &label).await?;
    record(shared, deploy, "waiting for the version to become ready".to_owned());
    models::wait_until_ready(shared, &model, &label).await?;

    record(shared, deploy, "waiting for the canary to start".to_owned());
    let (epoch, stable) = record_present_route(shared, &model).await?;
    // The canary's first epoch is not known yet, so the history allows both versions at any later epoch.
    models::record_route(shared, &model, epoch + 1, &[&stable, &label]);
    rollouts::start_canary(shared, &model, &label).await?;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let request = GetRolloutRequest { name: model.clone(), ..GetRolloutRequest::default() };
        let get = |service, request| async move { RolloutsClient::new(service).get_rollout(request).await };
        let rollout = shared.nodes.call_any(CALL_LIMIT, request, get).await?;
        match rollout.ending() {
            RolloutEnding::None => {
                let waits_for = rollout.next.unwrap_or_default().waits_for.join("; ");
                record(shared, deploy, format!("the canary is at step {}: {waits_for}", rollout.stage + 1));
            }
            RolloutEnding::Promoted => break,
            ending => bail!("the canary ended as {ending:?}: {}", rollout.why),
        }
    }
    deploy.promoted_ns = Some(shared.recorder.now_ns());
    record(shared, deploy, "promoted".to_owned());
    record_present_route(shared, &model).await?;
    delete_old_versions(shared, &model, &stable).await
}

fn record(shared: &Shared, deploy: &mut DeployEvent, state: String) {
    if deploy.state != state {
        deploy.state = state;
        shared.recorder.record(HistoryEvent::Deploy(deploy.clone()));
    }
}

/// Returns the epoch of the route, and the version that has all traffic.
async fn record_present_route(shared: &Shared, model: &str) -> Result<(u64, String)> {
    let route = models::route(shared, model).await?;
    let [only] = route.weights.as_slice() else {
        rollouts::abort(shared, model).await?;
        bail!("an earlier canary was still running");
    };
    models::record_route(shared, model, route.epoch, &[&only.version]);
    Ok((route.epoch, only.version.clone()))
}

/// Keeps the previous stable version, to which a node that is behind may still route.
async fn delete_old_versions(shared: &Shared, model: &str, previous: &str) -> Result<()> {
    let mut versions = models::versions(shared, model).await?;
    versions.truncate(versions.len().saturating_sub(VERSIONS_KEPT));
    versions.retain(|version| version.label != previous);
    for version in versions {
        let request = DeleteVersionRequest {
            model: model.to_owned(),
            version: version.label,
            request_id: request_id(),
            force: false,
        };
        let delete =
            |service, request| async move { AdminClient::new(service).delete_version(request).await };
        shared.nodes.call_any(CALL_LIMIT, request, delete).await?;
    }
    Ok(())
}
