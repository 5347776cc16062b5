//! Opens the first sessions of a version, measures them, and chooses its mode and its batch size. The mode is local (on
//! the data-plane threads, or cores, that receive requests) or dedicated (on separate threads).

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use starling_domain::models::InstanceMode;
use starling_engine::batching::declared_batching;
use starling_engine::bundle::{ModelFiles, ModelKind};
use starling_engine::devices::Device;
use starling_engine::onnx::category_rows;
use starling_engine::remote::RemoteLink;
use starling_engine::runtime::panic_text;
use starling_engine::sessions::session::ModelSession;
use starling_engine::sessions::session_options::SessionOptions;
use starling_engine::tensor::check::CheckedRequest;

use super::crashes::CrashSuspect;
use super::local_instances::LocalInstances;
use super::served_version::{INSTANCES_MAX, Unbatched, VersionPlan};
use super::warm_up::{warm_up, warm_up_another};
use crate::scheduling::batch_size::RunTimes;
use crate::scheduling::local::{Mode, ModeInput, choose};
use crate::scheduling::run_cost::RunCost;

/// A version whose first sessions are open.
pub(super) struct OpenedVersion {
    pub plan: VersionPlan,
    pub session: ModelSession,
    pub device: Device,
    pub max_batch: usize,
    pub run_cost: Option<RunCost>,
    pub local_instances: Option<LocalInstances>,
    /// The measured time of a run of one row.
    pub one_row: Option<Duration>,
    /// A row with categories that the model knows, for a version that was pushed without an example input.
    pub example: Option<Arc<CheckedRequest>>,
}

/// Detects the kind of a model file. An unreadable file counts as ONNX; opening it later reports the error.
pub(super) async fn kind_of(runtime: starling_engine::EngineContext, file: PathBuf) -> ModelKind {
    let kind = tokio::task::spawn_blocking(move || runtime.kind_of(&file).ok()).await;
    kind.ok().flatten().unwrap_or(ModelKind::Onnx)
}

