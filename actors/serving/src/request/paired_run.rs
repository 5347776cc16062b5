//! Has the stable version score some of the requests that a rollout's candidate has answered, for the gate
//! `similarOutputs`. Only the same rows show that two classes of similar frequency are swapped, or that scores are unrelated.
//!
//! No caller waits for these runs, and they reach no log, metric of requests or alert.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use starling_engine::InferError;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse};
use starling_statistics::verdict::outputs::Histogram;
use tokio::sync::OwnedSemaphorePermit;

use super::prepare::Prepared;
use super::serve::InferenceInner;
use crate::context::{RunContext, RunFacts};
use crate::output_samples::OutputSamples;
use crate::routing::routed_rollout::RoutedRollout;
use crate::routing::router::Routed;
use crate::traffic::CellKey;
use crate::versions::host::LoadedVersion;

/// A node compares about this many rows in each stage.
const ROWS_MAX: u64 = 1_000;
/// The rows of a stream's shared run are separate messages. Those of any other request may be alike, so it gives one.
const SHARED_ROWS_MAX: usize = 64;
/// A run that gives no pair counts as this many rows, so that such runs soon end.
const USELESS_RUN_ROWS: u64 = 20;
/// A run yields to all requests, and is dropped if it has not begun after this time.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// A request that the stable version gets once the candidate has answered it.
pub(super) struct PairedRun {
    rollout: Arc<RoutedRollout>,
    stable: Arc<LoadedVersion>,
    request: ModelInferRequest,
    facts: RunFacts,
    candidate_cell: CellKey,
    _permit: OwnedSemaphorePermit,
}

impl InferenceInner {
    /// `None` unless the gate wants this request, and this node has a stable version without side effects.
    pub(super) fn begin_paired_run(
        &self,
        request: &ModelInferRequest,
        routed: &Routed,
        prepared: &Prepared,
    ) -> Option<Box<PairedRun>> {
        let rollout = routed.model.rollout.as_ref()?;
        let sampler = rollout.sampler.as_ref()?;
        // The response of a ranking has its rows in another order.
        let is_wanted = routed.version.id != rollout.stable.id
            && sampler.pair_budget.rows.load(Relaxed) < ROWS_MAX
            && sampler.wants(routed.decision.arm?)
            && prepared.candidates.is_none()
            && !self.local.requests_wait();
        if !is_wanted {
            return None;
        }
        let stable = self.local.get(rollout.stable.id).filter(|stable| stable.is_repeatable())?;
        Some(Box::new(PairedRun {
            _permit: Arc::clone(&sampler.pair_budget.runs).try_acquire_owned().ok()?,
            request: rollout.stable.schema.fitted(request, &rollout.stable.version)?,
            rollout: Arc::clone(rollout),
            stable,
            facts: prepared.facts.clone(),
            candidate_cell: CellKey { version: routed.version.id, epoch: routed.decision.epoch.get() },
        }))
    }

    /// `response` is the candidate's.
    pub(super) fn spawn_paired_run(&self, run: Box<PairedRun>, response: ModelInferResponse) {
        let reports = Arc::clone(&self.reports);
        tokio::spawn(async move {
            let PairedRun { rollout, stable, request, facts, candidate_cell, _permit } = *run;
            let Some(sampler) = &rollout.sampler else { return };
            let context = RunContext::new(&facts, Some(Instant::now() + WAIT_MAX));
            let rows = if facts.is_shared { SHARED_ROWS_MAX } else { 1 };
            let samples = match stable.repeat(request, &context).await {
                Ok(stable_response) => sampler.pair([&stable_response, &response], rows),
                Err(InferError::Overloaded { .. } | InferError::DeadlineExceeded(_)) => return,
                Err(_) => OutputSamples::default(),
            };
            let pairs = samples.pairs().map_or(0, Histogram::total);
            sampler.pair_budget.rows.fetch_add(if pairs > 0 { pairs } else { USELESS_RUN_ROWS }, Relaxed);
            reports.traffic.requests.drawn.record_samples(candidate_cell, &samples);
        });
    }
}
