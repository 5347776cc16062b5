//! Starts the process of a model, and reads its messages until the model is loaded.
//! The process may also export a plan: the fitted model as data, which the native engine runs.

use std::io::{self, BufReader, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sha2::{Digest, Sha256};
use starling_reason::Reason;

use super::command::{ExportInstructions, command};
use super::description::{DescribedPlan, Description};
use super::model_log::ExceptionLog;
use super::run_folder::{CopyRule, RunFolder};
use super::shared_memory::SharedMemory;
use super::wire::{self, Reply, RunExtras};
use super::{ModelProcess, PythonSession, sample_file};
use crate::EngineContext;
use crate::bundle::PythonModelFormat;
use crate::sessions::session_options::SessionOptions;

/// Longest wait for each message of a loading model, which may include the installation of its packages.
const LOAD_TIME_MAX: Duration = Duration::from_secs(540);
/// Name of the exported plan in the working folder of the process.
const PLAN_FILE: &str = "model.plan";
const REFERENCE_FILE: &str = "reference-rows.json";
pub(crate) const PLAN_BYTES_MAX: u64 = 1 << 30;

pub(crate) enum OpenError {
    Refused(Reason),
    /// The process exited without sending a message.
    Died(Reason),
}

impl OpenError {
    pub(crate) fn into_reason(self) -> Reason {
        let (Self::Refused(reason) | Self::Died(reason)) = self;
        reason
    }
}

impl<T: Into<Reason>> From<T> for OpenError {
    fn from(reason: T) -> Self {
        Self::Refused(reason.into())
    }
}

/// The export of a model, or the reason why there is none.
pub(crate) type ExportResult = Result<Export, String>;

pub(crate) struct Export {
    pub plan: Bytes,
    /// JSON with the rows on which the runner has compared its predictions with those of the model's library.
    pub reference_rows: Bytes,
}

/// A process that has not loaded its model yet. Dropping it ends the process.
pub(crate) struct StartingProcess {
    pub(super) process: Arc<ModelProcess>,
    pub(super) socket: BufReader<UnixStream>,
    pub(super) memory: SharedMemory,
    pub(super) exceptions: ExceptionLog,
    pub(super) sees_gpu: bool,
    /// The folder into which the runner exports.
    folder: PathBuf,
    needs_sample: bool,
    /// Set if the model is to be exported: a hash of its files, its `env` and the installed packages. The process has then
    /// imported no library, and waits for [`Self::load`].
    pub fingerprint: Option<Vec<u8>>,
}

impl StartingProcess {
    /// Starts the process for a model's file or folder. Blocking.
    pub(crate) fn begin(
        runtime: &EngineContext,
        path: &Path,
        options: &SessionOptions,
        instructions: ExportInstructions,
    ) -> Result<Self, OpenError> {
        let Some(settings) = runtime.python() else {
            return Err("it is a Python model, and this node has no Python interpreter configured (config key `python`)".into());
        };

        let form = PythonModelFormat::new(path).map_err(|error| error.to_string())?;
        let form = form.ok_or_else(|| "it is no longer a Python model".to_owned())?;
        let rule = if settings.is_node {
            CopyRule::KeepReserve
        } else if runtime.has_external_data() {
            CopyRule::LinkLarge
        } else {
            CopyRule::All
        };
        let folder = RunFolder::make(path, rule, runtime.registered().is_some())?;
        folder.describe_version(path, runtime, settings)?;
        let needs_sample = form != PythonModelFormat::Code;
        if needs_sample && !instructions.exports_plan {
            sample_file::convert(folder.path())?;
        }
        let model_variables = settings.env.read()?;
        let mut command = command(settings, &form, &folder, options, instructions);
        command.envs(&model_variables);
        let folder_path = folder.path().to_owned();

        let memory = SharedMemory::new().map_err(|error| format!("no memory can be shared: {error}"))?;
        let started = ModelProcess::start(
            command,
            memory.as_fd(),
            folder,
            runtime.log.version().cloned(),
            &runtime.processes,
        );

        let (process, socket) = started.map_err(|error| {
            format!("{} cannot be started (config key `python`): {error}", settings.interpreter.display())
        })?;

        let socket = BufReader::new(socket);
        let exceptions = ExceptionLog::new(runtime.log.version().cloned());
        let mut starting = Self {
            process,
            socket,
            memory,
            exceptions,
            sees_gpu: options.device.is_gpu(),
            folder: folder_path,
            needs_sample,
            fingerprint: None,
        };

        starting.set_read_timeout(Some(LOAD_TIME_MAX))?;
        if instructions.exports_plan {
            let mut fingerprint: Vec<u8> = starting.read()?;
            // A compiled model holds the values that its code has read from the variables.
            if !model_variables.is_empty() {
                fingerprint.extend(Sha256::digest(serde_json::json!(model_variables).to_string()));
            }
            starting.fingerprint = Some(fingerprint);
        }

        Ok(starting)
    }

    /// Waits until the model is loaded. Returns its plan too, if an export was tried. Blocks for seconds or longer.
    pub(crate) fn load(mut self) -> Result<(PythonSession, Option<ExportResult>), OpenError> {
        if self.fingerprint.is_some() {
            // A model that is found in the plan cache never gets here, so its sample is not read.
            if self.needs_sample {
                sample_file::convert(&self.folder)?;
            }
            // An empty frame tells the waiting process to continue. If it has ended, the next read reports the reason.
            let _ = self.socket.get_mut().write_all(&wire::run_frame(&[], &RunExtras::default()));
        }
        let mut description = Description::read(self.read()?.into())?;
        let exported = description.plan.take().map(|plan| match plan {
            DescribedPlan::File(_) => {
                let take = |name| read_and_delete(&self.folder.join(name));
                Ok(Export { plan: take(PLAN_FILE)?, reference_rows: take(REFERENCE_FILE)? })
            }
            DescribedPlan::Prevented(reason) => Err(crate::error::bounded(reason)),
        });
        let sample = self.read()?;
        self.set_read_timeout(None)?;
        Ok((PythonSession::new(self, description, &sample)?, exported))
    }

    fn set_read_timeout(&self, limit: Option<Duration>) -> Result<(), String> {
        let limited = self.socket.get_ref().set_read_timeout(limit);
        limited.map_err(|error| format!("cannot communicate with its process: {error}"))
    }

    fn read(&mut self) -> Result<Vec<u8>, OpenError> {
        match wire::read_reply(&mut self.socket) {
            Ok(Reply::Answer(contents)) => Ok(contents),
            Ok(Reply::Error(error)) => Err(error.into_reason().into()),
            Ok(Reply::Traceback(_) | Reply::Blame(_) | Reply::ExtraNames(_) | Reply::Call(_)) => {
                Err("its process has sent a corrupt message".into())
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
                let ending = self.process.end_loading();
                Err(ending
                    .map(|ending| format!("it was not loaded within {LOAD_TIME_MAX:?}: {ending}"))
                    .into())
            }
            Err(_) => Err(OpenError::Died(self.process.after_exit().end_loading())),
        }
    }
}

fn read_and_delete(file: &Path) -> Result<Bytes, String> {
    if file.metadata().is_ok_and(|metadata| metadata.len() > PLAN_BYTES_MAX) {
        return Err(format!("its compiled form is larger than {} MiB", PLAN_BYTES_MAX >> 20));
    }
    let plan = std::fs::read(file).map_err(|error| format!("its compiled form cannot be read: {error}"))?;
    let _ = std::fs::remove_file(file);
    Ok(plan.into())
}
