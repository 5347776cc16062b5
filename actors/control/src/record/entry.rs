//! Builds the record of one prediction. Leaves out what must not be recorded, and hashes what may only be
//! recorded as a hash.

use std::borrow::Cow;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use hmac::{Hmac, Mac};
use sha2::Sha256;
use starling_domain::models::{DataType, Signature, TensorSpec};
use starling_engine::error::bounded;
use starling_engine::message_tensors::{MessageTensor, inputs, outputs};
use starling_engine::named_columns::to_listed_form;
use starling_engine::tensor::input_rules::missing_positions;
use starling_proto::inference::InferParameter;
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::model_infer_request::InferInputTensor;
use starling_proto::record::entry::Entry as OneOf;
use starling_proto::record::{Entry, Prediction, Shadow, Tensor as WireTensor};
use starling_reason::Reason;
use starling_serving::capturing::{CaptureEntry, CaptureRules, Captured, CapturedShadow, KeyCapture};
use starling_serving::request_schema::RequestSchema;
use starling_tensors::bytes_elements;
use starling_tensors::elements::{Elements, integer, text};
use starling_tensors::missing::MISSING_PARAMETER;

use super::input_gaps::InputGaps;
use super::names;

const HASH_BYTES: usize = 16;
/// Parameters that only say how to answer, and contain nothing about the case.
const OF_THE_PROTOCOL: [&str; 4] =
    ["routing_key", "binary_data_output", "triton_enable_empty_final_response", "starling_quiet"];

/// Makes hashes that only this cluster can make.
#[derive(Clone)]
pub struct Hasher(Hmac<Sha256>);

impl Hasher {
    /// `key` is the id of the cluster in bytes.
    pub fn new(key: &[u8]) -> Option<Self> {
        Hmac::new_from_slice(key).ok().map(Self)
    }

    /// Returns the hash in the form in which it is recorded.
    pub fn hash(&self, text: &[u8]) -> String {
        let hash = self.0.clone().chain_update(text).finalize().into_bytes();
        URL_SAFE_NO_PAD.encode(&hash[..HASH_BYTES])
    }
}

pub(super) fn entry(noted: CaptureEntry, hasher: &Hasher) -> Entry {
    let entry = match noted {
        CaptureEntry::Prediction(captured) => OneOf::Prediction(prediction(*captured, hasher)),
        CaptureEntry::Shadow(captured) => OneOf::Shadow(shadow(*captured, hasher)),
    };
    Entry { entry: Some(entry) }
}

fn shadow(captured: CapturedShadow, hasher: &Hasher) -> Shadow {
    let CapturedShadow { rules, decision, shadow, live, response, difference, latency } = captured;
    let signature = &shadow.version.signature;
    let kept = Redactor { rules: &rules, hasher, signature };
    let tensors = outputs(&response);
    let first = tensors.values().next().and_then(|tensor| tensor.shape.first().copied());
    let rows = first.filter(|_| has_rows(signature)).and_then(|rows| u32::try_from(rows).ok());
    Shadow {
        model: shadow.key.model.to_string(),
        decision: decision.to_string(),
        unix_us: unix_micros(SystemTime::now()),
        version: shadow.version.label.to_string(),
        live_version: live.version.label.to_string(),
        latency_us: starling_timing::as_micros(latency),
        difference: logged(&difference, &rules, rows.unwrap_or(1)),
        rows: rows.unwrap_or(1),
        outputs: kept.all(tensors, &signature.outputs),
    }
}

fn logged(reason: &Reason, rules: &CaptureRules, rows: u32) -> String {
    bounded(if rules.allows_quotation(rows) {
        reason.with_quotation().to_owned()
    } else {
        reason.to_string()
    })
}

pub(super) fn unix_micros(time: SystemTime) -> u64 {
    u64::try_from(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros()).unwrap_or(u64::MAX)
}

