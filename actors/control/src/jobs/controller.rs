//! Looks after all jobs on the leader: finds the nodes that can work, and writes the next steps to the log.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde::Serialize;
use starling_domain::resources::{DetailUpdate, STATUSES_MAX, StatusUpdate};
use starling_domain::{LogIndex, NodeId, Resource, ResourceCommand, ResourceKey, State, VersionRef};
use starling_proto::peer::NodeReport;
use starling_raft::consensus::Consensus;
use starling_raft::flock::Flock;
use starling_raft::health::ClusterHealth;
use tokio::sync::{Notify, watch};

use super::next::{Declared, Now, Worker, is_reached, next, removed_consumers, unreached};
use super::run::{Holder, KnownRun, Part, Stage, runs_of};
use super::{Job, schedule};
use crate::peer_health::problem;
use crate::resources::all_of;
use crate::resources::controller::{Controller, set_statuses};
use crate::resources::document::spec_of;
use starling_serving::node_reports::NodeReports;

/// Older reports are not used. A node loses its parts sooner, when it becomes unhealthy.
const HEARD_WITHIN: Duration = Duration::from_secs(20);
/// A node that uses more of its memory than this gets no new work.
const MEMORY_MAX: f64 = 0.9;
/// A stream is blocked after this many failures. After the first one it begins again at once.
const FAILURES_MIN: u32 = 2;

/// Runs on every node, and decides only while the node leads.
pub struct JobController {
    consensus: Consensus,
    reports: Arc<NodeReports>,
    health: watch::Receiver<ClusterHealth>,
    news: Notify,
}

/// The changes that one round has found.
#[derive(Debug, Default)]
pub struct News {
    details: Vec<DetailUpdate>,
    statuses: Vec<StatusUpdate>,
    /// Jobs that are being deleted and have no work left.
    ended: Vec<(ResourceKey, LogIndex)>,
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
    pub fn new(flock: &Flock, reports: Arc<NodeReports>) -> Self {
        Self {
            consensus: flock.consensus.clone(),
            reports,
            health: flock.peers.health(),
            news: Notify::new(),
        }
    }
}

impl Controller for JobController {
    type Facts = News;
    const INTERVAL: Duration = Duration::from_secs(1);

    async fn find_out(&self, state: &Arc<State>) -> News {
        let now = Now { wall: Timestamp::now(), log_micros: self.consensus.log_time_now().as_micros() };
        let health = self.health.borrow().clone();
        let workers = workers(state, &self.reports.latest(HEARD_WITHIN), &health);
        let state = Arc::clone(state);
        // Looking after many jobs takes a while, and Raft must not wait.
        tokio::task::spawn_blocking(move || look(&state, &workers, now)).await.unwrap_or_else(|panic| {
            tracing::error!(%panic, "jobs could not be looked after; trying again");
            News::default()
        })
    }

    fn commands(_state: &State, news: News) -> Vec<ResourceCommand> {
        let details = news.details.chunks(STATUSES_MAX);
        let details = details.map(|details| ResourceCommand::SetDetails { details: details.to_vec() });
        let ended = news.ended.into_iter();
        let ended = ended.map(|(key, uid)| ResourceCommand::Delete { key, uid: Some(uid), at_once: true });
        details.chain(set_statuses(&news.statuses)).chain(ended).collect()
    }

    fn news(&self) -> &Notify {
        &self.news
    }
}

/// Returns the healthy members that have reported and may use at least one place.
fn workers(state: &State, reports: &[NodeReport], health: &ClusterHealth) -> Vec<Worker> {
    let worker = |report: &NodeReport| {
        let member = state.members.get(NodeId::new(report.node_id))?;
        if problem(health, member.node_id).is_some() {
            return None;
        }
        let is_stopping = health.stopping.contains(&member.node_id);
        let is_draining = member.draining || is_stopping;
        let places = report.work.as_ref()?.places.clone();
        let memory = report.machine.as_ref().and_then(|machine| machine.memory);
        let is_full = is_draining || memory.is_some_and(|memory| memory > MEMORY_MAX);
        let holder = Holder { node: report.node_id, boot: report.boot };
        (!places.is_empty()).then_some(Worker { holder, places, is_full, is_draining, is_stopping })
    };
    reports.iter().filter_map(worker).collect()
}

fn look(state: &State, workers: &[Worker], now: Now) -> News {
    let declared: Vec<Declared> = all_of::<Job>(state)
        .map(|resource| {
            let job = spec_of::<Job>(resource);
            let version = job.as_ref().map_or_else(|| Err(String::new()), |job| version_of(state, job));
            Declared { resource: Arc::clone(resource), job, version }
        })
        .collect();
    let statuses = declared.iter().filter_map(|one| status(one, workers, now));
    let is_over = |one: &&Declared| {
        one.resource.is_going && runs_of(&one.resource).iter().all(|run| run.run.state.is_over())
    };
    let ended = declared.iter().filter(is_over).map(|one| (one.resource.key.clone(), one.resource.uid));
    let mut details = next(&declared, workers, now);
    let is_member = |node| state.members.get(NodeId::new(node)).is_some();
    details.extend(declared.iter().flat_map(|one| removed_consumers(one, is_member)));
    News { details, statuses: statuses.collect(), ended: ended.collect() }
}

