//! Loads and unloads versions until this node has those that are placed on it, and announces what it has.
//! [`placement_plan`] makes the decisions, and this module carries them out. A model is planned again only when
//! something about it has changed, or when the set of nodes has.
//!
//! A model's idle time is how long its versions stay loaded without requests. A displaced version was evicted or
//! skipped for lack of memory, and is loaded on demand. The report tells peers the state of each version on this node.
//!
//! [`placement_plan`]: super::placement_plan

mod entry;
mod env_changes;
mod making_room;
mod measuring;
mod spare_memory;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use starling_domain::{ModelName, NodeId};
use starling_raft::artifacts::ArtifactStore;
use starling_raft::consensus::Consensus;
use starling_raft::peers::Peers;
use tokio::task::{Id as TaskId, JoinError, JoinSet};
use tokio::time::Instant;

use self::entry::{Demand, Entry, Phase, Recent};
use self::env_changes::Replacement;
use self::making_room::{Admission, demand};
use self::measuring::MemorySampler;
use super::load::{load, prepare, with_node_defaults};
use super::memory_budget::MemoryBudget;
use super::memory_budget::MemoryUse;
use super::memory_pressure::MemoryPressure;
use super::model_changes::ModelChanges;
use super::nodes::{NodeWatch, PlacementNodes};
use super::over_budget::OverBudgetFile;
use super::placement_plan::{LoadOrder, LocalState, PlacementInput, PlacementPlan, Urgency, plan};
use super::rank::Rank;
use super::readiness::ReadinessBoard;
use super::readiness_view::{LoadFailure, NodeReadiness};
use super::timers::{Timers, sleep_until};
use super::usage::VersionUsage;
use crate::explanations::ExplanationRegistry;
use crate::routing::catching_up::CatchUpState;
use crate::routing::idle_time::idle_time;
use crate::routing::routing_table::VersionId;
use crate::versions::crashes::CrashHistory;
use crate::versions::freed_memory;
use crate::versions::host::{LoadedVersion, VersionHost};
use crate::versions::local_versions::LocalVersions;

/// Maximum number of versions that are fetched and loaded at the same time.
const LOADS_AT_ONCE: usize = 2;
/// The limit on concurrent loads for versions that requests are waiting for, so that these do not queue
/// behind two slow loads.
const REQUESTED_LOADS_AT_ONCE: usize = 4;
/// Maximum number of versions with an idle time that are kept only because they were loaded recently. Pushing
/// thousands of models therefore does not fill the memory.
const RECENT_VERSIONS_MAX: usize = 64;
/// Time for which a version that other nodes serve is kept, because peers that do not know about them yet may
/// still send requests for it.
const RELEASE_GRACE: Duration = Duration::from_secs(3);
/// Time between taking a version out of service and unloading it. Requests that were given to the version
/// just before enter its queue within this time.
const QUIESCE: Duration = Duration::from_millis(250);
/// Longest time that an unload is waited for.
const UNLOAD_TIMEOUT: Duration = Duration::from_secs(120);
/// Replicas load a version in successive groups (waves). This is the longest wait for the earlier groups.
const TURN_WAIT_MAX: Duration = Duration::from_secs(30);
/// Longest wait of a starting node for the cluster's health, and for the log while it has a quorum.
const HEALTH_WAIT_MAX: Duration = Duration::from_secs(5);
const CATCH_UP_WAIT_MAX: Duration = Duration::from_secs(60);
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often the runtime must refuse to load a version before the failure counts as permanent. A single refusal may
/// come from a passing lack of memory.
const REFUSALS_UNTIL_PERMANENT: u32 = 3;
/// Time between two checks of a version that does not work, or that requests are waiting for.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct PlacementFollower {
    /// Only the placement on this node is followed.
    pub this_node: NodeId,
    /// Supplies the state with the placement.
    pub consensus: Consensus,
    /// Supplies the health of the nodes.
    pub peers: Peers,
    pub catching_up: Arc<CatchUpState>,
    /// Holds the files of the versions.
    pub artifacts: ArtifactStore,
    /// Loads the versions.
    pub host: VersionHost,
    /// Receives the versions that take requests.
    pub local: Arc<LocalVersions>,
    /// Receives the loaded and the failed versions.
    pub board: Arc<ReadinessBoard>,
    /// Knows which versions get requests.
    pub usage: Arc<VersionUsage>,
    /// Is notified of unloads, because explainers hold their own sessions.
    pub explaining: Arc<ExplanationRegistry>,
    /// Knows which versions must not be loaded again at once.
    pub crashes: Arc<CrashHistory>,
    /// Receives updates on how well the versions fit into the memory budget.
    pub pressure: Arc<MemoryPressure>,
    pub model_memory: MemoryBudget,
    pub over_budget: OverBudgetFile,
    /// Longest time for fetching and loading a version.
    pub load_timeout: Duration,
    /// Default for versions whose settings have no limit.
    pub max_run_time: Duration,
}

