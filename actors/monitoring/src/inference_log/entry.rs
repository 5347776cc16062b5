//! Builds the inference log entry of one prediction, and drops or hashes the fields that the model's `Capture` lists.
//!
//! `Capture` is the resource that configures a model's inference logging. An entry has inputs, outputs and `kept`
//! tensors. Those are the request's feature store keys and its pass-through fields, which are logged but not given to
//! the model. A ranked request has one row for each candidate item. A stream scores the messages of a broker such as
//! Kafka.

use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use starling_domain::models::DataType;
use starling_engine::batching::request_rows::{broadcast_row_count, repeat_single_rows};
use starling_engine::error::bounded;
use starling_engine::message_tensors::{self, MessageTensor, inputs, outputs};
use starling_engine::named_columns::to_listed_form;
use starling_engine::parameters::{self, MAPPED};
use starling_engine::tensor::absent_keys;
use starling_engine::tensor::input_rules::missing_positions;
use starling_engine::tensor::written_parameters;
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::model_infer_request::InferInputTensor;
use starling_proto::inference::{InferParameter, ModelInferRequest, ModelInferResponse};
use starling_proto::peer::RunNotes;
use starling_proto::record::entry::Entry as OneOf;
use starling_proto::record::{Entry, Prediction, Shadow, Tensor as WireTensor};
use starling_reason::Reason;
use starling_serving::inference_log::{
    CaptureEntry, CaptureRules, Captured, CapturedShadow, KeyCapture, MessageCopy,
};
use starling_serving::request_schema::RequestSchema;
use starling_serving::routing::routing_table::RoutedVersion;
use starling_tensors::bytes_elements;
use starling_tensors::elements::{Elements, integer, text};
use starling_tensors::missing::{MISSING_PARAMETER, SENT_INPUT};

use super::hashing::Hasher;
use super::input_gaps::{self, MissingValues};
use super::list_rows;
use super::names::{self, NameSet};
use super::resolved_rules::{LoggedFormat, LoggedFormats, ResolvedRules, RulesCache};

pub(super) fn entry(captured: CaptureEntry, hasher: &Hasher, cache: &mut RulesCache) -> Entry {
    let entry = match captured {
        CaptureEntry::Prediction(captured) => OneOf::Prediction(prediction(*captured, hasher, cache)),
        CaptureEntry::Shadow(captured) => OneOf::Shadow(shadow(*captured, hasher, cache)),
    };
    Entry { entry: Some(entry) }
}

fn shadow(captured: CapturedShadow, hasher: &Hasher, cache: &mut RulesCache) -> Shadow {
    let CapturedShadow { rules, decision, shadow, live, response, difference, latency } = captured;
    let redactor = Redactor { rules: cache.get(&rules, &shadow), hasher };
    let tensors = redactor.declared_outputs(&response);
    let first = tensors.first().and_then(|(_, tensor)| tensor.shape.first().copied());
    let rows = if redactor.rules.has_rows { first.and_then(|rows| u32::try_from(rows).ok()) } else { None };
    let mut logged_outputs = redactor.all(tensors, &redactor.rules.outputs, false);
    MissingValues::from_outputs(&response).mark(&mut logged_outputs);
    Shadow {
        model: shadow.key.model.to_string(),
        decision: decision.to_string(),
        unix_us: unix_micros(SystemTime::now()),
        version: shadow.version.label.to_string(),
        live_version: live.version.label.to_string(),
        latency_us: starling_timing::as_micros(latency),
        difference: reason_text(&difference, &rules, rows.unwrap_or(1)),
        rows: rows.unwrap_or(1),
        outputs: logged_outputs,
    }
}

/// Returns the message to log, cut to a maximum length. It quotes values of the request only if the rules allow that.
fn reason_text(reason: &Reason, rules: &CaptureRules, rows: u32) -> String {
    bounded(if rules.allows_quotation(rows) {
        reason.with_quotation().to_owned()
    } else {
        reason.to_string()
    })
}

pub(super) fn unix_micros(time: SystemTime) -> u64 {
    u64::try_from(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros()).unwrap_or(u64::MAX)
}

