//! The actor of one version. It loads the version, keeps its instances alive, and drains it. Local instances run on the
//! data-plane threads, and the others on threads of their own.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use ractor::{Actor, ActorId, ActorProcessingErr, ActorRef, RpcReplyPort, SupervisionEvent};
use starling_engine::devices::Device;
use starling_engine::gpu::gpu_options::GpuOptions;
use starling_engine::process::thread_priority::in_background;
use starling_engine::sessions::session::ModelSession;
use starling_engine::tensor::check::CheckedRequest;

use super::golden_requests;
use super::host::LoadedVersion;
use super::instance::{InstanceActor, InstanceArguments, InstanceExit, InstanceLifecycle, InstanceMessage};
use super::instance_failures::DeviceFailures;
use super::local_instances::LocalInstances;
use super::opening::{OpenedVersion, kind_of, open_for_local_instance, open_on_any};
use super::served_version::{ServedVersion, VersionPlan};
use super::supervisor::SupervisorMessage;
use crate::scheduling::local::{Mode, POLL_INTERVAL};
use crate::traffic::metrics::InferenceMetrics;

/// Delay of the first restart. Each further restart waits twice as long as the one before, until an instance
/// has begun to work again.
const RESTART_DELAY_MIN: Duration = Duration::from_millis(50);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(10);
/// Time after which a device that does not work is tried again, while others serve the version.
const BROKEN_DEVICE_DELAY: Duration = Duration::from_secs(60);
/// Maximum number of threads that may hang in a run before no more are started.
const ABANDONED_THREADS_MAX: usize = 4;
/// Time between two checks of whether a draining version has answered all accepted requests.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(crate) struct VersionActor;

pub(crate) struct VersionArguments {
    pub plan: VersionPlan,
    pub is_awaited: bool,
    pub metrics: InferenceMetrics,
    pub supervisor: ActorRef<SupervisorMessage>,
}

pub(crate) enum VersionMessage {
    /// Opens the session, warms it, and starts the instances. May run at low priority, unless requests wait for it.
    Load { is_awaited: bool },
    /// Starts an instance in place of one that ended on this device.
    Restart(Device),
    /// Starts or ends extra instances until their number matches the version's `extra_instances`.
    AdjustExtraInstances,
    /// Accepts no more requests. Replies and ends when all requests are answered.
    Drain(Option<RpcReplyPort<()>>),
    /// Checks the local instances.
    WatchLocalInstances,
    /// Kills one instance as a fault would. The reply says whether there was one.
    KillInstance(RpcReplyPort<bool>),
}

pub(crate) struct VersionState {
    phase: Phase,
    supervisor: ActorRef<SupervisorMessage>,
    instances: HashMap<ActorId, (ActorRef<InstanceMessage>, Arc<InstanceLifecycle>)>,
    failures: HashMap<Device, DeviceFailures>,
    /// The callers that wait for the drain to end; `None` until it begins.
    draining: Option<Vec<RpcReplyPort<()>>>,
}

enum Phase {
    /// Not loaded yet. The load takes the contents.
    Planned(Option<Box<(VersionPlan, InferenceMetrics)>>),
    Served(Arc<ServedVersion>),
}

impl Actor for VersionActor {
    type Msg = VersionMessage;
    type State = VersionState;
    type Arguments = VersionArguments;

