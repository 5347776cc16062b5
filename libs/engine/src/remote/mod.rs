//! Remote versions, which an external service serves. An admin declares the service in a `Remote` document, and the
//! version's files hold only the document's name and a sample. The node supplies the clients that call the service.

mod caller_parts;
pub mod contract;
mod declared_inputs;
mod envelope;
mod json_values;
mod push;
mod sample;
mod session;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
pub use caller_parts::{CallerParts, requested};
pub(crate) use declared_inputs::DeclaredInputs;
pub use declared_inputs::INPUTS_OPTION;
pub use envelope::{Envelope, Unwrapped};
pub use json_values::{column_of_json, fields_of, is_record, texts_of_json, value_at};
use serde::{Deserialize, Serialize};
pub(crate) use session::RemoteSession;
use starling_domain::models::{DataType, TensorSpec};
use starling_proto::inference::ModelInferRequest;
pub use starling_proto::peer::raw_body::Form as BodyForm;
pub use starling_proto::peer::{RawBody, RawReply};

pub(crate) use self::sample::Sample;
use crate::EngineContext;
use crate::runs::run_error::RunError;
use crate::runs::run_stop::RunStop;
use crate::tensor::columns_out::OutputColumn;

pub const REMOTE_FILE: &str = "starling-remote.json";
/// Replaces the node's `max_run_time`, because the service's `timeout` limits each call.
pub const REMOTE_RUN_TIME_MAX: Duration = Duration::from_hours(24);
/// The keys under which a body may have a list of rows.
pub const ROW_KEYS: [&str; 2] = ["instances", "dataframe_records"];
/// The input of a service whose rows are values without a name.
pub const ONLY_INPUT: &str = "input";
/// The output of a service that answers a row with a plain value, and not with an object.
pub const ONLY_OUTPUT: &str = "output";
/// The default number of rows per call when a table is scored or a prediction is explained.
pub const REMOTE_ROWS: u32 = 64;
const NOT_DEPLOYED: &str =
    "it is a remote version, whose service only nodes can call; push it, and name the deployed model";

/// The contents of [`REMOTE_FILE`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoteFile {
    /// The name of a document of the kind `Remote`.
    pub remote: String,
}

/// The services that an admin has declared.
pub trait RemoteServices: Send + Sync {
    /// Fails unless the document exists now, and is for this model.
    fn find(&self, model: &str, name: &str) -> Result<Arc<dyn RemoteService>, String>;
}

pub trait RemoteService: Send + Sync {
    /// Calls the service once, without retries. Blocking.
    fn infer(&self, call: &RemoteCall<'_>) -> Result<RemoteResponse, RunError>;

    /// The parts of a request that the service's format can carry.
    fn parts_of(&self, _request: &ModelInferRequest, _body: Option<&RawBody>) -> CallerParts {
        CallerParts::default()
    }

    /// Whether it is a running MLServer whose gRPC port is unknown.
    fn lacks_grpc_port(&self) -> bool {
        false
    }

    /// The longest time for one call; `None` if another process limits it.
    fn timeout(&self) -> Option<Duration> {
        None
    }

    /// The inputs and outputs that the server declares. It may declare none. Blocking.
    fn metadata(&self) -> Result<RemoteMetadata, String> {
        Ok(RemoteMetadata::default())
    }

    /// Fails unless the service may get repeated and synthetic rows. Blocking.
    fn check_repeatable(&self) -> Result<(), String>;

    /// Maximum number of calls of this node at a time.
    fn concurrency(&self) -> usize;

    /// Why the latest check of its health has failed; `None` if it has not.
    fn problem(&self) -> Option<String>;
}

#[derive(Debug, Clone, Default)]
pub struct RemoteMetadata {
    pub inputs: Vec<TensorSpec>,
    pub outputs: Vec<TensorSpec>,
    /// A warning for the user who pushes the version.
    pub notice: Option<String>,
    /// Whether the server's configuration says that the first axis is not a batch axis.
    pub has_no_batch_axis: bool,
    /// Whether the service takes only raw request bodies from callers, and no requests built from tensors.
    pub takes_only_bodies: bool,
    /// See [`crate::mlserver`].
    pub takes_messages: bool,
    /// Where the rows are nested in the JSON of requests and responses.
    pub envelope: Option<Envelope>,
}

#[derive(Debug, Default)]
pub struct RemoteResponse {
    /// The outputs by name. If `reply` is set, outputs that could not be derived from it are left out.
    pub outputs: Vec<(String, OutputColumn)>,
    /// The service's raw response. Set if a caller's raw body was forwarded.
    pub reply: Option<Box<RawReply>>,
    /// Whether callers get a rewritten response, because `reply` is not in the form that the format promises.
    pub is_rewritten: bool,
    /// Warnings for the user who pushes the version.
    pub notices: Vec<String>,
    /// Set if the call had [`CallerParts::is_sample`], and a format with plain JSON.
    pub exchange: Option<Box<contract::Exchange>>,
}

impl From<Vec<(String, OutputColumn)>> for RemoteResponse {
    fn from(outputs: Vec<(String, OutputColumn)>) -> Self {
        Self { outputs, ..Self::default() }
    }
}

pub struct RemoteCall<'a> {
    pub inputs: &'a [RemoteInput],
    /// The outputs that are expected, under the service's names. Empty at the push.
    pub expected: &'a [TensorSpec],
    /// The outputs or paths that are asked for; empty for those that the service gives by default.
    pub outputs: &'a [String],
    pub terms: &'a CallMetadata,
    pub stop: &'a RunStop,
}

