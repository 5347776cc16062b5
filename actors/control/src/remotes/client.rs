//! Calls one service, and checks its health.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use starling_domain::models::TensorSpec;
use starling_engine::local_model::OutputColumn;
use starling_engine::remote::{RemoteCall, RemoteMetadata, RemoteService};
use starling_engine::run_error::RunError;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tonic::{Code, Status};
use url::Url;

use super::json_rows;
use super::outcome::{self, wrong_answer};
use super::spec::{Format, Remote};
use super::tensors::{self, ModelAddress};
use crate::duration::Lasting;
use crate::http::{Client, ClientOptions, Credentials, HeaderName, HeaderValue, Request, Retry};
use crate::resources::connection::read_secret;

/// Servers close idle connections, and a call that meets a closing one cannot be repeated.
const IDLE_MAX: Duration = Duration::from_secs(1);
/// Shortest time between two replies of a failing service in the node's log.
const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// Most calls at a time for the rows of one request, which leaves turns to other requests.
const ROWS_AT_ONCE_MAX: usize = 8;
const JSON: &str = "application/json";
const GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
/// The whole milliseconds for which the caller still waits.
const TIME_LEFT: HeaderName = HeaderName::from_static("x-request-timeout-ms");
const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

pub(super) struct ServiceClient {
    name: String,
    pub spec: Remote,
    /// Drives the connections, apart from Raft's runtime.
    runtime: Handle,
    answer_bytes_max: usize,
    calls: Semaphore,
    /// `None` until the secrets have been read.
    endpoint: Mutex<Option<Arc<Endpoint>>>,
    /// The inputs in the server's metadata; `None` until that has been read.
    declared_inputs: Mutex<Option<Arc<[TensorSpec]>>>,
    problem: Mutex<Option<String>>,
    logged_at: Mutex<Option<Instant>>,
}

struct Endpoint {
    client: Client,
    url: Url,
    credentials: Credentials,
}

impl ServiceClient {
    pub(super) fn new(name: String, spec: Remote, runtime: Handle, answer_bytes_max: usize) -> Self {
        let (calls, endpoint) = (Semaphore::new(spec.concurrency()), Mutex::default());
        Self {
            name,
            spec,
            runtime,
            answer_bytes_max,
            calls,
            endpoint,
            declared_inputs: Mutex::default(),
            problem: Mutex::default(),
            logged_at: Mutex::default(),
        }
    }

    /// Reads the secrets again, because they may have been rotated, and asks for the metadata and the path `health`.
    pub(super) async fn check(&self) {
        let checked = async {
            let endpoint = self.read_endpoint().await?;
            self.read_metadata(&endpoint).await?;
            let Some(path) = &self.spec.health else { return Ok(()) };
            let mut url = endpoint.url.clone();
            url.set_path(path);
            let asked = self.send(&endpoint, Request::get(&url), json_rows::answer_bytes_max(&[], 1)).await;
            asked.map(drop).map_err(|error| format!("at {path}, {}", error.into_reason()))
        };
        let problem = Box::pin(checked).await.err();
        *self.problem.lock() = problem;
    }

    async fn endpoint(&self) -> Result<Arc<Endpoint>, String> {
        let known = self.endpoint.lock().clone();
        match known {
            Some(endpoint) => Ok(endpoint),
            None => self.read_endpoint().await,
        }
    }

    async fn read_endpoint(&self) -> Result<Arc<Endpoint>, String> {
        let (url, mut headers) = (self.spec.url.read().await?, Vec::new());
        for (name, secret) in &self.spec.headers {
            let header = name
                .parse::<HeaderName>()
                .ok()
                .zip(HeaderValue::try_from(read_secret(secret).await?.trim()).ok());
            headers.push(header.ok_or_else(|| {
                format!("the secret for the header {name} has a character that no header may have")
            })?);
        }
        let mut known = self.endpoint.lock();
        let client = known.as_ref().filter(|known| known.url == url).map(|known| known.client.clone());
        let client = client.unwrap_or_else(|| {
            let tls = self.spec.tls.clone().unwrap_or_default();
            Client::new(ClientOptions {
                certificate: tls.certificate(&url),
                ca_file: tls.ca_file,
                idle_connections: Some(self.spec.concurrency()),
                idle_timeout: Some(IDLE_MAX),
                http2_only: self.spec.format == Format::V2Grpc,
            })
        });
        let credentials = Credentials::headers(&url, headers);
        Ok(Arc::clone(known.insert(Arc::new(Endpoint { client, url, credentials }))))
    }

