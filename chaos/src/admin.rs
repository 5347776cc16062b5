//! A client of the administration service that retries. It uses any node, and repeats a write with the same
//! request id until it is answered.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use bytes::Bytes;
use futures::TryStreamExt;
use starling_proto::admin::admin_client::AdminClient;
use starling_proto::admin::{self as wire, push_version_request};
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

const CONNECT_LIMIT: Duration = Duration::from_secs(1);
const CALL_LIMIT: Duration = Duration::from_secs(10);
const RETRY_LIMIT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
const CHUNK_BYTES: usize = 256 * 1024;

/// A client for some nodes of a cluster.
#[derive(Debug, Clone)]
pub struct Admin {
    nodes: Vec<Channel>,
}

impl Admin {
    /// Creates the client. It connects at the first call.
    pub fn new(nodes: &[SocketAddr]) -> Result<Self> {
        if nodes.is_empty() {
            bail!("there is no running node to ask");
        }
        let nodes = nodes.iter().map(channel).collect::<Result<_>>()?;
        Ok(Self { nodes })
    }

    /// Status of the cluster as the first node reports it.
    pub async fn status(&self) -> Result<wire::ClusterStatusResponse> {
        self.status_of(0, CALL_LIMIT).await
    }

    /// Status of the cluster as one node reports it. Fails if the node does not answer in time.
    pub async fn status_of(&self, node: usize, limit: Duration) -> Result<wire::ClusterStatusResponse> {
        let channel = self.nodes.get(node).context("no such node")?.clone();
        let mut request = Request::new(wire::ClusterStatusRequest {});
        request.set_timeout(limit);
        let answer = tokio::time::timeout(limit, AdminClient::new(channel).cluster_status(request)).await;
        Ok(answer.map_err(|_| anyhow!("no status within {limit:?}"))??.into_inner())
    }

    pub async fn push(&self, model: &str, label: &str, file: &Path) -> Result<wire::PushVersionResponse> {
        let bytes =
            Bytes::from(std::fs::read(file).with_context(|| format!("cannot read {}", file.display()))?);
        self.push_bytes(model, label, bytes).await
    }

    /// Uploads a version from memory.
    pub async fn push_bytes(
        &self,
        model: &str,
        label: &str,
        bytes: Bytes,
    ) -> Result<wire::PushVersionResponse> {
        self.push_with(model, label, bytes, None).await
    }

    /// Uploads a version from memory, with settings.
    pub async fn push_with(
        &self,
        model: &str,
        label: &str,
        bytes: Bytes,
        settings: Option<wire::VersionSettings>,
    ) -> Result<wire::PushVersionResponse> {
        let header = push_version_request::Header {
            model: model.to_owned(),
            label: label.to_owned(),
            settings,
            size_bytes: bytes.len() as u64,
            request_id: request_id(),
            ..push_version_request::Header::default()
        };
        let mut parts = vec![push_version_request::Part::Header(header)];

        let chunks = (0..bytes.len()).step_by(CHUNK_BYTES);
        parts.extend(chunks.map(|start| {
            let end = bytes.len().min(start + CHUNK_BYTES);
            push_version_request::Part::Chunk(bytes.slice(start..end))
        }));
        let requests: Vec<_> =
            parts.into_iter().map(|part| wire::PushVersionRequest { part: Some(part) }).collect();
        self.retry(|mut client| {
            let requests = requests.clone();
            async move { client.push_version(futures::stream::iter(requests)).await }
        })
        .await
    }

    /// Sets the weights of a model's route, in parts per million.
    pub async fn set_route(&self, model: &str, weights: &[(&str, u32)]) -> Result<wire::WriteResponse> {
        let request = wire::SetRouteRequest {
            allow_unavailable: false,
            model: model.to_owned(),
            weights: weights
                .iter()
                .map(|(version, weight_ppm)| wire::WeightedVersion {
                    version: (*version).to_owned(),
                    weight_ppm: *weight_ppm,
                })
                .collect(),
            request_id: request_id(),
            expected_epoch: 0,
            force: false,
        };
        self.retry(|mut client| {
            let request = request.clone();
            async move { client.set_route(request).await }
        })
        .await
    }

