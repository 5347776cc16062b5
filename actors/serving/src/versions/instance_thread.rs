//! Gives an instance a thread while it has work. An idle instance keeps its session and parks in the queue of its
//! version, which wakes it for the next request.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, mpsc};
use std::time::Instant;
use std::{io, thread};

use parking_lot::Mutex;
use ractor::ActorRef;
use starling_engine::runtime::panic_text;
use starling_engine::sessions::session::ModelSession;

use super::instance::{InstanceExit, InstanceLifecycle, InstanceMessage};
use super::replacement::{Replacement, Step};
use super::served_version::ServedVersion;
use super::warm_up::warm_up_another;
use super::worker::{BatchWorker, StopReason};
use crate::scheduling::queue::Parked;
use crate::scheduling::run_slot::RunSlot;

/// Starts the threads of all instances of a host, on a thread of its own. Requests cannot start them directly: a new
/// thread inherits the priority of its parent, and shadow requests come from a thread with the lowest priority. If an
/// actor started them, requests would wait for whatever else runs on its runtime.
#[derive(Clone)]
pub(crate) struct ThreadStarter(mpsc::Sender<Arc<InstanceThread>>);

impl ThreadStarter {
    /// The starter's thread ends when the last clone is dropped. An instance is in its channel once at most.
    pub(crate) fn new() -> io::Result<Self> {
        let (sender, woken) = mpsc::channel::<Arc<InstanceThread>>();
        let start_all = move || woken.into_iter().for_each(InstanceThread::start);
        thread::Builder::new().name("start instances".to_owned()).spawn(start_all)?;
        Ok(Self(sender))
    }
}

/// The part of an instance that passes from one of its threads to the next.
pub(super) struct InstanceThread {
    pub version: Arc<ServedVersion>,
    pub lifecycle: Arc<InstanceLifecycle>,
    pub slot: RunSlot,
    actor: ActorRef<InstanceMessage>,
    /// `None` while a thread uses the session, and until it is opened.
    session: Mutex<Option<OpenSession>>,
    /// Number of threads of this instance. It is briefly two if the next thread starts before the last one has ended.
    threads: AtomicUsize,
    /// Is locked under the queue's lock, so do not call the queue while holding it.
    replacement: Mutex<Replacement<Box<ModelSession>>>,
}

impl InstanceThread {
    /// An instance with a `session` is parked until its first request. Without one, it opens a session at once.
    pub(super) fn begin(
        version: Arc<ServedVersion>,
        lifecycle: Arc<InstanceLifecycle>,
        session: Option<ModelSession>,
        actor: ActorRef<InstanceMessage>,
    ) -> ort::Result<Arc<Self>> {
        let slot = RunSlot::new()?;
        let threads = AtomicUsize::new(0);
        version.live_workers.fetch_add(1, Relaxed);
        let replacement = Mutex::new(Replacement::new());
        let instance = Arc::new(Self {
            version,
            lifecycle,
            slot,
            actor,
            session: Mutex::default(),
            threads,
            replacement,
        });
        let is_parked = session.is_some_and(|session| instance.park(instance.adopt(session)));
        if !is_parked {
            Arc::clone(&instance).wake();
        }
        Ok(instance)
    }

    pub(super) fn is_running(&self) -> bool {
        self.threads.load(SeqCst) > 0
    }

    fn start(self: Arc<Self>) {
        self.threads.fetch_add(1, SeqCst);
        let instance = Arc::clone(&self);
        // Linux shows only 15 bytes of the name.
        let spawned =
            thread::Builder::new().name(format!("infer {}", self.version.model())).spawn(move || {
                let _ = instance.actor.cast(InstanceMessage::ThreadStarted);
                let ending = instance.run();
                instance.threads.fetch_sub(1, SeqCst);
                if let Some(ending) = ending {
                    instance.end(ending);
                }
            });
        if let Err(error) = spawned {
            self.threads.fetch_sub(1, SeqCst);
            self.handle_spawn_failure(&error);
        }
    }

    /// Returns `None` if the instance has parked.
    fn run(self: &Arc<Self>) -> Option<InstanceExit> {
        loop {
            let kept = self.session.lock().take();
            let mut open = match kept.map_or_else(|| self.open().map(|session| self.adopt(session)), Ok) {
                Ok(open) => open,
                Err(reason) => return Some(InstanceExit::Died(reason)),
            };
            let mut worker =
                BatchWorker { version: &self.version, slot: &self.slot, session: &mut open.session };
            let is_replacement_due = |session: &ModelSession| {
                session.has_process() && self.replacement.lock().is_due(session.breakage(), Instant::now())
            };
            match catch_unwind(AssertUnwindSafe(|| worker.work(is_replacement_due))) {
                Ok(StopReason::Idle) => {}
                Ok(StopReason::Replacement) => {
                    let next = self.advance_replacement(open);
                    *self.session.lock() = next;
                    continue;
                }
                Ok(StopReason::ForGood) => {
                    return Some(open.session.loss().map_or(InstanceExit::Drained, InstanceExit::Died));
                }
                Err(panic) => {
                    return Some(InstanceExit::Died(format!(
                        "its thread panicked: {}",
                        panic_text(panic.as_ref())
                    )));
                }
            }
            if self.park(open) {
                return None;
            }
        }
    }

