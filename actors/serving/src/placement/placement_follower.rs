//! Loads and unloads versions until this node has those that are placed on it, and announces what it has.
//! [`placement_plan`] makes the decisions, and this module carries them out.
//!
//! [`placement_plan`]: super::placement_plan

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use starling_domain::NodeId;
use starling_domain::models::VersionSettings;
use starling_raft::artefacts::{ArtefactError, ArtefactStore};
use starling_raft::consensus::Consensus;
use starling_raft::peers::Peers;
use tokio::sync::Semaphore;
use tokio::task::{Id as TaskId, JoinError, JoinSet};
use tokio::time::Instant;

use super::placement_plan::{LoadOrder, LocalPhase, PlacementInput, PlacementPlan, plan};
use super::readiness::ReadinessBoard;
use super::readiness_view::{LoadFailure, NodeReadiness};
use crate::backoff::Backoff;
use crate::engine::bundle;
use crate::engine::giving_way::beside_requests;
use crate::routing::routing_table::VersionId;
use crate::versions::crashes::CrashHistory;
use crate::versions::local_versions::LocalVersions;
use crate::{InferError, InferenceConfig, LoadedVersion, VersionHost, VersionKey};

/// Most versions that are fetched and loaded at the same time.
const LOADS_AT_ONCE: usize = 2;
/// Time for which a version that other nodes serve is kept, because peers that do not know about them yet may
/// still send requests for it.
const RELEASE_GRACE: Duration = Duration::from_secs(3);
/// Time between taking a version out of service and unloading it. Requests that were given to the version
/// just before enter its queue within this time.
const QUIESCE: Duration = Duration::from_millis(250);
/// Longest time that an unload is waited for.
const UNLOAD_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of refusals after which the runtime is believed. It may also refuse a model because memory is
/// short.
const REFUSALS_BELIEVED: u32 = 3;
/// Time between two checks for versions whose instances could not be kept running.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
const RETRY_WAIT_MIN: Duration = Duration::from_secs(1);
const RETRY_WAIT_MAX: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub struct PlacementFollower {
    /// Only the placement on this node is followed.
    pub this_node: NodeId,
    /// Supplies the state with the placement.
    pub consensus: Consensus,
    /// Supplies the set of live nodes.
    pub peers: Peers,
    /// Holds the files of the versions.
    pub artefacts: ArtefactStore,
    /// Loads the versions.
    pub host: VersionHost,
    /// Is told which versions take requests.
    pub local: Arc<LocalVersions>,
    /// Is told which versions are loaded, and which have failed.
    pub board: Arc<ReadinessBoard>,
    /// Knows which versions must not be loaded again at once.
    pub crashes: Arc<CrashHistory>,
    /// Supplies defaults and limits.
    pub config: InferenceConfig,
}

enum Phase {
    Loading,
    Loaded { max_batch: u32, batching_notice: Option<String>, release_at: Option<Instant> },
    Unloading,
    Failed { failure: LoadFailure, retry_at: Instant },
}

struct Entry {
    key: VersionKey,
    phase: Phase,
    backoff: Backoff,
    refusals: u32,
}

enum Done {
    Load(Result<Arc<LoadedVersion>, LoadFailure>),
    Unload,
}

/// State of all versions and of their running tasks.
struct Work {
    loads: Arc<Semaphore>,
    entries: BTreeMap<VersionId, Entry>,
    tasks: JoinSet<Done>,
    task_versions: HashMap<TaskId, VersionId>,
}

impl Work {
    fn new() -> Self {
        Self {
            loads: Arc::new(Semaphore::new(LOADS_AT_ONCE)),
            entries: BTreeMap::new(),
            tasks: JoinSet::new(),
            task_versions: HashMap::new(),
        }
    }

    fn spawn(&mut self, id: VersionId, task: impl Future<Output = Done> + Send + 'static) {
        let handle = self.tasks.spawn(task);
        self.task_versions.insert(handle.id(), id);
    }

