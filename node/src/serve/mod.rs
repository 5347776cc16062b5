//! `starling serve` starts the parts of a node in order, waits for a signal or a fatal error, and stops them
//! in order.

mod certificate_health;
mod component_configs;
mod job_places;
mod listen;
mod non_voting;
mod non_voting_dir;
mod open_files;
mod running;
mod runtime_setup;
mod stop;
pub mod tls;

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use listen::Listeners;
use runtime_setup::{LoadedRuntime, load};
use starling_api::process::{exit, scratch};
use starling_engine::EngineContext;
use starling_engine::onnx::text_locale;
use starling_raft::cluster_node::make_data_dir;
use starling_server::config::{ServeArgs, Settings};
use starling_server::telemetry::{self, Exporter, GpuInventory, Gpus};
use starling_server::{data_plane, servers};
use tls::NodeTls;

/// Threads for Raft, gossip and administration, which need little CPU time and are separate from the data plane.
const CONTROL_THREADS: usize = 2;
/// Time for tasks to end. After it, the operating system ends them with the process.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Reason why a node does not start, with a way to correct it, in one line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StartupError {
    /// Only a user can correct the cause. Another start would fail in the same way.
    #[error("{0}")]
    Permanent(String),
    /// The cause may be transient, such as a name that cannot be resolved yet while the machine boots.
    #[error("{0}")]
    Transient(String),
}

impl StartupError {
    /// Tells a service manager, such as systemd, whether another start makes sense.
    fn exit_code(&self) -> u8 {
        match self {
            Self::Permanent(_) => exit::CANNOT_START,
            Self::Transient(_) => exit::FAILED,
        }
    }
}

/// The process's next action after its node has stopped.
enum ExitAction {
    Exit(u8),
    /// Start again with the same flags. This is for a non-voting node that was removed while it was away,
    /// and for a node whose removal has failed.
    Rejoin,
}

/// Runs a node until it receives a signal. Returns the exit code.
pub fn run(args: ServeArgs) -> u8 {
    // Save the original environment for a restart, because `start` adds variables that name temporary folders.
    let environment: Vec<(OsString, OsString)> = std::env::vars_os().collect();
    let outcome = start(args).and_then(|ending| match ending {
        ExitAction::Exit(code) => Ok(code),
        ExitAction::Rejoin => Err(replace_process(environment)),
    });
    match outcome {
        Ok(code) => code,
        Err(error) => {
            let one_line = error.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
            telemetry::write_stderr(&format!("starling: {one_line}"));
            error.exit_code()
        }
    }
}

/// Runs the same command line again under the same process id. Returns only if that fails.
fn replace_process(environment: Vec<(OsString, OsString)>) -> StartupError {
    scratch::remove();
    let error = match std::env::current_exe() {
        Ok(program) => {
            Command::new(program).args(std::env::args_os().skip(1)).env_clear().envs(environment).exec()
        }
        Err(error) => error,
    };
    StartupError::Transient(format!(
        "this node was removed from its cluster and cannot restart itself: {error}; start it again, and it joins as a new member"
    ))
}

