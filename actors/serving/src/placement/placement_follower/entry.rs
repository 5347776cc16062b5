//! The state of one version on this node, with the times at which it needs attention and its part of the report. The
//! report tells peers which versions this node has loaded. A version is unloaded after its idle time without requests.

use std::sync::Arc;
use std::time::Duration;

use starling_domain::Epoch;
use starling_engine::Notes;
use starling_engine::VersionKey;
use starling_engine::outputs::output_classes;
use starling_timing::Backoff;
use tokio::time::Instant;

use super::env_changes::EnvChange;
use super::{POLL_INTERVAL, Ticket};
use crate::placement::placement_plan::{LoadOrder, LocalPhase};
use crate::placement::rank::MemoryPriority;
use crate::placement::readiness_view::{EnvReport, LoadFailure, NodeReadiness};
use crate::routing::routing_table::VersionId;
use crate::versions::host::LoadedVersion;

const RETRY_WAIT_MIN: Duration = Duration::from_secs(1);
const RETRY_WAIT_MAX: Duration = Duration::from_secs(60);
/// Shortest time between two retries that skip their backoff because a command or a request waits for them.
const FORCED_RETRY_INTERVAL: Duration = Duration::from_secs(5);

pub(super) enum Phase {
    Queued(Ticket),
    Loading,
    Loaded {
        version: Arc<LoadedVersion>,
        loaded_at: Instant,
        /// When the version will be unloaded; `None` while it is wanted here.
        release_at: Option<Instant>,
        recent: Recent,
    },
    Unloading,
    Failed {
        retry_at: Instant,
    },
    /// The version stays unloaded for lack of memory, until a request waits for it.
    Displaced,
}

/// Whether a loaded version is kept without requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Recent {
    /// Its model has had no idle time so far.
    NoIdleTime,
    /// The version is kept for the idle time, counted from this time.
    Since(Instant),
    /// Too many versions were loaded after it, so its recent load no longer keeps it.
    Superseded,
}

pub(super) struct Entry {
    pub(super) key: VersionKey,
    pub(super) phase: Phase,
    pub(super) env_change: EnvChange,
    backoff: Backoff,
    /// The number of refused loads since the last success.
    pub(super) refusals: u32,
    pub(super) file_bytes: u64,
    /// The memory that it took when it was last measured; `None` before its first load.
    pub(super) measured_bytes: Option<u64>,
    /// The version's priority when it was last queued.
    pub(super) memory_priority: MemoryPriority,
    /// Whether the version was evicted or skipped for lack of memory, and has not been loaded since.
    pub(super) has_yielded_memory: bool,
    /// The end of its last unload, if that was an eviction.
    pub(super) displaced_at: Option<Instant>,
    /// The last failure since it was loaded or prepared. A failure for lack of memory is cleared by the next attempt.
    failure: Option<LoadFailure>,
    /// Whether this node is known to have its files and packages.
    pub(super) is_prepared: bool,
    /// The revision of the route when it was last queued.
    epoch: Option<Epoch>,
    /// The last retry that has skipped its backoff.
    forced_retry_at: Option<Instant>,
}

/// The facts about a version that may trigger a load before the next scheduled retry.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Demand {
    /// Whether the version may evict others.
    pub(super) is_needed_now: bool,
    /// Whether a command or a request waits for it.
    pub(super) is_awaited: bool,
    /// Whether the model's route gives it a share of the traffic.
    pub(super) has_weight: bool,
    pub(super) is_rollback_target: bool,
    /// The revision of the route.
    pub(super) epoch: Option<Epoch>,
}

impl Entry {
    pub(super) fn new(order: &LoadOrder) -> Self {
        Self {
            key: order.key.clone(),
            phase: Phase::Loading,
            env_change: EnvChange::None,
            backoff: Backoff::new(RETRY_WAIT_MIN, RETRY_WAIT_MAX),
            refusals: 0,
            file_bytes: order.version.size_bytes,
            measured_bytes: None,
            memory_priority: order.memory_priority,
            has_yielded_memory: false,
            displaced_at: None,
            failure: None,
            is_prepared: false,
            epoch: None,
            forced_retry_at: None,
        }
    }

    /// Without `retry_at`, the next attempt follows after a growing pause. Returns the time until then.
    pub(super) fn fail(&mut self, failure: LoadFailure, retry_at: Option<Instant>, now: Instant) -> Duration {
        let retry_at = retry_at.unwrap_or_else(|| now + self.backoff.next_wait());
        // Unless only memory was lacking, the files or packages may be at fault.
        self.is_prepared &= failure.lacks_memory;
        self.phase = Phase::Failed { retry_at };
        self.failure = Some(failure);
        retry_at.saturating_duration_since(now)
    }

