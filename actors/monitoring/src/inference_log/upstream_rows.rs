//! Keeps the logs of a downstream model and its upstream models equally private. `forget` follows the prediction ids
//! in the downstream rows, because the upstream log may lack the person's key.

use std::collections::BTreeMap;

use starling_connectors::lookups::Inputs;
use starling_domain::State;
use starling_domain::decision::Decision;
use starling_engine::outputs::output_ref::OutputRef;
use starling_resources::Kind;
use starling_serving::erasure::{ErasedRow, Erasure};
use starling_serving::request_schema::declared::spec;

use super::erased_rows::{ROWS_AT_ONCE, predictions};
use super::worker_protocol::MatchedDecisions;
use super::{Capture, names};

/// The stored `capture` of a model.
pub fn capture_of(state: &State, model: &str) -> Option<Capture> {
    serde_json::from_value(spec(state, Capture::NAME, model)?).ok()
}

/// The inputs that `capture` would log plainly, although the log of their upstream model hides the output.
pub fn revealed_outputs(state: &State, inputs: &Inputs, capture: &Capture) -> Vec<String> {
    let own = capture.rules();
    let revealed = inputs.0.iter().filter_map(|(input, binding)| {
        let upstream = capture_of(state, binding.model.as_ref()?)?.rules();
        let output = OutputRef::parse(binding.output.as_ref()?, |_| false).output;
        let is_hidden = names::is_match(&upstream.drop, output)
            || (names::is_match(&upstream.hash, output) && !names::is_match(&own.hash, input));
        (is_hidden && !names::is_match(&own.drop, input)).then(|| input.clone())
    });
    revealed.collect()
}

/// Drops the inputs that would reveal an upstream output. `apply` refuses such bindings, but `capture` may change later.
pub(super) fn hide_outputs(state: &State, model: &str, capture: &mut Capture) {
    if let Some(inputs) = spec(state, Inputs::NAME, model).and_then(|spec| serde_json::from_value(spec).ok())
    {
        capture.drop.extend(revealed_outputs(state, &inputs, capture));
    }
}

/// The upstream rows that the matches name, as pairs of a model and a condition.
pub(super) fn conditions(state: &State, matched: &MatchedDecisions) -> Vec<(String, String)> {
    let mut by_model = BTreeMap::<u64, Vec<ErasedRow>>::new();
    for request in matched.requests.values() {
        let rows =
            request.rows.as_ref().map_or_else(|| vec![None], |rows| rows.iter().copied().map(Some).collect());
        for (id, decision) in
            request.upstream.iter().filter_map(|id| Some((id, id.parse::<Decision>().ok()?)))
        {
            let erased =
                rows.iter().map(|row| ErasedRow { decision: id.clone(), row: *row, ..ErasedRow::default() });
            by_model.entry(decision.model_id).or_default().extend(erased);
        }
    }
    let mut conditions = Vec::new();
    for model in state.models.iter() {
        for rows in by_model.get(&model.id).into_iter().flat_map(|rows| rows.chunks(ROWS_AT_ONCE)) {
            let erasure = predictions(&Erasure { rows: rows.to_vec(), ..Erasure::default() });
            conditions.extend(erasure.and_then(|erasure| Some((model.name.to_string(), erasure.condition?))));
        }
    }
    conditions
}
