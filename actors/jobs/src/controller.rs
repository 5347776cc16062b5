//! Reconciles all jobs on the leader: finds the nodes that can work, and writes the next steps to the Raft log.
//!
//! Runs and their partitions are stored as details of the job's resource.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use parking_lot::Mutex;
use serde::Serialize;
use starling_domain::resources::StatusUpdate;
use starling_domain::{NodeId, ResourceCommand, State, VersionRef};
use starling_proto::peer::NodeReport;
use starling_raft::cluster_node::ClusterNode;
use starling_raft::consensus::Consensus;
use starling_raft::health::ClusterHealth;
use starling_resources::all_of;
use starling_resources::controller::{Controller, finalize, set_details, set_statuses, status_update};
use starling_resources::document::spec_of;
use starling_resources::peer_health::problem;
use starling_serving::node_reports::NodeReports;
use tokio::sync::watch;

use super::lost_work::Members;
use super::run::{Assignee, active_run};
use super::scheduler::{
    ParsedJob, SchedulerTime, WorkerNode, access_problem, capacity_problem, next_steps, removed_consumers,
};
use super::{Job, cron, start};

/// Older node reports are ignored. An unhealthy node loses its partitions sooner than this.
const REPORT_AGE_MAX: Duration = Duration::from_secs(20);
/// A node that uses more of its memory than this gets no new work.
const MEMORY_MAX: f64 = 0.9;

/// Runs on every node, and decides only while the node leads.
pub struct JobController {
    consensus: Consensus,
    reports: Arc<NodeReports>,
    health: watch::Receiver<ClusterHealth>,
    /// When each node was last seen stopping or unreachable, if it has not reported since.
    absent_at: Mutex<BTreeMap<NodeId, Instant>>,
}

/// Status of a job, as `starling get jobs` shows it.
#[derive(Debug, Serialize)]
struct JobStatus {
    state: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    since: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    reason: String,
    /// Time of the next scheduled run.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

impl JobController {
    pub fn new(cluster: &ClusterNode, reports: Arc<NodeReports>) -> Self {
        Self {
            consensus: cluster.consensus.clone(),
            reports,
            health: cluster.peers.health(),
            absent_at: Mutex::default(),
        }
    }

    /// A restarted node is healthy before it reports. Its earlier report is left out, because work that went to the old
    /// boot would lose a try.
    fn current_reports(&self, health: &ClusterHealth) -> Vec<NodeReport> {
        let mut absent_at = self.absent_at.lock();
        absent_at.retain(|node, at| {
            let age = at.elapsed();
            age <= REPORT_AGE_MAX
                && self.reports.latest(age).iter().all(|report| report.node_id != node.get())
        });
        let unreachable = health.problems.iter().filter(|(_, problem)| problem.is_network_problem());
        let absent = unreachable.map(|(node, _)| node).chain(&health.stopping);
        absent_at.extend(absent.map(|node| (*node, Instant::now())));

        let mut reports = self.reports.latest(REPORT_AGE_MAX);
        reports.retain(|report| {
            let node = NodeId::new(report.node_id);
            health.stopping.contains(&node) || !absent_at.contains_key(&node)
        });
        reports
    }
}

impl Controller for JobController {
    const INTERVAL: Duration = Duration::from_secs(1);

