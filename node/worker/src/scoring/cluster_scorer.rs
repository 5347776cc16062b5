//! Has a cluster answer the requests in messages, many in one call. It routes each by the key of its message.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt};
use prost::Message;
use sha2::{Digest, Sha256};
use starling_api::client::ClientError;
use starling_api::client::connection::{self, Channel};
use starling_api::protocol::{CALL_BYTES_MAX, CALL_REQUESTS_MAX, STREAM_STATUS_CODE};
use starling_control::jobs::OnOutage;
use starling_proto::admin::RequestSchemaRequest;
use starling_proto::admin::admin_client::AdminClient;
use starling_proto::feedback::CountRequest;
use starling_proto::feedback::feedback_client::FeedbackClient;
use starling_proto::inference::grpc_inference_service_client::GrpcInferenceServiceClient;
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::model_metadata_response::TensorMetadata;
use starling_proto::inference::{
    InferParameter, ModelInferRequest, ModelInferResponse, ModelMetadataRequest, ModelMetadataResponse,
    ModelStreamInferResponse,
};
use starling_proto::messages::messages_client::MessagesClient;
use starling_proto::messages::{InferAllRequest, InferRowsRequest, InferRowsResponse};
use starling_rows::messages::ExtraField;
use starling_rows::model::ColumnSpec;
use starling_rows::stream::OutputRanks;
use starling_serving::COUNT_WITH;
use starling_serving::lookups::DEFAULT_ON_OUTAGE_PARAMETER;
use starling_serving::request_schema::{Presence, RequestField, RequestSchema};
use starling_timing::Backoff;
use tonic::Code;

use super::{row_calls, table_request};
use crate::ScoringError;

/// A node runs 64 requests of each call at the same time. More calls would fill the queue of a model, where
/// the requests of others wait too.
const CONNECTIONS_MAX: usize = 4;
/// Largest call with several requests. A core of the node reads it as a whole, while others wait.
const CALL_BYTES: usize = 64 << 10;
/// Most requests of one call that are asked again at the same time, each in a call of its own.
const RETRIES_AT_ONCE: usize = 32;
/// Most bytes of a request in a call besides its own: the number of its field, and its length.
const FIELD_BYTES: usize = 8;
const _: () = assert!(CALL_BYTES <= CALL_BYTES_MAX);
/// Most versions whose signatures are remembered.
const SIGNATURES_MAX: usize = 64;
const ROUTING_KEY_BYTES_MAX: usize = 1_024;
/// After this time without an answer, the messages are given back and read again.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Time after which the extra fields of the model are fetched again.
const EXTRA_FIELDS_TTL: Duration = Duration::from_secs(2);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(500);

pub(super) type MessageResult = Result<ModelInferResponse, String>;

