//! Counts the responses that have NaN or infinity. That may be an ordinary null in an optional output, so they are
//! counted by output.

use std::collections::BTreeMap;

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
    /// Responses by output, for up to [`OUTPUTS_MAX`] outputs.
    pub by_output: BTreeMap<String, u64>,
}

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
    pub(super) fn find(response: &ModelInferResponse, version: &RoutedVersion) -> Option<Box<Self>> {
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
        outputs.iter().filter(|(_, is_affected)| *is_affected).for_each(|(name, _)| found.add(name, 1));
        Some(Box::new(found))
    }

    pub fn in_output(&self, name: &str) -> u64 {
        self.by_output.get(truncate_name(name)).copied().unwrap_or(0)
    }

    fn add(&mut self, name: &str, responses: u64) {
        let name = truncate_name(name);
        if responses > 0 && (self.by_output.len() < OUTPUTS_MAX || self.by_output.contains_key(name)) {
            let known = self.by_output.entry(name.to_owned()).or_default();
            *known = known.saturating_add(responses);
        }
    }

    pub fn merge(&mut self, other: &Self) {
        self.scores = self.scores.saturating_add(other.scores);
        other.by_output.iter().for_each(|(name, responses)| self.add(name, *responses));
    }

    pub(super) fn without(&self, before: &Self) -> Self {
        let mut added = Self { scores: self.scores.saturating_sub(before.scores), ..Self::default() };
        for (name, responses) in &self.by_output {
            added.add(name, responses.saturating_sub(before.in_output(name)));
        }
        added
    }

    pub(super) fn to_wire(&self) -> Option<Wire> {
        let outputs = self.by_output.keys().cloned().collect();
        let responses = self.by_output.values().copied().collect();
        (!self.by_output.is_empty()).then_some(Wire { scores: self.scores, outputs, responses })
    }

    pub(super) fn from_wire(wire: &Wire) -> Self {
        let mut counts = Self { scores: wire.scores, ..Self::default() };
        wire.outputs.iter().zip(&wire.responses).for_each(|(name, responses)| counts.add(name, *responses));
        counts
    }
}
