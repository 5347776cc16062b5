//! Answers messages through the cluster, which routes each by its key, or with a model that is loaded in this
//! process.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;
use starling_api::rest::decode::{decode, decode_raw};
use starling_control::jobs::{OnOutage, Values};
use starling_proto::inference::model_metadata_response::TensorMetadata;
use starling_proto::inference::{InferParameter, ModelInferRequest};
use starling_proto::messages::{InferRowsRequest, InferRowsResponse};
use starling_rows::mapping::MapOptions;
use starling_rows::messages::{self, ExtraField, MessageTable, RowRequest};
use starling_rows::model::{ColumnSpec, RowModel};
use starling_rows::stream::{BeforeCommit, Incoming, MessageScorer, Outgoing, OutputRanks};
use tokio::runtime::Handle;

use super::cluster_scorer::{ClusterScorer, routing_key};
use super::local_scorer::LocalScorer;
use super::stream_answers::{Form, write, write_together};
use super::{row_calls, table_request};
use crate::ScoringError;

pub enum ModelLocation {
    /// Any node, with the version that the route chooses.
    Cluster(Box<ClusterScorer>),
    /// This process.
    Here(Arc<LocalScorer>),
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

    fn inputs(&self) -> &[ColumnSpec] {
        match self {
            Self::Cluster(cluster) => cluster.inputs(),
            Self::Here(model) => model.inputs(),
        }
    }

    fn matrix(&self) -> Option<&ColumnSpec> {
        match self {
            Self::Cluster(cluster) => cluster.matrix(),
            Self::Here(_) => None,
        }
    }

    fn extra(&self) -> &[ExtraField] {
        match self {
            Self::Cluster(cluster) => cluster.extra(),
            Self::Here(_) => &[],
        }
    }
}

/// Blocks on `runtime`, which other threads drive.
pub struct StreamScorer {
    pub runtime: Handle,
    pub model: ModelLocation,
    pub options: MapOptions,
    pub values: Values,
    /// Field of a message that holds the row, such as `after`; `None` for the whole message.
    pub row_path: Option<String>,
    /// Request parameters for the messages that do not have their own.
    pub parameters: HashMap<String, InferParameter>,
    /// Set once a message with a schema has got an extra output.
    pub has_left_out_fields: AtomicBool,
}

/// The request for one message, and the form of its answer.
struct MessageRequest {
    request: ModelInferRequest,
    form: Form,
}

