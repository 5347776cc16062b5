//! Sends HTTP/1.1 requests, one at a time on each connection.

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::SendRequest;
use hyper_util::rt::TokioIo;

use super::{CallError, ErrorCode, Failure, RECONNECT_PAUSE, ServerAddress, dial, truncate_message};
use crate::BenchError;
use crate::payload::PreparedRequest;

type Sender = SendRequest<Full<Bytes>>;

pub(crate) struct RestConnection {
    address: ServerAddress,
    /// `None` after the connection has broken.
    sender: Option<Sender>,
}

impl RestConnection {
    /// Opens a connection. Must be called on the runtime that will drive it.
    pub(crate) async fn connect(address: &ServerAddress) -> Result<Self, BenchError> {
        let sender = Some(handshake(address).await?);
        Ok(Self { address: address.clone(), sender })
    }

    /// Drops the connection, so that the next request opens a new one.
    pub(super) fn disconnect(&mut self) {
        self.sender = None;
    }

    pub(super) async fn call(&mut self, request: &PreparedRequest) -> Result<(), CallError> {
        // The sender is removed first, so that an interrupted call leaves none behind.
        match self.sender.take() {
            None => tokio::time::sleep(RECONNECT_PAUSE).await,
            Some(sender) => match exchange(sender, request).await {
                // The server may have closed the idle connection, so retry below on a new one.
                Err(Failure::NotStarted(_)) => {}
                result => return self.keep_connection(result),
            },
        }
        let sender = handshake(&self.address).await.map_err(CallError::connection)?;
        // If the server closes a new connection too, this is a failure, not just the end of an idle
        // connection.
        let outcome = exchange(sender, request).await;
        self.keep_connection(outcome)
    }

    fn keep_connection(&mut self, exchanged: Result<Exchanged, Failure>) -> Result<(), CallError> {
        let (sender, outcome) = exchanged.map_err(|trouble| match trouble {
            Failure::NotStarted(failure) | Failure::Failed(failure) => failure,
        })?;
        self.sender = Some(sender);
        outcome
    }
}

async fn handshake(address: &ServerAddress) -> Result<Sender, BenchError> {
    let stream = TokioIo::new(dial(address).await?);
    let (sender, connection) = hyper::client::conn::http1::handshake(stream).await.map_err(|error| {
        BenchError::Unreachable { server: address.server.to_string(), reason: error.to_string() }
    })?;
    tokio::spawn(async move {
        // An error reaches the request that uses the connection.
        let _ = connection.await;
    });
    Ok(sender)
}

/// The connection, which can be used again, and the outcome of the request.
type Exchanged = (Sender, Result<(), CallError>);

/// After an error, the connection cannot be used any more.
async fn exchange(mut sender: Sender, request: &PreparedRequest) -> Result<Exchanged, Failure> {
    let not_started = |error: hyper::Error| Failure::NotStarted(CallError::connection(error));
    let failed = |error: hyper::Error| Failure::Failed(CallError::connection(error));
    sender.ready().await.map_err(not_started)?;
    let body = Full::new(request.body.clone());
    let answer = sender.send_request(request.head.clone().map(|()| body)).await;
    // A parse error means that a response has come. All other errors occur before its first byte.
    let answer = answer.map_err(|error| if error.is_parse() { failed(error) } else { not_started(error) })?;
    let status = answer.status();
    let mut body = answer.into_body();
    if status.is_success() {
        while let Some(frame) = body.frame().await {
            frame.map_err(failed)?;
        }
        return Ok((sender, Ok(())));
    }
    let text = body.collect().await.map_err(failed)?.to_bytes();
    let message = truncate_message(String::from_utf8_lossy(&text).into_owned());
    Ok((sender, Err(CallError { code: ErrorCode::Http(status.as_u16()), message })))
}
