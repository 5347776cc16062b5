//! Holds a stream job's connections to the cluster, and caches its model's request schema. A group is one attempt
//! to score a batch of messages. Nodes count and log its requests only when the job confirms it.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use starling_api::client::ClientError;
use starling_api::client::connection::{self, Channel};
use starling_engine::parameters::{COUNT_WITH, DEFAULT_ON_OUTAGE};
use starling_jobs::OnOutage;
use starling_proto::admin::RequestSchemaRequest;
use starling_proto::admin::admin_client::AdminClient;
use starling_proto::feedback::CountRequest;
use starling_proto::feedback::feedback_client::FeedbackClient;
use starling_proto::inference::grpc_inference_service_client::GrpcInferenceServiceClient;
use starling_proto::inference::model_metadata_response::TensorMetadata;
use starling_proto::inference::{
    InferParameter, ModelInferRequest, ModelMetadataRequest, ModelMetadataResponse,
};
use starling_serving::request_schema::{Presence, RequestField, RequestSchema};
use starling_streams::OutputRanks;

use super::node_calls::{MessageResult, retry_while_throttled};
use super::table_request;
use crate::ScoringError;

/// Each connection carries one streaming call, of which a node runs 64 requests at a time. More connections would
/// fill the model's queue, which other clients share.
const CONNECTIONS_MAX: usize = 4;
/// A small batch of a fast model uses one connection, because a further thread and call cost more than they save.
const SMALL_BATCH_MAX: usize = 64;
const FAST_BATCH_MAX: Duration = Duration::from_millis(5);
/// Maximum number of versions whose signatures are remembered.
const SIGNATURES_MAX: usize = 64;
const ROUTING_KEY_BYTES_MAX: usize = 1_024;
/// Time after which the schema is fetched again, to notice a new field even if no message is refused for lacking it.
const SCHEMA_TTL: Duration = Duration::from_secs(2);

pub struct ClusterScorer {
    /// There are several, because a node serves each connection on one core, and assigns the cores in turn.
    connections: Vec<Channel>,
    model: String,
    version: String,
    on_outage: OnOutage,
    pub(super) schema: RequestSchema,
    schema_fetched: Instant,
    /// The inputs of a message with `values: tensors`.
    pub(super) tensors: Vec<TensorMetadata>,
    /// Ordinals of the versions for which the schema is known to be right.
    confirmed: HashSet<String>,
    /// Ordinals of the other versions that have answered in this group.
    unconfirmed: Mutex<HashSet<String>>,
    /// The list depth (rank) of each variable-length output, by the version's ordinal (its sequence number).
    ranks: HashMap<String, Arc<OutputRanks>>,
    /// The id of the current group.
    group: String,
    group_started: Instant,
    /// The number of connections that the current group uses.
    parts: usize,
    /// Whether the last group was scored within [`FAST_BATCH_MAX`].
    was_fast: bool,
}

impl ClusterScorer {
    pub(super) async fn connect(
        servers: &str,
        model: &str,
        version: &str,
        on_outage: OnOutage,
    ) -> Result<Self, ScoringError> {
        let (server, first) = connection::connect_to_any(servers).await?;
        let cores = super::pipeline::threads();
        let mut connections = vec![first];
        while connections.len() < cores.min(CONNECTIONS_MAX) {
            connections.push(connection::connect(&server).await?);
        }
        let mut cluster = Self {
            connections,
            model: model.to_owned(),
            version: version.to_owned(),
            on_outage,
            schema: RequestSchema::default(),
            schema_fetched: Instant::now(),
            tensors: Vec::new(),
            confirmed: HashSet::new(),
            unconfirmed: Mutex::default(),
            ranks: HashMap::new(),
            group: String::new(),
            group_started: Instant::now(),
            parts: 1,
            was_fast: false,
        };
        cluster.fetch_schema().await?;
        Ok(cluster)
    }

