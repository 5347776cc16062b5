//! Runs the request copies for shadows on a separate thread with the lowest priority, so that a core of the
//! data plane never waits for it. A version that normally runs directly on those cores runs its copies on this
//! thread. Any other version takes copies from its own queue, once no live request waits there.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

use starling_domain::NodeId;
use starling_engine::InferError;
use starling_engine::parameters::RELAYED;
use starling_engine::process::thread_priority::Priority;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse};
use starling_reason::Reason;
use tokio::sync::Notify;
use tokio::task::LocalSet;
use tokio_util::sync::CancellationToken;

use super::comparison::{OutputMismatch, OutputVerdict, compare};
use super::examples::{Disagreement, ShadowExamples};
use super::pending::PendingCopy;
use super::queue::{Inbox, QueuedCopy, ShadowQueues};
use crate::context::RunContext;
use crate::fault::Fault;
use crate::inference_log::{CapturedShadow, InferenceLogger};
use crate::mlserver;
use crate::peers::forward::{Forwarded, Forwarder};
use crate::routing::routing_feed::RoutingFeed;
use crate::routing::routing_table::VersionId;
use crate::scheduling::local::core;
use crate::traffic::CellKey;
use crate::traffic::shadow_cells::{DropReason, ShadowCell, ShadowRecorder};
use crate::versions::local_versions::LocalVersions;

/// After the first copy has arrived, the copier waits this long for more. No caller waits for a copy, and
/// copies that run together take much less time on the cores and space in their caches.
const BATCH_DELAY: Duration = Duration::from_millis(5);
/// Pause before a busy node is checked again.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Share of the copies in progress that may be at other nodes: one in this many.
const FORWARDED_ONE_IN: usize = 4;

pub(super) struct Copier {
    pub(super) inference_logger: Arc<InferenceLogger>,
    pub(super) inbox: Arc<Inbox<PendingCopy>>,
    pub(super) recorder: Arc<ShadowRecorder>,
    pub(super) examples: Arc<ShadowExamples>,
    pub(super) local: Arc<LocalVersions>,
    pub(super) routing: Arc<RoutingFeed>,
    pub(super) forwarder: Forwarder,
    /// True while requests wait on this node. No copies are made then.
    pub(super) node_is_busy: Arc<AtomicBool>,
    /// Maximum number of copies of one shadow that run at the same time.
    pub(super) concurrency: usize,
    /// Longest time that a copy may wait for the copier. It may then wait as long again for its run to begin.
    pub(super) deadline: Duration,
    /// Number of data-plane cores.
    pub(super) cores: usize,
}

enum CopyOutcome {
    Answered(ModelInferResponse),
    Failed(InferError),
    Dropped(DropReason),
}

impl Copier {
    /// Starts the thread, which ends once `stop` is cancelled. Copies that still wait are dropped.
    pub(super) fn start(self, stop: CancellationToken) -> std::io::Result<()> {
        thread::Builder::new().name("shadow copies".to_owned()).spawn(move || {
            // If the system refuses this, copies run with normal priority.
            if let Err(error) = Priority::Idle.apply() {
                tracing::warn!(%error, "cannot lower the priority of the thread for shadow copies");
            }
            core::enter(self.cores);
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            match runtime {
                Ok(runtime) => LocalSet::new().block_on(&runtime, Rc::new(self).run(stop)),
                Err(error) => tracing::error!(%error, "no copies are made for shadows: no runtime"),
            }
        })?;
        Ok(())
    }

    async fn run(self: Rc<Self>, stop: CancellationToken) {
        let mut queues = ShadowQueues::new(Arc::clone(&self.inbox));
        let running = Rc::new(Running::default());
        while !stop.is_cancelled() {
            tokio::select! {
                () = stop.cancelled() => {}
                () = self.run_round(&mut queues, &running) => {}
            }
        }
        queues.sort().iter().for_each(|copy| self.drop_copy(copy, DropReason::Stopped));
        while let Some(copy) = queues.next(|_any_shadow| true) {
            self.drop_copy(&copy, DropReason::Stopped);
        }
    }