    async fn pre_start(
        &self,
        myself: ActorRef<Self::Msg>,
        arguments: Self::Arguments,
    ) -> Result<Self::State, ActorProcessingErr> {
        // Loading takes long, and must not hold up the supervisor, which waits for this function.
        myself.cast(VersionMessage::Load { is_awaited: arguments.is_awaited })?;
        Ok(VersionState {
            phase: Phase::Planned(Some(Box::new((arguments.plan, arguments.metrics)))),
            supervisor: arguments.supervisor,
            instances: HashMap::new(),
            failures: HashMap::new(),
            draining: None,
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<Self::Msg>,
        message: Self::Msg,
        state: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            VersionMessage::Load { is_awaited } => state.load(&myself, is_awaited).await,
            VersionMessage::Restart(device) => state.restart(&myself, device).await,
            VersionMessage::AdjustExtraInstances => state.adjust_extra_instances(&myself).await,
            VersionMessage::Drain(reply) => {
                state.drain(&myself, reply);
                Ok(())
            }
            VersionMessage::WatchLocalInstances => {
                state.watch_local_instances(&myself).await;
                Ok(())
            }
            VersionMessage::KillInstance(reply) => {
                let instance = state.instances.values().next();
                if let Some((actor, _)) = instance {
                    actor.kill();
                }
                let _ = reply.send(instance.is_some());
                Ok(())
            }
        }
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<Self::Msg>,
        event: SupervisionEvent,
        state: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        let ended = match &event {
            SupervisionEvent::ActorTerminated(actor, _, _) | SupervisionEvent::ActorFailed(actor, _) => {
                actor.get_id()
            }
            _ => return Ok(()),
        };
        // Dropping the event drops the state of the instance, which returns its requests to the queue.
        drop(event);
        if let Some((_, lifecycle)) = state.instances.remove(&ended) {
            state.instance_ended(&myself, &lifecycle);
        }
        Ok(())
    }
}

impl VersionState {
    async fn load(
        &mut self,
        myself: &ActorRef<VersionMessage>,
        is_awaited: bool,
    ) -> Result<(), ActorProcessingErr> {
        let Phase::Planned(planned) = &mut self.phase else { return Ok(()) };
        let Some(planned) = planned.take() else { return Ok(()) };

        let (mut plan, metrics) = *planned;
        plan.kind = kind_of(plan.runtime.clone(), plan.file.clone()).await;
        plan.env.take_if(|_| !plan.kind.needs_python());
        let file = plan.file.clone();
        let runtime = plan.runtime.clone();
        let read = move || GpuOptions::read(&file).map(|options| (options, runtime.prefers_cpu(&file)));
        (plan.gpu_options, plan.prefers_cpu) = tokio::task::spawn_blocking(read).await??;
        let key = plan.key.clone();

        // A failure ends the actor. The supervisor passes the reason on.
        let devices = plan.devices()?;

        // Sessions that cannot be shared start threads or processes, which would keep the low priority for as
        // long as they live.
        let starts_no_threads = plan.may_share_sessions(devices[0]);
        let open = move || open_on_any(&plan, &devices);
        let opened = if starts_no_threads && !is_awaited {
            in_background(open).await
        } else {
            tokio::task::spawn_blocking(open).await
        };
        let OpenedVersion { plan, session, device, max_batch, run_cost, local_instances, one_row, example } =
            opened??;
        let mut devices = plan.devices()?;
        let instances = plan.instances_in_all();

        // The first instance gets the open session.
        devices.sort_by_key(|other| *other != device);
        let sample = session.sample();
        let correction = session.correction().map(str::to_owned);
        let mode = if local_instances.is_some() { Mode::Local } else { Mode::Dedicated };

        let max_bytes = session.shared_bytes_max();
        let metrics = metrics.for_version(&key);
        let version =
            Arc::new(ServedVersion::new(plan, max_batch, run_cost, max_bytes, metrics, local_instances));
        if let Some(local_instances) = &version.local_instances {
            let myself = myself.clone();
            // Sending fails only after the actor has ended, when nothing runs here any more.
            local_instances.on_use(move || drop(myself.cast(VersionMessage::WatchLocalInstances)));
        }

        self.phase = Phase::Served(Arc::clone(&version));
        let mut sessions: Vec<_> = (1..instances).map(|_| session.another()).collect();
        sessions.push(Some(session));

        for device in devices.iter().cycle().take(instances) {
            let lifecycle = InstanceLifecycle::new(*device, false);
            self.start_instance(myself, &version, lifecycle, sessions.pop().flatten()).await?;
        }

        // `sample` is the example input that was pushed with the version. `example` is a generated substitute.
        if let Some(sample) = &sample {
            version.example_input.offer(&version.effective, sample);
        }
        golden_requests::reproduce(&version, correction.as_deref()).await?;
        if let Some(example) = example {
            version.example_input.offer(&version.effective, &example);
        }

        if let Some(sample) = sample {
            let concatenable = version.effective.batchable;
            version.liveness.probe_with(Arc::new(CheckedRequest { concatenable, ..sample }));
        }

        tracing::info!(
            model = version.model(),
            version = %key.ordinal,
            max_batch,
            instances,
            ?devices,
            ?mode,
            ?one_row,
            "loaded a version"
        );

        let loaded = Arc::new(LoadedVersion::new(version, myself.clone()));
        self.supervisor.cast(SupervisorMessage::Loaded { key, loaded })?;
        Ok(())
    }