pub struct ClusterScorer {
    /// A node gives each of its connections to another core in turn.
    connections: Vec<Channel>,
    model: String,
    version: String,
    on_outage: OnOutage,
    /// The inputs as the model's metadata lists them.
    listed: Vec<TensorMetadata>,
    inputs: Vec<ColumnSpec>,
    /// The fields that the model accepts besides `inputs`.
    extra: Vec<ExtraField>,
    /// The matrix that the model accepts in place of `inputs`, if those are its columns.
    matrix: Option<ColumnSpec>,
    extra_fetched: Instant,
    /// By the ordinal of a version.
    ranks: HashMap<String, Arc<OutputRanks>>,
    /// Requests of one group are counted together, once their answers are written.
    group: String,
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
        let (model, version) = (model.to_owned(), version.to_owned());
        let mut cluster = Self {
            connections,
            model,
            version,
            on_outage,
            listed: Vec::new(),
            inputs: Vec::new(),
            extra: Vec::new(),
            matrix: None,
            extra_fetched: Instant::now(),
            ranks: HashMap::new(),
            group: String::new(),
        };
        cluster.fetch_inputs().await?;
        Ok(cluster)
    }

    /// Number of parts in which messages are answered at the same time.
    pub(super) fn parts(&self) -> usize {
        self.connections.len()
    }

    pub(super) fn inputs(&self) -> &[ColumnSpec] {
        &self.inputs
    }

    /// An input of any version.
    pub(super) fn input(&self, name: &str) -> Option<&ColumnSpec> {
        let of_others = self.extra.iter().filter_map(|field| match field {
            ExtraField::Input(input) => Some(input),
            ExtraField::Value(_) | ExtraField::Key(_) => None,
        });
        self.inputs.iter().chain(of_others).find(|input| input.name == name)
    }

    pub(super) fn extra(&self) -> &[ExtraField] {
        &self.extra
    }

    pub(super) fn matrix(&self) -> Option<&ColumnSpec> {
        self.matrix.as_ref()
    }

    /// Notices new versions and pass-through fields, which cause no refusal.
    pub(super) async fn refresh_extra(&mut self) {
        if self.extra_fetched.elapsed() >= EXTRA_FIELDS_TTL {
            self.fetch_extra().await;
        }
    }

    /// Returns whether the node has given a schema. Otherwise the fields stay as they are.
    async fn fetch_extra(&mut self) -> bool {
        let request = RequestSchemaRequest { model: self.model.clone(), version: self.version.clone() };
        let mut client = AdminClient::new(self.connections[0].clone());
        let fetched = tokio::time::timeout(EXTRA_FIELDS_TTL, client.request_schema(request)).await;
        self.extra_fetched = Instant::now();
        let Ok(Ok(schema)) = fetched else { return false };
        let schema = RequestSchema::from_wire(schema.into_inner());
        // A message that has all overridable inputs needs no lookup key, so such a key becomes an extra field.
        let is_optional_key = |field: &RequestField| {
            field.is_lookup_key && !field.is_input() && field.presence != Presence::Required
        };
        let Ok(mut inputs) = table_request::columns(&self.listed, Some(&schema)) else { return false };
        inputs.retain(|input| !schema.field(&input.name).is_some_and(is_optional_key));
        (self.matrix, self.extra) = (matrix_of(&schema, &inputs), extra_fields(&schema, &inputs));
        self.inputs = inputs;
        true
    }

    async fn fetch_inputs(&mut self) -> Result<(), ScoringError> {
        let listed = self.metadata(&self.version).await?.inputs;
        let has_changed = std::mem::replace(&mut self.listed, listed) != self.listed;
        if !self.fetch_extra().await && has_changed {
            self.inputs = table_request::columns(&self.listed, None).map_err(ScoringError::Setup)?;
        }
        Ok(())
    }

    /// Fetches the inputs and the outputs of a version; of the one with the most traffic if `version` is empty.
    async fn metadata(&self, version: &str) -> Result<ModelMetadataResponse, ScoringError> {
        let request = ModelMetadataRequest { name: self.model.clone(), version: version.to_owned() };
        let mut client = GrpcInferenceServiceClient::new(self.connections[0].clone());
        Ok(client.model_metadata(request).await.map_err(ClientError::from)?.into_inner())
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
        let ranks = Arc::new(OutputRanks::of(&inputs, &outputs));
        self.ranks.insert(ordinal.to_owned(), Arc::clone(&ranks));
        Ok(ranks)
    }

    /// Fetches the model's inputs again. Returns whether they have changed.
    pub(super) async fn refresh_inputs(&mut self) -> bool {
        let before = (self.inputs.clone(), self.extra.clone());
        self.fetch_inputs().await.is_ok() && (&before.0, &before.1) != (&self.inputs, &self.extra)
    }

    /// Begins a new group. Requests of the group before it are not counted any more.
    pub(super) fn begin_group(&mut self) {
        self.group = connection::new_request_id();
    }

    /// Ends the group. The future has its requests counted and logged. The connections may lead to different nodes, and
    /// each counts the requests that it has answered.
    pub(super) fn count_group(&mut self) -> impl Future<Output = Result<(), String>> + Send + use<> {
        let request = CountRequest { group: std::mem::take(&mut self.group) };
        let count = |connection: &Channel| {
            let (mut client, request) = (FeedbackClient::new(connection.clone()), request.clone());
            async move { client.count(request).await }
        };
        let counts = futures::future::try_join_all(Vec::from_iter(self.connections.iter().map(count)));
        async move {
            let counted = counts.await.map(drop);
            counted.map_err(|status| format!("the node has not logged the predictions: {}", status.message()))
        }
    }

    /// Adds the model and the parameters for its route to the request of a message with this key.
    pub(super) fn address(&self, request: &mut ModelInferRequest, key: Option<&[u8]>) {
        request.model_name.clone_from(&self.model);
        request.model_version.clone_from(&self.version);
        request.parameters.insert(COUNT_WITH.to_owned(), InferParameter::text(self.group.clone()));
        // The stream decides how long an answer may take, not the message.
        request.parameters.remove("timeout");
        match self.on_outage {
            OnOutage::Wait => request.parameters.remove(DEFAULT_ON_OUTAGE_PARAMETER),
            OnOutage::Default => {
                request.parameters.insert(DEFAULT_ON_OUTAGE_PARAMETER.to_owned(), InferParameter::TRUE)
            }
        };
        if let Some(key) = key {
            request
                .parameters
                .entry("routing_key".to_owned())
                .or_insert_with(|| InferParameter::text(routing_key(key)));
        }
    }

    /// Passes on the responses to one `InferRows` call. They may leave rows out.
    pub(super) async fn answer_rows(
        &self,
        part: usize,
        rows: InferRowsRequest,
        take: impl FnMut(InferRowsResponse),
    ) {
        row_calls::call(&self.connections[part % self.connections.len()], rows, RESPONSE_TIMEOUT, take).await;
    }

    /// Answers requests in their order. `part` is the number of the part to which they belong, and `rows` are the places
    /// of those that were made from rows. Fails if some of them may be answered later.
    pub(super) async fn answer(
        &self,
        part: usize,
        requests: Vec<ModelInferRequest>,
        rows: &[usize],
    ) -> Result<Vec<MessageResult>, String> {
        let connection = &self.connections[part % self.connections.len()];
        let mut answers = vec![None; requests.len()];
        for places in row_calls::calls(&requests, rows.iter().copied()) {
            row_calls::infer_rows(connection, (&requests, &places), RESPONSE_TIMEOUT, &mut answers).await;
        }
        let open = answers.iter_mut().zip(requests).filter(|(answer, _)| answer.is_none());
        let (open, requests): (Vec<_>, Vec<_>) = open.unzip();
        let calls = calls(requests.iter().map(Message::encoded_len));
        let (mut open, mut requests) = (open.into_iter(), requests.into_iter());
        for count in calls {
            let answered = call(connection, requests.by_ref().take(count).collect()).await?;
            answered.into_iter().zip(open.by_ref()).for_each(|(answer, place)| *place = Some(answer));
        }
        Ok(answers.into_iter().flatten().collect())
    }
}