    fn phases(&self, now: Instant) -> BTreeMap<VersionId, (VersionKey, LocalPhase)> {
        let phase_of = |entry: &Entry| match &entry.phase {
            Phase::Loading => LocalPhase::Loading,
            Phase::Loaded { .. } => LocalPhase::Loaded,
            Phase::Unloading => LocalPhase::Unloading,
            Phase::Failed { retry_at, .. } => LocalPhase::Failed { retry_due: *retry_at <= now },
        };
        self.entries.iter().map(|(id, entry)| (*id, (entry.key.clone(), phase_of(entry)))).collect()
    }

    /// A loaded version that does not work is reported to other nodes as failed.
    fn readiness(&self, local: &LocalVersions) -> NodeReadiness {
        let mut readiness = NodeReadiness::default();
        for (id, entry) in &self.entries {
            match &entry.phase {
                Phase::Loaded { max_batch, batching_notice, .. } => {
                    match local.get(*id).and_then(|version| version.ailment()) {
                        None => {
                            readiness.loaded.insert(*id, *max_batch);
                            readiness
                                .batching_notices
                                .extend(batching_notice.clone().map(|notice| (*id, notice)));
                        }
                        Some(reason) => {
                            readiness.failed.insert(*id, LoadFailure { reason, refused: false });
                        }
                    }
                }
                Phase::Failed { failure, .. } => {
                    readiness.failed.insert(*id, failure.clone());
                }
                Phase::Loading => {
                    readiness.loading.insert(*id);
                }
                Phase::Unloading => {}
            }
        }
        readiness
    }

    /// Time of the next task that does not depend on an event.
    fn next_due(&self, now: Instant) -> Option<Instant> {
        let due = self.entries.values().filter_map(|entry| match &entry.phase {
            Phase::Loaded { release_at, .. } => *release_at,
            Phase::Failed { retry_at, .. } => Some(*retry_at),
            Phase::Loading | Phase::Unloading => None,
        });
        due.filter(|at| *at > now).min()
    }
}

impl PlacementFollower {
    /// Follows the placement, and never returns. Dropping the future abandons loads, but keeps loaded
    /// versions.
    pub async fn run(self) {
        let mut applied = self.consensus.watch_applied();
        let mut live = self.peers.live();
        let mut view = self.board.watch_view();
        let mut health = self.local.watch_health();
        let mut work = Work::new();
        loop {
            let now = Instant::now();
            self.notice_broken(&mut work, now);
            let state = Arc::clone(&applied.borrow_and_update().state);
            let alive: BTreeSet<NodeId> = live.borrow_and_update().keys().copied().collect();
            let known = Arc::clone(&view.borrow_and_update());
            let plan = plan(&PlacementInput {
                this_node: self.this_node,
                state: &state,
                live: &alive,
                local: &work.phases(now),
                view: &known,
            });
            self.carry_out(&mut work, plan, now);
            self.board.announce(work.readiness(&self.local));
            let next_due = work.next_due(now).unwrap_or(now + LOOK_AGAIN).min(now + LOOK_AGAIN);
            tokio::select! {
                changed = applied.changed() => if changed.is_err() { return },
                changed = live.changed() => if changed.is_err() { return },
                changed = view.changed() => if changed.is_err() { return },
                changed = health.changed() => if changed.is_err() { return },
                Some(finished) = work.tasks.join_next_with_id() => self.note(&mut work, finished),
                () = tokio::time::sleep_until(next_due) => {}
            }
        }
    }

    fn carry_out(&self, work: &mut Work, plan: PlacementPlan, now: Instant) {
        for id in &plan.forget {
            work.entries.remove(id);
        }
        for order in plan.load {
            self.begin_load(work, order);
        }
        for id in plan.withdraw {
            self.begin_unload(work, id);
        }
        let mut due = Vec::new();
        for (id, entry) in &mut work.entries {
            let Phase::Loaded { release_at, .. } = &mut entry.phase else { continue };
            if !plan.release.contains(id) {
                *release_at = None;
                continue;
            }
            if *release_at.get_or_insert(now + RELEASE_GRACE) <= now {
                due.push(*id);
            }
        }
        for id in due {
            self.begin_unload(work, id);
        }
    }