    /// Returns the session that serves from now on; `None` if one must be opened.
    fn advance_replacement(self: &Arc<Self>, old: OpenSession) -> Option<OpenSession> {
        let model = self.version.model();
        let version = self.version.plan.key.ordinal.get();
        let step = self.replacement.lock().next_step(old.session.breakage(), Instant::now());
        match step {
            None => Some(old),
            Some(Step::Load(evidence)) => {
                tracing::warn!(model, version, %evidence, "a Python process is broken; it serves until a new one has loaded");
                let instance = Arc::clone(self);
                let load = move || instance.load_replacement();
                if let Err(error) = thread::Builder::new().name(format!("load {model}")).spawn(load) {
                    self.note_failed_replacement(&error.to_string());
                }
                Some(old)
            }
            Some(Step::Switch(session)) => {
                tracing::info!(model, version, "a broken Python process was replaced");
                self.version.metrics.instance_restarts.inc();
                Some(self.adopt(*session))
            }
            Some(Step::Restart(evidence)) => {
                tracing::warn!(model, version, %evidence, "a Python process is broken; it ends before a new one loads");
                self.version.metrics.instance_restarts.inc();
                self.lifecycle.is_working.store(false, Relaxed);
                None
            }
        }
    }

    /// Blocks until the new process has loaded, or has failed to.
    fn load_replacement(&self) {
        match self.open() {
            Ok(session) => self.replacement.lock().note_loaded(Box::new(session), Instant::now()),
            Err(error) => self.note_failed_replacement(&error),
        }
        self.version.queue.wake_all();
    }

    fn note_failed_replacement(&self, error: &str) {
        let version = self.version.plan.key.ordinal.get();
        tracing::warn!(
            model = self.version.model(),
            version,
            error,
            "the replacement of a broken Python process did not load"
        );
        self.replacement.lock().note_failed_load(error, Instant::now());
    }

    /// Keeps the session for the next thread. Returns false if there is work.
    fn park(self: &Arc<Self>, session: OpenSession) -> bool {
        *self.session.lock() = Some(session);
        let has_work = || self.slot.is_closed() || self.replacement.lock().has_result();
        self.version.queue.park(Arc::<Self>::clone(self), has_work)
    }

    fn handle_spawn_failure(self: &Arc<Self>, error: &io::Error) {
        let reason = format!(
            "no thread can be started for model '{}': {error}; raise the node's limit on processes (`ulimit -u`, `pids.max`) or on memory",
            self.version.model()
        );
        // Requests get the reason, and the health monitor logs it once.
        if !self.version.queue.park_after_failure(Arc::<Self>::clone(self), &reason, || self.slot.is_closed())
        {
            let session = self.session.lock().take();
            drop(session);
            self.end(InstanceExit::Drained);
        }
    }

    fn end(&self, ending: InstanceExit) {
        self.version.live_workers.fetch_sub(1, Relaxed);
        let _ = self.actor.cast(InstanceMessage::Ended(ending));
    }

    fn open(&self) -> Result<ModelSession, String> {
        let mut plan = self.version.plan.clone();
        if self.lifecycle.is_extra {
            plan.runtime.processes = plan.runtime.processes.for_extra_instance();
        }
        let options = plan.session_options(self.lifecycle.device);
        // While this guard lives, a crash on this thread is attributed to the version.
        let _crash_attribution = self.version.suspect.mark_thread();
        let opened = catch_unwind(AssertUnwindSafe(|| {
            let mut session = plan.open(&options)?;
            session
                .try_on_gpu(&plan.runtime, &plan.file, plan.max_run_time())
                .map_err(|error| error.to_string())?;
            if options.device.is_gpu() && !session.runs_only_for_requests(&plan.signature, &plan.settings) {
                warm_up_another(&mut session, self.version.max_batch, plan.max_run_time());
            }
            Ok(session)
        }));
        opened.unwrap_or_else(|panic| Err(panic_text(panic.as_ref())))
    }

    fn adopt(&self, session: ModelSession) -> OpenSession {
        self.lifecycle.is_working.store(true, Relaxed);
        session.watch_for_breakage();
        // Between runs, nothing else would notice that the model's child process has ended.
        let actor = self.actor.clone();
        session.when_lost(move |reason| drop(actor.cast(InstanceMessage::Ended(InstanceExit::Died(reason)))));
        self.version.open_sessions.fetch_add(1, Relaxed);
        let extra = isize::from(self.lifecycle.is_extra);
        self.version.queue.add_instances(extra);
        OpenSession { session, version: Arc::clone(&self.version), extra }
    }
}

impl Parked for InstanceThread {
    fn wake(self: Arc<Self>) {
        // The starter runs for as long as this sender exists.
        let _ = self.version.plan.starter.0.send(Arc::clone(&self));
    }
}

/// A session, which its version counts until this is dropped.
struct OpenSession {
    session: ModelSession,
    version: Arc<ServedVersion>,
    /// 1 for an extra instance, which the queue counts only while it has a session; otherwise 0.
    extra: isize,
}

impl Drop for OpenSession {
    fn drop(&mut self) {
        self.version.open_sessions.fetch_sub(1, Relaxed);
        self.version.queue.add_instances(-self.extra);
        self.version.liveness.mark_suspect();
    }
}