    async fn read_metadata(&self, endpoint: &Endpoint) -> Result<RemoteMetadata, String> {
        if !self.spec.format.has_tensors() {
            return Ok(RemoteMetadata::default());
        }
        let (address, is_grpc) = (address_of(endpoint)?, self.spec.format == Format::V2Grpc);
        let request =
            if is_grpc { grpc(address.grpc_metadata()) } else { Request::get(address.metadata_url()) };
        let answer = self.send(endpoint, request, json_rows::answer_bytes_max(&[], 1)).await;
        let read = |body| if is_grpc { tensors::grpc_metadata(&body) } else { tensors::json_metadata(&body) };
        let metadata = answer.map_err(|error| error.into_reason().to_string()).and_then(read);
        let metadata = metadata.map_err(|reason| format!("the model's metadata cannot be read: {reason}"))?;
        *self.declared_inputs.lock() = Some(metadata.inputs.as_slice().into());
        Ok(RemoteMetadata { notice: address.notice(), ..metadata })
    }

    async fn outputs(&self, call: &RemoteCall<'_>) -> Result<Vec<(String, OutputColumn)>, RunError> {
        let (endpoint, format) = (self.endpoint().await.map_err(failed)?, self.spec.format);
        if format.has_tensors() {
            return self.tensors(&endpoint, call).await;
        }
        // No row is sent if a later one cannot be.
        let bodies = json_rows::bodies(format, call.inputs).map_err(unfit)?;
        let post = async |(body, rows): (String, usize)| {
            let request = Request::post(&endpoint.url, JSON, body);
            Ok::<_, RunError>((self.call(&endpoint, request, rows, call).await?, rows))
        };
        let mut answers = stream::iter(bodies).map(post).buffered(ROWS_AT_ONCE_MAX);
        let (mut values, mut total_bytes) = (Vec::new(), 0);
        while let Some((answer, rows)) = answers.try_next().await? {
            total_bytes += answer.len();
            if total_bytes > self.answer_bytes_max {
                return Err(wrong_answer(format!("it is larger than {} bytes", self.answer_bytes_max)));
            }
            values.extend(json_rows::values_of(format, &answer, rows).map_err(wrong_answer)?);
        }
        json_rows::outputs_of(&values, call.expected).map_err(wrong_answer)
    }

    async fn tensors(
        &self,
        endpoint: &Endpoint,
        call: &RemoteCall<'_>,
    ) -> Result<Vec<(String, OutputColumn)>, RunError> {
        let known = self.declared_inputs.lock().clone();
        let declared = match known {
            Some(declared) => declared,
            None => self.read_metadata(endpoint).await.map_err(failed)?.inputs.into(),
        };
        let (address, inputs) =
            (address_of(endpoint).map_err(failed)?, tensors::for_server(call.inputs, &declared));
        let inputs = inputs.map_err(unfit)?;
        let rows =
            inputs.iter().filter_map(|input| input.spec.shape.first()).max().map_or(1, |rows| *rows as usize);
        if self.spec.format == Format::V2Grpc {
            let answer = self.call(endpoint, grpc(address.grpc_infer(inputs)), rows, call).await?;
            return tensors::grpc_outputs(&answer).map_err(wrong_answer);
        }
        let request = Request::post(&address.infer_url(), JSON, tensors::json_body(&inputs).map_err(unfit)?);
        tensors::json_outputs(&self.call(endpoint, request, rows, call).await?).map_err(wrong_answer)
    }

    /// Waits for a turn, and adds the caller's deadline and trace.
    async fn call(
        &self,
        endpoint: &Endpoint,
        mut request: Request,
        rows: usize,
        call: &RemoteCall<'_>,
    ) -> Result<Bytes, RunError> {
        let _turn = self.calls.acquire().await;
        let limits = [call.terms.deadline, call.terms.run_ends].into_iter().flatten();
        let left = limits
            .map(|end| end.saturating_duration_since(Instant::now()))
            .fold(self.spec.timeout(), Duration::min);
        // Rounded up, so that the service does not give up before this client does.
        let left = starling_timing::as_millis(left) + 1;
        let time_left = match self.spec.format {
            Format::V2Grpc => (GRPC_TIMEOUT, format!("{left}m")),
            _ => (TIME_LEFT, left.to_string()),
        };
        for (name, value) in
            call.terms.traceparent.clone().map(|it| (TRACEPARENT, it)).into_iter().chain([time_left])
        {
            if let Ok(value) = HeaderValue::try_from(value) {
                request = request.header(name, value);
            }
        }
        self.send(endpoint, request, json_rows::answer_bytes_max(call.expected, rows)).await
    }