    /// A version that cannot be kept running does not answer any more. It is loaded again, with a growing
    /// delay.
    fn notice_broken(&self, work: &mut Work, now: Instant) {
        for (id, entry) in &mut work.entries {
            if !matches!(entry.phase, Phase::Loaded { .. }) {
                continue;
            }
            let Some(reason) = self.local.get(*id).and_then(|version| version.failure()) else { continue };
            tracing::error!(model = %entry.key.model, ordinal = %entry.key.ordinal, %reason, "version broke down");
            self.local.remove(*id);
            let retry_at = now + entry.backoff.next_wait();
            entry.phase = Phase::Failed { failure: LoadFailure { reason, refused: false }, retry_at };
        }
    }

    fn begin_load(&self, work: &mut Work, order: LoadOrder) {
        let (backoff, refusals) = match work.entries.remove(&order.id) {
            Some(failed) => (failed.backoff, failed.refusals),
            None => (Backoff::new(RETRY_WAIT_MIN, RETRY_WAIT_MAX), 0),
        };
        if let Some(rest) = self.crashes.rest(&order.key, std::time::Instant::now()) {
            tracing::warn!(model = %order.key.model, version = %order.version.label, reason = rest.reason, "version is not loaded");
            let failure = LoadFailure { reason: rest.reason.clone(), refused: false };
            let phase = Phase::Failed { failure, retry_at: rest.until.into() };
            work.entries.insert(order.id, Entry { key: order.key, phase, backoff, refusals });
            return;
        }
        tracing::info!(model = %order.key.model, version = %order.version.label, "loading version");
        let entry = Entry { key: order.key.clone(), phase: Phase::Loading, backoff, refusals };
        work.entries.insert(order.id, entry);
        let artefacts = self.artefacts.clone();
        let host = self.host.clone();
        let timeout = self.config.load_timeout;
        let settings = with_node_defaults(order.version.settings, &self.config);
        let loads = Arc::clone(&work.loads);
        work.spawn(order.id, async move {
            let _permit = loads.acquire_owned().await;
            Done::Load(load(artefacts, host, order, settings, timeout).await)
        });
    }

    fn begin_unload(&self, work: &mut Work, id: VersionId) {
        let Some(entry) = work.entries.get_mut(&id) else { return };
        entry.phase = Phase::Unloading;
        tracing::info!(model = %entry.key.model, ordinal = %entry.key.ordinal, "unloading version");
        self.local.remove(id);
        let host = self.host.clone();
        let key = entry.key.clone();
        work.spawn(id, async move {
            tokio::time::sleep(QUIESCE).await;
            if tokio::time::timeout(UNLOAD_TIMEOUT, host.unload(&key)).await.is_err() {
                tracing::warn!(model = %key.model, ordinal = %key.ordinal, "version is still busy; its memory is freed later");
            }
            Done::Unload
        });
    }

    fn note(&self, work: &mut Work, finished: Result<(TaskId, Done), JoinError>) {
        let (task_id, done) = match finished {
            Ok(finished) => finished,
            Err(panicked) => {
                let failure = LoadFailure { reason: format!("loading panicked: {panicked}"), refused: false };
                (panicked.id(), Done::Load(Err(failure)))
            }
        };
        let Some(id) = work.task_versions.remove(&task_id) else { return };
        let Some(entry) = work.entries.get_mut(&id) else { return };
        match done {
            Done::Load(Ok(version)) => {
                tracing::info!(model = %entry.key.model, ordinal = %entry.key.ordinal, "version is loaded");
                self.local.insert(id, &version);
                let max_batch = u32::try_from(version.max_batch()).unwrap_or(u32::MAX);
                let batching_notice = version.batching_notice().map(str::to_owned);
                entry.phase = Phase::Loaded { max_batch, batching_notice, release_at: None };
                entry.refusals = 0;
            }
            Done::Load(Err(mut failure)) => {
                entry.refusals += u32::from(failure.refused);
                failure.refused &= entry.refusals >= REFUSALS_BELIEVED;
                let wait = entry.backoff.next_wait();
                tracing::warn!(
                    model = %entry.key.model, ordinal = %entry.key.ordinal, reason = %failure.reason,
                    retry_in = ?wait, "version could not be loaded"
                );
                entry.phase = Phase::Failed { failure, retry_at: Instant::now() + wait };
            }
            Done::Unload => {
                work.entries.remove(&id);
            }
        }
    }
}

