//! Further scores of a scikit-learn model, which are computed only for requests that name them. They are not in the
//! signature, unless the option `outputs` maps them. In [`CheckedRequest::wanted`], their indexes follow those of the signature's outputs.

use std::sync::Arc;

use starling_domain::Signature;
use starling_domain::models::{DataType, TensorSpec};
use starling_proto::inference::ModelInferRequest;
use starling_proto::inference::model_infer_request::InferRequestedOutputTensor;

use super::check::CheckedRequest;
use super::input_rules::InputRules;
use crate::InferError;

pub const SCORES: [&str; 2] = ["decision_function", "score_samples"];
/// Request parameter with the names of scores, separated by commas, that are wanted besides the outputs.
pub const SCORES_PARAMETER: &str = "starling_scores";

/// The name of an entry of [`CheckedRequest::wanted`].
pub fn output_name(signature: &Signature, index: usize) -> &str {
    match signature.outputs.get(index) {
        Some(spec) => &spec.name,
        None => SCORES.get(index - signature.outputs.len()).copied().unwrap_or_default(),
    }
}

/// The scores that a request wants, in its order.
pub(crate) fn wanted<'a>(
    signature: &'a Signature,
    request: &'a CheckedRequest,
) -> impl Iterator<Item = &'a str> {
    let scores = request.wanted.iter().flatten().filter(|index| **index >= signature.outputs.len());
    scores.map(|index| output_name(signature, *index))
}

/// The scores that any of the requests of a run wants.
pub(crate) fn wanted_by_any(signature: &Signature, requests: &[Arc<CheckedRequest>]) -> Vec<&'static str> {
    let is_wanted = |name: &&str| requests.iter().any(|it| wanted(signature, it).any(|one| one == *name));
    SCORES.into_iter().filter(is_wanted).collect()
}

/// [`CheckedRequest::wanted`] for all outputs and all scores of a model.
pub(crate) fn with_all_scores(signature: &Signature, rules: &InputRules) -> Option<Vec<usize>> {
    if rules.scores.is_empty() {
        return None;
    }
    let count = signature.outputs.len();
    let scores = (0..SCORES.len()).filter(|index| rules.scores.contains_key(SCORES[*index]));
    Some((0..count).chain(scores.map(|index| count + index)).collect())
}

/// Removes the scores from `request.outputs`, where the signature check would refuse them. If the request asks for any
/// score, returns its [`CheckedRequest::wanted`].
pub(super) fn take(
    rules: &InputRules,
    signature: &Signature,
    request: &mut ModelInferRequest,
) -> Result<Option<Vec<usize>>, InferError> {
    let declared = |name: &str| signature.outputs.iter().position(|spec| spec.name == name);
    let is_score = |output: &InferRequestedOutputTensor| {
        rules.scores.contains_key(&output.name) && declared(&output.name).is_none()
    };
    let parameter = request.parameters.get(SCORES_PARAMETER);
    if parameter.is_none() && !request.outputs.iter().any(is_score) {
        return Ok(None);
    }

    // The request wants the outputs that it names (or all, if it names none), and then the scores in the parameter.
    let score_list = parameter.map(|parameter| parameter.as_text().unwrap_or_default());

    let named = request.outputs.iter().filter(|it| is_score(it) || declared(&it.name).is_some());
    let default_outputs = if request.outputs.is_empty() { &signature.outputs[..] } else { &[] };
    let default_names = default_outputs.iter().map(|spec| spec.name.as_str());
    let score_names = score_list.into_iter().flat_map(|list| list.split(',')).map(str::trim);
    let mut wanted = Vec::new();
    for name in default_names.chain(named.map(|output| output.name.as_str())).chain(score_names) {
        let index = match declared(name) {
            Some(index) => index,
            None => signature.outputs.len() + rules.score(name)?,
        };
        if !wanted.contains(&index) {
            wanted.push(index);
        }
    }

    request.outputs.retain(|output| !is_score(output));
    Ok(Some(wanted))
}

/// The scores that the model can compute, as outputs that the option `outputs` may map.
pub(crate) fn specs(rules: &InputRules) -> impl Iterator<Item = TensorSpec> {
    let available = rules.scores.iter().filter(|(name, _)| rules.score(name).is_ok());
    available.map(|(name, shape)| TensorSpec {
        name: name.clone(),
        data_type: DataType::Fp64,
        shape: shape.clone(),
        optional: false,
    })
}

/// Whether the model is an anomaly detector of scikit-learn: only these have both scores and one integer output.
/// `own` is the signature before the option `outputs`.
pub(crate) fn is_detector(own: &Signature, rules: &InputRules) -> bool {
    let has_both_scores = SCORES.iter().all(|name| rules.scores.contains_key(*name));
    let [output] = &own.outputs[..] else { return false };
    has_both_scores
        && matches!(output.data_type, DataType::Int8 | DataType::Int16 | DataType::Int32 | DataType::Int64)
}

impl InputRules {
    /// Returns the index of a score in [`SCORES`], or the reason why the model does not compute it.
    pub fn score(&self, name: &str) -> Result<usize, InferError> {
        let index = if self.scores.contains_key(name) {
            SCORES.iter().position(|known| *known == name)
        } else {
            None
        };
        let found = match index {
            Some(_) if self.lacking_scores.contains(name) => Err(format!(
                "the compiled model lacks the score '{name}'; compile its pickle again with this release"
            )),
            Some(index) => Ok(index),
            None if self.scores.is_empty() => Err(format!("the model has no score '{name}', and no other")),
            None => {
                let known: Vec<&str> = self.scores.keys().map(String::as_str).collect();
                Err(format!("the model has no score '{name}'; it has {}", known.join(", ")))
            }
        };
        found.map_err(InferError::InvalidArgument)
    }
}
