//! An inference client that retries. It prefers one node, its home node, and uses the others if that node fails.
//! Each retry is reported with its cause.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use starling_proto::inference::grpc_inference_service_client::GrpcInferenceServiceClient;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse};
use tokio::time::Instant;
use tonic::Request;
use tonic::transport::{Channel, Endpoint};

use crate::cause::Cause;

const ATTEMPT_LIMIT: Duration = Duration::from_secs(5);
/// Time after which a request is not tried again.
const REQUEST_LIMIT: Duration = Duration::from_secs(20);
const CONNECT_LIMIT: Duration = Duration::from_millis(500);
/// After the home node has failed, other nodes are asked first for this long.
const HOME_AGAIN_AFTER: Duration = Duration::from_millis(100);
/// Pause after all nodes were tried.
const ROUND_PAUSE: Duration = Duration::from_millis(20);
/// Largest number of times in a row that a request is sent again because the connection was closed before the
/// node read it.
const RESENDS_MAX: u32 = 3;

/// gRPC addresses of the nodes.
#[derive(Debug, Clone)]
pub struct Targets(Arc<[SocketAddr]>);

impl Targets {
    /// Addresses in the order of the nodes' indexes.
    pub fn new(addresses: Vec<SocketAddr>) -> Self {
        Self(addresses.into())
    }

    /// Number of nodes.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Address of a node.
    pub fn get(&self, node: usize) -> Option<SocketAddr> {
        self.0.get(node).copied()
    }
}

#[derive(Debug, Clone)]
pub struct FailedAttempt {
    /// Index of the node.
    pub node: usize,
    pub cause: Cause,
    pub message: String,
}

/// Sends requests one after the other.
#[derive(Debug)]
pub struct RetryingClient {
    targets: Targets,
    home: usize,
    /// Indexed by node; `None` while there is no connection.
    connections: Vec<Option<GrpcInferenceServiceClient<Channel>>>,
    home_again_at: Instant,
}

impl RetryingClient {
    /// Creates a client that prefers the node with the index `home`.
    pub fn new(targets: Targets, home: usize) -> Self {
        let connections = vec![None; targets.count()];
        Self { targets, home, connections, home_again_at: Instant::now() }
    }

    /// Returns the response, or the last failed attempt. Gives up if no node has answered for 20 seconds, or
    /// if an error would be the same on every node. `on_retry` is called for each attempt that is followed by
    /// another one.
    pub async fn infer(
        &mut self,
        request: &ModelInferRequest,
        mut on_retry: impl FnMut(FailedAttempt),
    ) -> Result<ModelInferResponse, FailedAttempt> {
        let deadline = Instant::now() + REQUEST_LIMIT;
        let nodes = self.connections.len();
        let mut node = if Instant::now() < self.home_again_at { (self.home + 1) % nodes } else { self.home };
        let mut attempts = 0;
        loop {
            let failure = match self.attempt(node, request).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            if node == self.home {
                self.home_again_at = Instant::now() + HOME_AGAIN_AFTER;
            }
            if !failure.cause.is_transient() || Instant::now() >= deadline {
                return Err(failure);
            }
            on_retry(failure);
            attempts += 1;
            node = (node + 1) % nodes;
            if attempts % nodes == 0 {
                tokio::time::sleep(ROUND_PAUSE).await;
            }
        }
    }

    async fn attempt(
        &mut self,
        node: usize,
        request: &ModelInferRequest,
    ) -> Result<ModelInferResponse, FailedAttempt> {
        let mut resends = 0;
        loop {
            let failure = match self.send(node, request).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            self.connections[node] = None;
            if failure.cause != Cause::Unsent || resends == RESENDS_MAX {
                return Err(failure);
            }
            resends += 1;
        }
    }

    async fn send(
        &mut self,
        node: usize,
        request: &ModelInferRequest,
    ) -> Result<ModelInferResponse, FailedAttempt> {
        let mut client = match self.connections[node].take() {
            Some(client) => client,
            None => self.connect(node).await?,
        };
        let mut attempt = Request::new(request.clone());
        attempt.set_timeout(ATTEMPT_LIMIT);
        // The server enforces the deadline too, but a paused server cannot.
        let answer = tokio::time::timeout(ATTEMPT_LIMIT, client.model_infer(attempt)).await;
        match answer {
            Ok(Ok(response)) => {
                self.connections[node] = Some(client);
                Ok(response.into_inner())
            }
            Ok(Err(status)) => {
                let cause = Cause::from_call(&status);
                Err(FailedAttempt { node, cause, message: describe_error(&status) })
            }
            Err(_) => Err(FailedAttempt {
                node,
                cause: Cause::TimedOut,
                message: format!("no answer within {ATTEMPT_LIMIT:?}"),
            }),
        }
    }

    async fn connect(&self, node: usize) -> Result<GrpcInferenceServiceClient<Channel>, FailedAttempt> {
        let refused = |message: String| FailedAttempt { node, cause: Cause::Refused, message };
        let address = self.targets.get(node).ok_or_else(|| refused("no such node".to_owned()))?;
        let endpoint =
            Endpoint::from_shared(format!("http://{address}")).map_err(|error| refused(error.to_string()))?;
        let channel = endpoint.connect_timeout(CONNECT_LIMIT).tcp_nodelay(true).connect().await;
        channel.map(GrpcInferenceServiceClient::new).map_err(|error| FailedAttempt {
            node,
            cause: Cause::from_connect(&error),
            message: describe_error(&error),
        })
    }
}

fn describe_error(error: &(dyn std::error::Error + 'static)) -> String {
    let mut messages = vec![error.to_string()];
    let mut source = error.source();
    while let Some(error) = source {
        messages.push(error.to_string());
        source = error.source();
    }
    messages.dedup();
    messages.join(": ")
}