async fn load(
    artefacts: ArtefactStore,
    host: VersionHost,
    order: LoadOrder,
    settings: VersionSettings,
    timeout: Duration,
) -> Result<Arc<LoadedVersion>, LoadFailure> {
    let version = &order.version;
    let again = |reason: String| LoadFailure { reason, refused: false };
    let digest = version.digest;
    let file = sound_file(&artefacts, &order, timeout).await.map_err(again)?;
    let path = tokio::task::spawn_blocking(move || bundle::settle(&artefacts, digest, file))
        .await
        .map_err(|error| again(format!("unpacking panicked: {error}")))?
        .map_err(|error| again(error.to_string()))?;
    let signature = Arc::new(version.signature.clone());
    match tokio::time::timeout(timeout, host.load(order.key, path, signature, settings)).await {
        // A version counts as ready only if an inference through its queue has worked.
        Ok(Ok(loaded)) => match loaded.probe().await {
            Ok(()) => Ok(loaded),
            Err(reason) => {
                loaded.fail(&reason);
                Err(again(format!("it was loaded, but a probe through its queue failed: {reason}")))
            }
        },
        Ok(Err(error)) => {
            let refused = !matches!(error, InferError::Unavailable(_) | InferError::Cancelled);
            Err(LoadFailure { reason: error.to_string(), refused })
        }
        Err(_) => Err(again(format!("it was not loaded within {timeout:?} (config key `load_timeout`)"))),
    }
}

/// Returns the artefact after comparing it with its digest, because a disk may have changed it since it was
/// written.
async fn sound_file(
    artefacts: &ArtefactStore,
    order: &LoadOrder,
    timeout: Duration,
) -> Result<PathBuf, String> {
    let LoadOrder { key, version, .. } = order;
    let ensure = || artefacts.ensure_local(version.digest, version.size_bytes, timeout);
    let file = ensure().await.map_err(|error| error.to_string())?;
    let (store, digest) = (artefacts.clone(), version.digest);
    let checked = beside_requests(move || store.check(digest)).await;
    match checked.map_err(|panic| format!("checking its file panicked: {panic}"))? {
        Ok(()) => Ok(file),
        Err(damaged @ ArtefactError::Damaged { .. }) => {
            tracing::error!(model = %key.model, version = %version.label, %damaged, "the file of a version is fetched anew from a peer");
            ensure().await.map_err(|error| error.to_string())
        }
        Err(error) => Err(error.to_string()),
    }
}

/// Replaces zeroes in a version's settings by the defaults of this node.
fn with_node_defaults(settings: VersionSettings, config: &InferenceConfig) -> VersionSettings {
    let max_run_time_millis = match settings.max_run_time_millis {
        0 => u64::try_from(config.max_run_time.as_millis()).unwrap_or(u64::MAX),
        set => set,
    };
    VersionSettings { max_run_time_millis, ..settings }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::decision_records::RecordLimits;
    use crate::scheduling::load_gate::QueueTime;
    use crate::shadowing::ShadowLimits;

    #[test]
    fn a_version_that_says_nothing_gets_the_defaults_of_the_node() {
        let config = InferenceConfig {
            max_queue: 512,
            max_queue_time: QueueTime::Adaptive,
            max_run_time: Duration::from_secs(30),
            min_epoch_wait_max: Duration::from_secs(5),
            traffic_report_interval: Duration::from_secs(1),
            load_timeout: Duration::from_secs(60),
            data_plane_cores: 0,
            decision_records: RecordLimits::default(),
            health_probe_interval: Duration::from_secs(5),
            max_request_bytes_in_flight: 1 << 30,
            shadow: ShadowLimits::default(),
            spans: None,
        };
        let filled = with_node_defaults(VersionSettings::default(), &config);
        assert_eq!(filled.max_run_time_millis, 30_000);
        let own = VersionSettings { max_queue: 7, max_run_time_millis: 9, ..VersionSettings::default() };
        assert_eq!(with_node_defaults(own, &config), own);
    }
}
