//! Sends unary gRPC calls directly over HTTP/2. The request is a single prepared frame, and only the status
//! of the response is read.

use std::sync::Arc;

use bytes::Bytes;
use h2::client::SendRequest;
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;

use super::{CallError, ErrorCode, Failure, RECONNECT_PAUSE, ServerAddress, dial, truncate_message};
use crate::BenchError;
use crate::payload::PreparedRequest;

/// The flow-control windows are so large that a response never waits for the reader.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
/// Number of attempts for a request that the server does not begin to process.
const ATTEMPTS_MAX: usize = 5;
const GRPC_UNKNOWN: i32 = 2;

/// A connection that several clients share. All clones use the same connection.
#[derive(Clone)]
pub(crate) struct GrpcConnection {
    address: ServerAddress,
    sender: Arc<Mutex<NumberedSender>>,
    dialling: Arc<tokio::sync::Mutex<()>>,
}

/// A connection with a number that distinguishes it from its predecessors.
#[derive(Clone)]
struct NumberedSender {
    number: u64,
    sender: SendRequest<Bytes>,
}

impl GrpcConnection {
    /// Opens a connection. Must be called on the runtime that will drive it.
    pub(crate) async fn connect(address: &ServerAddress) -> Result<Self, BenchError> {
        let numbered = NumberedSender { number: 0, sender: handshake(address).await? };
        Ok(Self {
            address: address.clone(),
            sender: Arc::new(Mutex::new(numbered)),
            dialling: Arc::default(),
        })
    }

    pub(super) async fn call(&self, request: &PreparedRequest) -> Result<(), CallError> {
        let mut attempts = 1;
        loop {
            let NumberedSender { number, sender } = self.current();
            match exchange(sender, request).await {
                Ok(()) => return Ok(()),
                Err(Failure::NotStarted(_)) if attempts < ATTEMPTS_MAX => self.replace(number).await?,
                Err(Failure::Failed(failure)) if failure.code != ErrorCode::Connection => {
                    return Err(failure);
                }
                Err(Failure::NotStarted(failure) | Failure::Failed(failure)) => {
                    tokio::time::sleep(RECONNECT_PAUSE).await;
                    // If this fails, the next request fails too, and connects again.
                    let _ = self.replace(number).await;
                    return Err(failure);
                }
            }
            attempts += 1;
        }
    }

    fn current(&self) -> NumberedSender {
        self.sender.lock().clone()
    }

    /// Replaces a connection that has ended. Only one of its clients opens the new one.
    async fn replace(&self, ended: u64) -> Result<(), CallError> {
        let _dialling = self.dialling.lock().await;
        if self.current().number != ended {
            return Ok(());
        }
        match handshake(&self.address).await {
            Ok(sender) => {
                let numbered = NumberedSender { number: ended + 1, sender };
                *self.sender.lock() = numbered;
                Ok(())
            }
            Err(error) => {
                // Without a pause, clients would reconnect in a busy loop while the server is down.
                tokio::time::sleep(RECONNECT_PAUSE).await;
                Err(CallError::connection(error))
            }
        }
    }
}

async fn handshake(address: &ServerAddress) -> Result<SendRequest<Bytes>, BenchError> {
    let stream = dial(address).await?;
    let mut builder = h2::client::Builder::new();
    builder
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .enable_push(false);
    let (sender, connection) = builder.handshake(stream).await.map_err(|error| BenchError::Unreachable {
        server: address.server.to_string(),
        reason: error.to_string(),
    })?;
    tokio::spawn(async move {
        // An error reaches the request that uses the connection.
        let _ = connection.await;
    });
    Ok(sender)
}

async fn exchange(sender: SendRequest<Bytes>, request: &PreparedRequest) -> Result<(), Failure> {
    let not_started = |error: h2::Error| Failure::NotStarted(CallError::connection(error));
    let mut sender = sender.ready().await.map_err(not_started)?;
    // The boolean of the next two calls says whether the frame ends the stream.
    let (answer, mut body) = sender.send_request(request.head.clone(), false).map_err(not_started)?;
    body.send_data(request.body.clone(), true).map_err(classify_error)?;
    let answer = answer.await.map_err(classify_error)?;
    if answer.status() != StatusCode::OK {
        let code = ErrorCode::Http(answer.status().as_u16());
        return Err(Failure::Failed(CallError { code, message: format!("HTTP {}", answer.status()) }));
    }
    if let Some(outcome) = status_in(answer.headers()) {
        return outcome.map_err(Failure::Failed);
    }
    let mut body = answer.into_body();
    while let Some(data) = body.data().await {
        let data = data.map_err(classify_error)?;
        body.flow_control().release_capacity(data.len()).map_err(classify_error)?;
    }
    let trailers = body.trailers().await.map_err(classify_error)?.unwrap_or_default();
    let missing = || CallError {
        code: ErrorCode::Grpc(GRPC_UNKNOWN),
        message: "the response has no grpc-status".into(),
    };
    status_in(&trailers).unwrap_or_else(|| Err(missing())).map_err(Failure::Failed)
}

fn classify_error(error: h2::Error) -> Failure {
    if error.is_reset() {
        return Failure::Failed(CallError {
            code: ErrorCode::Reset,
            message: truncate_message(error.to_string()),
        });
    }
    // A GOAWAY frame names the last stream that the server may process. Only later streams end with a GOAWAY
    // error, so the server has not processed this request, and will not.
    let is_unprocessed = error.is_go_away() && error.is_remote();
    let failure = CallError::connection(error);
    if is_unprocessed { Failure::NotStarted(failure) } else { Failure::Failed(failure) }
}

/// The outcome that `grpc-status` reports, or `None` without that header.
fn status_in(headers: &HeaderMap) -> Option<Result<(), CallError>> {
    let status = headers.get("grpc-status")?;
    if status.as_bytes() == b"0" {
        return Some(Ok(()));
    }
    let number = status.to_str().ok().and_then(|number| number.parse().ok()).unwrap_or(GRPC_UNKNOWN);
    // The message is percent-encoded, and tonic decodes it.
    let message = tonic::Status::from_header_map(headers).map(|status| status.message().to_owned());
    Some(Err(CallError {
        code: ErrorCode::Grpc(number),
        message: truncate_message(message.unwrap_or_default()),
    }))
}