    async fn start_instance(
        &mut self,
        myself: &ActorRef<VersionMessage>,
        version: &Arc<ServedVersion>,
        lifecycle: InstanceLifecycle,
        session: Option<ModelSession>,
    ) -> Result<(), ActorProcessingErr> {
        let lifecycle = Arc::new(lifecycle);
        let arguments =
            InstanceArguments { version: Arc::clone(version), lifecycle: Arc::clone(&lifecycle), session };
        let (actor, _) = Actor::spawn_linked(None, InstanceActor, arguments, myself.get_cell()).await?;
        self.instances.insert(actor.get_id(), (actor, lifecycle));
        Ok(())
    }

    fn instance_ended(&mut self, myself: &ActorRef<VersionMessage>, lifecycle: &InstanceLifecycle) {
        let Phase::Served(version) = &self.phase else { return };
        let ending = lifecycle.ending();
        if ending == InstanceExit::Drained {
            self.finish_draining(myself);
            return;
        }
        if lifecycle.is_extra {
            tracing::warn!(model = version.model(), version = %version.plan.key.ordinal, ?ending, "an extra instance ended");
            version.extra_instances.lock().note_failure(Instant::now());
            self.finish_draining(myself);
            return;
        }

        let device = lifecycle.device;
        let failures = self.failures.entry(lifecycle.device).or_default();
        let had_started = lifecycle.is_working.load(Relaxed);
        let last_answer = version.liveness.ages.last_success();
        failures.record(had_started, lifecycle.ended_by_itself(), Instant::now(), last_answer);
        let is_broken = failures.is_broken;
        let failed_starts = failures.failed_starts;

        let is_device_working = self.working().any(|other| other.device == device);
        if is_broken && self.working().next().is_none() && !self.has_another_device(version, device) {
            let reason = format!(
                "version {} of model '{}' cannot be kept running: {}",
                version.plan.key.ordinal,
                version.model(),
                match ending {
                    InstanceExit::Died(reason) => reason,
                    InstanceExit::TimedOut | InstanceExit::Drained => "its runs do not end".to_owned(),
                }
            );
            tracing::error!(model = version.model(), version = %version.plan.key.ordinal, "{reason}");
            version.fail(&reason);
            self.finish_draining(myself);
            return;
        }

        let delay = match ending {
            _ if is_broken && is_device_working => RESTART_DELAY_MAX,
            _ if is_broken => BROKEN_DEVICE_DELAY,
            InstanceExit::TimedOut => Duration::ZERO,
            _ => restart_delay(failed_starts),
        };
        tracing::warn!(
            model = version.model(),
            version = %version.plan.key.ordinal,
            %device,
            ?ending,
            ?delay,
            "an instance ended; it is replaced"
        );

        myself.send_after(delay, move || VersionMessage::Restart(device));
    }

    /// The instances that have an open session, including extra ones.
    fn working(&self) -> impl Iterator<Item = &InstanceLifecycle> {
        let all = self.instances.values().map(|(_, lifecycle)| &**lifecycle);
        all.filter(|lifecycle| lifecycle.is_working.load(Relaxed))
    }

    /// Whether the version may yet work on a device other than this one.
    fn has_another_device(&self, version: &ServedVersion, broken: Device) -> bool {
        let works = |device: &Device| self.failures.get(device).is_none_or(|failures| !failures.is_broken);
        version.plan.devices().unwrap_or_default().iter().filter(|device| **device != broken).any(works)
    }

    async fn restart(
        &mut self,
        myself: &ActorRef<VersionMessage>,
        device: Device,
    ) -> Result<(), ActorProcessingErr> {
        let Phase::Served(version) = &self.phase else { return Ok(()) };
        let version = Arc::clone(version);
        if version.failure().is_some() {
            return Ok(());
        }
        let abandoned = version.live_workers.load(Relaxed).saturating_sub(self.instances.len());
        if abandoned > ABANDONED_THREADS_MAX {
            myself.send_after(RESTART_DELAY_MAX, move || VersionMessage::Restart(device));
            return Ok(());
        }
        version.metrics.instance_restarts.inc();
        self.start_instance(myself, &version, InstanceLifecycle::new(device, false), None).await
    }