    /// One for each part of a batch. The parts are scored at the same time.
    pub(super) fn connections(&self) -> &[Channel] {
        &self.connections[..self.parts]
    }

    /// Updates the cached schema. Returns whether the update changes how messages are read.
    async fn fetch_schema(&mut self) -> Result<bool, ScoringError> {
        self.schema_fetched = Instant::now();
        let request = RequestSchemaRequest { model: self.model.clone(), version: self.version.clone() };
        let connection = &self.connections[0];
        let schema = retry_while_throttled(|| async {
            AdminClient::new(connection.clone()).request_schema(request.clone()).await
        });
        let (metadata, schema) = tokio::join!(self.metadata(&self.version), schema);
        let listed = metadata?.inputs;
        let schema = schema.map_err(ClientError::from)?;
        let schema = RequestSchema::from_wire(schema);
        let tensors = tensor_inputs(listed, &schema);
        let known = &self.schema;
        let has_changed = (&schema.fields, &schema.matrices, &schema.main, &tensors)
            != (&known.fields, &known.matrices, &known.main, &self.tensors);
        if has_changed {
            self.confirmed.clear();
        }
        self.schema = schema;
        self.tensors = tensors;
        Ok(has_changed)
    }

    /// Begins a new group. If `count_group` was not called for the previous one, its requests are never counted.
    pub(super) async fn begin_group(&mut self, messages: usize) {
        if self.schema_fetched.elapsed() >= SCHEMA_TTL {
            // If this fetch fails, the calls that follow fail too.
            let _ = self.fetch_schema().await;
        }
        self.group = connection::new_request_id();
        self.group_started = Instant::now();
        let is_small = messages == 1 || self.was_fast && messages <= SMALL_BATCH_MAX;
        self.parts = if is_small { 1 } else { self.connections.len() };
        self.unconfirmed.get_mut().clear();
    }

    /// Remembers a version that answers for the first time, so that [`Self::is_outdated`] checks the schema.
    pub(super) fn note_version(&self, result: &MessageResult) {
        if let Ok(response) = result
            && !self.confirmed.contains(&response.model_version)
        {
            self.unconfirmed.lock().insert(response.model_version.clone());
        }
    }

    /// Whether the group's messages were parsed with an outdated schema. This is checked if a message was refused,
    /// or if a version has responded for the first time.
    pub(super) async fn is_outdated(&mut self, has_refusals: bool) -> Result<bool, String> {
        let versions = std::mem::take(self.unconfirmed.get_mut());
        if (has_refusals || !versions.is_empty())
            && self.fetch_schema().await.map_err(|error| error.to_string())?
        {
            return Ok(true);
        }
        if self.confirmed.len() >= SIGNATURES_MAX {
            self.confirmed.clear();
        }
        self.confirmed.extend(versions);
        Ok(false)
    }

    /// Fetches the inputs and the outputs of a version; of the one with the most traffic if `version` is empty.
    async fn metadata(&self, version: &str) -> Result<ModelMetadataResponse, ScoringError> {
        let request = ModelMetadataRequest {
            name: self.model.clone(),
            version: starling_serving::mlserver::unambiguous(version),
        };
        let client = GrpcInferenceServiceClient::new(self.connections[0].clone());
        let metadata =
            retry_while_throttled(|| async { client.clone().model_metadata(request.clone()).await });
        Ok(metadata.await.map_err(ClientError::from)?)
    }

    /// Returns the ranks of a version's outputs. Its signature is fetched once.
    pub(super) async fn output_ranks(&mut self, ordinal: &str) -> Result<Arc<OutputRanks>, String> {
        if let Some(ranks) = self.ranks.get(ordinal) {
            return Ok(Arc::clone(ranks));
        }
        let metadata = self.metadata(ordinal).await.map_err(|error| error.to_string())?;
        let inputs = table_request::columns(&metadata.inputs, None)?;
        let outputs = table_request::columns(&metadata.outputs, None)?;
        if self.ranks.len() >= SIGNATURES_MAX {
            self.ranks.clear();
        }
        let ranks = Arc::new(OutputRanks::new(&inputs, &outputs));
        self.ranks.insert(ordinal.to_owned(), Arc::clone(&ranks));
        Ok(ranks)
    }