fn prediction(mut captured: Captured, hasher: &Hasher, cache: &mut RulesCache) -> Prediction {
    let mut request = captured.request.take_inputs();
    let response = captured.response.take().map(MessageCopy::into_response);
    let schema = &captured.version.schema;
    let no_notes = RunNotes::default();
    let notes = captured.notes.as_deref().unwrap_or(&no_notes);
    if notes.has_repeated_rows
        && let Some(rows) = broadcast_row_count(&request, |input| schema.input_type(&input.name).is_some())
    {
        // Serving has broadcast single-row inputs to the other inputs' row count. Do the same, to log what the model
        // actually got.
        let _ = repeat_single_rows(&mut request, rows, |input| schema.input_type(&input.name).is_some());
    }
    let redactor = Redactor { rules: cache.get(&captured.rules, &captured.version), hasher };
    let candidates = captured.list.as_ref().map(|list| list.order.len() as u32);
    let values = redactor.values(&captured.version, &request, response.as_ref(), notes, candidates);
    let Prediction { rows, inputs, outputs, kept, parameters, .. } =
        redactor.without_revealing_inputs(&captured, values);
    let mut logged = Prediction { inputs, outputs, kept, ..without_values(&captured, rows, &redactor) };
    if redactor.rules.filters_originals()
        && let Some(index) = request.inputs.iter().position(|tensor| tensor.name == SENT_INPUT)
        && let Some(raw) = message_tensors::input(&request, index).raw
    {
        logged.parameters.extend(redactor.rules.lost_originals_parameter(&raw));
    }
    logged.parameters.extend(parameters);
    if let Some((list, rules)) = captured.list.as_ref().zip(schema.ranking.as_ref()) {
        list_rows::add_items(&mut logged, list, &rules.items, &captured.rules, &redactor);
        list_rows::broadcast_rows(&mut logged, list, &captured.version);
    }
    logged
}

/// Everything about a request except its inputs, outputs and pass-through fields.
pub(super) fn without_values(captured: &Captured, rows: u32, redactor: &Redactor<'_>) -> Prediction {
    let Captured { request, rules, decision, version, rollout, .. } = captured;
    let sent = request.parameters.iter().map(|(name, value)| (name.as_str(), value)).filter(|(name, _)| {
        parameters::is_logged(name)
            // `MAPPED` lists the fields from which a stream has derived inputs. It is logged only if fields are dropped
            // or hashed, because it then explains why a derived input is absent from the entry.
            && (*name != MAPPED || rules.hides_values())
            && !written_parameters::is_redundant(&request.parameters, name)
    });

    let parameters = sent.chain(captured.defaults.iter().map(|(name, value)| (name.as_str(), value)));
    let (rollout, arm) = rollout.clone().unwrap_or_default();
    Prediction {
        model: version.key.model.to_string(),
        decision: decision.to_string(),
        arrived_unix_us: unix_micros(captured.arrived),
        version: version.version.label.to_string(),
        epoch: decision.epoch.get(),
        rollout,
        arm: arm.unwrap_or_default(),
        propensity: captured.propensity,
        node: decision.node.get(),
        answered_by: captured.answered_by.map_or(0, |node| node.get()),
        request_id: bounded(request.id.clone()),
        principal: captured.principal.as_str().to_owned(),
        key: match (&captured.key, rules.key) {
            (Some(key), KeyCapture::Plain) => key.clone(),
            (Some(key), KeyCapture::Hash) => redactor.hasher.hash(key.as_bytes()),
            _ => String::new(),
        },
        latency_us: starling_timing::as_micros(captured.latency),
        outcome: captured.outcome.to_owned(),
        error: captured.error.as_ref().map(|error| reason_text(error, rules, rows)).unwrap_or_default(),
        rows,
        parameters: parameters
            .filter_map(|(name, value)| redactor.parameter(name, value))
            .chain(redactor.rules.dropped_parameter())
            .collect(),
        ..Prediction::default()
    }
}

pub(super) struct Redactor<'a> {
    pub(super) rules: &'a ResolvedRules,
    pub(super) hasher: &'a Hasher,
}