#[derive(Debug, Clone)]
pub struct RemoteInput {
    /// The tensor's spec, with its actual shape in this call.
    pub spec: TensorSpec,
    /// Whether the values are FP64 in place of their own type, to hold missing values, fractions or more
    /// digits.
    pub has_floats: bool,
    pub raw: Bytes,
}

impl RemoteInput {
    /// The type of `raw`.
    pub fn held_type(&self) -> DataType {
        if self.has_floats { DataType::Fp64 } else { self.spec.data_type }
    }
}

/// Request metadata that the service gets in addition to the rows.
#[derive(Debug, Clone, Default)]
pub struct CallMetadata {
    /// The caller's deadline.
    pub deadline: Option<Instant>,
    /// The call must end by then, or the node considers its instance stuck.
    pub run_deadline: Option<Instant>,
    pub traceparent: Option<String>,
    pub parts: Arc<CallerParts>,
}

/// Looks up a version's service on each use, so that deleting its document ends all calls.
#[derive(Clone)]
pub struct RemoteLink {
    services: Arc<dyn RemoteServices>,
    model: String,
    /// The name of the service's document.
    pub name: String,
}

/// The reason why a remote service cannot be called, or not for this purpose.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct RemoteRefusal(String);

impl From<RemoteRefusal> for String {
    fn from(refusal: RemoteRefusal) -> Self {
        refusal.0
    }
}

impl RemoteLink {
    /// The link of the remote version in `folder`. Blocking.
    pub fn from_version(runtime: &EngineContext, folder: &Path) -> Result<Self, RemoteRefusal> {
        Self::named(runtime, name_in(folder).map_err(RemoteRefusal)?)
    }

    /// The runtime identifies the model that will call the service.
    pub fn named(runtime: &EngineContext, name: String) -> Result<Self, RemoteRefusal> {
        let (services, model) = runtime
            .remote_services
            .get()
            .zip(runtime.model.clone())
            .ok_or_else(|| RemoteRefusal(NOT_DEPLOYED.to_owned()))?;
        Ok(Self { services: Arc::clone(services), model, name })
    }

    /// See [`RemoteService::check_repeatable`].
    pub fn check_repeatable(&self) -> Result<(), RemoteRefusal> {
        self.service()?.check_repeatable().map_err(RemoteRefusal)
    }

    pub fn service(&self) -> Result<Arc<dyn RemoteService>, RemoteRefusal> {
        self.services.find(&self.model, &self.name).map_err(RemoteRefusal)
    }
}

/// Blocking.
fn name_in(folder: &Path) -> Result<String, String> {
    let read = || serde_json::from_slice::<RemoteFile>(&std::fs::read(folder.join(REMOTE_FILE)).ok()?).ok();
    read().map(|file| file.remote).ok_or_else(|| format!("{REMOTE_FILE} must be {{\"remote\": \"NAME\"}}"))
}