/// Label and digest of the version that a run would use now.
fn version_of(state: &State, job: &Job) -> Result<(String, String), String> {
    let model = state.models.get(&job.model).ok_or_else(|| format!("there is no model '{}'", job.model))?;
    let version = match &job.version {
        Some(version) => {
            version.parse::<VersionRef>().ok().and_then(|wanted| model.version(&wanted)).cloned()
        }
        None => state.favoured_version(model),
    };
    let version = version.ok_or_else(|| {
        format!("model '{}' has no version {}", job.model, job.version.as_deref().unwrap_or_default())
    })?;
    Ok((version.label.to_string(), version.digest.to_string()))
}

fn status(declared: &Declared, workers: &[Worker], now: Now) -> Option<StatusUpdate> {
    let (resource, job) = (&declared.resource, declared.job.as_ref()?);
    let runs = runs_of(resource);
    let going = runs.iter().find(|run| !run.run.state.is_over());
    let next = job.schedule.is_some().then(|| schedule::due(job, now.wall, now.wall).next);
    let (state, since, reason) = match (going, runs.last()) {
        (Some(run), _) if !is_reached(workers, job) => {
            ("waiting", run.run.at.clone(), out_of_reach(workers, job))
        }
        (Some(run), _) if run.run.began.is_empty() => ("waiting", run.run.at.clone(), String::new()),
        (Some(run), _) => ("running", run.run.began.clone(), String::new()),
        (None, Some(run)) => (run.run.state.name(), run.run.ended.clone(), run.run.why.clone()),
        (None, None) => ("ready", String::new(), String::new()),
    };
    let next = next.flatten().map(|next| next.to_string());
    let status = serde_json::to_string(&JobStatus { state, since, reason, next }).ok()?;
    (resource.status.as_deref() != Some(status.as_str())).then(|| StatusUpdate {
        key: resource.key.clone(),
        uid: resource.uid,
        revision: resource.revision,
        status: status.into(),
    })
}

/// Returns the jobs whose last run has failed, with the reason.
pub fn failed_jobs(state: &State) -> Vec<(String, String)> {
    let failed = |job: &Arc<Resource>| {
        let last = runs_of(job).into_iter().rfind(|run| run.run.state.is_over())?;
        (last.run.state == Stage::Failed).then(|| (format!("job {}", job.key.name), last.run.why))
    };
    all_of::<Job>(state).filter_map(failed).collect()
}

/// Returns the streams that cannot begin, with the reason, based on the reports of all nodes. A process may
/// have begun to work since then.
pub fn blocked_streams(state: &State, reports: &[NodeReport]) -> Vec<(String, String)> {
    // A node that is unhealthy is a finding of its own.
    let workers = workers(state, reports, &ClusterHealth::default());
    let blocked = |resource: &Arc<Resource>| {
        let job = spec_of::<Job>(resource).filter(Job::is_stream)?;
        Some((format!("job {}", resource.key.name), what_blocks(resource, &job, &workers)?))
    };
    all_of::<Job>(state).filter_map(blocked).collect()
}

/// Returns a reason if no node may work for a stream, or if a node has failed more than once.
pub(super) fn what_blocks(stream: &Resource, job: &Job, workers: &[Worker]) -> Option<String> {
    let going = runs_of(stream).into_iter().find(|run| !run.run.state.is_over())?;
    if !is_reached(workers, job) {
        return Some(out_of_reach(workers, job));
    }
    // A node that is not heard from may be working well.
    let is_known = |part: &Part| part.on.is_none_or(|on| workers.iter().any(|worker| worker.holder == on));
    let parts = going.parts.into_values().map(|known| known.part);
    let mut failed = parts.filter(|part| part.tries >= FAILURES_MIN && !part.why.is_empty());
    failed.find(is_known).map(|part| part.why)
}

fn out_of_reach(workers: &[Worker], job: &Job) -> String {
    let which = unreached(workers, job);
    format!(
        "no node that is there may use {which}; the keys `job_places` and `databases` of nodes say what they may"
    )
}

/// Returns the jobs with a run that should be over, because it takes too long or because the next one is due.
pub fn late_jobs(state: &State, now: Timestamp) -> Vec<(String, String)> {
    let late = |resource: &Arc<Resource>| {
        let job = spec_of::<Job>(resource)?;
        let runs = runs_of(resource);
        let run = runs.iter().find(|run| !run.run.state.is_over())?;
        Some((format!("job {}", resource.key.name), lateness(&job, run, now)?))
    };
    all_of::<Job>(state).filter_map(late).collect()
}

/// Returns the time by which the present run of a job should be over, if there is one.
pub fn due_end(resource: &Resource) -> Option<Timestamp> {
    let job = spec_of::<Job>(resource)?;
    let run = runs_of(resource).into_iter().find(|run| !run.run.state.is_over())?;
    let at: Timestamp = run.run.at.parse().ok()?;
    match job.finish_within {
        Some(within) => at.checked_add(within.0).ok(),
        None => schedule::due(&job, at, at).next,
    }
}

fn lateness(job: &Job, known: &KnownRun, now: Timestamp) -> Option<String> {
    let at: Timestamp = known.run.at.parse().ok()?;
    let stage = known.run.state.name();
    match job.finish_within {
        Some(within) => {
            let is_late = now.duration_since(at).unsigned_abs() > within.0;
            is_late.then(|| format!("the run of {at} is still {stage}; it may take {within}"))
        }
        None => {
            let next = schedule::due(job, at, at).next?;
            (now > next).then(|| format!("the run of {at} is still {stage}, and the next one is due"))
        }
    }
}