    /// Starts or stops extra instances. If one is stopped during a run, its requests return to the queue.
    async fn adjust_extra_instances(
        &mut self,
        myself: &ActorRef<VersionMessage>,
    ) -> Result<(), ActorProcessingErr> {
        let Phase::Served(version) = &self.phase else { return Ok(()) };
        if self.draining.is_some() || version.failure().is_some() {
            return Ok(());
        }

        let version = Arc::clone(version);
        let mut wanted = version.extra_instances.lock().count();

        let mut extra: Vec<ActorId> = self
            .instances
            .iter()
            .filter(|(_, (_, lifecycle))| lifecycle.is_extra)
            .map(|(id, _)| *id)
            .collect();
        // Instances that are still loading are stopped first.
        extra.sort_by_cached_key(|id| !self.instances[id].1.is_working.load(Relaxed));

        // The last extra instance stays until a regular one works again.
        if wanted == 0 && !extra.is_empty() && self.working().all(|lifecycle| lifecycle.is_extra) {
            wanted = 1;
            myself.send_after(RESTART_DELAY_MAX, || VersionMessage::AdjustExtraInstances);
        }
        if wanted == extra.len() {
            return Ok(());
        }

        tracing::info!(
            model = version.model(),
            version = %version.plan.key.ordinal,
            instances = version.plan.instances_in_all() + wanted,
            "the number of instances changes"
        );

        for (actor, _) in extra.iter().skip(wanted).filter_map(|id| self.instances.remove(id)) {
            actor.stop(None);
        }

        for _ in extra.len()..wanted {
            let lifecycle = InstanceLifecycle::new(Device::Cpu, true);
            self.start_instance(myself, &version, lifecycle, None).await?;
        }
        Ok(())
    }

    fn drain(&mut self, myself: &ActorRef<VersionMessage>, reply: Option<RpcReplyPort<()>>) {
        self.draining.get_or_insert_default().extend(reply);
        let Phase::Served(version) = &self.phase else {
            // The version was never loaded. The load has failed, and the actor is stopping.
            self.notify_drained(myself);
            return;
        };
        version.metrics.close();
        if let Some(local_instances) = &version.local_instances {
            local_instances.drain();
        }
        // The instances have to stay, because requests that the local instances cannot run themselves still
        // come to the queue. So do the parts of a large request, one after the other.
        if version.in_flight() > 0 || version.local_instances.as_ref().is_some_and(LocalInstances::are_busy) {
            myself.send_after(DRAIN_POLL_INTERVAL, || VersionMessage::Drain(None));
            return;
        }
        version.queue.drain();
        self.finish_draining(myself);
    }

    /// Ends runs that take too long, and replaces sessions that broke. While the local instances are in use,
    /// the check is repeated soon.
    async fn watch_local_instances(&self, myself: &ActorRef<VersionMessage>) {
        let Phase::Served(version) = &self.phase else { return };
        let Some(local_instances) = &version.local_instances else { return };
        for index in local_instances.watch(version) {
            let served = Arc::clone(version);
            let opened =
                tokio::task::spawn_blocking(move || open_for_local_instance(&served.plan, served.max_batch))
                    .await;
            match opened.unwrap_or_else(|panic| Err(panic.to_string())) {
                Ok(session) => {
                    version.metrics.instance_restarts.inc();
                    local_instances.replace(index, session);
                }
                Err(reason) => local_instances.close(version, &reason),
            }
        }
        if local_instances.needs_check() {
            let period = version.plan.watch_period(POLL_INTERVAL);
            myself.send_after(period, || VersionMessage::WatchLocalInstances);
        }
    }

    /// Ends the actor if it is draining, nothing runs, and no request waits for an instance that is yet to be
    /// started.
    fn finish_draining(&mut self, myself: &ActorRef<VersionMessage>) {
        let Phase::Served(version) = &self.phase else { return };
        if self.draining.is_some() && self.instances.is_empty() && version.queue.len() == 0 {
            self.notify_drained(myself);
        }
    }

    fn notify_drained(&mut self, myself: &ActorRef<VersionMessage>) {
        for reply in self.draining.take().into_iter().flatten() {
            let _ = reply.send(());
        }
        myself.stop(None);
    }
}

fn restart_delay(failed_starts: u32) -> Duration {
    let factor = 1_u32.checked_shl(failed_starts).unwrap_or(u32::MAX);
    RESTART_DELAY_MIN.saturating_mul(factor).min(RESTART_DELAY_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarts_wait_longer_and_longer_up_to_a_bound() {
        let delays: Vec<u128> = (0..10).map(|restarts| restart_delay(restarts).as_millis()).collect();
        assert_eq!(delays, [50, 100, 200, 400, 800, 1_600, 3_200, 6_400, 10_000, 10_000]);
    }
}
