//! Starts and aborts the workload's rollouts. A rollout has the name of its model, so that the many canaries
//! of a run do not displace the user's finished rollouts from the list.

use anyhow::{Context, Result};
use starling_proto::admin::rollout_spec::Strategy;
use starling_proto::admin::rollouts_client::RolloutsClient;
use starling_proto::admin::{
    AbortRolloutRequest, BanditStrategy, CanaryStep, CanaryStrategy, RolloutArm, RolloutSpec,
    StartRolloutRequest,
};
use tonic::Code;

use super::Shared;
use super::models::TOTAL_PPM;
use super::nodes::{CALL_LIMIT, request_id};

const CANARY_STEP_MS: u64 = 500;
const BANDIT_INTERVAL_MS: u64 = 10_000;
/// Longer than any run, so that a canary with too little traffic never stops to wait for an operator.
const INCONCLUSIVE_AFTER_MS: u64 = 86_400_000;

/// Gives the version half of the traffic, and then all of it.
pub(super) async fn start_canary(shared: &Shared, model: &str, label: &str) -> Result<()> {
    canary(shared, model, label, CANARY_STEP_MS).await
}

/// Gives the version half of the traffic for longer than any run.
pub(super) async fn start_endless_canary(shared: &Shared, model: &str, label: &str) -> Result<()> {
    canary(shared, model, label, INCONCLUSIVE_AFTER_MS).await
}

async fn canary(shared: &Shared, model: &str, label: &str, pause_ms: u64) -> Result<()> {
    let step = |weight_ppm| CanaryStep { weight_ppm, pause_ms, ..CanaryStep::default() };
    let canary = CanaryStrategy { to: label.to_owned(), steps: vec![step(TOTAL_PPM / 2), step(TOTAL_PPM)] };
    start(shared, model, Strategy::Canary(canary), CANARY_STEP_MS).await
}

/// The bandit runs until it is aborted.
pub(super) async fn start_bandit(shared: &Shared, model: &str, labels: [&str; 2]) -> Result<()> {
    let arm = |label: &str| RolloutArm {
        version: label.to_owned(),
        weight_ppm: TOTAL_PPM / 2,
        ..RolloutArm::default()
    };
    let bandit = BanditStrategy {
        arms: labels.map(arm).to_vec(),
        floor_ppm: TOTAL_PPM / 10,
        publish_every_ms: BANDIT_INTERVAL_MS,
        enrolment_ppm: TOTAL_PPM,
        ..BanditStrategy::default()
    };
    start(shared, model, Strategy::Bandit(bandit), BANDIT_INTERVAL_MS).await
}

async fn start(shared: &Shared, model: &str, strategy: Strategy, interval_ms: u64) -> Result<()> {
    let spec = RolloutSpec {
        model: model.to_owned(),
        strategy: Some(strategy),
        interval_ms,
        inconclusive_after_ms: INCONCLUSIVE_AFTER_MS,
        ..RolloutSpec::default()
    };
    let request = StartRolloutRequest {
        name: model.to_owned(),
        spec: Some(spec),
        again: true,
        request_id: request_id(),
    };
    let start = |service, request| async move { RolloutsClient::new(service).start_rollout(request).await };
    let started = shared.nodes.call_any(CALL_LIMIT, request, start).await;
    started.map(drop).with_context(|| format!("cannot start a rollout of model '{model}'"))
}

/// Succeeds also if the model has no running rollout.
pub(super) async fn abort(shared: &Shared, model: &str) -> Result<()> {
    let request =
        AbortRolloutRequest { name: model.to_owned(), request_id: request_id(), ..Default::default() };
    let abort = |service, request| async move { RolloutsClient::new(service).abort_rollout(request).await };
    match shared.nodes.call_any(CALL_LIMIT, request, abort).await {
        Err(status) if !matches!(status.code(), Code::NotFound | Code::FailedPrecondition) => {
            Err(status.into())
        }
        _ => Ok(()),
    }
}
