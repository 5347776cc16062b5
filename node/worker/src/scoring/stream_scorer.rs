//! Scores messages through the cluster, which routes each by its key, or with a model that is loaded in this
//! process. Messages with the same fields are collected in a table, and sent to the cluster together. Each of the
//! others becomes a request of its own, called a single.

use std::borrow::Cow;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::IgnoredAny;
use starling_api::client::connection::Channel;
use starling_api::json_rows::message::names_in_messages;
use starling_api::rest::decode::{decode, decode_raw};
use starling_engine::batching::request_rows::{group_rows, join};
use starling_engine::parameters::MAPPED;
use starling_jobs::{OnOutage, Values};
use starling_proto::inference::model_metadata_response::TensorMetadata;
use starling_proto::inference::{InferParameter, ModelInferRequest};
use starling_rows::mapping::MapOptions;
use starling_rows::messages;
use starling_rows::model::RowModel;
use starling_serving::request::wrong_input::input_in_refusal;
use starling_serving::request_schema::RequestSchema;
use starling_streams::{BeforeCommit, IncomingMessage, MessageScorer, OutgoingMessage, OutputRanks};
use starling_tensors::missing::MISSING_PARAMETER;
use tokio::runtime::Handle;

use super::cluster_scorer::{ClusterScorer, routing_key};
use super::kept_fields::{UnseenFields, outer_names};
use super::local_scorer::LocalScorer;
use super::message_reader::{MessageReader, MessageTable};
use super::node_calls::{
    CallError, MessageResult, Retries, RowResults, calls, capacity_for_rows, run_requests, run_rows,
};
use super::stream_answers::{MessageFormat, write, write_together};
use super::table_request;
use crate::ScoringError;

pub enum ModelLocation {
    /// Any node, with the version that the route chooses.
    Cluster(Box<ClusterScorer>),
    /// This process.
    Here(Box<InProcessModel>),
}

pub struct InProcessModel {
    model: LocalScorer,
    schema: RequestSchema,
    tensors: Vec<TensorMetadata>,
    ranks: Arc<OutputRanks>,
}

impl ModelLocation {
    pub async fn cluster(
        server: &str,
        model: &str,
        version: &str,
        on_outage: OnOutage,
    ) -> Result<Self, ScoringError> {
        Ok(Self::Cluster(Box::new(ClusterScorer::connect(server, model, version, on_outage).await?)))
    }

    pub fn here(model: LocalScorer) -> Self {
        let schema = RequestSchema::from_signature(model.signature());
        let tensors = model.signature().inputs.iter().map(table_request::metadata).collect();
        let ranks = Arc::new(OutputRanks::new(model.inputs(), model.outputs()));
        Self::Here(Box::new(InProcessModel { model, schema, tensors, ranks }))
    }

    fn schema(&self) -> &RequestSchema {
        match self {
            Self::Cluster(cluster) => &cluster.schema,
            Self::Here(local) => &local.schema,
        }
    }

    /// The inputs of a message with `values: tensors`.
    fn tensors(&self) -> &[TensorMetadata] {
        match self {
            Self::Cluster(cluster) => &cluster.tensors,
            Self::Here(local) => &local.tensors,
        }
    }
}

/// Scores batches of messages. Its methods block on `runtime`, so other threads must drive that runtime.
pub struct StreamScorer {
    pub runtime: Handle,
    pub model: ModelLocation,
    pub options: MapOptions,
    pub values: Values,
    /// Field of a message that holds the row, such as `after`; `None` for the whole message.
    pub row_path: Option<String>,
    /// Request parameters for the messages that do not have their own.
    pub parameters: HashMap<String, InferParameter>,
    /// Set once an output has been dropped because the schema of the output topic has no field for it.
    pub has_left_out_fields: AtomicBool,
    pub unseen_fields: Arc<UnseenFields>,
    /// See [`starling_jobs::protocol::StreamReport::refused_input`].
    pub refused_input: Arc<Mutex<String>>,
}

