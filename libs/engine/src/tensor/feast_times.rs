//! Feast's server writes a timestamp as Unix seconds, and a Python model takes ISO 8601. Only the loaded model knows
//! which of its inputs are times, so a lookup marks its values and the version converts them.

use bytes::Bytes;
use starling_proto::inference::{InferParameter, ModelInferRequest, ModelInferResponse};
use starling_tensors::bytes_elements;

/// Parameter of a BYTES input whose values came from Feast. As a parameter of an answer, it has the JSON list of
/// those that are times, by which the inference log converts them as the model got them.
pub const FEAST_PARAMETER: &str = "starling_from_feast";

/// Writes each whole number in well-formed BYTES contents as a time in UTC. Other elements stay.
pub fn as_times(raw: &[u8]) -> Bytes {
    let mut converted = Vec::with_capacity(raw.len() * 2);
    for element in bytes_elements::slices(raw) {
        let seconds = str::from_utf8(element).ok().and_then(|text| text.parse().ok());
        let time = seconds
            .and_then(|seconds| jiff::Timestamp::from_second(seconds).ok())
            .map(|time| time.to_string());
        bytes_elements::push(&mut converted, time.as_deref().map_or(element, str::as_bytes));
    }
    converted.into()
}

/// Those of `times`, the inputs that take a date or a time, whose values came from Feast.
pub fn marked<'a>(times: &'a [String], request: &ModelInferRequest) -> Vec<&'a str> {
    let is_marked = |name: &&str| {
        request
            .inputs
            .iter()
            .any(|input| input.name == *name && input.parameters.contains_key(FEAST_PARAMETER))
    };
    times.iter().map(String::as_str).filter(is_marked).collect()
}

pub fn note(marked: Vec<&str>, response: &mut ModelInferResponse) {
    if !marked.is_empty() {
        let names = InferParameter::text(serde_json::Value::from(marked).to_string());
        response.parameters.insert(FEAST_PARAMETER.to_owned(), names);
    }
}