    /// Ends the group. The returned future makes the nodes count and log its requests. The connections may
    /// lead to different nodes, and each counts the requests that it has answered.
    pub(super) fn count_group(&mut self) -> impl Future<Output = Result<(), String>> + Send + use<> {
        self.was_fast = self.group_started.elapsed() <= FAST_BATCH_MAX;
        let request = CountRequest { group: std::mem::take(&mut self.group) };
        let count = |connection: &Channel| {
            let client = FeedbackClient::new(connection.clone());
            let request = request.clone();
            async move { retry_while_throttled(|| async { client.clone().count(request.clone()).await }).await }
        };
        let counts = futures::future::try_join_all(Vec::from_iter(self.connections().iter().map(count)));
        async move {
            let counted = counts.await.map(drop);
            counted.map_err(|status| format!("the node has not logged the predictions: {}", status.message()))
        }
    }

    /// Adds the model and the parameters for its route to the request of a message with this key.
    pub(super) fn address(&self, request: &mut ModelInferRequest, key: Option<&[u8]>) {
        request.model_name.clone_from(&self.model);
        request.model_version = starling_serving::mlserver::unambiguous(&self.version);
        request.parameters.insert(COUNT_WITH.to_owned(), InferParameter::text(self.group.clone()));
        // The stream decides how long a response may take, not the message.
        request.parameters.remove("timeout");
        match self.on_outage {
            OnOutage::Wait => request.parameters.remove(DEFAULT_ON_OUTAGE),
            OnOutage::Default => {
                request.parameters.insert(DEFAULT_ON_OUTAGE.to_owned(), InferParameter::TRUE)
            }
        };
        if let Some(key) = key {
            request
                .parameters
                .entry("routing_key".to_owned())
                .or_insert_with(|| InferParameter::text(routing_key(key)));
        }
    }
}

/// The inputs that the model's metadata lists, or one matrix input if its columns are exactly the required inputs.
/// Optional keys for feature lookups are left out, because a message with all inputs needs no lookup.
fn tensor_inputs(mut listed: Vec<TensorMetadata>, schema: &RequestSchema) -> Vec<TensorMetadata> {
    let field_matches =
        |input: &TensorMetadata, test: fn(&RequestField) -> bool| schema.field(&input.name).is_some_and(test);
    listed.retain(|input| {
        !field_matches(input, |it| {
            (it.is_lookup_key || it.is_for_upstream) && !it.is_input() && it.presence != Presence::Required
        })
    });
    let required =
        listed.iter().take_while(|input| !field_matches(input, |it| it.presence == Presence::Optional));
    match schema.matrices.iter().find(|matrix| required.clone().map(|input| &input.name).eq(&matrix.columns))
    {
        Some(matrix) => vec![table_request::metadata(&matrix.input)],
        None => listed,
    }
}

/// A key that is not text or is too long is replaced by hexadecimal digits, so that it still determines the
/// route.
pub(super) fn routing_key(key: &[u8]) -> String {
    match str::from_utf8(key) {
        Ok(text) if key.len() <= ROUTING_KEY_BYTES_MAX => text.to_owned(),
        _ if key.len() * 2 <= ROUTING_KEY_BYTES_MAX => hex::encode(key),
        _ => hex::encode(Sha256::digest(key)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_keys_are_routed_differently() {
        assert_eq!(routing_key(b"ada"), "ada");
        let numbers = [0x8080_u64, 0x8081].map(|number| routing_key(&number.to_be_bytes()));
        assert_eq!(numbers, ["0000000000008080", "0000000000008081"]);
        let long = ["a", "b"].map(|letter| routing_key(letter.repeat(2_000).as_bytes()));
        assert!(long[0] != long[1] && long[0].len() == 64);
    }
}