/// The request for one message, and the form of its response.
struct SingleRequest {
    /// Index of the message in its part of the batch.
    index: usize,
    request: ModelInferRequest,
    message_format: MessageFormat,
}

impl MessageScorer for StreamScorer {
    fn score(&mut self, incoming: &[IncomingMessage<'_>]) -> Result<Vec<OutgoingMessage>, String> {
        let results = self.score_all(incoming)?;
        let last_refusal = results.iter().rev().find_map(|result| match result {
            OutgoingMessage::Refused(reason) => Some(reason),
            _ => None,
        });
        if let Some(reason) = last_refusal {
            let input = input_in_refusal(self.model.schema(), reason);
            input.unwrap_or_default().clone_into(&mut self.refused_input.lock());
        }
        Ok(results)
    }

    fn note_decoded_fields(&self, names: &[String]) {
        self.unseen_fields.observe(&self.options, names, true);
    }

    fn input_fields(&self) -> Vec<String> {
        let maps = &self.options.maps;
        let inputs = names_in_messages(self.model.schema());
        let unmapped = inputs.filter(|input| !maps.iter().any(|(_, mapped)| mapped == input));
        maps.iter().flat_map(|(fields, _)| fields).cloned().chain(unmapped.map(str::to_owned)).collect()
    }

    fn warning(&self) -> Option<String> {
        let warning = "the model returns fields that its sample did not produce, and the schema of the output topic has no place for them; add a row to the sample that produces them";
        self.has_left_out_fields.load(Relaxed).then(|| warning.to_owned())
    }

    fn before_commit(&mut self) -> BeforeCommit {
        let ModelLocation::Cluster(cluster) = &mut self.model else { return Box::new(|| Ok(())) };
        let runtime = self.runtime.clone();
        let count = cluster.count_group();
        Box::new(move || runtime.block_on(count))
    }
}

impl StreamScorer {
    /// Scores a batch, and repeats it if a call breaks or the model's schema has changed meanwhile.
    fn score_all(&mut self, incoming: &[IncomingMessage<'_>]) -> Result<Vec<OutgoingMessage>, String> {
        let maps = &self.options.maps;
        if matches!(self.model, ModelLocation::Cluster(_)) && !maps.is_empty() {
            // Tells the node which fields make each input, so that its log also redacts inputs from redacted fields.
            let mapped = InferParameter::text(serde_json::json!(maps).to_string());
            self.parameters.insert(MAPPED.to_owned(), mapped);
        }

        let mut retries = Retries::new();
        loop {
            if let ModelLocation::Cluster(cluster) = &mut self.model {
                self.runtime.block_on(cluster.begin_group(incoming.len()));
            }

            let reason = match (self.score_rows(incoming), &mut self.model) {
                (Err(CallError::Refused(reason)), _) => return Err(reason),
                (Err(CallError::Broken(reason)), _) => reason,
                (Ok(answers), ModelLocation::Here(_)) => return self.with_ranks(answers),
                (Ok(answers), ModelLocation::Cluster(cluster)) => {
                    let has_refusals =
                        answers.iter().any(|answer| matches!(answer, OutgoingMessage::Refused(_)));
                    match self.runtime.block_on(cluster.is_outdated(has_refusals)) {
                        Ok(false) => return self.with_ranks(answers),
                        Ok(true) => "the model's inputs keep changing".to_owned(),
                        Err(reason) => reason,
                    }
                }
            };
            if !self.runtime.block_on(retries.wait()) {
                return Err(reason);
            }
        }
    }

    /// Scores the row within each message.
    fn score_rows(&self, incoming: &[IncomingMessage<'_>]) -> Result<Vec<OutgoingMessage>, CallError> {
        let Some(path) = &self.row_path else { return self.score_in_parts(incoming) };
        let wanted = outer_names(self.model.schema(), &self.options);
        let wanted = if self.values == Values::Json { &wanted[..] } else { &[] };
        let rows = Vec::from_iter(incoming.iter().map(|message| row(message, path, wanted)));
        let to_score = incoming.iter().zip(&rows).filter_map(|(message, row)| {
            Some(IncomingMessage { value: row.as_ref().ok()?.as_deref()?, ..*message })
        });
        let mut answers = self.score_in_parts(&Vec::from_iter(to_score))?.into_iter();

        let results = rows.into_iter().map(|row| match row {
            Ok(Some(_)) => {
                answers.next().unwrap_or_else(|| OutgoingMessage::Refused("it was not scored".to_owned()))
            }
            Ok(None) => OutgoingMessage::Deletion,
            Err(reason) => OutgoingMessage::Refused(reason),
        });
        Ok(results.collect())
    }

    /// Adds the list depths (ranks) from each version's signature to the outputs that are still to be encoded.
    fn with_ranks(&mut self, mut results: Vec<OutgoingMessage>) -> Result<Vec<OutgoingMessage>, String> {
        for result in &mut results {
            let OutgoingMessage::Outputs(outputs) = result else { continue };
            outputs.ranks = match &mut self.model {
                ModelLocation::Cluster(cluster) => {
                    self.runtime.block_on(cluster.output_ranks(&outputs.version))?
                }
                ModelLocation::Here(local) => Arc::clone(&local.ranks),
            };
        }
        Ok(results)
    }

    /// Splits the batch into parts and scores them in parallel, to use the cores of this machine or of the node.
    fn score_in_parts(&self, incoming: &[IncomingMessage<'_>]) -> Result<Vec<OutgoingMessage>, CallError> {
        let parts = match &self.model {
            ModelLocation::Cluster(cluster) => cluster.connections().len(),
            ModelLocation::Here(_) => super::pipeline::threads(),
        };
        let part_size = incoming.len().div_ceil(parts).max(1);
        std::thread::scope(|scope| {
            let (first, others) = incoming.split_at(part_size.min(incoming.len()));
            let parts = (1..).zip(others.chunks(part_size));
            let parts = parts.map(|(part, messages)| scope.spawn(move || self.score_part(part, messages)));
            let parts: Vec<_> = parts.collect();
            let mut answers = self.score_part(0, first)?;
            for part in parts {
                // A panic is passed on to the caller, which finds the message that caused it.
                answers.extend(part.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
            }
            Ok(answers)
        })
    }

    /// Scores the messages that form tables first, and then the others as single requests. `part` selects the
    /// connection.
    fn score_part(
        &self,
        part: usize,
        incoming: &[IncomingMessage<'_>],
    ) -> Result<Vec<OutgoingMessage>, CallError> {
        let mut results = Vec::from_iter(incoming.iter().map(|_| None));
        let mut reader = MessageReader::new(self.model.schema(), &self.options);
        let mut singles = Vec::new();
        for (index, message) in incoming.iter().enumerate() {
            match self.read(&mut reader, index, message) {
                Ok(single) => singles.extend(single.map(|(request, message_format)| SingleRequest {
                    index,
                    request,
                    message_format,
                })),
                Err(reason) => results[index] = Some(OutgoingMessage::Refused(reason)),
            }
        }

        for names in reader.kept_names() {
            self.unseen_fields.observe(&self.options, names, false);
        }

        for table in reader.into_tables() {
            let unscored_rows = match &self.model {
                ModelLocation::Cluster(cluster) => {
                    self.score_table(cluster, &cluster.connections()[part], &table, incoming, &mut results)?
                }
                ModelLocation::Here(_) => (0..table.indexes.len()).collect(),
            };
            singles.extend(unscored_rows.into_iter().map(|row| SingleRequest {
                index: table.indexes[row],
                request: table.request(row..row + 1),
                message_format: MessageFormat::Row(table.kept(row)),
            }));
        }

        singles.sort_by_key(|single| single.index);
        let mut indexes = Vec::new();
        let mut requests = Vec::new();
        let mut formats = Vec::new();
        for SingleRequest { index, mut request, message_format } in singles {
            self.address(&mut request, incoming[index].key);
            indexes.push(index);
            requests.push(request);
            formats.push(message_format);
        }

        let answers = match &self.model {
            ModelLocation::Cluster(cluster) => {
                let answered = score_singles(&cluster.connections()[part], requests, &formats);
                let answers = self.runtime.block_on(answered)?;
                answers.iter().for_each(|answer| cluster.note_version(answer));
                answers
            }
            ModelLocation::Here(local) => {
                let answers = local.model.infer_all(requests).into_iter();
                answers.map(|answer| answer.map_err(|failure| failure.to_string())).collect()
            }
        };

        for (index, answer) in indexes.into_iter().zip(write(formats, answers, &self.has_left_out_fields)) {
            results[index] = Some(answer);
        }

        let not_scored = || OutgoingMessage::Refused("it was not scored".to_owned());
        Ok(results.into_iter().map(|result| result.unwrap_or_else(not_scored)).collect())
    }

    /// Decodes a message into a request. Returns `None` if it was added to one of the reader's tables instead.
    fn read(
        &self,
        reader: &mut MessageReader<'_>,
        index: usize,
        message: &IncomingMessage<'_>,
    ) -> Result<Option<(ModelInferRequest, MessageFormat)>, String> {
        let body = || Bytes::copy_from_slice(message.value);
        let (decoded, message_format) = if self.values == Values::Tensors {
            (decode_raw(body(), self.model.tensors()), MessageFormat::Tensors)
        } else if message.is_decoded {
            return Ok(reader
                .read(message.value, None)?
                .map(|(request, _)| (request, MessageFormat::Decoded)));
        } else if is_protocol_request(message.value) {
            (decode(&body(), None), MessageFormat::Protocol)
        } else {
            return Ok(reader
                .read(message.value, Some(index))?
                .map(|(it, kept)| (it, MessageFormat::Row(kept))));
        };
        Ok(Some((decoded.map_err(|error| error.to_string())?.request, message_format)))
    }

    /// Sets the results of the table's messages. Returns the rows that are too large for a call with others.
    fn score_table(
        &self,
        cluster: &ClusterScorer,
        connection: &Channel,
        table: &MessageTable,
        incoming: &[IncomingMessage<'_>],
        results: &mut [Option<OutgoingMessage>],
    ) -> Result<Vec<usize>, CallError> {
        let request = |rows: Range<usize>| {
            let mut request = table.request(rows);
            self.address(&mut request, None);
            request
        };
        let default_key = routing_key_in(&self.parameters);
        let key = |index: &usize| incoming[*index].key.map_or_else(|| default_key.to_owned(), routing_key);
        let keys = Vec::from_iter(table.indexes.iter().map(key));

        // This is an upper bound: a missing string takes more bytes in the table than in the request.
        let size = |row: usize| table.bytes(row) + keys[row].len();
        let capacity = capacity_for_rows(&request(0..1));
        let mut too_large = Vec::new();
        let mut end = 0;
        for count in calls((0..keys.len()).map(size), capacity) {
            let first = end;
            end += count;
            if size(first) > capacity {
                too_large.push(first);
                continue;
            }

            let take = |mut answers: RowResults| {
                cluster.note_version(&answers.result);
                // Convert row numbers within this call to rows of the table, and those to indexes of messages.
                answers.rows.iter_mut().for_each(|row| *row += first);
                let indexes = Vec::from_iter(answers.rows.iter().map(|row| table.indexes[*row]));
                let written = write_together(table, &answers).unwrap_or_else(|| {
                    let (formats, answers) =
                        answers.by_row().map(|(row, it)| (MessageFormat::Row(table.kept(row)), it)).unzip();
                    write(formats, answers, &self.has_left_out_fields)
                });
                indexes.into_iter().zip(written).for_each(|(index, answer)| results[index] = Some(answer));
            };
            self.runtime.block_on(run_rows(connection, &request(first..end), &keys[first..end], take))?;
        }

        Ok(too_large)
    }

    /// Adds the model, the routing key and the job's parameters to a request.
    fn address(&self, request: &mut ModelInferRequest, key: Option<&[u8]>) {
        if let ModelLocation::Cluster(cluster) = &self.model {
            cluster.address(request, key);
        }
        for (name, value) in &self.parameters {
            request.parameters.entry(name.clone()).or_insert_with(|| value.clone());
        }
    }
}

fn routing_key_in(parameters: &HashMap<String, InferParameter>) -> &str {
    parameters.get("routing_key").and_then(InferParameter::as_text).unwrap_or_default()
}

/// Runs requests in their order. Those that were made from rows, and have the same schema, share their calls.
async fn score_singles(
    connection: &Channel,
    requests: Vec<ModelInferRequest>,
    formats: &[MessageFormat],
) -> Result<Vec<MessageResult>, CallError> {
    let size = |at: &usize| {
        let ModelInferRequest { inputs, raw_input_contents, parameters, .. } = &requests[*at];
        let contents: usize = raw_input_contents.iter().map(Bytes::len).sum();
        // A parameter lists the positions of missing strings. It takes at most twice the bytes of the contents.
        let has_gaps = inputs.iter().any(|input| input.parameters.contains_key(MISSING_PARAMETER));
        let parameter_bytes = if has_gaps { 2 * contents } else { 0 };
        contents + parameter_bytes + routing_key_in(parameters).len()
    };

    let is_row = |at: &usize| {
        matches!(formats[*at], MessageFormat::Row(_) | MessageFormat::Decoded)
            && size(at) <= capacity_for_rows(&requests[*at])
    };
    let mut answers = vec![None; requests.len()];
    for group in group_rows(&requests, (0..requests.len()).filter(is_row)) {
        let mut rest = &group[..];
        for count in calls(group.iter().map(size), capacity_for_rows(&requests[group[0]])) {
            let indexes;
            (indexes, rest) = rest.split_at(count);
            let rows = Vec::from_iter(indexes.iter().map(|at| &requests[*at]));
            let keys = Vec::from_iter(rows.iter().map(|row| routing_key_in(&row.parameters).to_owned()));
            let take =
                |taken: RowResults| taken.by_row().for_each(|(row, it)| answers[indexes[row]] = Some(it));
            run_rows(connection, &join(&rows), &keys, take).await?;
        }
    }

    // The remaining requests are not rows, or are too large to be joined.
    let unanswered = answers.iter_mut().zip(requests).filter(|(answer, _)| answer.is_none());
    let (unanswered, requests): (Vec<_>, Vec<_>) = unanswered.unzip();
    let responses = run_requests(connection, &requests).await?;
    for (slot, response) in unanswered.into_iter().zip(responses) {
        *slot = Some(response);
    }

    Ok(answers.into_iter().flatten().collect())
}

/// The part of a message that holds the row; `None` if the row was deleted.
fn row<'a>(
    message: &IncomingMessage<'a>,
    path: &str,
    wanted: &[String],
) -> Result<Option<Cow<'a, [u8]>>, String> {
    if message.is_decoded {
        return Ok(Some(message.value.into()));
    }

    match messages::row(message.value, path, wanted)? {
        // A request of the protocol has no place for further fields.
        Some(Cow::Owned(row)) if is_protocol_request(&row) => messages::row(message.value, path, &[]),
        row => Ok(row),
    }
}

/// Whether the message is a request as REST clients send it, and not a row.
fn is_protocol_request(value: &[u8]) -> bool {
    #[derive(Deserialize)]
    #[expect(dead_code, reason = "only looked for")]
    struct Input {
        name: IgnoredAny,
        datatype: IgnoredAny,
    }
    #[derive(Deserialize)]
    #[expect(dead_code, reason = "only looked for")]
    struct Request {
        inputs: Vec<Input>,
    }
    // Most messages are rows, which this check recognises without parsing them.
    memchr::memmem::find(value, b"\"datatype\"").is_some() && serde_json::from_slice::<Request>(value).is_ok()
}