    /// Sends once, to this address alone, and returns the body of a success.
    async fn send(&self, endpoint: &Endpoint, request: Request, bytes_max: usize) -> Result<Bytes, RunError> {
        let (timeout, request) = (self.spec.timeout(), request.retry(Retry::NEVER).follow_redirects(false));
        let request = request.credentials(&endpoint.credentials).timeout(timeout);
        let request = request.body_bytes_max(bytes_max.min(self.answer_bytes_max));
        let late = |_| failed(format!("the service has not answered within {}", Lasting(timeout)));
        let sent =
            tokio::time::timeout(timeout, Box::pin(endpoint.client.send(&request))).await.map_err(late)?;
        let (outcome, reply) = match sent {
            Ok(response) if self.spec.format != Format::V2Grpc => return Ok(response.body),
            // An error without a body has its status in the headers.
            Ok(response) => {
                match [&response.headers, &response.trailers].into_iter().find_map(Status::from_header_map) {
                    Some(status) if status.code() == Code::Ok => return Ok(response.body),
                    Some(status) => {
                        let message = response.without_secrets(status.message());
                        (outcome::of_status(status.code(), message.clone()), Some(message))
                    }
                    None => (wrong_answer("it has no status of gRPC".to_owned()), None),
                }
            }
            Err(error) => (outcome::of_failure(&error.kind), error.rejection().map(ToString::to_string)),
        };
        if let (RunError::Failed(_), Some(reply)) = (&outcome, reply) {
            self.log(&reply);
        }
        Err(outcome)
    }

    fn log(&self, reply: &str) {
        let mut logged_at = self.logged_at.lock();
        if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *logged_at = Some(Instant::now());
            tracing::warn!(remote = self.name, reply, "a remote service has failed a call");
        }
    }
}

impl RemoteService for ServiceClient {
    fn infer(&self, call: &RemoteCall<'_>) -> Result<Vec<(String, OutputColumn)>, RunError> {
        let until = |end: Option<Instant>| async move {
            match end {
                Some(end) => tokio::time::sleep_until(end.into()).await,
                None => std::future::pending().await,
            }
        };
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                () = call.stop.until_ended() => Err(RunError::Failed("the run was stopped".into())),
                () = until(call.terms.deadline) => Err(RunError::DeadlineExceeded),
                () = until(call.terms.run_ends) => {
                    Err(RunError::Failed("the service has not answered within the version's maxRunTime".into()))
                }
                outputs = Box::pin(self.outputs(call)) => outputs,
            }
        })
    }

    fn metadata(&self) -> Result<RemoteMetadata, String> {
        self.runtime.block_on(Box::pin(async { self.read_metadata(&*self.endpoint().await?).await }))
    }

    fn check_repeatable(&self) -> Result<(), String> {
        match self.spec.has_side_effects() {
            true => Err(format!(
                "the remote service '{}' gets only requests, because jobs, replays, explanations and batches repeat or invent rows; if a call changes nothing, an admin can declare `sideEffects: false`",
                self.name
            )),
            false => Ok(()),
        }
    }

    fn concurrency(&self) -> usize {
        self.spec.concurrency()
    }

    fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }
}

fn address_of(endpoint: &Endpoint) -> Result<ModelAddress, String> {
    ModelAddress::of(&endpoint.url).map_err(|problem| format!("its `url` {problem}"))
}

fn grpc((url, body): (Url, Bytes)) -> Request {
    Request::post(&url, "application/grpc", body)
        .header(http::header::TE, HeaderValue::from_static("trailers"))
}

fn failed(reason: String) -> RunError {
    RunError::Failed(reason.into())
}

fn unfit(problem: String) -> RunError {
    RunError::WrongInput(problem.into())
}