    /// Adds a fence to a model's route, or removes it. A fence makes a change of the traffic split take effect on
    /// all nodes atomically.
    pub async fn set_fence(&self, model: &str, fence: wire::WhenCutOff) -> Result<wire::WriteResponse> {
        let request = wire::SetFenceRequest {
            model: model.to_owned(),
            when_cut_off: fence.into(),
            request_id: request_id(),
        };
        self.retry(|mut client| {
            let request = request.clone();
            async move { client.set_fence(request).await }
        })
        .await
    }

    /// Sets the shadows of a model's route. Its rules stay as they are.
    pub async fn set_shadows(
        &self,
        model: &str,
        shadows: Vec<wire::RouteShadow>,
    ) -> Result<wire::WriteResponse> {
        self.configure(model, None, Some(wire::RouteShadows { shadows })).await
    }

    /// Sets the rules of a model's route. Its weights and shadows stay as they are.
    pub async fn set_rules(&self, model: &str, rules: Vec<wire::RouteRule>) -> Result<wire::WriteResponse> {
        self.configure(model, Some(wire::RouteRules { rules }), None).await
    }

    async fn configure(
        &self,
        model: &str,
        rules: Option<wire::RouteRules>,
        shadows: Option<wire::RouteShadows>,
    ) -> Result<wire::WriteResponse> {
        let request = wire::ConfigureRouteRequest {
            model: model.to_owned(),
            rules,
            shadows,
            request_id: request_id(),
            expected_epoch: 0,
        };
        self.retry(|mut client| {
            let request = request.clone();
            async move { client.configure_route(request).await }
        })
        .await
    }

    /// Explains which version a routing key would get now.
    pub async fn explain_key(&self, model: &str, key: &str) -> Result<wire::Explanation> {
        let request = wire::ExplainRequest {
            model: model.to_owned(),
            key: key.to_owned(),
            ..wire::ExplainRequest::default()
        };
        self.retry(|mut client| {
            let request = request.clone();
            async move { client.explain(request).await }
        })
        .await
    }

    /// Asks the first node to route all traffic to `version`. Does not retry, so that tests can see the error.
    pub async fn try_set_route(
        &self,
        model: &str,
        version: &str,
        limit: Duration,
    ) -> Result<wire::WriteResponse, Status> {
        let channel = self.nodes.first().cloned().ok_or_else(|| Status::internal("no node to ask"))?;
        let mut request = Request::new(wire::SetRouteRequest {
            allow_unavailable: false,
            model: model.to_owned(),
            weights: vec![wire::WeightedVersion { version: version.to_owned(), weight_ppm: 1_000_000 }],
            request_id: request_id(),
            expected_epoch: 0,
            force: false,
        });
        request.set_timeout(limit);
        AdminClient::new(channel).set_route(request).await.map(tonic::Response::into_inner)
    }

    /// Sets how many nodes hold a model; 0 means all of them.
    pub async fn set_placement(&self, model: &str, replicas: u32) -> Result<wire::WriteResponse> {
        self.set_placement_with(model, replicas, None).await
    }

    /// Like `set_placement`, but also sets the time without requests after which a version is unloaded, if given.
    pub async fn set_placement_with(
        &self,
        model: &str,
        replicas: u32,
        idle_ms: Option<u64>,
    ) -> Result<wire::WriteResponse> {
        let request = wire::SetPlacementRequest {
            model: model.to_owned(),
            replicas,
            request_id: request_id(),
            idle_ms,
        };
        self.retry(|mut client| {
            let request = request.clone();
            async move { client.set_placement(request).await }
        })
        .await
    }

    pub async fn delete_model(&self, model: &str) -> Result<wire::WriteResponse> {
        let request =
            wire::DeleteModelRequest { model: model.to_owned(), force: false, request_id: request_id() };
        self.retry(|mut client| {
            let request = request.clone();
            async move { client.delete_model(request).await }
        })
        .await
    }

    /// Deletes a version, which is named by its label or ordinal.
    pub async fn delete_version(&self, model: &str, version: &str) -> Result<wire::WriteResponse> {
        let request = wire::DeleteVersionRequest {
            force: false,
            model: model.to_owned(),
            version: version.to_owned(),
            request_id: request_id(),
        };
        self.retry(|mut client| {
            let request = request.clone();
            async move { client.delete_version(request).await }
        })
        .await
    }