fn prediction(captured: Captured, hasher: &Hasher) -> Prediction {
    let Captured { rules, request, response, decision, version, rollout, .. } = &captured;
    let signature = &version.version.signature;
    let rules = &*with_columns(rules, &version.schema);
    let (schema, kept) = (&*version.schema, Redactor { rules, hasher, signature });
    let listed = to_listed_form(request, signature, schema.matrices_for(&version.version));
    let is_own = |name: &str| signature.inputs.iter().any(|spec| spec.name == name) || !schema.knows(name);
    let own_type = |name: &str| Some(signature.inputs.iter().find(|spec| spec.name == name)?.data_type);
    let (gaps, all) = InputGaps::of(&listed, |name| own_type(name).or_else(|| schema.field(name)?.data_type));
    let (mut tensors, of_others): (Vec<_>, Vec<_>) = all.into_iter().partition(|(name, _)| is_own(name));
    let axis = |(_, tensor): &(&str, MessageTensor<'_>)| tensor.shape.first().copied();
    let first = tensors.first().and_then(axis);
    let answered = response.as_ref().map(outputs).unwrap_or_default();
    let is_batch = has_rows(signature)
        && tensors.iter().all(|one| axis(one) == first)
        && answered.values().all(|tensor| tensor.shape.first().copied() == first);
    // A refused request may claim any number of rows, so the number is limited by the bytes that are there.
    let bytes = tensors.iter().filter_map(|(_, tensor)| tensor.raw.as_ref()).map(Bytes::len).max();
    let is_there = |rows: &u32| *rows as usize <= bytes.unwrap_or_default();
    let rows = first.filter(|_| is_batch).and_then(|rows| u32::try_from(rows).ok());
    let rows = rows.filter(is_there).unwrap_or(1);
    tensors.retain(|(name, tensor)| !kept.hides_a_column(schema, name, tensor));
    let mut specs = Cow::Borrowed(&signature.inputs[..]);
    if response.is_some() {
        take_types_as_sent(&mut specs, &tensors);
    }
    let mut logged_inputs = kept.all(tensors, &specs);
    logged_inputs
        .extend(of_others.into_iter().filter_map(|(name, tensor)| kept.other_input(schema, name, tensor)));
    gaps.mark(&mut logged_inputs);
    let is_extra = |name: &str| schema.field(name).is_some_and(|field| field.is_kept || field.is_lookup_key);
    let extra = if schema.has_extra_fields() { inputs(request) } else { Vec::new() };
    let extra = extra.into_iter().zip(&request.inputs).filter(|((name, _), _)| is_extra(name));
    let parameters = request.parameters.iter().filter(|(name, _)| !OF_THE_PROTOCOL.contains(&name.as_str()));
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
            (Some(key), KeyCapture::Hash) => hasher.hash(key.as_bytes()),
            _ => String::new(),
        },
        latency_us: starling_timing::as_micros(captured.latency),
        outcome: captured.outcome.to_owned(),
        error: captured.error.as_ref().map(|error| logged(error, rules, rows)).unwrap_or_default(),
        rows,
        parameters: parameters.filter_map(|(name, value)| kept.parameter(name, value)).collect(),
        inputs: logged_inputs,
        outputs: kept.all(answered, &signature.outputs),
        kept: extra.filter_map(|((_, tensor), input)| kept.pass_through(input, tensor)).collect(),
    }
}

/// Some models accept other types than they declare, such as fractions for integers.
fn take_types_as_sent(specs: &mut Cow<'_, [TensorSpec]>, tensors: &[(&str, MessageTensor<'_>)]) {
    for (name, tensor) in tensors {
        let Some(sent) = tensor.data_type() else { continue };
        if let Some(place) = specs.iter().position(|spec| spec.name == *name && spec.data_type != sent) {
            specs.to_mut()[place].data_type = sent;
        }
    }
}

/// A rule for a matrix applies to its named columns too.
fn with_columns<'a>(rules: &'a CaptureRules, schema: &RequestSchema) -> Cow<'a, CaptureRules> {
    match [&rules.drop, &rules.hash].map(|declared| names::with_columns(declared, &schema.matrices)) {
        [Cow::Borrowed(_), Cow::Borrowed(_)] => Cow::Borrowed(rules),
        [drop, hash] => Cow::Owned(CaptureRules { drop: drop.into(), hash: hash.into(), ..rules.clone() }),
    }
}

/// Whether one request may contain several rows. This also holds for models in which rows change each other's
/// answers.
fn has_rows(signature: &Signature) -> bool {
    let mut all = signature.inputs.iter().chain(&signature.outputs);
    signature.batchable || all.all(|spec| spec.shape.first() == Some(&-1))
}