    /// Starts the copies that may run, then waits until there may be more.
    async fn run_round(self: &Rc<Self>, queues: &mut ShadowQueues<PendingCopy>, running: &Rc<Running>) {
        let busy = self.local.requests_wait();
        self.node_is_busy.store(busy, Relaxed);
        if busy {
            return tokio::time::sleep(POLL_INTERVAL).await;
        }

        // `sort` moves new copies to the queues of their shadows, and returns those that do not fit.
        queues.sort().iter().for_each(|copy| self.drop_copy(copy, DropReason::QueueFull));

        let mut started = false;
        while let Some(copy) = queues.next(|shadow| running.get(shadow) < self.concurrency) {
            if copy.original.responded_at.elapsed() > self.deadline {
                self.drop_copy(&copy, DropReason::TooLate);
                continue;
            }
            started = true;
            let running_guard = running.begin(copy.shadow());
            let copier = Rc::clone(self);
            tokio::task::spawn_local(async move {
                copier.run_copy(copy).await;
                drop(running_guard);
            });
        }

        if started {
            // The copies run during this yield.
            return tokio::task::yield_now().await;
        }

        tokio::select! {
            () = self.wait_for_batch() => {}
            () = running.ended.notified(), if !queues.is_empty() => {}
        }
    }

    /// Returns some time after a copy has arrived, or earlier if the inbox is half full.
    async fn wait_for_batch(&self) {
        self.inbox.wait().await;
        let _ = tokio::time::timeout(BATCH_DELAY, self.inbox.half_full()).await;
    }

    async fn run_copy(&self, copy: PendingCopy) {
        let started = Instant::now();
        match self.send_request(&copy, started + self.deadline).await {
            CopyOutcome::Answered(shadow_response) => {
                self.compare(&copy, &shadow_response, started.elapsed())
            }
            // MLServer's code has answered, so this caller would fail after the move.
            CopyOutcome::Dropped(DropReason::InputMissing)
            | CopyOutcome::Failed(InferError::InvalidArgument(_))
                if is_relayed(&copy.original.live_response) =>
            {
                self.recorder.count(key_of(&copy), ShadowCell::declined);
            }
            // The rollout would give this request to a version that refuses it.
            CopyOutcome::Dropped(DropReason::InputMissing) if copy.shadow.is_for_rollout => {
                self.recorder.count(key_of(&copy), ShadowCell::failed);
            }
            CopyOutcome::Dropped(reason) => self.drop_copy(&copy, reason),
            CopyOutcome::Failed(error) if Fault::new(&error) == Fault::Declined => {
                self.recorder.count(key_of(&copy), ShadowCell::declined);
            }
            CopyOutcome::Failed(error) => {
                tracing::debug!(decision = %copy.original.decision, shadow = %copy.shadow.version.version.label, %error, "a shadow did not answer");
                self.recorder.count(key_of(&copy), ShadowCell::failed);
            }
        }
    }

    /// Runs the copy on this node if it has the version, otherwise on a node that has it. The run must begin
    /// by `start_by`. A run that has begun is awaited; the version's `max_run_time` limits it.
    async fn send_request(&self, copy: &PendingCopy, start_by: Instant) -> CopyOutcome {
        let shadow = &copy.shadow.version;
        let Some(request) = shadow.schema.fitted(&copy.original.request, &shadow.version) else {
            return CopyOutcome::Dropped(DropReason::InputMissing);
        };

        if copy.shadow.version.loads_on_demand {
            // If the shadow was idle, the original request has triggered its load, which may still be
            // running.
            let mut view = self.forwarder.board.watch_view();
            let loaded = view.wait_for(|view| !view.is_available_on_demand(&copy.shadow.version));
            let _ = tokio::time::timeout_at(start_by.into(), loaded).await;
        }

        let run = RunContext::new(&copy.original.facts, Some(start_by));
        let shadow_response = match self.local.get(copy.shadow()) {
            Some(version) => version.infer_copy(request, &run).await,
            None => match self.send_to_peer(copy, &request, run).await {
                Ok(shadow_response) => shadow_response,
                Err(reason) => return CopyOutcome::Dropped(reason),
            },
        };

        match shadow_response {
            Ok(shadow_response) => CopyOutcome::Answered(shadow_response),
            // The live version accepted a body from which not all inputs could be read. That is not the shadow's fault.
            Err(InferError::InvalidArgument(_))
                if run.facts.body.as_ref().is_some_and(|it| it.is_partial) =>
            {
                CopyOutcome::Dropped(DropReason::InputMissing)
            }
            Err(error) => match external_drop_reason(&error) {
                Some(reason) => CopyOutcome::Dropped(reason),
                None => CopyOutcome::Failed(error),
            },
        }
    }