fn start(args: ServeArgs) -> Result<ExitAction, StartupError> {
    let settings = starling_server::config::resolve(&args.given())
        .map_err(|error| StartupError::Permanent(error.to_string()))?;
    let listeners = Listeners::bind(&settings)?;
    let tls = NodeTls::find(&settings, listeners.host, &listeners.addresses)?;
    let was_member = non_voting_dir::prepare(&settings.data_dir, settings.non_voting)?;

    // Some text models need a UTF-8 locale. It is set before any thread starts, and its files are in a folder that
    // other users cannot read.
    let locale = make_data_dir(&settings.data_dir)
        .and_then(|()| text_locale::ensure(&settings.data_dir.join("locale")));
    let scratch = scratch::from_node(&settings.data_dir);
    let gpus = Gpus::find();
    let visible_uuids =
        starling_engine::gpu::gpus::visible(&gpus.as_ref().map(Gpus::uuids).unwrap_or_default());
    let LoadedRuntime { onnx, unusable_gpus } = load(&settings, listeners.host, visible_uuids.len() as u32)?;

    // Pair the number of each GPU in use with its UUID. `visible_uuids` lists the UUIDs by GPU number.
    let numbers = onnx.gpu_numbers().into_iter();
    let used_gpus: Vec<_> =
        numbers.filter_map(|number| Some((number, visible_uuids.get(number as usize)?.clone()))).collect();
    let used: Vec<String> = used_gpus.iter().map(|(_, uuid)| uuid.clone()).collect();
    let gpus = gpus.map(|gpus| gpus.only(&used));

    // Logging starts only here, so that a node that cannot start prints a single line.
    let (exporter, log_export_layer, variable_warnings) = Exporter::from_environment();
    telemetry::start_logs(&settings.log_format, &settings.log_level, log_export_layer)
        .map_err(StartupError::Permanent)?;

    for reason in variable_warnings {
        tracing::warn!(reason, "an OpenTelemetry variable is invalid or not supported");
    }

    if was_member {
        tracing::info!(
            "deleted the data of a non-voting node that has left its cluster; starts as a new node"
        );
    }

    starling_engine::process::memory_guard::start().map_err(|error| {
        StartupError::Transient(format!("cannot start the memory guard's thread: {error}"))
    })?;
    open_files::raise_limit(&settings);
    if let Err(error) = locale {
        tracing::warn!(%error, "this machine lacks the locale en_US.UTF-8; models that split text cannot be loaded");
    }

    match &scratch {
        Ok(None) => {}
        Ok(Some(reason)) => tracing::warn!(reason, "temporary files are kept in the data directory"),
        Err(error) => {
            tracing::warn!(%error, "cannot create a folder for temporary files in the data directory")
        }
    }

    tracing::info!(
        max_request_bytes_in_flight = settings.max_request_bytes_in_flight,
        "memory limit for requests in flight; responses have the same limit"
    );

    match &gpus {
        Ok(_) => tracing::info!(count = visible_uuids.len(), ?used, "this machine has GPUs"),
        Err(reason) => tracing::debug!(%reason, "this machine has no GPUs"),
    }

    match unusable_gpus.first() {
        Some(reason) if !onnx.devices().iter().any(|device| device.is_gpu()) => tracing::warn!(
            "{reason}. So ONNX Runtime does not use the GPUs of this machine; set `devices = [\"cpu\"]` if that is intended"
        ),
        Some(reason) => tracing::info!(reason, count = unusable_gpus.len(), "some GPUs are left out"),
        None => {}
    }

    let gpus = GpuInventory { used: used_gpus, nvml: gpus.ok() };
    run_node(settings, listeners, tls, onnx, gpus, exporter)
}

/// Starts the runtimes, and blocks until the node has stopped and they are shut down.
fn run_node(
    settings: Settings,
    listeners: Listeners,
    tls: NodeTls,
    onnx: EngineContext,
    gpus: GpuInventory,
    exporter: Exporter,
) -> Result<ExitAction, StartupError> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(CONTROL_THREADS)
        .thread_name("control")
        .enable_all()
        .build()
        .map_err(|error| {
            StartupError::Transient(format!("cannot start threads for the control runtime: {error}"))
        })?;

    let large_messages =
        servers::large_message_runtime(data_plane::thread_count(&settings)).map_err(|error| {
            StartupError::Transient(format!("cannot start threads for large messages: {error}"))
        })?;
    let exports = exporter.tasks.clone();

    // The task is spawned so that it runs on a worker thread, like the tasks that it starts.
    let node = runtime.spawn(running::run(
        settings,
        listeners,
        tls,
        onnx,
        gpus,
        large_messages.handle().clone(),
        exporter,
    ));

    let outcome = match runtime.block_on(node) {
        Ok(outcome) => outcome,
        Err(panic) => {
            tracing::error!(%panic, "the node has panicked");
            Ok(ExitAction::Exit(exit::FAILED))
        }
    };

    runtime.block_on(exports.finish());
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    large_messages.shutdown_background();
    outcome
}