impl Redactor<'_> {
    /// Fills only the inputs, outputs and pass-through fields of a prediction, and their number of rows.
    /// `candidates` is that number if the request was ranked.
    pub(super) fn values(
        &self,
        version: &RoutedVersion,
        request: &ModelInferRequest,
        response: Option<&ModelInferResponse>,
        notes: &RunNotes,
        candidates: Option<u32>,
    ) -> Prediction {
        let schema = &*version.schema;
        let signature = &version.version.signature;

        // Bring the request into the names and the layout of the version's signature.
        let respelled = schema.respelled(request, &version.version);
        let listed = to_listed_form(&respelled, signature, schema.matrices_for(&version.version));
        let listed = absent_keys::with_logged_substitutes(&notes.absent_as, &listed);

        // Decode the inputs. The schema covers all versions of the model, so an input that it knows and this version
        // does not take belongs to another version.
        let is_own_input = |name: &str| self.rules.inputs.contains_key(name) || !schema.knows(name);

        let own_type = |name: &str| Some(self.rules.inputs.get(name)?.data_type);
        let (mut missing_values, mut decoded) =
            MissingValues::new(&listed, |name| own_type(name).or_else(|| schema.field(name)?.data_type));
        if let Some(response) = response {
            input_gaps::decode(&mut decoded, &listed, response, &notes.feast_times);
            missing_values.resolve_cells(&mut decoded, notes);
        }

        let (mut tensors, other_versions_inputs): (Vec<_>, Vec<_>) =
            decoded.into_iter().partition(|(name, _)| is_own_input(name));

        // Determine the number of rows: the length of the first axis, if all inputs and outputs agree on it.
        let first_axis = |(_, tensor): &(&str, MessageTensor<'_>)| tensor.shape.first().copied();
        let first = tensors.first().and_then(first_axis);
        let output_tensors = response.map(|response| self.declared_outputs(response)).unwrap_or_default();
        let is_batch = self.rules.has_rows
            && tensors.iter().all(|one| first_axis(one) == first)
            && output_tensors.iter().all(|(_, tensor)| tensor.shape.first().copied() == first);

        // A refused request may claim any number of rows, so the number is limited by the bytes that are there.
        let bytes = tensors.iter().filter_map(|(_, tensor)| tensor.raw.as_ref()).map(Bytes::len).max();
        let is_plausible =
            |rows: &u32| *rows as usize <= bytes.unwrap_or_default().max(missing_values.list_rows());
        let rows = if is_batch { first.and_then(|rows| u32::try_from(rows).ok()) } else { None };
        let rows = candidates.or_else(|| rows.filter(is_plausible)).unwrap_or(1);

        // Redact the inputs. If the request has failed, those with a wrong shape or type are left out as well.
        tensors.retain(|(name, tensor)| {
            !self.rules.hidden_matrices.iter().any(|matrix| matrix.is(name, tensor.shape))
        });

        if response.is_none() {
            let format = |name: &str| self.rules.inputs.get(name);
            tensors.retain(|(name, it)| {
                format(name).is_none_or(|format| format.fits(it.shape, rows, missing_values.has_lists(name)))
            });
        }

        let mut logged_inputs = self.all(tensors, &self.rules.inputs, response.is_some());
        logged_inputs.extend(other_versions_inputs.into_iter().filter_map(|(name, tensor)| {
            // An input of a ranked request may have a single value for all its rows.
            let is_single = candidates.is_some() && tensor.shape.iter().all(|length| *length == 1);
            let expected_rows = if is_single { 1 } else { rows };
            self.other_input(schema, name, tensor, expected_rows, missing_values.has_lists(name))
        }));

        missing_values.mark(&mut logged_inputs);

        // Redact the outputs, and then the pass-through fields and lookup keys.
        let mut logged_outputs = self.all(output_tensors, &self.rules.outputs, false);
        if let Some(response) = response {
            MissingValues::from_outputs(response).mark(&mut logged_outputs);
        }
        let is_pass_through_or_key =
            |name: &str| schema.field(name).is_some_and(|field| field.is_kept || field.is_lookup_key);
        let sent_inputs = if schema.has_extra_fields() { inputs(request) } else { Vec::new() };
        let kept = sent_inputs
            .into_iter()
            .zip(&request.inputs)
            .filter(|((name, _), _)| is_pass_through_or_key(name));
        let kept = kept.filter_map(|((_, tensor), input)| self.pass_through(input, tensor)).collect();
        Prediction { rows, inputs: logged_inputs, outputs: logged_outputs, kept, ..Prediction::default() }
    }

    /// A stream can derive inputs from the fields of its messages. Removes from `values` the derived inputs that would
    /// reveal a field that is dropped or hashed, and adds the parameter that names them.
    pub(super) fn without_revealing_inputs(&self, captured: &Captured, mut values: Prediction) -> Prediction {
        // Each pair has the fields of a stream message, and the input that was computed from them.
        let mappings = match &captured.mapped {
            Some(text) if captured.rules.hides_values() => {
                serde_json::from_str::<Vec<(Vec<String>, String)>>(text).ok()
            }
            _ => None,
        };
        let Some(mut mappings) = mappings else { return values };
        mappings
            .retain(|(fields, input)| names::reveals(input, fields, &self.rules.dropped, &self.rules.hashed));
        let mut inputs = Vec::from_iter(mappings.into_iter().map(|(_, input)| input));
        if inputs.is_empty() {
            return values;
        }
        // It may have the originals of these inputs.
        if values.inputs.iter().any(|tensor| tensor.name == SENT_INPUT) {
            inputs.push(SENT_INPUT.to_owned());
        }
        values.parameters.extend(self.rules.dropped_parameter_with(&inputs));

        let matrices = &captured.version.schema.matrices;
        let hidden = NameSet::new(&names::with_columns(&inputs, matrices));
        let has_hidden_column = |name: &str| {
            matrices
                .iter()
                .any(|it| it.input.name == name && it.columns.iter().any(|column| hidden.has(column)))
        };
        for tensors in [&mut values.inputs, &mut values.kept] {
            tensors.retain(|tensor| !hidden.has(&tensor.name) && !has_hidden_column(&tensor.name));
        }
        values
    }

    /// Redacts the tensors, and leaves out those that are dropped or not in `formats`. A tensor whose type differs from
    /// the declared one is logged only with `allows_other_types`. That is for requests that the model has accepted
    /// anyway, such as floats for an integer input.
    pub(super) fn all<'a>(
        &self,
        tensors: impl IntoIterator<Item = (&'a str, MessageTensor<'a>)>,
        formats: &LoggedFormats,
        allows_other_types: bool,
    ) -> Vec<WireTensor> {
        let logged = tensors.into_iter().filter_map(|(name, tensor)| {
            let format = *formats.get(name)?;
            let data_type = if allows_other_types { tensor.data_type()? } else { format.data_type };
            self.tensor(name, tensor, LoggedFormat { data_type, ..format })
        });
        logged.collect()
    }

    /// Returns the outputs that are in the signature. A response may have more, such as scores added on request.
    fn declared_outputs<'a>(&self, response: &'a ModelInferResponse) -> Vec<(&'a str, MessageTensor<'a>)> {
        outputs(response).into_iter().filter(|(name, _)| self.rules.outputs.contains_key(*name)).collect()
    }

    /// Redacts an input that only other versions take. It is logged so that they can be tried on this request later.
    fn other_input(
        &self,
        schema: &RequestSchema,
        name: &str,
        tensor: MessageTensor<'_>,
        rows: u32,
        has_lists: bool,
    ) -> Option<WireTensor> {
        let field = schema.field(name).filter(|field| !schema.is_only_for_upstream(&field.name))?;
        let format = self.rules.other_field_format(name, field.data_type?, &field.shape);
        if format.fits(tensor.shape, rows, has_lists) { self.tensor(name, tensor, format) } else { None }
    }

    /// Redacts a pass-through field or a lookup key. Integers become INT64, so that they share a column whichever type
    /// each client sends.
    fn pass_through(&self, input: &InferInputTensor, tensor: MessageTensor<'_>) -> Option<WireTensor> {
        let name = &input.name;
        if self.rules.dropped.has(name) {
            return None;
        }
        // Such a field has either one value for the request, or one value for each row.
        let shape = match tensor.shape {
            [] | [1] | [1, 1] => Vec::new(),
            [rows] | [rows, 1] => vec![rows.unsigned_abs()],
            _ => return None,
        };
        let mut datatype = tensor.data_type()?;
        let mut raw = tensor.raw?;
        if self.rules.hashed.has(name) {
            raw = self.hashed(datatype, &raw);
            datatype = DataType::Bytes;
        } else if let Some(widened) = as_int64(datatype, &raw) {
            datatype = DataType::Int64;
            raw = widened;
        }
        let missing = input.parameters.get(MISSING_PARAMETER).and_then(missing_positions).unwrap_or_default();
        let missing = missing.into_iter().map(|position| position as u64).collect();
        let datatype = datatype.name().to_owned();
        Some(WireTensor { name: name.clone(), datatype, shape, depth: 0, raw, missing, lengths: Vec::new() })
    }

    fn hashed(&self, datatype: DataType, raw: &Bytes) -> Bytes {
        let hashes: Vec<String> = Elements::new(datatype, raw)
            .iter()
            .map(|element| self.hasher.hash(&text(datatype, element)))
            .collect();
        let (joined, _) = bytes_elements::join(hashes.iter().map(String::as_bytes));
        joined
    }

    pub(super) fn parameter(&self, name: &str, value: &InferParameter) -> Option<(String, InferParameter)> {
        // Some parameters have an internal prefix. The `drop` and `hash` rules match the name without it.
        let subject = written_parameters::subject(name);
        if self.rules.dropped.has(subject) {
            return None;
        }
        let mut value = value.clone();
        if self.rules.hashed.has(subject) {
            let text = value.parameter_choice?.to_text().into_owned();
            value.parameter_choice = Some(ParameterChoice::StringParam(self.hasher.hash(text.as_bytes())));
        }
        Some((name.to_owned(), value))
    }

    /// Redacts one tensor. Returns `None` if it is dropped, if its contents do not fit its type and shape, or if its
    /// type is not that of `format`. Logging such a malformed tensor would add a permanent column to the table.
    pub(super) fn tensor(
        &self,
        name: &str,
        tensor: MessageTensor<'_>,
        format: LoggedFormat,
    ) -> Option<WireTensor> {
        let LoggedFormat { data_type, depth, is_dropped, is_hashed } = format;
        let mut datatype = tensor.data_type()?;
        let mut raw = tensor.raw?;
        if is_dropped || datatype != data_type {
            return None;
        }
        if name == SENT_INPUT && self.rules.hides_values {
            if datatype != DataType::Bytes {
                return None;
            }
            raw = self.rules.visible_originals(&raw);
        }
        if is_hashed {
            raw = self.hashed(datatype, &raw);
            datatype = DataType::Bytes;
        }
        let shape = tensor.shape.iter().map(|length| length.unsigned_abs()).collect();
        let datatype = datatype.name().to_owned();
        Some(WireTensor {
            name: name.to_owned(),
            datatype,
            shape,
            depth,
            raw,
            missing: Vec::new(),
            lengths: Vec::new(),
        })
    }
}