/// Position in the queue of loads. The fields are compared in order, and the lowest ticket loads first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Ticket {
    is_unrequested: bool,
    is_without_traffic: bool,
    urgency: Urgency,
    /// The largest files load first, while most memory is free.
    file_bytes: Reverse<u64>,
    /// The order of arrival in the queue.
    number: u64,
}

impl Ticket {
    fn new(order: &LoadOrder, number: u64) -> Self {
        Self {
            is_unrequested: order.urgency != Urgency::Requested,
            is_without_traffic: !matches!(order.memory_priority.rank, Rank::Fixed | Rank::Idle),
            urgency: order.urgency,
            file_bytes: Reverse(order.version.size_bytes),
            number,
        }
    }
}

/// The actual and desired versions of one model name on this node.
#[derive(Default)]
struct ModelWork {
    entries: BTreeMap<VersionId, Entry>,
    in_use: BTreeSet<VersionId>,
    /// End of the wait for this node's turn to load.
    turn_at: Option<Instant>,
}

/// The result of a background task for one version.
enum Done {
    Load(Result<Arc<LoadedVersion>, LoadFailure>),
    /// The files and packages are ready for a version that stays unloaded for lack of memory.
    Prepared,
    Unload,
    /// An eviction in favor of another version.
    Displacement,
    Replacement(Box<Replacement>),
}

/// State of all versions and of their running tasks.
#[derive(Default)]
struct Work {
    models: HashMap<ModelName, ModelWork>,
    /// Models that must be planned again.
    changed: BTreeSet<ModelName>,
    timers: Timers,
    report: NodeReadiness,
    queue: BTreeMap<Ticket, LoadOrder>,
    tickets_given: u64,
    failed_attempts: u64,
    loads_running: usize,
    /// The number of second copies that are loading with a changed `env`.
    replacements_running: usize,
    /// The version that is being loaded beyond the memory budget.
    over_budget_load: Option<VersionId>,
    memory: MemoryUse,
    measuring: MemorySampler,
    /// The memory of the additional instances that busy versions have opened. `memory` does not count it.
    extra_instance_bytes: u64,
    /// Versions whose load has ended since the last round.
    just_loaded: Vec<(ModelName, VersionId)>,
    /// Whether a version has been measured since the budget was last checked.
    has_grown: bool,
    /// Versions that became [`Recent::Since`], the oldest first.
    recent: VecDeque<(ModelName, VersionId)>,
    tasks: JoinSet<Done>,
    task_versions: HashMap<TaskId, (ModelName, VersionId)>,
}

impl Work {
    fn spawn(&mut self, model: ModelName, id: VersionId, task: impl Future<Output = Done> + Send + 'static) {
        let handle = self.tasks.spawn(task);
        self.task_versions.insert(handle.id(), (model, id));
    }

    fn entry(&mut self, model: &ModelName, id: VersionId) -> Option<&mut Entry> {
        self.models.get_mut(model)?.entries.get_mut(&id)
    }

    /// Numbers a failure, so that other nodes can distinguish it from the one before.
    fn attempt(&mut self, failure: LoadFailure) -> LoadFailure {
        self.failed_attempts += 1;
        LoadFailure { attempt: self.failed_attempts, ..failure }
    }

