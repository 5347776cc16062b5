//! Builds the record of one prediction. Leaves out what must not be recorded, and hashes what may only be
//! recorded as a hash.

use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use half::{bf16, f16};
use hmac::{Hmac, Mac};
use sha2::Sha256;
use starling_domain::models::{DataType, Signature, TensorSpec};
use starling_proto::inference::InferParameter;
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::record::entry::Entry as OneOf;
use starling_proto::record::{Entry, Prediction, Reward, Shadow, Tensor as WireTensor};

use super::names;
use crate::feedback::item::{Feedback, RewardInput};
use starling_serving::capturing::{CaptureEntry, CaptureRules, Captured, CapturedShadow, KeyCapture};
use starling_serving::engine::tensor::bytes_elements;
use starling_serving::engine::tensor::data_type::element_bytes;
use starling_serving::error::bounded;
use starling_serving::message_tensors::{MessageTensor, inputs, outputs};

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
        CaptureEntry::Reward(reward) => OneOf::Reward(*reward),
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
        latency_us: u64::try_from(latency.as_micros()).unwrap_or(u64::MAX),
        difference: bounded(difference),
        rows: rows.unwrap_or(1),
        outputs: kept.all(tensors, &signature.outputs),
    }
}

/// Builds the record of feedback about a decision of this model.
pub fn reward(model: &str, feedback: &Feedback) -> Reward {
    let (value, label) = match &feedback.said {
        RewardInput::Nothing => (None, String::new()),
        RewardInput::Number(number) => (Some(*number), String::new()),
        RewardInput::Flag(flag) => (Some(f64::from(u8::from(*flag))), flag.to_string()),
        RewardInput::Label(label) => (None, label.clone()),
    };
    Reward {
        model: model.to_owned(),
        decision: feedback.decision.to_string(),
        unix_us: feedback.observed_unix_micros.unwrap_or_else(|| unix_micros(SystemTime::now())),
        metric: feedback.metric.as_ref().map(ToString::to_string).unwrap_or_default(),
        value,
        label,
        retracted: feedback.retract,
        verdict: String::new(),
    }
}

fn unix_micros(time: SystemTime) -> u64 {
    u64::try_from(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros()).unwrap_or(u64::MAX)
}

fn prediction(captured: Captured, hasher: &Hasher) -> Prediction {
    let Captured { rules, request, response, decision, version, rollout, .. } = &captured;
    let signature = &version.version.signature;
    let tensors = inputs(request);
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
    let kept = Redactor { rules, hasher, signature };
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
        latency_us: u64::try_from(captured.latency.as_micros()).unwrap_or(u64::MAX),
        outcome: captured.outcome.to_owned(),
        error: bounded(captured.error.clone()),
        rows,
        parameters: parameters.filter_map(|(name, value)| kept.parameter(name, value)).collect(),
        inputs: kept.all(tensors, &signature.inputs),
        outputs: kept.all(answered, &signature.outputs),
    }
}

/// Whether one request may contain several rows. This also holds for models in which rows change each other's
/// answers.
fn has_rows(signature: &Signature) -> bool {
    let mut all = signature.inputs.iter().chain(&signature.outputs);
    signature.batchable || all.all(|spec| spec.shape.first() == Some(&-1))
}

struct Redactor<'a> {
    rules: &'a CaptureRules,
    hasher: &'a Hasher,
    signature: &'a Signature,
}

impl Redactor<'_> {
    /// Leaves out the tensors that are dropped.
    fn all<'a>(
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

    fn parameter(&self, name: &str, value: &InferParameter) -> Option<(String, InferParameter)> {
        if names::is_match(&self.rules.drop, name) {
            return None;
        }
        let mut value = value.clone();
        if names::is_match(&self.rules.hash, name) {
            let text = match value.parameter_choice? {
                ParameterChoice::StringParam(text) => text,
                ParameterChoice::BoolParam(value) => value.to_string(),
                ParameterChoice::Int64Param(value) => value.to_string(),
                ParameterChoice::Uint64Param(value) => value.to_string(),
                ParameterChoice::DoubleParam(value) => value.to_string(),
            };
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
            let hashes: Vec<String> =
                texts(datatype, &raw).iter().map(|text| self.hasher.hash(text)).collect();
            (datatype, raw) = (DataType::Bytes, bytes_elements::join(hashes.iter().map(String::as_bytes)).0);
        }
        let depth = match &spec.shape[..] {
            [_, inner @ ..] if has_rows(self.signature) => depth(inner),
            [1, inner @ ..] => depth(inner),
            whole => depth(whole),
        };
        let shape = tensor.shape.iter().map(|length| length.unsigned_abs()).collect();
        Some(WireTensor { name: name.to_owned(), datatype: datatype.name().to_owned(), shape, depth, raw })
    }
}

/// Depth of the nested lists for these axes of one row.
fn depth(axes: &[i64]) -> u32 {
    if matches!(axes, [] | [1]) { 0 } else { axes.len() as u32 }
}

/// Returns each element as people would write it.
fn texts(datatype: DataType, raw: &Bytes) -> Vec<Vec<u8>> {
    let Some(size) = element_bytes(datatype) else {
        return bytes_elements::split(raw).map(|element| element.to_vec()).collect();
    };
    let text = |element: &[u8]| {
        let mut wide = [0; 8];
        wide[..size].copy_from_slice(element);
        let unsigned = u64::from_le_bytes(wide);
        let unused_bits = 64 - 8 * size as u32;
        let signed = (unsigned << unused_bits).cast_signed() >> unused_bits;
        match datatype {
            DataType::Bool => (unsigned != 0).to_string(),
            DataType::Int8 | DataType::Int16 | DataType::Int32 | DataType::Int64 => signed.to_string(),
            DataType::Fp16 => f16::from_bits(unsigned as u16).to_string(),
            DataType::Bf16 => bf16::from_bits(unsigned as u16).to_string(),
            DataType::Fp32 => f32::from_bits(unsigned as u32).to_string(),
            DataType::Fp64 => f64::from_bits(unsigned).to_string(),
            _ => unsigned.to_string(),
        }
    };
    raw.chunks_exact(size).map(|element| text(element).into_bytes()).collect()
}

#[cfg(test)]
mod tests {
    use starling_domain::PartsPerMillion;

    use super::*;

    #[test]
    fn numbers_are_hashed_as_people_write_them() {
        let raw = |bytes: &[u8]| Bytes::copy_from_slice(bytes);
        let hasher = Hasher::new(b"key").unwrap();
        let one = |datatype, bytes: &[u8]| String::from_utf8(texts(datatype, &raw(bytes)).remove(0)).unwrap();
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
        let signature = Signature { inputs, outputs: Vec::new(), batchable: true };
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