impl MessageScorer for StreamScorer {
    fn score(&mut self, incoming: &[Incoming<'_>]) -> Result<Vec<Outgoing>, String> {
        let Some(path) = self.row_path.clone() else { return self.score_all(incoming) };
        let mut rows = Vec::with_capacity(incoming.len());
        let parts: Vec<Result<(), Outgoing>> = incoming
            .iter()
            .map(|message| match row(message, &path) {
                Ok(Some(value)) => {
                    rows.push(Incoming { value, ..*message });
                    Ok(())
                }
                Ok(None) => Err(Outgoing::Deletion),
                Err(why) => Err(Outgoing::Refused(why)),
            })
            .collect();
        let mut answers = self.score_all(&rows)?.into_iter();
        let not_scored = || Outgoing::Refused("it was not asked".to_owned());
        Ok(parts
            .into_iter()
            .map(|part| part.err().or_else(|| answers.next()).unwrap_or_else(not_scored))
            .collect())
    }

    fn input_fields(&self) -> Vec<String> {
        let maps = &self.options.maps;
        let inputs = self.model.inputs().iter().map(|input| input.name.as_str());
        let inputs = inputs.chain(
            self.model.extra().iter().filter(|it| !matches!(it, ExtraField::Key(_))).map(ExtraField::name),
        );
        let unmapped = inputs.filter(|input| !maps.iter().any(|(_, mapped)| mapped == input));
        maps.iter().flat_map(|(fields, _)| fields).cloned().chain(unmapped.map(str::to_owned)).collect()
    }

    fn warning(&self) -> Option<String> {
        let warning = "the model returns fields that its sample did not produce, and the schema of the output topic has no place for them; add a row to the sample that produces them";
        self.has_left_out_fields.load(Relaxed).then(|| warning.to_owned())
    }

    fn before_commit(&mut self) -> BeforeCommit {
        let ModelLocation::Cluster(cluster) = &mut self.model else { return Box::new(|| Ok(())) };
        let (runtime, count) = (self.runtime.clone(), cluster.count_group());
        Box::new(move || runtime.block_on(count))
    }
}

impl StreamScorer {
    fn score_all(&mut self, incoming: &[Incoming<'_>]) -> Result<Vec<Outgoing>, String> {
        if let ModelLocation::Cluster(cluster) = &mut self.model {
            self.runtime.block_on(cluster.refresh_extra());
            cluster.begin_group();
        }
        let answers = self.score_in_parts(incoming);
        let was_refused =
            |answers: &Vec<Outgoing>| answers.iter().any(|answer| matches!(answer, Outgoing::Refused(_)));
        // The route may lead to a new version with other inputs by now.
        let has_other_inputs = answers.as_ref().is_ok_and(was_refused)
            && match &mut self.model {
                ModelLocation::Cluster(cluster) => self.runtime.block_on(cluster.refresh_inputs()),
                ModelLocation::Here(_) => false,
            };
        if has_other_inputs { self.score_all(incoming) } else { self.with_ranks(answers?) }
    }

    /// Adds what the signature of each version says about the outputs of decoded rows.
    fn with_ranks(&mut self, mut results: Vec<Outgoing>) -> Result<Vec<Outgoing>, String> {
        let mut of_file = None;
        for result in &mut results {
            let Outgoing::Outputs(outputs) = result else { continue };
            outputs.ranks = match &mut self.model {
                ModelLocation::Cluster(cluster) => {
                    self.runtime.block_on(cluster.output_ranks(&outputs.version))?
                }
                ModelLocation::Here(model) => Arc::clone(
                    of_file.get_or_insert_with(|| Arc::new(OutputRanks::of(model.inputs(), model.outputs()))),
                ),
            };
        }
        Ok(results)
    }

    /// Uses all cores, here or of the node.
    fn score_in_parts(&self, incoming: &[Incoming<'_>]) -> Result<Vec<Outgoing>, String> {
        let parts = match &self.model {
            ModelLocation::Cluster(cluster) => cluster.parts(),
            ModelLocation::Here(_) => super::pipeline::threads(),
        };
        let for_each = incoming.len().div_ceil(parts).max(1);
        std::thread::scope(|scope| {
            let parts = incoming.chunks(for_each).enumerate();
            let parts = parts.map(|(part, messages)| scope.spawn(move || self.score_part(part, messages)));
            let parts: Vec<_> = parts.collect();
            let mut answers = Vec::with_capacity(incoming.len());
            for part in parts {
                // The caller finds the message at fault.
                answers.extend(part.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
            }
            Ok(answers)
        })
    }

    /// Sends the messages that need no conversion as tables, and makes a request of each other one.
    fn score_part(&self, part: usize, incoming: &[Incoming<'_>]) -> Result<Vec<Outgoing>, String> {
        let (ModelLocation::Cluster(cluster), false) = (&self.model, self.values == Values::Tensors) else {
            return self.score_each(part, incoming, true);
        };
        let (mut results, mut takes_rows) = (Vec::from_iter(incoming.iter().map(|_| None)), true);
        let is_row = |(_, it): &(usize, &Incoming<'_>)| !it.is_decoded && !is_of_protocol(it.value);
        let (places, values): (Vec<_>, Vec<_>) =
            incoming.iter().enumerate().filter(is_row).map(|(place, it)| (place, it.value)).unzip();
        let default_key =
            self.parameters.get("routing_key").and_then(InferParameter::as_text).unwrap_or_default();
        for table in messages::read_tables(&values, cluster.inputs(), cluster.extra(), &self.options) {
            let place = |row: usize| places[table.places[row]];
            let keys = (0..table.places.len()).map(|row| incoming[place(row)].key);
            let mut keys =
                Vec::from_iter(keys.map(|key| key.map_or_else(|| default_key.to_owned(), routing_key)));
            for rows in
                row_calls::ranges(keys.iter().enumerate().map(|(row, key)| table.bytes(row) + key.len()))
            {
                // After a failure, another call of this kind would only wait as long.
                if takes_rows {
                    let keys = keys[rows.clone()].iter_mut().map(std::mem::take).collect();
                    let answers = self.score_rows(cluster, part, (&table, rows.clone()), keys);
                    takes_rows = answers.len() == rows.len();
                    answers.into_iter().for_each(|(row, answer)| results[place(row)] = Some(answer));
                }
            }
        }
        let open = results.iter_mut().zip(incoming).filter(|(result, _)| result.is_none());
        let (open, others): (Vec<_>, Vec<_>) = open.map(|(result, it)| (result, Incoming { ..*it })).unzip();
        for (result, answer) in open.into_iter().zip(self.score_each(part, &others, takes_rows)?) {
            *result = Some(answer);
        }
        Ok(results.into_iter().flatten().collect())
    }

    /// Returns the rows that have a result. The others may get one later, or from another node.
    fn score_rows(
        &self,
        cluster: &ClusterScorer,
        part: usize,
        (table, rows): (&MessageTable, Range<usize>),
        keys: Vec<String>,
    ) -> Vec<(usize, Outgoing)> {
        let mut request = table_request::request(table.tensors(rows.clone()));
        self.address(&mut request, None);
        let in_table = |row: &u32| rows.clone().nth(*row as usize);
        let (mut results, mut alone) = (Vec::with_capacity(rows.len()), Vec::new());
        let take = |response: InferRowsResponse| {
            let Some(rows) = response.rows.iter().map(in_table).collect::<Option<Vec<usize>>>() else {
                return;
            };
            match write_together(table, &rows, &response) {
                Some(written) => results.extend(rows.into_iter().zip(written)),
                None => alone.extend(row_calls::by_row(response)),
            }
        };
        self.runtime.block_on(cluster.answer_rows(
            part,
            InferRowsRequest { request: Some(request), keys },
            take,
        ));
        let alone = alone.into_iter().filter_map(|(row, answer)| Some((in_table(&row)?, answer)));
        let (rows, answers): (Vec<_>, Vec<_>) = alone.unzip();
        let forms = rows.iter().map(|row| Ok(Form::Row(table.row(*row)))).collect();
        results.extend(rows.into_iter().zip(write(forms, answers, &self.has_left_out_fields)));
        results
    }

    fn address(&self, request: &mut ModelInferRequest, key: Option<&[u8]>) {
        if let ModelLocation::Cluster(cluster) = &self.model {
            cluster.address(request, key);
        }
        for (name, value) in &self.parameters {
            request.parameters.entry(name.clone()).or_insert_with(|| value.clone());
        }
    }

    /// `takes_rows` says whether to try `InferRows`.
    fn score_each(
        &self,
        part: usize,
        incoming: &[Incoming<'_>],
        takes_rows: bool,
    ) -> Result<Vec<Outgoing>, String> {
        let (mut requests, mut forms) = (Vec::with_capacity(incoming.len()), Vec::new());
        for (parsed, message) in self.runtime.block_on(self.read(incoming))?.into_iter().zip(incoming) {
            forms.push(parsed.map(|MessageRequest { mut request, form }| {
                self.address(&mut request, message.key);
                requests.push(request);
                form
            }));
        }
        let answers = match &self.model {
            ModelLocation::Cluster(cluster) => {
                let rows = forms
                    .iter()
                    .flatten()
                    .enumerate()
                    .filter(|(_, form)| takes_rows && matches!(form, Form::Row(_) | Form::Decoded));
                let rows: Vec<usize> = rows.map(|(place, _)| place).collect();
                self.runtime.block_on(cluster.answer(part, requests, &rows))?
            }
            ModelLocation::Here(model) => {
                let answers = model.infer_all(requests).into_iter();
                answers.map(|answer| answer.map_err(|failure| failure.to_string())).collect()
            }
        };
        Ok(write(forms, answers, &self.has_left_out_fields))
    }

    /// A message may have the matrix whose columns the model's inputs are.
    async fn read_rows(
        &self,
        rows: &[&[u8]],
        options: &MapOptions,
    ) -> Result<Vec<Result<messages::RowRequest, String>>, starling_rows::RowsError> {
        let Some(matrix) = self.model.matrix() else {
            return messages::read(rows, self.model.inputs(), options).await;
        };
        let as_matrix = std::slice::from_ref(matrix);
        if options.maps.iter().any(|(_, input)| *input == matrix.name) {
            return messages::read(rows, as_matrix, options).await;
        }
        let mut read = messages::read(rows, self.model.inputs(), options).await?;
        let (refused, indexes): (Vec<&[u8]>, Vec<usize>) =
            rows.iter().copied().zip(0..).filter(|(_, index): &(_, usize)| read[*index].is_err()).unzip();
        let without_maps = MapOptions { maps: Vec::new(), keep: options.keep.clone() };
        for (index, again) in
            indexes.into_iter().zip(messages::read(&refused, as_matrix, &without_maps).await?)
        {
            if again.is_ok() {
                read[index] = again;
            }
        }
        Ok(read)
    }

    async fn read(&self, incoming: &[Incoming<'_>]) -> Result<Vec<Result<MessageRequest, String>>, String> {
        if self.values == Values::Tensors {
            let input = |input: &ColumnSpec| TensorMetadata {
                name: input.name.clone(),
                datatype: input.element.name().to_owned(),
                shape: input.shape.clone(),
            };
            let inputs = self.model.matrix().map_or_else(|| self.model.inputs(), std::slice::from_ref);
            let inputs: Vec<TensorMetadata> = inputs.iter().map(input).collect();
            let read = |message: &Incoming<'_>| {
                let decoded = decode_raw(Bytes::copy_from_slice(message.value), &inputs);
                let decoded = decoded.map_err(|error| error.to_string())?;
                Ok(MessageRequest { request: decoded.request, form: Form::Tensors })
            };
            return Ok(incoming.iter().map(read).collect());
        }
        let is_row: Vec<bool> =
            incoming.iter().map(|message| message.is_decoded || !is_of_protocol(message.value)).collect();
        let rows = incoming.iter().zip(&is_row).filter(|(_, is_row)| **is_row);
        let rows: Vec<&[u8]> = rows.map(|(message, _)| message.value).collect();
        let (extra, mut options) = (self.model.extra(), self.options.clone());
        options.maps.retain(|(_, input)| {
            !extra.iter().any(|field| field.name() == input && !matches!(field, ExtraField::Key(_)))
        });
        let row_requests = self.read_rows(&rows, &options).await;
        let mut row_requests = row_requests.map_err(|error| error.to_string())?;
        let added = messages::read_extra(&rows, extra, &self.options.maps).await;
        for (row_request, added) in row_requests.iter_mut().zip(added.map_err(|error| error.to_string())?) {
            if let Ok(RowRequest { tensors, .. }) = row_request {
                tensors.retain(|tensor| added.iter().all(|other| other.name != tensor.name));
                tensors.extend(added);
            }
        }
        let mut row_requests = row_requests.into_iter();
        let read = |(message, is_row): (&Incoming<'_>, bool)| {
            if is_row {
                let mut row_request =
                    row_requests.next().unwrap_or_else(|| Err("it was not read".to_owned()))?;
                let mut request = table_request::request(std::mem::take(&mut row_request.tensors));
                if let ModelLocation::Cluster(cluster) = &self.model {
                    table_request::mark_unusual_values(&mut request, |name| cluster.input(name));
                }
                let form = if message.is_decoded { Form::Decoded } else { Form::Row(row_request) };
                return Ok(MessageRequest { request, form });
            }
            let decoded = decode(&Bytes::copy_from_slice(message.value), None);
            let decoded = decoded.map_err(|error| error.to_string())?;
            Ok(MessageRequest { request: decoded.request, form: Form::Protocol })
        };
        Ok(incoming.iter().zip(is_row).map(read).collect())
    }
}

/// The part of a message that holds the row; `None` if the row was deleted.
fn row<'a>(message: &Incoming<'a>, path: &str) -> Result<Option<&'a [u8]>, String> {
    if message.is_decoded { Ok(Some(message.value)) } else { messages::row(message.value, path) }
}

/// Whether the message is a request as REST clients send it, and not a row.
fn is_of_protocol(value: &[u8]) -> bool {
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
    str::from_utf8(value).is_ok_and(|text| text.contains("\"datatype\""))
        && serde_json::from_slice::<Request>(value).is_ok()
}