/// Converts integers to INT64. Returns `None` if the elements are not integers, are INT64 already, or do not fit.
fn as_int64(datatype: DataType, raw: &Bytes) -> Option<Bytes> {
    if datatype.is_float() || matches!(datatype, DataType::Bool | DataType::Int64) {
        return None;
    }
    let size = datatype.element_bytes()?;
    let number = |element| i64::try_from(integer(datatype, element)?).ok().map(i64::to_le_bytes);
    Some(raw.chunks_exact(size).map(number).collect::<Option<Vec<_>>>()?.into_flattened().into())
}

#[cfg(test)]
mod tests {
    use starling_domain::PartsPerMillion;
    use starling_domain::models::{Signature, TensorSpec};

    use super::*;

    #[test]
    fn numbers_are_hashed_as_people_write_them() {
        let one = |datatype, bytes: &[u8]| {
            String::from_utf8(text(datatype, Elements::new(datatype, bytes).get(0).unwrap()).into()).unwrap()
        };
        assert_eq!(one(DataType::Int32, &(-7_i32).to_le_bytes()), "-7");
        assert_eq!(one(DataType::Int64, &42_i64.to_le_bytes()), "42");
        assert_eq!(one(DataType::Uint8, &[200]), "200");
        assert_eq!(one(DataType::Fp32, &42_f32.to_le_bytes()), "42");
        assert_eq!(one(DataType::Bytes, b"\x02\0\0\x0042"), "42");
    }