pub(super) struct Redactor<'a> {
    pub(super) rules: &'a CaptureRules,
    pub(super) hasher: &'a Hasher,
    pub(super) signature: &'a Signature,
}

impl Redactor<'_> {
    /// Leaves out the tensors that are dropped.
    pub(super) fn all<'a>(
        &self,
        tensors: impl IntoIterator<Item = (&'a str, MessageTensor<'a>)>,
        specs: &[TensorSpec],
    ) -> Vec<WireTensor> {
        let known = specs.iter().map(|spec| spec.name.as_str());
        let dropped = names::matching(&self.rules.drop, known.clone());
        let hashed = names::matching(&self.rules.hash, known);
        let kept = tensors.into_iter().filter(|(name, _)| !dropped.contains(name));
        kept.filter_map(|(name, tensor)| self.tensor(name, tensor, specs, hashed.contains(name))).collect()
    }

    /// Whether the tensor is a matrix with a column that is dropped or hashed. Such a matrix cannot be logged.
    fn hides_a_column(&self, schema: &RequestSchema, name: &str, tensor: &MessageTensor<'_>) -> bool {
        let is_hidden = |column: &String| {
            names::is_match(&self.rules.drop, column) || names::is_match(&self.rules.hash, column)
        };
        let mut matrices = schema.matrices.iter().filter(|matrix| matrix.is(name, tensor.shape));
        matrices.any(|matrix| matrix.columns.iter().any(is_hidden))
    }

    /// Redacts an input that only other versions take. It is logged so that they can be tried on this request later.
    fn other_input(
        &self,
        schema: &RequestSchema,
        name: &str,
        tensor: MessageTensor<'_>,
    ) -> Option<WireTensor> {
        let field = schema.field(name).filter(|_| !names::is_match(&self.rules.drop, name))?;
        let (data_type, shape) = (field.data_type?, field.shape.clone());
        let spec = TensorSpec { name: name.to_owned(), data_type, shape, optional: false };
        self.tensor(name, tensor, &[spec], names::is_match(&self.rules.hash, name))
    }

    /// Redacts a pass-through field or a lookup key. Whole numbers become INT64, so that they share a column whichever
    /// type each client sends.
    fn pass_through(&self, input: &InferInputTensor, tensor: MessageTensor<'_>) -> Option<WireTensor> {
        let name = &input.name;
        if names::is_match(&self.rules.drop, name) {
            return None;
        }
        let shape = match tensor.shape {
            [] | [1] | [1, 1] => Vec::new(),
            [rows] | [rows, 1] => vec![rows.unsigned_abs()],
            _ => return None,
        };
        let (mut datatype, mut raw) = (tensor.data_type()?, tensor.raw?);
        if names::is_match(&self.rules.hash, name) {
            (datatype, raw) = (DataType::Bytes, self.hashed(datatype, &raw));
        } else if let Some(widened) = as_int64(datatype, &raw) {
            (datatype, raw) = (DataType::Int64, widened);
        }
        let missing = input.parameters.get(MISSING_PARAMETER).and_then(missing_positions).unwrap_or_default();
        let missing = missing.into_iter().map(|position| position as u64).collect();
        let datatype = datatype.name().to_owned();
        Some(WireTensor { name: name.clone(), datatype, shape, depth: 0, raw, missing })
    }

    fn hashed(&self, datatype: DataType, raw: &Bytes) -> Bytes {
        let hashes: Vec<String> = Elements::of(datatype, raw)
            .iter()
            .map(|element| self.hasher.hash(&text(datatype, element)))
            .collect();
        bytes_elements::join(hashes.iter().map(String::as_bytes)).0
    }

    pub(super) fn parameter(&self, name: &str, value: &InferParameter) -> Option<(String, InferParameter)> {
        if names::is_match(&self.rules.drop, name) {
            return None;
        }
        let mut value = value.clone();
        if names::is_match(&self.rules.hash, name) {
            let text = value.parameter_choice?.to_text().into_owned();
            value.parameter_choice = Some(ParameterChoice::StringParam(self.hasher.hash(text.as_bytes())));
        }
        Some((name.to_owned(), value))
    }

    /// Also returns `None` if the contents do not fit type and shape, or if the version has no such tensor.
    /// Otherwise a mistake would become a permanent column.
    fn tensor(
        &self,
        name: &str,
        tensor: MessageTensor<'_>,
        specs: &[TensorSpec],
        is_hashed: bool,
    ) -> Option<WireTensor> {
        let (mut datatype, mut raw) = (tensor.data_type()?, tensor.raw?);
        let spec = specs.iter().find(|spec| spec.name == name && spec.data_type == datatype)?;
        if is_hashed {
            (datatype, raw) = (DataType::Bytes, self.hashed(datatype, &raw));
        }
        let depth = match &spec.shape[..] {
            [_, inner @ ..] if has_rows(self.signature) => depth(inner),
            [1, inner @ ..] => depth(inner),
            whole => depth(whole),
        };
        let shape = tensor.shape.iter().map(|length| length.unsigned_abs()).collect();
        let datatype = datatype.name().to_owned();
        Some(WireTensor { name: name.to_owned(), datatype, shape, depth, raw, missing: Vec::new() })
    }
}

