//! Does the work that the log assigns to this node, with one actor for each piece of work. Ends work that is
//! no longer assigned to the node.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use ractor::{Actor, ActorRef, ActorStatus};
use starling_domain::resources::DetailUpdate;
use starling_domain::{
    Command, LogIndex, Principal, RequestId, Resource, ResourceCommand, ResourceKey, State,
};
use starling_proto::peer::NodeReport;
use starling_proto::peer::node_report::Work as WireWork;
use starling_proto::peer::node_report::work::Progress;
use starling_raft::artefacts::ArtefactStore;
use starling_raft::consensus::{Consensus, ProposeError};
use starling_raft::flock::Flock;
use uuid::Uuid;

use super::Job;
use super::actor::{Message, WorkActor};
use super::run::{Holder, KnownPart, KnownRun, Stage, part_name, run_name, runs_of};
use crate::resources::all_of;
use crate::test_speedup::shortened;
use starling_serving::PythonSettings;
use starling_serving::node_reports::NodeReports;

/// Pause before an actor is replaced that has ended without reporting a result.
const RESTART_AFTER: Duration = Duration::from_secs(10);
const LOOK_AGAIN: Duration = Duration::from_secs(5);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
const PROPOSE_AGAIN: Duration = Duration::from_secs(1);

/// The node's settings for jobs.
#[derive(Debug, Clone, Default)]
pub struct RunnerConfig {
    /// Folders, buckets and other places that jobs may use on this node. If there are none, the node takes no
    /// work.
    pub places: Vec<String>,
    /// Files with the connection settings of databases, by the name of the database.
    pub databases: BTreeMap<String, PathBuf>,
    /// File with settings for Kafka's client, if it needs more than the addresses of the brokers.
    pub kafka_properties: Option<PathBuf>,
    /// This node's own address for requests.
    pub server: String,
    /// File with the secret for requests to `server`, if the server requires one.
    pub secret_file: Option<PathBuf>,
    /// Devices on which models may run, the best first.
    pub devices: Vec<String>,
    pub cuda_tf32: bool,
    /// Shared libraries that are loaded before all others, which may need them.
    pub preload_libraries: Vec<String>,
    pub custom_op_libraries: Vec<String>,
    /// For models of Python; `None` if this node runs none.
    pub python: Option<PythonSettings>,
    /// Longest time for fetching a version.
    pub load_timeout: Duration,
}

/// Does the jobs' work of one node.
pub struct JobRunner {
    pub(super) consensus: Consensus,
    pub(super) artefacts: ArtefactStore,
    pub(super) config: RunnerConfig,
    pub(super) progress: Mutex<BTreeMap<(u64, String), Progress>>,
}

/// One piece of work that the log assigns to this node.
#[derive(Debug, Clone)]
pub(super) struct Assigned {
    pub job: Arc<Resource>,
    pub run: KnownRun,
    /// The part to score; `None` for work on the whole run, such as planning it.
    pub part: Option<(u32, KnownPart)>,
}

/// Identifies an assignment. If the same work is assigned again, that is another assignment.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Identity {
    key: ResourceKey,
    about: String,
    asked: LogIndex,
}

impl Assigned {
    /// Name of the detail that describes the work.
    pub(super) fn about(&self) -> String {
        match &self.part {
            Some((number, _)) => part_name(&self.run.id, *number),
            None => run_name(&self.run.id),
        }
    }

    /// Index of the log entry that assigned the work.
    pub(super) fn asked(&self) -> LogIndex {
        self.part.as_ref().map_or(self.run.index, |(_, part)| part.index)
    }
}

/// Returns all work that is assigned to this node since its last start.
pub(super) fn assigned(state: &State, me: Holder) -> Vec<Assigned> {
    let mut assigned = Vec::new();
    // Parsing the details of all jobs would take a while, so their texts are searched first.
    let mine = serde_json::to_string(&me).unwrap_or_default();
    let is_mine = |job: &Resource| job.details.values().any(|detail| detail.text.contains(&mine));
    for job in all_of::<Job>(state).filter(|job| !job.is_going && is_mine(job)) {
        for run in runs_of(job) {
            let one = |part| Assigned { job: Arc::clone(job), run: run.clone(), part };
            match run.run.state {
                Stage::Planning | Stage::Committing if run.run.on == Some(me) => assigned.push(one(None)),
                Stage::Scoring => {
                    let mine = run.parts.iter().filter(|(_, known)| known.part.on == Some(me));
                    assigned.extend(mine.map(|(number, known)| one(Some((*number, known.clone())))));
                }
                _ => {}
            }
        }
    }
    assigned
}

impl JobRunner {
    pub fn new(flock: &Flock, reports: &NodeReports, config: RunnerConfig) -> Arc<Self> {
        let (consensus, artefacts) = (flock.consensus.clone(), flock.artefacts.clone());
        let mut config = config;
        config.places.extend(config.databases.keys().map(|name| format!("db://{name}")));
        let runner = Arc::new(Self { consensus, artefacts, config, progress: Mutex::default() });
        let reported = Arc::clone(&runner);
        reports.add_section(move |report| report.work = Some(reported.work()));
        runner
    }