    /// Beyond `RECENT_VERSIONS_MAX`, the oldest versions are no longer kept just for having been loaded recently.
    fn supersede_recent_versions(&mut self) {
        while self.recent.len() > RECENT_VERSIONS_MAX
            && let Some((model, id)) = self.recent.pop_front()
        {
            if let Some(Entry { phase: Phase::Loaded { recent, .. }, .. }) = self.entry(&model, id) {
                *recent = Recent::Superseded;
                self.changed.insert(model);
            }
        }
    }
}

impl PlacementFollower {
    /// Follows the placement, and never returns. Dropping the future abandons loads, but keeps loaded
    /// versions.
    pub async fn run(self) {
        self.wait_for_cluster().await;
        let mut applied = self.consensus.watch_applied();
        let mut health = self.peers.health();
        let mut view = self.board.watch_view();
        let mut version_health = self.local.watch_health();
        let mut changes = ModelChanges::default();
        let mut node_watch = NodeWatch::default();
        let mut work = Work::default();
        let mut known_nodes = PlacementNodes::default();
        work.report.installs_nothing = !self.host.installs_packages;
        work.report.has_strict_budget = self.model_memory.is_strict;

        loop {
            let now = Instant::now();
            let state = Arc::clone(&applied.borrow_and_update().state);
            let current_view = Arc::clone(&view.borrow_and_update());
            let nodes =
                node_watch.nodes(self.this_node, &state, &health.borrow_and_update(), &current_view, now);
            if nodes != known_nodes {
                work.changed.extend(state.models.iter().map(|model| model.name.clone()));
                known_nodes = nodes;
            }

            work.changed.extend(changes.take(&state, &current_view));
            work.changed.extend(work.timers.take_due(now));

            // Versions that have come into use go into this node's report, where the next round's plan sees them.
            for (model, id) in self.usage.take_added() {
                work.models.entry(model.clone()).or_default().in_use.insert(id);
                work.changed.insert(model);
            }

            let input = PlacementInput {
                this_node: self.this_node,
                state: &state,
                nodes: &known_nodes,
                view: &current_view,
            };

            self.refuse_oversized_pushes(&mut work, &input);
            while let Some(model) = work.changed.pop_first() {
                self.replan(&mut work, &input, &model, now);
                work.supersede_recent_versions();
            }

            let has_grown = std::mem::take(&mut work.has_grown);
            if has_grown {
                self.return_to_budget(&mut work, &input);
            }

            // Memory use is recorded only between loads, because a load briefly holds its files in memory too.
            if work.loads_running == 0 {
                self.pressure.note_use(work.memory.total(), self.model_memory.bytes, now);
            }
            self.begin_loads(&mut work, &input);
            work.lend_spare_memory(self.model_memory.bytes, has_grown);

            // The report must show the versions that were evicted, or were left out.
            while let Some(model) = work.changed.pop_first() {
                self.replan(&mut work, &input, &model, now);
            }

            self.board.announce(work.report.clone());

            // After a quick restart, the cluster may still consider this node to be stopping, and place nothing
            // on it.
            if !known_nodes.is_stopping {
                self.board.mark_planned();
            }

            let next_due = work.timers.next().into_iter().chain(node_watch.next_due(now)).min();
            tokio::select! {
                changed = applied.changed() => if changed.is_err() { return },
                changed = health.changed() => if changed.is_err() { return },
                changed = view.changed() => if changed.is_err() { return },
                changed = version_health.changed() => match changed {
                    Ok(()) => work.changed.extend(work.models.keys().cloned()),
                    Err(_) => return,
                },
                Some(finished) = work.tasks.join_next_with_id() => self.finish_task(&mut work, finished),
                sizes = work.measuring.next() => work.note_sizes(sizes),
                () = self.usage.added() => {}
                () = sleep_until(next_due) => {}
            }
        }
    }

    /// A node that planned before it knew the other nodes and the current placement would load every model.
    async fn wait_for_cluster(&self) {
        let started = Instant::now();
        while !self.can_start_planning(started.elapsed()) {
            tokio::time::sleep(STARTUP_POLL_INTERVAL).await;
        }
    }

