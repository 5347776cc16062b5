//! Joins consecutive single-row requests into one entry of the journal, with a tensor for each column. Redacting the
//! values and writing them to the tables is then done once for each column, instead of once for each request.
//!
//! Besides inputs and outputs, an entry has pass-through fields (`kept`), which are logged but are no model inputs.

use std::sync::Arc;

use starling_domain::models::DataType;
use starling_engine::tensor::respond::MLFLOW_BINARY_PARAMETER;
use starling_proto::peer::RunNotes;
use starling_proto::record::entry::Entry as OneOf;
use starling_proto::record::{Entry, JoinedPredictions, Prediction, Tensor};
use starling_serving::inference_log::{CaptureEntry, Captured, Column, MessageCopy};
use starling_tensors::bytes_elements;
use starling_tensors::missing::SENT_INPUT;

use super::entry::{Redactor, entry, without_values};
use super::hashing::Hasher;
use super::resolved_rules::{ResolvedRules, RulesCache};

/// Keeps an entry far below the largest record of the journal.
const JOINED_BYTES_MAX: u64 = 4 << 20;

/// Builds the journal entries, joining requests where possible. Returns each entry with its number of predictions. The
/// predictions of one model stay in their order. Shadow predictions are never joined, and come last.
pub(super) fn entries(
    all: Vec<CaptureEntry>,
    hasher: &Hasher,
    cache: &mut RulesCache,
) -> impl Iterator<Item = (Entry, u64)> {
    let mut runs: Vec<Run> = Vec::new();
    // The positions in `runs` of the last run of each model.
    let mut last_runs = std::collections::HashMap::<u64, usize>::new();
    let mut shadows = Vec::new();
    for capture_entry in all {
        let bytes = capture_entry.bytes();
        let CaptureEntry::Prediction(captured) = capture_entry else {
            shadows.push((entry(capture_entry, hasher, cache), 1));
            continue;
        };

        // For a model without a run, the position is past the end, so that a new run starts below.
        let last = last_runs.entry(captured.decision.model_id).or_insert(runs.len());
        match runs.get_mut(*last).filter(|run| run.can_join(&captured, bytes, cache)) {
            Some(run) => {
                run.bytes += bytes;
                run.requests.push(*captured);
            }
            None => {
                *last = runs.len();
                runs.push(Run { requests: vec![*captured], bytes });
            }
        }
    }

    runs.into_iter().map(move |run| run.into_entry(hasher, cache)).chain(shadows)
}

/// Consecutive requests of one model that are joined into one entry.
struct Run {
    /// Never empty.
    requests: Vec<Captured>,
    bytes: u64,
}

impl Run {
    /// Whether `next` can be joined with the requests collected so far.
    fn can_join(&self, next: &Captured, bytes: u64, cache: &mut RulesCache) -> bool {
        let first = &self.requests[0];
        let (Some(first_columns), Some(next_columns)) = (columns(first), columns(next)) else { return false };
        let [inputs, _] = first_columns;
        let is_same = |left: &[Column], right: &[Column]| std::ptr::eq(left, right) || left == right;
        // All requests of a run have the same columns, so conversions are checked only when the second one joins.
        let is_conversion_checked = self.requests.len() > 1;
        Arc::ptr_eq(&first.version, &next.version)
            && Arc::ptr_eq(&first.rules, &next.rules)
            && first.mapped == next.mapped
            && self.bytes + bytes <= JOINED_BYTES_MAX
            && first_columns.into_iter().zip(next_columns).all(|(left, right)| is_same(left, right))
            && (is_conversion_checked
                || needs_no_conversion(first, inputs, cache.get(&first.rules, &first.version)))
    }

    fn into_entry(mut self, hasher: &Hasher, cache: &mut RulesCache) -> (Entry, u64) {
        if self.requests.len() == 1 {
            return (entry(CaptureEntry::Prediction(Box::new(self.requests.remove(0))), hasher, cache), 1);
        }
        let Captured { rules, version, .. } = &self.requests[0];
        let redactor = Redactor { rules: cache.get(rules, version), hasher };
        let request = MessageCopy::join(self.requests.iter().map(|captured| &captured.request)).take_inputs();
        let response =
            MessageCopy::join(self.requests.iter().filter_map(|captured| captured.response.as_ref()));
        let response = response.into_response();
        let values = redactor.values(version, &request, Some(&response), &RunNotes::default(), None);
        // Leave out the inputs that were computed from redacted fields of a broker's message.
        let Prediction { inputs, outputs, kept, parameters, .. } =
            redactor.without_revealing_inputs(&self.requests[0], values);
        let rows_per_request = 1;
        let describe = |captured| {
            let mut request = without_values(captured, rows_per_request, &redactor);
            request.parameters.extend(parameters.clone());
            request
        };
        let requests = self.requests.iter().map(describe).collect();
        let joined = JoinedPredictions { requests, inputs, outputs, kept };
        (Entry { entry: Some(OneOf::Joined(joined)) }, self.requests.len() as u64)
    }
}