    /// This node, as the log names the holders of work.
    pub(super) fn me(&self) -> Holder {
        Holder { node: self.consensus.node_id().get(), boot: self.consensus.boot().into() }
    }

    /// Returns the section of the node's report that is about jobs.
    fn work(&self) -> WireWork {
        let progress = self.progress.lock().unwrap_or_else(PoisonError::into_inner);
        WireWork { places: self.config.places.clone(), progress: progress.values().cloned().collect() }
    }

    /// Follows the log without end, and starts and ends actors as it says.
    pub async fn run(self: Arc<Self>) {
        if self.config.places.is_empty() {
            return std::future::pending().await;
        }
        let mut applied = self.consensus.watch_applied();
        let mut at_work = AtWork::default();
        loop {
            let state = Arc::clone(&applied.borrow_and_update().state);
            let wanted = assigned(&state, self.me()).into_iter();
            let wanted: HashMap<Identity, Assigned> = wanted.map(|one| (identity(&one), one)).collect();
            at_work.0.retain(|identity, (actor, ended)| {
                let is_stopped = actor.get_status() == ActorStatus::Stopped;
                let since = is_stopped.then(|| *ended.get_or_insert_with(Instant::now));
                let is_lost = since.is_some_and(|since| since.elapsed() > shortened(RESTART_AFTER));
                let goes_on = wanted.contains_key(identity) && !is_lost;
                if !goes_on {
                    actor.kill();
                }
                goes_on
            });
            for (identity, one) in wanted {
                if at_work.0.contains_key(&identity) {
                    continue;
                }
                tracing::info!(job = %one.job.key.name, work = identity.about, "working for a job");
                match Actor::spawn(None, WorkActor, (Arc::clone(&self), one)).await {
                    Ok((actor, _)) => drop(at_work.0.insert(identity, (actor, None))),
                    Err(error) => tracing::error!(%error, "an actor could not be started; trying again"),
                }
            }
            self.forget_progress(&at_work);
            let another = |applied: &starling_raft::consensus::AppliedState| {
                !applied.state.resources.is_same(&state.resources)
            };
            tokio::select! {
                changed = applied.wait_for(another) => if changed.is_err() { return },
                () = tokio::time::sleep(shortened(LOOK_AGAIN)) => {}
            }
        }
    }

    /// `stream` is the progress of a stream, as JSON; empty for other jobs.
    pub(super) fn note_progress(&self, one: &Assigned, rows: u64, bad_rows: u64, stream: String) {
        let (uid, about) = (one.job.uid.get(), one.about());
        let known = Progress { uid, about: about.clone(), rows, bad_rows, stream };
        self.progress.lock().unwrap_or_else(PoisonError::into_inner).insert((uid, about), known);
    }

    fn forget_progress(&self, at_work: &AtWork) {
        let abouts: Vec<&str> = at_work.0.keys().map(|identity| identity.about.as_str()).collect();
        let mut progress = self.progress.lock().unwrap_or_else(PoisonError::into_inner);
        progress.retain(|(_, about), _| abouts.contains(&about.as_str()));
    }

    /// Proposes the details until the log has them. Returns an error if the log refuses them.
    pub(super) async fn say(&self, details: Vec<DetailUpdate>) -> Result<(), String> {
        let principal = Principal::node(self.consensus.node_id());
        let request_id = RequestId::new(Uuid::now_v7());
        let command = Command::Resource(ResourceCommand::SetDetails { details });
        loop {
            let said = self.consensus.propose(&principal, request_id, command.clone(), PROPOSE_TIMEOUT).await;
            match said {
                Ok(_) => return Ok(()),
                Err(ProposeError::Rejected(rejection)) => return Err(rejection.to_string()),
                Err(error) => {
                    tracing::warn!(%error, "what came of a job's work is not recorded yet; trying again")
                }
            }
            tokio::time::sleep(PROPOSE_AGAIN).await;
        }
    }
}

/// Progress of all work that the nodes have reported.
pub fn progress<'a>(reports: impl IntoIterator<Item = &'a NodeReport>) -> impl Iterator<Item = &'a Progress> {
    reports.into_iter().filter_map(|report| report.work.as_ref()).flat_map(|work| &work.progress)
}

fn identity(one: &Assigned) -> Identity {
    Identity { key: one.job.key.clone(), about: one.about(), asked: one.asked() }
}

/// The actor of each assignment, and the time since which it has been stopped, if it has.
#[derive(Default)]
struct AtWork(HashMap<Identity, (ActorRef<Message>, Option<Instant>)>);

/// Kills all actors, so that no process outlives the runner.
impl Drop for AtWork {
    fn drop(&mut self) {
        for (actor, _) in self.0.values() {
            actor.kill();
        }
    }
}