/// Converts whole numbers of another type. `None` for other elements, and if a number is too large.
fn as_int64(datatype: DataType, raw: &Bytes) -> Option<Bytes> {
    let size = datatype
        .element_bytes()
        .filter(|_| !datatype.is_float() && !matches!(datatype, DataType::Bool | DataType::Int64))?;
    let number = |element| i64::try_from(integer(datatype, element)?).ok().map(i64::to_le_bytes);
    Some(raw.chunks_exact(size).map(number).collect::<Option<Vec<_>>>()?.into_flattened().into())
}

/// Depth of the nested lists for these axes of one row.
fn depth(axes: &[i64]) -> u32 {
    if matches!(axes, [] | [1]) { 0 } else { axes.len() as u32 }
}

#[cfg(test)]
mod tests {
    use starling_domain::PartsPerMillion;

    use super::*;

    #[test]
    fn numbers_are_hashed_as_people_write_them() {
        let hasher = Hasher::new(b"key").unwrap();
        let one = |datatype, bytes: &[u8]| {
            String::from_utf8(text(datatype, Elements::of(datatype, bytes).get(0).unwrap()).into()).unwrap()
        };
        assert_eq!(one(DataType::Int32, &(-7_i32).to_le_bytes()), "-7");
        assert_eq!(one(DataType::Int64, &42_i64.to_le_bytes()), "42");
        assert_eq!(one(DataType::Uint8, &[200]), "200");
        assert_eq!(one(DataType::Fp32, &42_f32.to_le_bytes()), "42");
        assert_eq!(one(DataType::Bytes, b"\x02\0\0\x0042"), "42");
        assert_eq!(hasher.hash(b"42"), hasher.hash(b"42"));
        assert_ne!(hasher.hash(b"42"), Hasher::new(b"other").unwrap().hash(b"42"));
        assert_eq!(hasher.hash(b"42").len(), 22);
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
            sample: PartsPerMillion::WHOLE,
            is_required: false,
            drop: vec!["SSN".to_owned()],
            hash: vec!["CustomerId".to_owned()],
            key: KeyCapture::Nothing,
        };
        let hasher = Hasher::new(b"key").unwrap();
        let kept = Redactor { rules: &rules, hasher: &hasher, signature: &signature };
        let seven = |name| {
            let raw = Some(Bytes::copy_from_slice(&7_i64.to_le_bytes()));
            (name, MessageTensor { datatype: "INT64", shape: &[1], raw })
        };
        let tensors = kept.all(["ssn", "customer_id", "age"].map(seven), &signature.inputs);
        let found: Vec<(&str, &str)> =
            tensors.iter().map(|tensor| (tensor.name.as_str(), tensor.datatype.as_str())).collect();
        assert_eq!(found, [("customer_id", "BYTES"), ("age", "INT64")]);

        let number = ParameterChoice::StringParam("078-05-1120".to_owned());
        let number = InferParameter { parameter_choice: Some(number) };
        assert_eq!(kept.parameter("Ssn", &number), None);
        assert_ne!(kept.parameter("customerId", &number).unwrap().1, number);
        assert_eq!(kept.parameter("age", &number), Some(("age".to_owned(), number)));
    }
}