/// Returns the input columns and the output columns of a single-row request. Returns `None` if the request cannot be
/// joined, for example because it has no response, was ranked, or has values that must be decoded.
fn columns(captured: &Captured) -> Option<[&[Column]; 2]> {
    let response = captured.response.as_ref()?;
    let is_plain = captured.notes.is_none()
        && captured.list.is_none()
        && !response.parameters.contains_key(MLFLOW_BINARY_PARAMETER);
    is_plain.then_some([captured.request.columns()?, response.columns()?])
}

/// Whether the inputs already have the names and types with which they are logged. Only such requests are joined: a
/// conversion succeeds or fails for a whole tensor, so one request could change how another is logged.
fn needs_no_conversion(captured: &Captured, inputs: &[Column], rules: &ResolvedRules) -> bool {
    let has_logged_type = |input: &Column| {
        let field = captured.version.schema.field(&input.name);
        let declared = rules.inputs.get(&input.name).map(|form| form.data_type).or_else(|| field?.data_type);
        let is_pass_through_or_key = field.is_some_and(|field| field.is_kept || field.is_lookup_key);
        // Pass-through fields and lookup keys need no declared type, but UINT64 values are logged as INT64 if they fit.
        let may_become_signed = is_pass_through_or_key && input.data_type == DataType::Uint64;
        let has_expected_type =
            declared.map_or(is_pass_through_or_key, |declared| declared == input.data_type);
        has_expected_type && !may_become_signed
    };
    rules.has_rows
        && !captured.version.schema.has_respelled_inputs()
        && !inputs.is_empty()
        // Each request is marked if it loses an original.
        && !(rules.filters_originals() && inputs.iter().any(|input| input.name == SENT_INPUT))
        && inputs.iter().all(has_logged_type)
}

/// Divides a joined entry into one for each request. Any other entry stays as it is.
pub(super) fn split(entry: Entry) -> Vec<Entry> {
    let Some(OneOf::Joined(JoinedPredictions { mut requests, inputs, outputs, kept })) = entry.entry else {
        return vec![entry];
    };
    for tensor in &inputs {
        requests.iter_mut().zip(rows_of(tensor)).for_each(|(request, row)| request.inputs.push(row));
    }
    for tensor in &outputs {
        requests.iter_mut().zip(rows_of(tensor)).for_each(|(request, row)| request.outputs.push(row));
    }
    for tensor in &kept {
        requests.iter_mut().zip(rows_of(tensor)).for_each(|(request, row)| request.kept.push(row));
    }
    requests.into_iter().map(|captured| Entry { entry: Some(OneOf::Prediction(captured)) }).collect()
}

