//! Feast's server writes a timestamp as Unix seconds, and a Python model takes ISO 8601. Only the loaded model knows
//! which of its inputs are times, so a lookup marks its values and the version converts them.

use bytes::Bytes;
use starling_proto::inference::ModelInferRequest;
use starling_tensors::bytes_elements;

/// Parameter of a BYTES input whose values came from Feast. Only a lookup can set it.
pub const FEAST_PARAMETER: &str = "starling_from_feast";

/// Writes each integer in well-formed BYTES contents as a time in UTC. Other elements stay.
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

/// The inputs among `times` (those that take a date or a time) whose values came from Feast.
pub fn marked(times: &[String], request: &ModelInferRequest) -> Vec<String> {
    let is_marked = |name: &&String| {
        request
            .inputs
            .iter()
            .any(|input| input.name == **name && input.parameters.contains_key(FEAST_PARAMETER))
    };
    times.iter().filter(is_marked).cloned().collect()
}