    fn can_start_planning(&self, waited: Duration) -> bool {
        let status = self.consensus.status();
        if status.voters == [self.this_node] && status.learners.is_empty() {
            return true;
        }
        if !self.catching_up.is_caught_up() {
            return waited >= if status.has_quorum { CATCH_UP_WAIT_MAX } else { HEALTH_WAIT_MAX };
        }
        let health = self.peers.health().borrow().clone();
        // Gossip may have reached all members before the leader confirms their health.
        let state = self.consensus.applied().state;
        let knows_all = state.members.iter().all(|member| health.healthy.contains(&member.node_id));
        health.is_confirmed || knows_all || waited >= HEALTH_WAIT_MAX
    }

    /// Plans one model, carries the plan out, and updates the model's part of the report and its timer.
    fn replan(&self, work: &mut Work, input: &PlacementInput<'_>, name: &ModelName, now: Instant) {
        let mut model = work.models.remove(name).unwrap_or_default();
        let known = input.state.models.get(name.as_str());

        // A version is kept for `idle` after its load, and for `idle_time` after a request. The two differ only for an
        // old version of a model without an idle time, which gets an idle time of its own.
        let idle = Duration::from_millis(known.map_or(0, |model| model.idle_millis));
        let idle_time = |id: VersionId| known.map_or(idle, |model| idle_time(input.state, model, id.ordinal));

        for id in model.entries.keys().chain(&model.in_use) {
            work.report.remove(*id);
        }

        let mut due = Vec::new();
        model.in_use.retain(|id| {
            let until = self.usage.in_use_until(*id, idle_time(*id).max(POLL_INTERVAL), now);
            due.extend(until);
            until.is_some()
        });

        for (id, entry) in &mut model.entries {
            self.notice_broken(work, *id, entry, now);
            if matches!(entry.phase, Phase::Failed { .. }) {
                work.memory.set(*id, 0);
            }
            let Phase::Loaded { recent, .. } = &mut entry.phase else { continue };
            if idle.is_zero() {
                *recent = Recent::NoIdleTime;
            } else if *recent == Recent::NoIdleTime {
                *recent = Recent::Since(now);
                work.recent.push_back((name.clone(), *id));
            }
        }

        let phase = |id, entry: &Entry| entry.local_phase(idle, now, || demand(input, name, id));
        let local = LocalState {
            versions: model.entries.iter().map(|(id, entry)| (*id, phase(*id, entry))).collect(),
            is_overdue: model.turn_at.is_some_and(|at| at <= now),
        };
        self.apply_plan(work, input, &mut model, plan(input, name, &local), now);

        for (id, entry) in &mut model.entries {
            due.extend(self.follow_env(work, input, *id, entry, now));
            entry.add_to(&mut work.report, *id);
            // If the model has no idle time, requests know that an evicted version can be reloaded on demand only
            // because the report lists it as `displaced`.
            if entry.has_yielded_memory && idle.is_zero() && !matches!(entry.phase, Phase::Failed { .. }) {
                work.report.displaced.insert(*id);
            }
            due.extend(entry.next_due(idle, now));
        }

        work.report.in_use.extend(model.in_use.iter().copied());
        work.report.awaited.extend(model.in_use.iter().copied().filter(|id| self.usage.is_awaited(*id)));
        work.timers.set(name, due.into_iter().chain(model.turn_at).min());
        if !model.entries.is_empty() || !model.in_use.is_empty() {
            work.models.insert(name.clone(), model);
        }
    }

    fn apply_plan(
        &self,
        work: &mut Work,
        input: &PlacementInput<'_>,
        model: &mut ModelWork,
        plan: PlacementPlan,
        now: Instant,
    ) {
        model.turn_at = plan.waits_for_turn.then(|| model.turn_at.unwrap_or(now + TURN_WAIT_MAX));
        for id in &plan.forget {
            let Some(entry) = model.entries.remove(id) else { continue };
            if let Phase::Queued(ticket) = entry.phase {
                work.queue.remove(&ticket);
            }
            // The version of a new model with the same name may have waited for this one to be gone.
            work.changed.insert(entry.key.model);
        }
        for order in plan.load {
            let demand = demand(input, &order.key.model, order.id);
            self.enqueue(work, model, order, demand);
        }
        for (id, entry) in &mut model.entries {
            let Phase::Loaded { release_at, .. } = &mut entry.phase else { continue };
            *release_at = plan.release.contains(id).then(|| release_at.unwrap_or(now + RELEASE_GRACE));
            if plan.withdraw.contains(id) || release_at.is_some_and(|at| at <= now) {
                self.begin_unload(work, *id, entry, Done::Unload, None);
            }
        }
    }