    /// Called when a load or a preparation has succeeded.
    pub(super) fn succeed(&mut self, phase: Phase) {
        self.phase = phase;
        self.failure = None;
        self.is_prepared = true;
        self.refusals = 0;
    }

    /// Called before a version that is not queued yet enters the queue.
    pub(super) fn try_again(&mut self, demand: Demand, now: Instant) {
        if self.may_fit_now(demand) {
            // Treating it as evicted makes requests wait for the load, which evicts the version that had the traffic.
            self.has_yielded_memory = true;
        } else if matches!(self.phase, Phase::Failed { retry_at } if now < retry_at) {
            self.forced_retry_at = Some(now);
        }
        self.failure.take_if(|failure| failure.lacks_memory);
        self.epoch = demand.epoch;
    }

    /// Whether memory was short, and the route has changed since.
    fn may_fit_now(&self, demand: Demand) -> bool {
        self.failure.as_ref().is_some_and(|failure| failure.lacks_memory)
            && demand.has_weight
            && demand.epoch != self.epoch
    }

    /// The phase as the planner sees it, to which a displaced version is a failed one. `idle` is the model's idle time.
    pub(super) fn local_phase(
        &self,
        idle: Duration,
        now: Instant,
        demand: impl Fn() -> Demand,
    ) -> LocalPhase {
        match &self.phase {
            Phase::Displaced => {
                let demand = demand();
                LocalPhase::Failed {
                    retry_due: demand.is_needed_now || demand.is_rollback_target && !self.is_prepared,
                }
            }
            Phase::Queued(_) => LocalPhase::Queued,
            Phase::Loading => LocalPhase::Loading,
            Phase::Loaded { recent, .. } => LocalPhase::Loaded {
                is_recent: matches!(recent, Recent::Since(since) if now < *since + idle),
            },
            Phase::Unloading => LocalPhase::Unloading,
            Phase::Failed { retry_at } => {
                let demand = demand();
                // A version with a weight is excluded: it is always awaited, so it would always skip its backoff.
                let skips_backoff = demand.is_awaited
                    && !demand.has_weight
                    && self.forced_retry_at.is_none_or(|at| at + FORCED_RETRY_INTERVAL <= now);
                LocalPhase::Failed {
                    retry_due: *retry_at <= now || skips_backoff || self.may_fit_now(demand),
                }
            }
        }
    }

    /// Next time at which the version needs attention without any event.
    pub(super) fn next_due(&self, idle: Duration, now: Instant) -> Option<Instant> {
        let times = match &self.phase {
            Phase::Loaded { version, release_at, recent, .. } => {
                let is_old_at = if let Recent::Since(since) = recent { Some(*since + idle) } else { None };
                [*release_at, is_old_at, (!version.is_healthy()).then_some(now + POLL_INTERVAL)]
            }
            Phase::Failed { retry_at } => {
                [Some(*retry_at), self.forced_retry_at.map(|at| at + FORCED_RETRY_INTERVAL), None]
            }
            Phase::Queued(_) | Phase::Loading | Phase::Unloading | Phase::Displaced => return None,
        };
        times.into_iter().flatten().filter(|at| *at > now).min()
    }

    /// A loaded version that does not work is reported to other nodes as failed.
    pub(super) fn add_to(&self, report: &mut NodeReadiness, id: VersionId) {
        report.failed.extend(self.failure.clone().map(|failure| (id, failure)));
        match &self.phase {
            Phase::Loaded { version, .. } => match version.problem() {
                None => {
                    report.loaded.insert(id, u32::try_from(version.max_batch()).unwrap_or(u32::MAX));
                    report
                        .batching_notices
                        .extend(version.batching_notice().map(|text| (id, text.to_owned())));
                    let classes = output_classes::entries_to_store(version.classes());
                    report.classes.extend((!classes.is_empty()).then(|| (id, Arc::from(classes))));
                    report.packages.extend(version.packages().map(|text| (id, text.to_owned())));
                    report.remotes.extend(version.remote_service().map(|name| (id, name.to_owned())));
                    report.engines.extend(version.engine_note().map(|text| (id, text.to_owned())));
                    report.envs.extend(version.env().map(|env| match &self.env_change {
                        EnvChange::Failed { env, reason, .. } => (id, EnvReport::new(env, reason)),
                        EnvChange::None | EnvChange::Loading => (id, EnvReport::new(env, "")),
                    }));
                    report.notes.extend(
                        (*version.notes() != Notes::default()).then(|| (id, version.notes().clone())),
                    );
                }
                Some(reason) => {
                    report.failed.insert(id, LoadFailure::new(reason, false));
                }
            },
            Phase::Queued(_) | Phase::Loading => {
                report.loading.insert(id);
            }
            Phase::Displaced => {
                report.displaced.insert(id);
            }
            Phase::Failed { .. } | Phase::Unloading => {}
        }
    }
}
