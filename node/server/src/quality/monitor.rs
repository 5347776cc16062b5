//! The tasks of the leader that measure quality for alerts and gates, and replay the rows of jobs for rollouts.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use starling_domain::Rollout;
use starling_domain::codec::freeze;
use starling_monitoring::inference_log::quality::ComparisonRequest;
use starling_monitoring::inference_log::replay::{ReplayCounts, ReplayProblem, ReplayRequest};
use starling_monitoring::quality::monitor::QualityMonitor;
use starling_monitoring::quality::response::Confidence;
use starling_rollouts::rollout::job_replay::sample_rows;

use super::{TIMEOUT_MAX, comparison_request, measure_in_time, measure_window};
use crate::node::{Node, RunningNode};

/// Starts the tasks that measure for alerts and for gates while this node leads.
pub fn start_quality_monitor(node: &Arc<Node>, running: &RunningNode) {
    let monitor_node = Arc::clone(node);
    let measure = move |model: String, window: Duration| {
        let node = Arc::clone(&monitor_node);
        async move { measure_window(&node, model, window).await }.boxed()
    };
    let monitor =
        QualityMonitor::new(running.consensus.clone(), node.settings.record_interval, Box::new(measure));
    running.resources.start_quality_monitor(Arc::new(monitor), running.inference.reports());
    // The task belongs to the node, and must not keep it alive.
    let weak_node = Arc::downgrade(node);
    let compare = move |request| {
        let node = weak_node.upgrade().ok_or_else(|| "this node is stopping".to_owned());
        async move { measure_in_time(&*node?, request, Confidence::Report).await }.boxed()
    };
    running.rollouts.watch_quality(Arc::new(compare), node.settings.record_interval);

    let weak_node = Arc::downgrade(node);
    let replay = move |rollout: Arc<Rollout>, jobs| {
        let node = weak_node.upgrade().ok_or(ReplayProblem::Failed);
        async move { replay_in_time(&*node?, &rollout, jobs).await }.boxed()
    };
    running.rollouts.replay_jobs(Arc::new(replay), node.settings.record_interval);
}

async fn replay_in_time(
    node: &Node,
    rollout: &Rollout,
    jobs: Vec<String>,
) -> Result<ReplayCounts, ReplayProblem> {
    let replayed = tokio::time::timeout(TIMEOUT_MAX, Box::pin(replay(node, rollout, jobs))).await;
    replayed.ok().flatten().unwrap_or_else(|| {
        tracing::warn!(rollout = %rollout.name, "the rows of jobs were not replayed within {TIMEOUT_MAX:?}");
        Err(ReplayProblem::Failed)
    })
}

/// Runs the rollout's candidate on the logged rows of the `jobs`. Returns `None` if this node is stopping, or a
/// version no longer exists.
async fn replay(
    node: &Node,
    rollout: &Rollout,
    jobs: Vec<String>,
) -> Option<Result<ReplayCounts, ReplayProblem>> {
    let running = node.running().ok()?;
    let state = running.consensus.applied().state;
    let model = state.models.get(rollout.spec.model.as_str())?;
    let stable = model.versions.get(&rollout.stable())?;
    let candidate = model.versions.get(rollout.spec.candidate()?)?;

    let versions = comparison_request(node, &state, &model.name, [stable, candidate]).await;
    let mut shadows = rollout.spec.stages().into_iter().filter_map(|stage| stage.shadow);
    let request = ReplayRequest {
        model: model.name.to_string(),
        jobs,
        versions: ComparisonRequest { replay_rows_max: sample_rows(rollout), ..versions },
        agreement: shadows.find(|shadow| shadow.when.is_empty()).map(|shadow| freeze(&shadow.comparison)),
        classes: freeze(&stable.classes.as_deref().unwrap_or_default().to_vec()),
        nan_is_missing: starling_engine::remote::contract::Contract::from_version(stable)
            .is_some_and(|it| it.is_for_json()),
    };
    Some(running.inference_log.replay(request).await)
}