    /// Takes a loaded version out of service if it has broken down, and schedules a reload with a growing delay.
    fn notice_broken(&self, work: &mut Work, id: VersionId, entry: &mut Entry, now: Instant) {
        let Phase::Loaded { version, .. } = &entry.phase else { return };
        let Some(reason) = version.failure() else { return };
        tracing::error!(model = %entry.key.model, ordinal = %entry.key.ordinal, %reason, "version broke down");
        self.local.remove(id);
        entry.fail(work.attempt(LoadFailure::new(reason, false)), None, now);
    }

    /// Queues a load, or moves a queued one to the position for its current urgency.
    fn enqueue(&self, work: &mut Work, model: &mut ModelWork, order: LoadOrder, demand: Demand) {
        let entry = model.entries.entry(order.id).or_insert_with(|| Entry::new(&order));
        let now = Instant::now();
        let number = if let Phase::Queued(ticket) = entry.phase {
            work.queue.remove(&ticket);
            ticket.number
        } else if let Some(cooldown) = self.crashes.cooldown(&order.key, std::time::Instant::now()) {
            tracing::warn!(model = %order.key.model, version = %order.version.label, reason = cooldown.reason, "version is not loaded");
            entry.try_again(demand, now);
            entry.has_yielded_memory = false;
            entry.fail(
                work.attempt(LoadFailure::new(cooldown.reason.clone(), false)),
                Some(cooldown.until.into()),
                now,
            );
            return;
        } else {
            entry.try_again(demand, now);
            work.tickets_given += 1;
            work.tickets_given
        };
        let ticket = Ticket::new(&order, number);
        entry.phase = Phase::Queued(ticket);
        entry.memory_priority = order.memory_priority;
        work.queue.insert(ticket, order);
    }

    /// Starts queued loads in order, until one must wait for memory or for running loads.
    fn begin_loads(&self, work: &mut Work, input: &PlacementInput<'_>) {
        while let Some((ticket, order)) = work.queue.first_key_value() {
            let is_requested = order.urgency == Urgency::Requested;
            let loads_max = if is_requested { REQUESTED_LOADS_AT_ONCE } else { LOADS_AT_ONCE };
            if work.loads_running >= loads_max {
                return;
            }

            let ticket = *ticket;
            let order = order.clone();
            let admission = self.admit(work, input, &order);
            if admission == Admission::Wait {
                return;
            }

            work.queue.remove(&ticket);
            let Some(entry) = work.entry(&order.key.model, order.id) else { continue };

            entry.has_yielded_memory |= admission == Admission::LeaveOut;

            // A rollback target is prepared even if it stays unloaded, so that installation errors show up early.
            let is_target = || demand(input, &order.key.model, order.id).is_rollback_target;
            if admission == Admission::LeaveOut && (entry.is_prepared || !is_target()) {
                entry.phase = Phase::Displaced;
                work.changed.insert(order.key.model);
                continue;
            }

            entry.phase = Phase::Loading;
            let displaced_at = entry.displaced_at.take_if(|_| admission != Admission::LeaveOut);
            work.loads_running += 1;
            let artifacts = self.artifacts.clone();
            let host = self.host.clone();
            let timeout = self.load_timeout;
            let model = order.key.model.clone();

            let id = order.id;
            let result_without_load = match admission {
                Admission::LeaveOut => Some(Done::Prepared),
                Admission::Refuse(failure) => Some(Done::Load(Err(failure))),
                Admission::StartOverBudget => {
                    self.over_budget.write(self.model_memory);
                    work.over_budget_load = Some(id);
                    None
                }
                Admission::Start | Admission::Wait => None,
            };

            if let Some(done) = result_without_load {
                // The version will not be loaded now. But if it lacks only memory, the live version may later be
                // unloaded for it. So its files and packages are prepared, to rule out other failures first.
                work.spawn(model, id, async move {
                    if order.memory_priority.rank == Rank::Pushed {
                        return done;
                    }
                    match prepare(artifacts, host, order, timeout).await {
                        Ok(()) => done,
                        Err(failure) => Done::Load(Err(failure)),
                    }
                });
                continue;
            }

            if let Some(displaced_at) = displaced_at {
                self.pressure.note_load(displaced_at, Instant::now());
            }
            work.memory.set(order.id, work.footprint_of(&order).while_loading());
            tracing::info!(model = %order.key.model, version = %order.version.label, "loading version");
            let settings = with_node_defaults(order.version.settings, self.max_run_time);
            work.spawn(model, id, async move {
                Done::Load(load(artifacts, host, order, settings, timeout).await)
            });
        }
    }