    /// Moves work and leadership away from a node.
    pub async fn drain(&self, node_id: u64) -> Result<wire::WriteResponse> {
        let request = wire::DrainNodeRequest { node_id, request_id: request_id() };
        self.retry(|mut client| {
            let request = request.clone();
            async move { client.drain_node(request).await }
        })
        .await
    }

    /// Allows a drained node to work again.
    pub async fn undrain(&self, node_id: u64) -> Result<wire::WriteResponse> {
        let request = wire::UndrainNodeRequest { node_id, request_id: request_id() };
        self.retry(|mut client| {
            let request = request.clone();
            async move { client.undrain_node(request).await }
        })
        .await
    }

    pub async fn remove(&self, node_id: u64) -> Result<wire::WriteResponse> {
        let request = wire::RemoveNodeRequest { node_id, request_id: request_id(), if_safe: false };
        self.retry(|mut client| {
            let request = request.clone();
            async move { client.remove_node(request).await }
        })
        .await
    }

    /// All versions of a model, read through the leader.
    pub async fn versions(&self, model: &str) -> Result<Vec<wire::Version>> {
        let request = wire::ListRequest { model: model.to_owned(), ..Default::default() };
        let answer = self
            .retry(|mut client| {
                let request = request.clone();
                async move { client.list_versions(request).await }
            })
            .await?;
        Ok(answer.versions)
    }

    /// All members, read through the leader.
    pub async fn nodes(&self) -> Result<Vec<wire::Node>> {
        let request = wire::ListRequest { model: String::new(), ..Default::default() };
        let answer = self
            .retry(|mut client| {
                let request = request.clone();
                async move { client.list_nodes(request).await }
            })
            .await?;
        Ok(answer.nodes)
    }

    /// All routes with the traffic of the whole cluster, read through the leader.
    pub async fn routes(&self, model: &str) -> Result<Vec<wire::Route>> {
        let request = wire::ListRequest { model: model.to_owned(), ..Default::default() };
        let answer = self
            .retry(|mut client| {
                let request = request.clone();
                async move { client.list_routes(request).await }
            })
            .await?;
        Ok(answer.routes)
    }

    pub async fn events(&self, from_index: u64) -> Result<Vec<wire::EventRecord>> {
        self.retry(|mut client| async move {
            let request = wire::EventsRequest { from_index, ..wire::EventsRequest::default() };
            let stream = client.events(request).await?.into_inner();
            Ok(tonic::Response::new(stream.try_collect().await?))
        })
        .await
    }

    /// Compares the state digests of all nodes at the same log index.
    pub async fn verify(&self) -> Result<wire::ClusterVerifyResponse> {
        self.retry(
            |mut client| async move { client.cluster_verify(wire::ClusterVerifyRequest::default()).await },
        )
        .await
    }

    /// Calls one node after the other until one gives a final response.
    async fn retry<T, F>(&self, call: impl Fn(AdminClient<Channel>) -> F) -> Result<T>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let deadline = Instant::now() + RETRY_LIMIT;
        let mut last_error = String::new();
        for channel in self.nodes.iter().cycle() {
            if Instant::now() >= deadline {
                break;
            }
            match tokio::time::timeout(CALL_LIMIT, call(AdminClient::new(channel.clone()))).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) if is_transient(&status) => {
                    last_error = format!("{}: {}", status.code(), status.message())
                }
                Ok(Err(status)) => return Err(status.into()),
                Err(_) => last_error = format!("no answer within {CALL_LIMIT:?}"),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        bail!("no node answered within {RETRY_LIMIT:?}; the last one: {last_error}")
    }
}

/// Returns a channel to a node's gRPC port. It connects at the first call.
pub fn channel(address: &SocketAddr) -> Result<Channel> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?.connect_timeout(CONNECT_LIMIT).connect_lazy())
}

fn is_transient(status: &Status) -> bool {
    let is_transport_error = std::error::Error::source(status).is_some();
    is_transport_error
        || matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled)
}

fn request_id() -> String {
    uuid::Uuid::now_v7().to_string()
}