    /// The outer error means that the copy was dropped. The inner result is the peer's.
    async fn send_to_peer(
        &self,
        copy: &PendingCopy,
        request: &ModelInferRequest,
        run: RunContext<'_>,
    ) -> Result<Result<ModelInferResponse, InferError>, DropReason> {
        let version = &copy.shadow.version;
        let is_serving = |node_id: NodeId| !self.routing.is_draining(node_id);
        let candidates = self.forwarder.candidates(version, is_serving);
        if candidates.is_empty() {
            return Err(DropReason::NoInstance);
        }

        thread_local! {
            static FORWARDED: Cell<usize> = const { Cell::new(0) };
        }
        let Some(_permit) = CountGuard::enter(&FORWARDED, (self.concurrency / FORWARDED_ONE_IN).max(1))
        else {
            return Err(DropReason::PeersBusy);
        };

        let decision = copy.original.decision.to_string();
        let forwarded = Forwarded {
            request,
            version,
            epoch: copy.original.decision.epoch.get(),
            decision: &decision,
            principal: &copy.original.principal,
            run,
        };
        let shadow_response = self.forwarder.send_copy(forwarded, &candidates);

        let timeout = self.deadline + self.forwarder.timeout(version);
        tokio::time::timeout(timeout, shadow_response).await.map_err(|_| DropReason::TooLate)
    }

    fn compare(&self, copy: &PendingCopy, shadow_response: &ModelInferResponse, latency: Duration) {
        let original = &copy.original;
        let Some((live_response, converted)) = comparable(copy, shadow_response) else {
            return self.recorder.count(key_of(copy), ShadowCell::declined);
        };

        // A version with a contract is a remote service or replaces one. A number that a service omits is NaN.
        let live = &original.version;
        let nan_is_missing = live.schema.contract(live.id.ordinal).is_some() || is_relayed(&live_response);
        let classes = live.version.classes.as_deref().unwrap_or_default();
        let (verdicts, details) =
            compare(&live_response, &converted, &copy.shadow.comparison, classes, nan_is_missing);
        let agrees = |verdict: &OutputVerdict| verdict.difference.is_none();
        let outputs: Vec<_> =
            verdicts.iter().map(|verdict| (verdict.output.as_str(), agrees(verdict))).collect();
        self.recorder.count(key_of(copy), |cell| {
            cell.compared(&outputs, latency, original.latency);
            cell.details.merge(&details);
        });
        if let Some(rules) = self.inference_logger.rules_for(&original.decision) {
            let describe_differences = |describe: fn(&OutputMismatch) -> String| {
                let describe_output = |it: &OutputVerdict| {
                    Some(format!("{}: {}", it.output, describe(it.difference.as_ref()?)))
                };
                verdicts.iter().filter_map(describe_output).collect::<Vec<_>>().join("; ")
            };
            let captured = CapturedShadow {
                rules,
                decision: original.decision,
                shadow: Arc::clone(&copy.shadow.version),
                live: Arc::clone(&original.version),
                response: shadow_response.clone(),
                difference: Reason::quoting(
                    describe_differences(OutputMismatch::without_values),
                    describe_differences(ToString::to_string),
                ),
                latency,
            };
            self.inference_logger.record_shadow(captured, original.transaction.as_deref());
        }
        if verdicts.iter().all(|verdict| verdict.difference.is_none()) {
            return;
        }
        let disagreement = Disagreement {
            decision: original.decision,
            request: &original.request,
            live: &original.version,
            live_answer: &live_response,
            shadow: &copy.shadow.version,
            shadow_answer: &converted,
            verdicts: &verdicts,
        };
        self.examples.keep(&disagreement, Instant::now());
    }

