//! The rules by which a model ranks the items of a request. Pure.

use serde::Deserialize;
use starling_domain::models::TensorSpec;
use starling_engine::explanations::{OutputChoice, find_output};
use starling_engine::message_tensors;
use starling_proto::inference::ModelInferResponse;
use starling_tensors::elements::{self, Elements};
use starling_tensors::ranks::best_first;

/// Kind of the document that holds the `rank` of the model with the same name.
pub const RANKING_KIND: &str = "Ranking";

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct RankRules {
    pub items: String,
    pub top: u32,
    pub by: Option<String>,
}

/// The outcome of ranking one request. The response and the inference log both read it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServedList {
    /// The positions of all rows of the request, the best first.
    pub order: Vec<usize>,
    /// Most rows that the caller gets.
    pub top: usize,
}

impl ServedList {
    pub fn returned(&self) -> &[usize] {
        &self.order[..self.top.min(self.order.len())]
    }
}

impl RankRules {
    /// Finds the score among the outputs of a version.
    pub fn score_in(&self, outputs: &[TensorSpec]) -> Result<OutputChoice, String> {
        let is_score =
            |spec: &TensorSpec| spec.data_type.is_float() && matches!(spec.shape[..], [_] | [_, 1]);
        let Some(by) = &self.by else {
            return match Vec::from_iter((0..outputs.len()).filter(|output| is_score(&outputs[*output])))[..] {
                [output] => Ok(OutputChoice { output, column: None }),
                _ => Err(
                    "no single output is clearly the score; name it in `rank.by`, such as probabilities[2]"
                        .to_owned(),
                ),
            };
        };
        let choice = find_output(outputs, by).map_err(|error| format!("rank.by: {error}"))?;
        match (choice.column, &outputs[choice.output].shape[..]) {
            (None, [_] | [_, 1]) => Ok(choice),
            (Some(column), [_, width]) if *width < 0 || column < *width as usize => Ok(choice),
            (_, shape) => Err(format!(
                "rank.by: '{by}' must be one number for each row, and the output has the shape {shape:?}"
            )),
        }
    }

    /// The positions of all rows of a response, the best first.
    pub fn order(&self, outputs: &[TensorSpec], response: &ModelInferResponse) -> Result<Vec<usize>, String> {
        let OutputChoice { output, column } = self.score_in(outputs)?;
        let (name, column) = (outputs[output].name.as_str(), column.unwrap_or(0));
        let scores = message_tensors::outputs(response).remove(name).and_then(|tensor| {
            let width = tensor.shape.get(1).map_or(1, |width| *width as usize);
            let (data_type, raw) = (tensor.data_type()?, tensor.raw.filter(|_| column < width)?);
            let all = Elements::of(data_type, &raw);
            all.iter()
                .skip(column)
                .step_by(width)
                .map(|score| elements::number(data_type, score))
                .collect::<Option<Vec<_>>>()
        });
        Ok(best_first(&scores.ok_or_else(|| format!("the response lacks the scores in '{name}'"))?))
    }
}