    #[test]
    fn what_may_not_be_written_down_is_found_in_upper_and_lower_case() {
        let spec = |name: &str| TensorSpec {
            name: name.to_owned(),
            data_type: DataType::Int64,
            shape: vec![-1],
            optional: false,
        };
        let inputs = vec![spec("ssn"), spec("customer_id"), spec("age")];
        let signature = Signature { inputs, outputs: Vec::new(), batchable: true, matrix: None };
        let rules = CaptureRules {
            sample: PartsPerMillion::ALL,
            is_required: false,
            drop: vec!["SSN".to_owned()],
            hash: vec!["CustomerId".to_owned()],
            key: KeyCapture::Nothing,
        };
        let hasher = Hasher::new(&Default::default());
        let rules = ResolvedRules::new(&rules, &signature, &[]);
        let kept = Redactor { rules: &rules, hasher: &hasher };
        let seven = |name| {
            let raw = Some(Bytes::copy_from_slice(&7_i64.to_le_bytes()));
            (name, MessageTensor { datatype: "INT64", shape: &[1], raw })
        };
        let tensors = kept.all(["ssn", "customer_id", "age"].map(seven), &rules.inputs, false);
        let found: Vec<(&str, &str)> =
            tensors.iter().map(|tensor| (tensor.name.as_str(), tensor.datatype.as_str())).collect();
        assert_eq!(found, [("customer_id", "BYTES"), ("age", "INT64")]);

        let number = ParameterChoice::StringParam("078-05-1120".to_owned());
        let number = InferParameter { parameter_choice: Some(number) };
        assert_eq!(kept.parameter("Ssn", &number), None);
        assert_eq!(kept.parameter("starling_written_Ssn", &number), None);
        assert_ne!(kept.parameter("customerId", &number).unwrap().1, number);
        assert_eq!(kept.parameter("age", &number), Some(("age".to_owned(), number)));
    }
}
