//! The leader's task that gives gates the rows of batch jobs. A *replay* runs a rollout's candidate on the logged rows
//! of the jobs with `replayForGates`, and its counts stand in for requests. A new leader replays again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use starling_domain::rollouts::spec::{GateTest, Strategy};
use starling_domain::{LogIndex, LogTime, Resource, Rollout, State};
use starling_jobs::Job;
use starling_jobs::run::{RunStage, runs_of};
use starling_monitoring::inference_log::replay::{ReplayCounts, ReplayProblem};
use starling_raft::consensus::Consensus;
use starling_raft::test_speedup;
use starling_resources::all_of;
use starling_resources::document::spec_of;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const SAMPLE_ROWS_MIN: u64 = 10_000;
const SAMPLE_ROWS_MAX: u64 = 200_000;

/// Replays the rows of the named jobs for a rollout.
pub type ReplayJobs = Arc<
    dyn Fn(Arc<Rollout>, Vec<String>) -> BoxFuture<'static, Result<ReplayCounts, ReplayProblem>>
        + Send
        + Sync,
>;

/// The last replays, by the log entry that started the rollout.
pub type ReplaysByRun = BTreeMap<LogIndex, Replay>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Replay {
    /// The first replay has not ended.
    #[default]
    Pending,
    Done(ReplayCounts),
    /// Every replay has had a problem since this time.
    Blocked {
        problem: ReplayProblem,
        since: LogTime,
    },
}

/// For each replayed job, the id of its newest successful run.
type NewestRuns = BTreeMap<String, Option<String>>;

/// The batch jobs that score with the stable version.
pub(super) fn following_jobs<'a>(
    state: &'a State,
    rollout: &'a Rollout,
) -> impl Iterator<Item = (&'a Arc<Resource>, Job)> {
    let jobs = all_of::<Job>(state).filter_map(|resource| Some((resource, spec_of::<Job>(resource)?)));
    jobs.filter(|(_, job)| {
        job.model == rollout.spec.model.as_str() && job.version.is_none() && !job.is_stream()
    })
}

/// The jobs whose rows a rollout replays. A/B tests and bandits compare rewards, and replay nothing.
pub(super) fn replayed_jobs<'a>(state: &'a State, rollout: &'a Rollout) -> Vec<&'a Arc<Resource>> {
    if rollout.is_over() || matches!(rollout.spec.strategy, Strategy::AbTest(_) | Strategy::Bandit(_)) {
        return Vec::new();
    }

    let jobs = following_jobs(state, rollout).filter(|(_, job)| job.replay_for_gates == Some(true));
    jobs.map(|(resource, _)| resource).collect()
}

/// The number of rows to replay. It is twice what any stage or gate needs, because the sample's size is random.
pub fn sample_rows(rollout: &Rollout) -> usize {
    let stages = rollout.spec.stages();
    let gates = rollout.spec.gates.iter().chain(stages.iter().flat_map(|stage| &stage.gates));
    let gates = gates.filter(|gate| !matches!(gate.test, GateTest::Quality { .. }));
    let needed =
        gates.map(|gate| gate.min_samples).chain(stages.iter().map(|stage| stage.min_requests)).max();
    needed.unwrap_or(0).saturating_mul(2).clamp(SAMPLE_ROWS_MIN, SAMPLE_ROWS_MAX) as usize
}

fn newest_runs(state: &State, rollout: &Rollout) -> NewestRuns {
    let mut newest = NewestRuns::new();
    for job in replayed_jobs(state, rollout) {
        let done = runs_of(job).into_iter().rfind(|stored| stored.run.state == RunStage::Done);
        newest.insert(job.key.name.to_string(), done.map(|stored| stored.id));
    }
    newest
}

/// Whether to replay again. `before` are the runs that the `last` replay has seen.
fn is_outdated(last: &Replay, before: &NewestRuns, now: &NewestRuns, is_retry_due: bool) -> bool {
    match last {
        Replay::Done(counts) if counts.is_full => !before.keys().eq(now.keys()),
        Replay::Done(counts) if counts.rows() > 0 => before != now,
        _ => before != now || is_retry_due,
    }
}

/// Never returns. A replay without counts is repeated after `retry_after`.
pub(super) async fn run(
    consensus: Consensus,
    replays: Arc<parking_lot::Mutex<ReplaysByRun>>,
    replay: ReplayJobs,
    retry_after: Duration,
) {
    let mut seen: BTreeMap<LogIndex, (NewestRuns, Instant)> = BTreeMap::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let state = consensus.applied().state;
        let leads = consensus.status().is_leader;
        let rollouts = state.rollouts.active();
        let rollouts = rollouts.map(|rollout| (rollout.started_at, (rollout, newest_runs(&state, rollout))));
        let rollouts: BTreeMap<_, _> = rollouts.filter(|(_, (_, runs))| leads && !runs.is_empty()).collect();
        seen.retain(|run, _| rollouts.contains_key(run));
        replays.lock().retain(|run, _| rollouts.contains_key(run));

        for (run, (rollout, runs)) in rollouts {
            let last = replays.lock().get(&run).cloned().unwrap_or_default();
            if let Some((before, retry_at)) = seen.get(&run)
                && !is_outdated(&last, before, &runs, *retry_at <= Instant::now())
            {
                continue;
            }
            let result = replay(Arc::clone(rollout), runs.keys().cloned().collect()).await;
            let next = match (result, last) {
                (Ok(counts), _) => Replay::Done(counts),
                (Err(problem), Replay::Blocked { since, .. }) => Replay::Blocked { problem, since },
                (Err(problem), _) => Replay::Blocked { problem, since: consensus.log_time_now() },
            };
            replays.lock().insert(run, next);
            seen.insert(run, (runs, Instant::now() + test_speedup::shortened(retry_after)));
        }
    }
}