    async fn reconcile(&self, state: &Arc<State>) -> Vec<ResourceCommand> {
        let now =
            SchedulerTime { wall: Timestamp::now(), log_micros: self.consensus.log_time_now().as_micros() };
        let health = self.health.borrow().clone();
        let reports = self.current_reports(&health);
        let workers = worker_nodes(state, &reports, &health);
        let nodes = state.members.iter().map(|member| member.node_id);
        let all_reported = knows_locations(nodes.filter(|node| problem(&health, *node).is_none()), &reports);
        let members = Members::new(state, &reports, health);
        let state = Arc::clone(state);
        // Reconciling many jobs takes a while, and must not block the async threads that also run Raft.
        tokio::task::spawn_blocking(move || decide(&state, &workers, &members, all_reported, now))
            .await
            .unwrap_or_else(|panic| {
                tracing::error!(%panic, "jobs could not be reconciled; trying again");
                Vec::new()
            })
    }
}

/// Returns the healthy members that have reported and may use at least one storage location.
pub(super) fn worker_nodes(state: &State, reports: &[NodeReport], health: &ClusterHealth) -> Vec<WorkerNode> {
    let worker = |report: &NodeReport| {
        let member = state.members.get(NodeId::new(report.node_id))?;
        if problem(health, member.node_id).is_some() {
            return None;
        }
        let is_stopping = health.stopping.contains(&member.node_id);
        let is_draining = member.draining || is_stopping;
        let locations = report.work.as_ref()?.places.clone();
        let memory = report.machine.as_ref().and_then(|machine| machine.memory);
        let is_full = is_draining || memory.is_some_and(|memory| memory > MEMORY_MAX);
        let assignee = Assignee { node: report.node_id, boot: report.boot };
        (!locations.is_empty()).then_some(WorkerNode {
            assignee,
            locations,
            is_full,
            is_draining,
            is_stopping,
        })
    };
    reports.iter().filter_map(worker).collect()
}

/// Whether each of these nodes has reported the storage locations that it may use. A new leader has no reports yet.
pub(super) fn knows_locations(mut nodes: impl Iterator<Item = NodeId>, reports: &[NodeReport]) -> bool {
    nodes.all(|node| reports.iter().any(|report| report.node_id == node.get() && report.work.is_some()))
}

/// Returns the commands that advance all jobs. `all_reported` is the result of [`knows_locations`].
fn decide(
    state: &State,
    workers: &[WorkerNode],
    members: &Members,
    all_reported: bool,
    now: SchedulerTime,
) -> Vec<ResourceCommand> {
    let parse = |resource| {
        let job = spec_of::<Job>(Arc::as_ref(resource));
        // A job whose spec cannot be parsed has no version, and gets no message about it.
        let version = job.as_ref().map_or_else(|| Err(String::new()), |job| version_of(state, job));
        ParsedJob::new(resource, job, version)
    };
    let jobs: Vec<ParsedJob> = all_of::<Job>(state).map(parse).collect();
    let mut details = next_steps(&jobs, workers, members, now);
    let is_member = |node| state.members.get(NodeId::new(node)).is_some();
    details.extend(jobs.iter().flat_map(|job| removed_consumers(job, is_member)));
    // Updates that start a run may need a command of their own. Those are moved out of `details`.
    let starts = jobs.iter().filter_map(|job| start::take_from(&mut details, &job.resource));
    let starts = Vec::from_iter(starts);
    let statuses: Vec<_> = jobs.iter().filter_map(|job| status(job, workers, all_reported, now)).collect();
    let ready_to_delete =
        jobs.iter().filter(|job| job.resource.is_terminating && active_run(&job.runs).is_none());
    set_details(&details)
        .chain(starts)
        .chain(set_statuses(&statuses))
        .chain(ready_to_delete.map(|job| finalize(&job.resource)))
        .collect()
}

/// Label and digest of the version that a run would use now.
fn version_of(state: &State, job: &Job) -> Result<(String, String), String> {
    let model = state.models.get(&job.model).ok_or_else(|| format!("there is no model '{}'", job.model))?;
    let version = match &job.version {
        Some(version) => {
            version.parse::<VersionRef>().ok().and_then(|wanted| model.version(&wanted)).cloned()
        }
        None => state.stable_version(model),
    };
    let version = version.ok_or_else(|| {
        format!("model '{}' has no version {}", job.model, job.version.as_deref().unwrap_or_default())
    })?;
    Ok((version.label.to_string(), version.digest.to_string()))
}

fn status(
    parsed: &ParsedJob,
    workers: &[WorkerNode],
    all_reported: bool,
    now: SchedulerTime,
) -> Option<StatusUpdate> {
    let resource = &parsed.resource;
    let job = parsed.job.as_ref()?;
    let next = job.schedule.is_some().then(|| cron::due(job, now.wall, now.wall).next);
    // The reason of an earlier model's run may name the paths of another team.
    let last_run = parsed.runs.last().filter(|last| last.run.is_for_model(&job.model));
    let (state, since, reason) = match (active_run(&parsed.runs), last_run) {
        (Some(run), _) => {
            // Until all nodes have reported, it is unknown whether any of them may access the job's data.
            let problem = if all_reported { access_problem(workers, job) } else { None };
            let has_started = !run.run.started.is_empty();
            if has_started && problem.is_none() {
                ("running", run.run.started.clone(), String::new())
            } else {
                let problem = problem.or_else(|| capacity_problem(workers, job));
                ("waiting", run.run.due_since().to_owned(), problem.unwrap_or_default())
            }
        }
        (None, Some(run)) => (run.run.state.name(), run.run.ended.clone(), run.run.reason.clone()),
        (None, None) => ("ready", String::new(), String::new()),
    };
    let next = next.flatten().map(|next| next.to_string());
    status_update(resource, serde_json::to_string(&JobStatus { state, since, reason, next }).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_locations_of_a_node_that_is_still_starting_are_unknown() {
        let started = NodeReport { node_id: 1, work: Some(Default::default()), ..NodeReport::default() };
        let reports = [started, NodeReport { node_id: 2, ..NodeReport::default() }];
        let knows = |nodes: &[u64]| knows_locations(nodes.iter().copied().map(NodeId::new), &reports);
        assert_eq!([knows(&[1]), knows(&[1, 2]), knows(&[1, 3])], [true, false, false]);
    }
}
