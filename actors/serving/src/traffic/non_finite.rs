//! Counts the responses that have NaN or infinity. That may be an ordinary null in an optional output, so they are
//! counted by output.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use starling_domain::models::DataType;
use starling_proto::inference::ModelInferResponse;
use starling_proto::peer::node_report::NonFinite as Wire;
use starling_tensors::non_finite;

use super::shadow_cells::{OUTPUTS_MAX, truncate_name};
use crate::routing::routing_table::RoutedVersion;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NonFinite {
    /// Responses whose score is affected. Without a clear score, all of their float outputs must be.
    pub scores: u64,
    pub by_output: CountsByOutput,
}

/// Responses by output, for up to [`OUTPUTS_MAX`] outputs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CountsByOutput(pub BTreeMap<String, u64>);

/// The name of each float output, and whether it has NaN or infinity.
fn float_outputs(response: &ModelInferResponse) -> impl Iterator<Item = (&str, bool)> {
    response.outputs.iter().enumerate().filter_map(|(index, output)| {
        let data_type = DataType::from_name(&output.datatype).filter(|data_type| data_type.is_float())?;
        let is_affected = match response.raw_output_contents.get(index) {
            Some(raw) => non_finite::count(data_type, raw) > 0,
            None => output.contents.as_ref().is_some_and(|typed| {
                !typed.fp32_contents.iter().all(|it| it.is_finite())
                    || !typed.fp64_contents.iter().all(|it| it.is_finite())
            }),
        };
        Some((output.name.as_str(), is_affected))
    })
}

pub fn is_in(response: &ModelInferResponse) -> bool {
    float_outputs(response).any(|(_, is_affected)| is_affected)
}

impl NonFinite {
    /// Counts one response of the version; `None` if all its numbers are finite.
    pub(super) fn find(response: &ModelInferResponse, version: &RoutedVersion) -> Option<Self> {
        if !is_in(response) {
            return None;
        }
        let outputs = Vec::from_iter(float_outputs(response));
        let score = outputs.iter().find(|(name, _)| Some(*name) == version.score.as_deref());
        let is_score_affected = match score {
            Some((_, is_affected)) => *is_affected,
            None => version.score.is_none() && outputs.iter().all(|(_, is_affected)| *is_affected),
        };
        let mut found = Self { scores: u64::from(is_score_affected), ..Self::default() };
        outputs
            .iter()
            .filter(|(_, is_affected)| *is_affected)
            .for_each(|(name, _)| found.by_output.add(name, 1));
        Some(found)
    }

    pub fn merge(&mut self, other: &Self) {
        self.scores = self.scores.saturating_add(other.scores);
        self.by_output.merge(&other.by_output);
    }

    pub(super) fn without(&self, before: &Self) -> Self {
        Self {
            scores: self.scores.saturating_sub(before.scores),
            by_output: self.by_output.without(&before.by_output),
        }
    }

    pub(super) fn to_wire(&self) -> Option<Wire> {
        (!self.by_output.0.is_empty())
            .then(|| Wire { scores: self.scores, by_output: self.by_output.0.clone() })
    }

    pub(super) fn from_wire(wire: &Wire) -> Self {
        Self { scores: wire.scores, by_output: CountsByOutput(wire.by_output.clone()) }
    }
}

impl CountsByOutput {
    pub fn get(&self, name: &str) -> u64 {
        self.0.get(truncate_name(name)).copied().unwrap_or(0)
    }

    pub fn add(&mut self, name: &str, responses: u64) {
        let name = truncate_name(name);
        if responses > 0 && (self.0.len() < OUTPUTS_MAX || self.0.contains_key(name)) {
            let known = self.0.entry(name.to_owned()).or_default();
            *known = known.saturating_add(responses);
        }
    }

    pub fn merge(&mut self, other: &Self) {
        other.0.iter().for_each(|(name, responses)| self.add(name, *responses));
    }

    /// The excess of each count over that in `other`.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        let mut excess = Self::default();
        self.0
            .iter()
            .for_each(|(name, responses)| excess.add(name, responses.saturating_sub(other.get(name))));
        excess
    }

    /// The output with the largest count.
    pub fn largest(&self) -> Option<(&str, u64)> {
        self.0
            .iter()
            .map(|(name, responses)| (name.as_str(), *responses))
            .max_by_key(|(_, responses)| *responses)
    }
}