/// Splits a tensor into one for each row. Ends early if the tensor is malformed.
fn rows_of(tensor: &Tensor) -> impl Iterator<Item = Tensor> {
    let inner = tensor.shape.get(1..).unwrap_or_default();
    let elements = inner.iter().fold(1, |count: u64, length| count.saturating_mul(*length));
    let size = DataType::from_name(&tensor.datatype).and_then(DataType::element_bytes);
    let starts = if size.is_none() { bytes_elements::starts(&tensor.raw) } else { Vec::new() };
    // Strings have no fixed size, so their offsets are looked up in `starts`.
    let byte_offset = move |element: u64| match size {
        Some(size) => (element as usize).checked_mul(size).filter(|start| *start <= tensor.raw.len()),
        None => starts.get(element as usize).copied(),
    };
    (0..tensor.shape.first().copied().unwrap_or_default()).map_while(move |row| {
        let range = row.checked_mul(elements)?..(row + 1).checked_mul(elements)?;
        Some(Tensor {
            name: tensor.name.clone(),
            datatype: tensor.datatype.clone(),
            shape: [&[1], inner].concat(),
            depth: tensor.depth,
            raw: tensor.raw.slice(byte_offset(range.start)?..byte_offset(range.end)?),
            missing: tensor
                .missing
                .iter()
                .filter(|it| range.contains(it))
                .map(|it| it - range.start)
                .collect(),
            lengths: Vec::new(),
        })
    })
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use prost::Message;
    use starling_domain::decision::Decision;
    use starling_domain::{Epoch, NodeId, PartsPerMillion, Principal};
    use starling_engine::tensor::respond::{CLASSES_PARAMETER, keep_lists};
    use starling_proto::inference::model_infer_request::InferInputTensor;
    use starling_proto::inference::model_infer_response::InferOutputTensor;
    use starling_proto::inference::{InferParameter, ModelInferRequest, ModelInferResponse};
    use starling_serving::inference_log::{CaptureRules, KeyCapture};
    use starling_serving::request_schema::ranking::ServedList;

    use super::*;
    use crate::inference_log::journal;
    use crate::test_states;

    /// The journal's entries for three requests of one row to a classifier.
    fn logged(change: impl Fn(&mut ModelInferResponse), list: Option<&ServedList>) -> Vec<Entry> {
        let sample = PartsPerMillion::ALL;
        let key = KeyCapture::Nothing;
        let rules = Arc::new(CaptureRules { sample, is_required: false, drop: vec![], hash: vec![], key });
        let version = test_states::routed_version("churn");
        let captured = |number: u8| {
            let name = "x".to_owned();
            let datatype = "FP32".to_owned();
            let request = ModelInferRequest {
                inputs: vec![InferInputTensor { name, datatype, shape: vec![1, 4], ..Default::default() }],
                raw_input_contents: vec![vec![number; 16].into()],
                ..Default::default()
            };

            let name = "y".to_owned();
            let datatype = "FP32".to_owned();
            let parameters = [(CLASSES_PARAMETER.to_owned(), InferParameter::text("[0,1]"))].into();
            let mut response = ModelInferResponse {
                outputs: vec![InferOutputTensor {
                    name,
                    datatype,
                    shape: vec![1, 2],
                    parameters,
                    contents: None,
                }],
                raw_output_contents: vec![vec![number; 8].into()],
                ..Default::default()
            };

            change(&mut response);
            let decision = Decision {
                node: NodeId::new(1),
                boot: 1,
                sequence: number.into(),
                model_id: 1,
                epoch: Epoch::default(),
                rule: None,
                enrolment: None,
                arm: None,
                drawn: None,
            };

            CaptureEntry::Prediction(Box::new(Captured {
                rules: Arc::clone(&rules),
                request: MessageCopy::from_request(&request),
                response: Some(MessageCopy::from_response(&response)),
                notes: None,
                list: list.cloned().map(Arc::new),
                defaults: Vec::new(),
                mapped: None,
                decision,
                version: Arc::clone(&version),
                rollout: None,
                propensity: 1.0,
                principal: Principal::named("ada"),
                key: None,
                arrived: UNIX_EPOCH,
                latency: Duration::ZERO,
                outcome: "OK",
                error: None,
                answered_by: None,
            }))
        };

        let hasher = Hasher::new(&Default::default());
        let mut cache = RulesCache::default();
        let all = Vec::from_iter(entries([1, 2, 3].map(captured).into(), &hasher, &mut cache).map(|it| it.0));
        let alone = [1, 2, 3].map(|number| entry(captured(number), &hasher, &mut cache));
        assert_eq!(Vec::from_iter(all.iter().cloned().flat_map(split)), alone);
        all
    }

    #[test]
    fn the_requests_of_a_classifier_are_joined_unless_they_are_ranked() {
        assert_eq!(logged(|_| (), None).len(), 1);
        assert_eq!(logged(keep_lists, None).len(), 1);
        assert_eq!(logged(|_| (), Some(&ServedList { order: vec![0], ..ServedList::default() })).len(), 3);
    }

    fn texts(shape: &[u64], texts: &[&str], missing: &[u64]) -> Tensor {
        let raw = bytes_elements::join(texts.iter().map(|text| text.as_bytes())).0;
        let shape = shape.to_vec();
        let missing = missing.to_vec();
        Tensor { name: "tags".into(), datatype: "BYTES".into(), shape, raw, missing, ..Tensor::default() }
    }

    fn scores(scores: &[u8]) -> Tensor {
        let shape = vec![scores.len() as u64];
        let raw = scores.to_vec().into();
        Tensor { name: "score".into(), datatype: "UINT8".into(), shape, raw, ..Tensor::default() }
    }

    #[test]
    fn one_request_is_erased_from_joined_ones_and_the_others_keep_their_values() {
        let request =
            |decision: &str| Prediction { decision: decision.into(), rows: 1, ..Prediction::default() };
        let joined = JoinedPredictions {
            requests: ["A", "B", "C"].map(request).into(),
            inputs: vec![texts(&[3, 2], &["a", "", "secret", "b", "", "cc"], &[1, 4])],
            outputs: vec![scores(&[1, 2, 3])],
            kept: Vec::new(),
        };
        let folder = tempfile::tempdir().unwrap();
        let segment = folder.path().join("0000000001-0000000001");
        let mut content = Vec::new();
        starling_raft::frames::push(
            &mut content,
            &Entry { entry: Some(OneOf::Joined(joined)) }.encode_to_vec(),
        );
        std::fs::write(&segment, content).unwrap();

        let is_b =
            |entry: &Entry| matches!(&entry.entry, Some(OneOf::Prediction(one)) if one.decision == "B");
        assert_eq!(journal::erase(&segment, is_b).unwrap(), 1);
        let left = |decision, tags: [&str; 2], gap, score| {
            let inputs = vec![texts(&[1, 2], &tags, &[gap])];
            let outputs = vec![scores(&[score])];
            Entry { entry: Some(OneOf::Prediction(Prediction { inputs, outputs, ..request(decision) })) }
        };
        let found: Vec<Entry> = journal::read(&std::fs::read(&segment).unwrap().into()).collect();
        assert_eq!(found, [left("A", ["a", ""], 1, 1), left("C", ["", "cc"], 0, 3)]);
    }
}