    /// `last_request` is the time since which no request was given to the version, if that is known.
    fn begin_unload(
        &self,
        work: &mut Work,
        id: VersionId,
        entry: &mut Entry,
        done: Done,
        last_request: Option<Instant>,
    ) {
        entry.phase = Phase::Unloading;
        tracing::info!(model = %entry.key.model, ordinal = %entry.key.ordinal, "unloading version");
        self.local.remove(id);
        self.explaining.release(id);
        let host = self.host.clone();
        let key = entry.key.clone();
        let frees_memory = !matches!(done, Done::Unload);
        let last_request = last_request.unwrap_or_else(Instant::now);
        work.spawn(key.model.clone(), id, async move {
            tokio::time::sleep_until(last_request + QUIESCE).await;
            if tokio::time::timeout(UNLOAD_TIMEOUT, host.unload(&key)).await.is_err() {
                tracing::warn!(model = %key.model, ordinal = %key.ordinal, "version is still busy; its memory is freed later");
            }
            if frees_memory {
                freed_memory::release_now().await;
            }
            done
        });
    }

    fn finish_task(&self, work: &mut Work, finished: Result<(TaskId, Done), JoinError>) {
        let (task_id, done) = match finished {
            Ok(finished) => finished,
            Err(panicked) => {
                let failure = LoadFailure::new(format!("loading panicked: {panicked}"), false);
                (panicked.id(), Done::Load(Err(failure)))
            }
        };
        let done =
            if let Done::Load(Err(failure)) = done { Done::Load(Err(work.attempt(failure))) } else { done };

        let Some((name, id)) = work.task_versions.remove(&task_id) else { return };

        if let Done::Replacement(replacement) = done {
            return self.finish_replacement(work, name, id, *replacement);
        }
        if work.over_budget_load.take_if(|loading| *loading == id).is_some() {
            self.over_budget.delete();
        }
        let Some(model) = work.models.get_mut(&name) else { return };
        let Some(entry) = model.entries.get_mut(&id) else { return };

        if matches!(entry.phase, Phase::Loading) {
            work.loads_running -= 1;
        }
        work.memory.set(id, 0);

        match done {
            Done::Load(Ok(version)) => {
                let bytes = version.memory_bytes(entry.file_bytes);
                entry.measured_bytes = Some(bytes);
                work.memory.set(id, bytes);
                work.measuring.add(name.clone(), id, version.processes());
                work.just_loaded.push((name.clone(), id));
                work.has_grown = true;
                entry.has_yielded_memory = false;
                tracing::info!(model = %entry.key.model, ordinal = %entry.key.ordinal, "version is loaded");
                self.local.insert(id, &version);
                let loaded_at = Instant::now();
                let recent = Recent::NoIdleTime;
                entry.succeed(Phase::Loaded { version, loaded_at, release_at: None, recent });
            }
            Done::Load(Err(mut failure)) => {
                entry.has_yielded_memory = false;
                if failure.refused {
                    entry.refusals += 1;
                    failure.refused = entry.refusals >= REFUSALS_UNTIL_PERMANENT;
                }
                let reason = failure.reason.clone();
                let wait = entry.fail(failure, None, Instant::now());
                tracing::warn!(
                    model = %entry.key.model, ordinal = %entry.key.ordinal, %reason,
                    retry_in = ?wait, "version could not be loaded"
                );
            }
            Done::Replacement(_) => {}
            Done::Prepared => entry.succeed(Phase::Displaced),
            Done::Displacement => {
                entry.phase = Phase::Displaced;
                entry.displaced_at = Some(Instant::now());
            }
            Done::Unload => {
                model.entries.remove(&id);
            }
        }

        work.changed.insert(name);
    }
}