    fn drop_copy(&self, copy: &PendingCopy, reason: DropReason) {
        self.recorder.count(key_of(copy), |cell| cell.dropped(reason, 1));
    }
}

/// Whether the response is from a version that takes messages.
fn is_relayed(response: &ModelInferResponse) -> bool {
    response.parameters.contains_key(RELAYED)
}

/// The live response and the shadow's. If only one is from MLServer's code, the other is converted as for a caller.
/// `None` if it lacks a requested output.
fn comparable<'a>(
    copy: &'a PendingCopy,
    shadow: &'a ModelInferResponse,
) -> Option<(Cow<'a, ModelInferResponse>, Cow<'a, ModelInferResponse>)> {
    let original = &copy.original;
    let mut pair = (Cow::Borrowed(&original.live_response), Cow::Borrowed(shadow));
    let (response, version) = match (is_relayed(&pair.0), is_relayed(shadow)) {
        (true, false) => (&mut pair.1, &copy.shadow.version),
        (false, true) => (&mut pair.0, &original.version),
        _ => return Some(pair),
    };

    let requested = &original.facts.body.as_ref()?.outputs;
    mlserver::convert(response.to_mut(), &version.version.signature, requested).ok()?;
    Some(pair)
}

/// The reason if a copy was dropped through no fault of the version. Copies yield to all other work, so a
/// copy that was not run does not count against the version. A run does count, even if it was aborted.
fn external_drop_reason(error: &InferError) -> Option<DropReason> {
    match error {
        InferError::Overloaded { .. } => Some(DropReason::VersionBusy),
        InferError::DeadlineExceeded(_) => Some(DropReason::TooLate),
        InferError::Unavailable(_) => Some(DropReason::NoInstance),
        _ => None,
    }
}

fn key_of(copy: &PendingCopy) -> CellKey {
    CellKey { version: copy.shadow(), epoch: copy.original.decision.epoch.get() }
}

/// Number of running copies by shadow.
#[derive(Default)]
struct Running {
    by_shadow: RefCell<HashMap<VersionId, usize>>,
    ended: Notify,
}

impl Running {
    fn get(&self, shadow: VersionId) -> usize {
        self.by_shadow.borrow().get(&shadow).copied().unwrap_or(0)
    }

    fn begin(self: &Rc<Self>, shadow: VersionId) -> RunningGuard {
        *self.by_shadow.borrow_mut().entry(shadow).or_default() += 1;
        RunningGuard { running: Rc::clone(self), shadow }
    }
}

/// Counts a running copy until it is dropped.
struct RunningGuard {
    running: Rc<Running>,
    shadow: VersionId,
}

impl Drop for RunningGuard {
    fn drop(&mut self) {
        let mut by_shadow = self.running.by_shadow.borrow_mut();
        if let Some(count) = by_shadow.get_mut(&self.shadow) {
            *count -= 1;
            if *count == 0 {
                by_shadow.remove(&self.shadow);
            }
        }
        self.running.ended.notify_one();
    }
}

/// A permit that increments a bounded thread-local counter, and decrements it when dropped.
struct CountGuard(&'static thread::LocalKey<Cell<usize>>);

impl CountGuard {
    fn enter(count: &'static thread::LocalKey<Cell<usize>>, max: usize) -> Option<Self> {
        if count.get() >= max {
            return None;
        }
        count.set(count.get() + 1);
        Some(Self(count))
    }
}

impl Drop for CountGuard {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}