fn matrix_of(schema: &RequestSchema, inputs: &[ColumnSpec]) -> Option<ColumnSpec> {
    let names = || inputs.iter().take_while(|input| !input.optional).map(|input| &input.name);
    let input = &schema.matrices.iter().find(|matrix| names().eq(&matrix.columns))?.input;
    Some(ColumnSpec { optional: false, ..table_request::column(input) })
}

/// The fields of a schema that callers send and that these inputs do not cover, by name or as a matrix.
fn extra_fields(schema: &RequestSchema, inputs: &[ColumnSpec]) -> Vec<ExtraField> {
    let matrices = schema.matrices.iter();
    let taken = matrices.filter(|matrix| inputs.iter().any(|input| matrix.is(&input.name, &input.shape)));
    let columns = taken.flat_map(|matrix| &matrix.columns);
    let covered: HashSet<&String> = inputs.iter().map(|input| &input.name).chain(columns).collect();
    let extra = |field: &RequestField| {
        let Some(data_type) = field.data_type else { return Some(ExtraField::Value(field.name.clone())) };
        let (name, datatype, shape) = (field.name.clone(), data_type.name().to_owned(), field.shape.clone());
        let input =
            table_request::columns(&[TensorMetadata { name, datatype, shape }], Some(schema)).ok()?.pop()?;
        // Only the messages that have the field are read with it.
        Some(ExtraField::Input(ColumnSpec { optional: false, ..input }))
    };
    let may_be_sent =
        |field: &RequestField| field.looked_up.as_ref().is_none_or(|source| source.is_overridable);
    let fields = schema.fields.iter().filter(|field| may_be_sent(field) && !covered.contains(&field.name));
    let keys =
        schema.fields.iter().filter(|it| it.is_lookup_key && !it.is_input() && covered.contains(&it.name));
    fields.filter_map(extra).chain(keys.map(|key| ExtraField::Key(key.name.clone()))).collect()
}

