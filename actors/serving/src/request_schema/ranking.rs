//! The rules by which a model ranks the items of a request. Pure.

use serde::Deserialize;
use starling_domain::models::{OutputClasses, TensorSpec};
use starling_engine::output_ref::listed;
use starling_engine::score::{Purpose, Score, ScoreError, choose_score, only_single_float};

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

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unranked {
    #[error("rank.by: {0}")]
    By(ScoreError),
    #[error("no single output is clearly the score; name it in `rank.by`, such as {0}")]
    Unclear(String),
}

impl RankRules {
    /// Finds the score among the outputs of a version.
    pub fn score_in(&self, outputs: &[TensorSpec], classes: &[OutputClasses]) -> Result<Score, Unranked> {
        choose_score(outputs, classes, self.by.as_deref(), Purpose::Ranking).map_err(|error| match error {
            ScoreError::Unclear(candidates) if candidates.is_empty() => {
                Unranked::Unclear("probabilities[2]".to_owned())
            }
            ScoreError::Unclear(candidates) => Unranked::Unclear(format!("one of {}", listed(&candidates))),
            other => Unranked::By(other),
        })
    }

    /// A `rank` that an earlier release has accepted keeps its score as a last resort, so that no request fails after an
    /// upgrade.
    pub fn served_score_in(
        &self,
        outputs: &[TensorSpec],
        classes: &[OutputClasses],
    ) -> Result<Score, Unranked> {
        self.score_in(outputs, classes).or_else(|error| match error {
            Unranked::Unclear(_) => only_single_float(outputs).map_err(|_| error),
            Unranked::By(_) => Err(error),
        })
    }
}
