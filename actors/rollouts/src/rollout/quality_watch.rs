//! The leader's task that measures model quality for the quality gates of rollouts, one rollout at a time, and proposes
//! their verdicts. Such a gate compares the candidate with the stable version on labelled predictions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use starling_domain::{LogIndex, Rollout, RolloutCommand};
use starling_proto::admin::{QualityRequest, QualityResponse};
use starling_raft::test_speedup;
use tokio::time::Instant;

use super::controller::RolloutController;
use super::quality_gate::{QualityProgress, conclude, undecided};

/// A measurement reads all labels and runs versions on logged requests again. So the pause after it is this
/// many times as long as it took.
const PAUSE_FACTOR: u32 = 20;
/// The longest pause, in flush intervals of the inference log.
pub(super) const INTERVALS_BETWEEN: u32 = 30;
const POLL_EVERY: Duration = Duration::from_secs(1);

/// Compares two versions, with 95% intervals. The error is a message for users.
pub type CompareQuality =
    Arc<dyn Fn(QualityRequest) -> BoxFuture<'static, Result<QualityResponse, String>> + Send + Sync>;

/// The progress of undecided gates, by the log entry that started the rollout and then by the index of the gate.
pub type ProgressByRun = BTreeMap<LogIndex, BTreeMap<u32, QualityProgress>>;

/// Never returns. `interval` is the flush interval of the inference log.
pub(super) async fn run(controller: Arc<RolloutController>, compare: CompareQuality, interval: Duration) {
    let mut due: BTreeMap<LogIndex, Instant> = BTreeMap::new();
    loop {
        tokio::time::sleep(POLL_EVERY).await;
        let state = controller.consensus.applied().state;
        let leads = controller.consensus.status().is_leader;
        let waiting = state.rollouts.active().filter(|rollout| leads && !undecided(rollout).is_empty());
        let waiting: BTreeMap<LogIndex, &Arc<Rollout>> =
            waiting.map(|rollout| (rollout.started_at, rollout)).collect();
        due.retain(|run, _| waiting.contains_key(run));
        controller.quality.lock().retain(|run, _| waiting.contains_key(run));
        // A rollout that was never measured has no due time, and so comes first.
        let next = waiting.into_iter().min_by_key(|(run, _)| due.get(run).copied());
        if let Some((run, rollout)) = next
            && due.get(&run).is_none_or(|at| *at <= Instant::now())
        {
            let started = Instant::now();
            let progress = measure(&controller, &compare, rollout).await;
            controller.quality.lock().insert(run, progress);
            let [shortest, longest] = [interval, interval * INTERVALS_BETWEEN].map(test_speedup::shortened);
            due.insert(run, Instant::now() + (started.elapsed() * PAUSE_FACTOR).clamp(shortest, longest));
        }
    }
}

/// Proposes a verdict for each gate that can be decided. Returns the progress of the others, by gate index.
async fn measure(
    controller: &RolloutController,
    compare: &CompareQuality,
    rollout: &Rollout,
) -> BTreeMap<u32, QualityProgress> {
    let mut versions = vec![rollout.stable().to_string()];
    versions.extend(rollout.spec.candidate().map(ToString::to_string));

    // Use only predictions since the rollout started, because the candidate may have been trained on earlier ones.
    let from_unix_us = i64::try_from(rollout.started_wall.as_unix_micros()).unwrap_or(i64::MAX);
    let model = rollout.spec.model.to_string();
    let response =
        compare(QualityRequest { model, versions, from_unix_us, ..QualityRequest::default() }).await;
    let mut progress = BTreeMap::new();
    for gate in undecided(rollout) {
        let Some(index) = rollout.index_of(&gate) else { continue };

        let concluded = match &response {
            Ok(response) => conclude(index, &gate, response),
            Err(error) => Err(QualityProgress::blocked(0, error)),
        };
        match concluded {
            Ok(verdict) => {
                let name = rollout.name.clone();
                let run = rollout.started_at;
                controller.propose(RolloutCommand::RecordVerdict { name, run, verdict }).await;
            }
            Err(so_far) => {
                let known = controller.quality.lock();
                let now = controller.consensus.log_time_now();
                let before = known.get(&rollout.started_at).and_then(|gates| gates.get(&index));
                progress
                    .insert(index, QualityProgress { measured_at: Some(now), ..so_far.after(before, now) });
            }
        }
    }

    progress
}