/// Divides requests of these sizes among calls. Returns the number of requests in each.
fn calls(sizes: impl Iterator<Item = usize>) -> Vec<usize> {
    let (mut calls, mut bytes_left) = (Vec::new(), 0);
    for size in sizes.map(|size| size + FIELD_BYTES) {
        match calls.last_mut() {
            Some(count) if *count < CALL_REQUESTS_MAX && size <= bytes_left => {
                *count += 1;
                bytes_left -= size;
            }
            _ => {
                calls.push(1);
                bytes_left = CALL_BYTES.saturating_sub(size);
            }
        }
    }
    calls
}

async fn call(connection: &Channel, requests: Vec<ModelInferRequest>) -> Result<Vec<MessageResult>, String> {
    // A request that is alone may be too large for a call with others.
    let mut answers = match requests.len() {
        1 => Vec::new(),
        _ => infer_together(connection, requests.clone()).await,
    };
    answers.resize_with(requests.len(), || None);
    let until = Instant::now() + RESPONSE_TIMEOUT;
    let unanswered = answers.iter_mut().zip(requests).filter(|(answer, _)| answer.is_none());
    let calls = unanswered.map(|(answer, request)| async move {
        *answer = Some(infer_with_retries(connection, request, until).await?);
        Ok::<(), String>(())
    });
    futures::stream::iter(calls).buffer_unordered(RETRIES_AT_ONCE).try_collect::<()>().await?;
    Ok(answers.into_iter().flatten().collect())
}

/// Sends the requests in one call. `None` stands for a request that may get an answer later, or from another
/// node. Nodes with an earlier version of Starling answer none.
async fn infer_together(
    connection: &Channel,
    requests: Vec<ModelInferRequest>,
) -> Vec<Option<MessageResult>> {
    let mut answers = Vec::with_capacity(requests.len());
    let mut client =
        MessagesClient::new(connection.clone()).max_decoding_message_size(connection::MESSAGE_BYTES_MAX);
    let calls = tokio::time::timeout(RESPONSE_TIMEOUT, client.infer_all(InferAllRequest { requests })).await;
    let Ok(Ok(responses)) = calls else { return answers };
    let mut responses = responses.into_inner();
    while let Ok(Ok(Some(ready))) = tokio::time::timeout(RESPONSE_TIMEOUT, responses.message()).await {
        answers.extend(ready.answers.into_iter().map(answer_of));
    }
    answers
}

pub(super) fn answer_of(answer: ModelStreamInferResponse) -> Option<MessageResult> {
    let ModelStreamInferResponse { error_message, infer_response } = answer;
    let response = infer_response.unwrap_or_default();
    if error_message.is_empty() {
        return Some(Ok(response));
    }
    let code = response.parameters.get(STREAM_STATUS_CODE).and_then(|code| code.parameter_choice.as_ref());
    match code {
        Some(ParameterChoice::Int64Param(code)) if is_permanent(Code::from(*code as i32)) => {
            Some(Err(error_message))
        }
        _ => None,
    }
}

/// Whether the request will never be answered, however often it is sent.
fn is_permanent(code: Code) -> bool {
    matches!(
        code,
        Code::InvalidArgument
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::Internal
            | Code::Unknown
            | Code::Unimplemented
    )
}

/// Sends one request again and again until `until`.
async fn infer_with_retries(
    connection: &Channel,
    request: ModelInferRequest,
    until: Instant,
) -> Result<MessageResult, String> {
    let mut client = GrpcInferenceServiceClient::new(connection.clone());
    let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
    loop {
        let status = match client.model_infer(request.clone()).await {
            Ok(answer) => return Ok(Ok(answer.into_inner())),
            Err(status) => status,
        };
        if is_permanent(status.code()) {
            return Ok(Err(status.message().to_owned()));
        }
        if Instant::now() >= until {
            return Err(status.message().to_owned());
        }
        tokio::time::sleep(backoff.next_wait()).await;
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

    #[test]
    fn small_requests_share_a_call_and_large_ones_have_their_own() {
        const KIB: usize = 1 << 10;
        for (sizes, expected) in [
            (vec![], vec![]),
            (vec![300; 500], vec![212, 212, 76]),
            (vec![10; 2_500], vec![1_000, 1_000, 500]),
            (vec![KIB, 300 * KIB, KIB, KIB, 60 * KIB, 2 * KIB], vec![1, 1, 3, 1]),
        ] {
            assert_eq!(calls(sizes.into_iter()), expected);
        }
    }
}