/// Uses the first device on which the version loads. If there is none, the error is that of the first.
pub(super) fn open_on_any(plan: &VersionPlan, devices: &[Device]) -> Result<OpenedVersion, String> {
    let mut first_error = None;
    for device in devices {
        match open_and_warm(plan.clone(), *device) {
            Ok(opened) => return Ok(opened),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or_default())
}

/// Opens and times one session, records the model's properties in the plan, and chooses the mode and batch size.
fn open_and_warm(mut plan: VersionPlan, device: Device) -> Result<OpenedVersion, String> {
    plan.check_settings()?;
    let _crash_attribution = CrashSuspect::new(&plan.key).mark_thread();

    let opened = catch_unwind(AssertUnwindSafe(|| {
        let options = plan.session_options(device);
        let mut session = plan.open(&options)?;
        check_names(&plan, &session)?;
        session
            .try_on_gpu(&plan.runtime, &plan.file, plan.max_run_time())
            .map_err(|error| error.to_string())?;
        let times = if session.runs_only_for_requests(&plan.signature, &plan.settings) {
            RunTimes::unknown()
        } else {
            warm_up(&mut session, plan.batching(), plan.max_run_time())
        };
        match session.loss() {
            Some(reason) => Err(reason),
            None => Ok((session, times)),
        }
    }));
    let (session, times) = opened.unwrap_or_else(|panic| Err(panic_text(panic.as_ref())))?;

    record_properties(&mut plan, &session);
    let device = if session.is_compiled() { Device::Cpu } else { device };
    let shared_session = shareable_session(&plan, &session, device);
    let best = times.best();

    // In local mode a run blocks its core, so the batch size is chosen among the short runs.
    let best_short = times.best_short();
    let notice = if plan.batching() {
        declared_batching::notice(session.may_mix_rows(), &plan.settings)
    } else {
        None
    };
    if let Some(notice) = &notice {
        tracing::warn!(model = %plan.key.model, version = %plan.key.ordinal, "{notice}");
    }
    plan.unbatched = notice.map(|notice| Unbatched { notice, measured_rows: best.rows });

    let local_rows = max_batch(&plan, best_short.unwrap_or(best).rows);
    let file_bytes = || ModelFiles::at(&plan.file).and_then(|files| files.size_bytes()).unwrap_or(u64::MAX);
    let adapts_to_load = session.limits().adapts_to_load;
    let facts = ModeInput {
        one_row: times.one_row(),
        full_batch: if best_short.is_some() { times.get(local_rows) } else { None },
        model_bytes: session.native_bytes().or_else(|| session.chain_bytes()).unwrap_or_else(file_bytes),
        shared: shared_session.is_some(),
        // A core would only wait for the process of a Python model, or for a service.
        cores: if plan.kind.needs_python() || plan.kind == ModelKind::Remote { 0 } else { plan.cores },
        on_gpu: !adapts_to_load,
    };
    let mode = choose(&plan.settings, facts);

    plan.process_bytes = session.process_bytes().unwrap_or(0);
    plan.in_process_bytes = session.in_process_bytes();
    plan.native_bytes = session.native_bytes();

    // `copies` is the number of times that the model is held in main memory.
    if shared_session.is_none() && (!device.is_gpu() || plan.kind.needs_python()) {
        plan.copies = plan.instances_in_all() + if matches!(mode, Mode::Local) { plan.cores } else { 0 };
    }
    let (max_batch, local_instances) = match mode {
        Mode::Local => (local_rows, Some(open_local_instances(&plan, shared_session, local_rows)?)),
        Mode::Dedicated => (max_batch(&plan, best.rows.min(session.rows_max().unwrap_or(usize::MAX))), None),
    };
    let may_grow = plan.batching()
        && plan.settings.max_batch == 0
        && mode == Mode::Dedicated
        && adapts_to_load
        && session.shared_bytes_max().is_none();
    let measured = if may_grow { times.one_row().zip(times.largest()) } else { None };
    let run_cost = measured
        .map(|(one_row, (rows, time))| RunCost::new(max_batch, one_row, rows, time, plan.max_run_time()));
    plan.may_add_instances = session.is_stateless_process() && plan.settings.instances == 0 && adapts_to_load;

    let is_onnx = plan.kind == ModelKind::Onnx;
    let example = is_onnx.then(|| category_rows::example(&plan.file, session.declared())).flatten();
    Ok(OpenedVersion {
        plan,
        session,
        device,
        max_batch,
        run_cost,
        local_instances,
        one_row: times.one_row(),
        example,
    })
}

fn record_properties(plan: &mut VersionPlan, session: &ModelSession) {
    plan.runtime = plan.runtime.for_same_model(session);
    if session.is_compiled() {
        plan.kind = ModelKind::Trees;
    }
    plan.keeps_lists = matches!(plan.kind, ModelKind::Python | ModelKind::Trees);
    if plan.kind.is_chain() {
        plan.kind = ModelKind::Chain { needs_python: session.has_process() };
        plan.keeps_lists = session.keeps_lists();
    }
    plan.input_rules = session.input_rules_with_categories(&plan.file);
    plan.mlflow_form = session.mlflow_form().map(str::to_owned);
    // An error can be ignored, because the option `classes` was validated when the version was pushed.
    plan.classes = session.classes(&plan.file).unwrap_or_default();
    plan.engine_note = session.engine_note().map(str::to_owned);
    plan.packages = session.packages().map(str::to_owned);
    plan.notes = session.notes().clone();
    plan.takes_probes = session.takes_probes();
    plan.is_repeatable = plan.takes_probes && (!session.has_process() || session.is_stateless_process());
    // If a remote service's configuration is missing now, it may return later with any concurrency. Assume the maximum.
    let concurrency =
        |link: &RemoteLink| link.service().map_or(INSTANCES_MAX as usize, |it| it.concurrency());
    plan.remote = session.remote().map(|link| (link.clone(), concurrency(link)));
    let timeout = session.remote().and_then(|link| link.service().ok()?.timeout());
    if timeout.is_some_and(|timeout| plan.settings.max_run_time_millis > 0 && plan.max_run_time() < timeout) {
        plan.notes
            .details
            .push("maxRunTime is shorter than the service's timeout, and ends its calls first".to_owned());
    }
}

/// Maximum number of rows that run together. The settings decide or, if they set no limit, the measurement.
fn max_batch(plan: &VersionPlan, measured_rows: usize) -> usize {
    match plan.settings.max_batch {
        _ if !plan.batching() => 1,
        0 => measured_rows,
        wanted => wanted as usize,
    }
}

/// Returns a handle to the session that the cores can share, so that they need no sessions of their own. This
/// works only for a session with one thread on the CPU, because a core offers nothing else.
fn shareable_session(plan: &VersionPlan, session: &ModelSession, device: Device) -> Option<ModelSession> {
    let options = SessionOptions { max_memory_bytes: None, ..plan.session_options(device) };
    let uses_one_cpu_thread = options == SessionOptions::INSPECTION;
    if uses_one_cpu_thread { session.another() } else { None }
}

fn open_local_instances(
    plan: &VersionPlan,
    shared: Option<ModelSession>,
    max_batch: usize,
) -> Result<LocalInstances, String> {
    let one_more = |_| match shared.as_ref().and_then(ModelSession::another) {
        Some(session) => Ok(session),
        None => open_for_local_instance(plan, max_batch),
    };
    // The thread that runs shadow requests gets a session too, if it can share one and so needs no more memory.
    let shadow_sessions = usize::from(shared.is_some());
    let sessions = (0..plan.cores + shadow_sessions).map(one_more).collect::<Result<_, _>>()?;
    let may_be_slow = plan.settings.mode == InstanceMode::Local;
    LocalInstances::new(&plan.queue_rules(1, max_batch), sessions, plan.cores, may_be_slow)
        .map_err(|error| error.to_string())
}

pub(super) fn open_for_local_instance(plan: &VersionPlan, max_batch: usize) -> Result<ModelSession, String> {
    let _crash_attribution = CrashSuspect::new(&plan.key).mark_thread();
    let opened = catch_unwind(AssertUnwindSafe(|| {
        let mut session = plan.open(&SessionOptions::INSPECTION)?;
        warm_up_another(&mut session, max_batch, plan.max_run_time());
        Ok(session)
    }));
    opened.unwrap_or_else(|panic| Err(panic_text(panic.as_ref())))
}

/// Checks that the file is the one from which the signature was read.
fn check_names(plan: &VersionPlan, session: &ModelSession) -> Result<(), String> {
    let declared = session.declared();
    let registered = plan.signature.native();
    let inputs = declared.inputs.iter().map(|spec| (&spec.name, spec.data_type));
    let same_inputs = inputs.eq(registered.inputs.iter().map(|spec| (&spec.name, spec.data_type)));
    let same_outputs = declared.outputs.iter().map(|spec| &spec.name).eq(plan
        .signature
        .outputs
        .iter()
        .map(|spec| &spec.name));
    if same_inputs && same_outputs {
        return Ok(());
    }
    Err("the file has other inputs or outputs than its registered signature".to_owned())
}
