//! A plan is a fitted Python model as data. The Python runner writes it, and this module reads and runs it.
//!
//! ```text
//! input columns ─► lookups ─► features ─► predictor ─► steps ─► mean of the members ─► steps of each output
//! ```
//!
//! Each feature is made from one input column, so a plan needs no graph.

mod container;
mod features;
mod file;
mod probes;
mod steps;

use std::ops::Range;

pub use container::Container;
pub use features::{Column, Refusal, RefusalKind, Value};
use features::{Feature, Lookup};
pub use file::PlanFile;
pub use probes::Probes;
use steps::Step;

use crate::heap::{bytes_of, bytes_with};
use crate::{Ensemble, FeatureBytes, Link, Scorer};

/// The features of this many rows stay in the cache of a core.
const CHUNK_ROWS: usize = 256;

#[derive(Debug)]
pub struct Plan {
    /// Number of input columns: the elements of a row of each input, side by side.
    pub columns: usize,
    pub outputs: Vec<Output>,
    lookups: Vec<Lookup>,
    /// There is at least one. A calibrated classifier has one for each fold.
    members: Vec<Member>,
    /// Number of scores that the members give each row.
    width: usize,
}

#[derive(Debug)]
struct Member {
    features: Vec<Feature>,
    predictor: Predictor,
    /// Number of raw scores that the predictor gives each row.
    raw_width: usize,
    steps: Vec<Step>,
}

#[derive(Debug)]
enum Predictor {
    Trees {
        scorer: Box<Scorer>,
        /// Whether some split tests each feature.
        is_tested: Vec<bool>,
    },
    /// `weights` has a row for each score.
    Linear { weights: Vec<f64>, bases: Vec<f64> },
}

#[derive(Debug)]
pub struct Output {
    steps: Vec<Step>,
    /// Number of values in each row.
    pub width: usize,
    /// If set, each value is the index of a label, which is given as raw contents.
    pub labels: Option<Vec<Vec<u8>>>,
}

impl Plan {
    /// The memory of its lookups, features and predictors.
    pub fn heap_bytes(&self) -> usize {
        let of_member = |member: &Member| {
            let of_predictor = match &member.predictor {
                Predictor::Trees { scorer, is_tested } => scorer.heap_bytes() + bytes_of(is_tested),
                Predictor::Linear { weights, bases } => bytes_of(weights) + bytes_of(bases),
            };
            bytes_with(&member.features, Feature::heap_bytes) + of_predictor
        };
        bytes_with(&self.lookups, Lookup::heap_bytes) + bytes_with(&self.members, of_member)
    }

    /// Whether the plan reads each column in its own kind. `is_text` has an entry for each.
    pub fn takes(&self, is_text: &[bool]) -> bool {
        let mut features = self.members.iter().flat_map(|member| &member.features);
        is_text.len() == self.columns
            && self.lookups.iter().all(|lookup| lookup.has_text_keys() == is_text[lookup.column])
            && features.all(|feature| feature.number_column().is_none_or(|column| !is_text[column]))
    }

    /// Appends the scores of some rows, from which [`Self::output`] makes the outputs.
    ///
    /// # Errors
    /// The model's library refuses a value.
    ///
    /// # Panics
    /// A column is missing, or does not have these rows.
    pub fn score(
        &self,
        columns: &[Column<'_>],
        rows: Range<usize>,
        scores: &mut Vec<f64>,
    ) -> Result<(), Refusal> {
        let chunk_rows = match &self.members[0].predictor {
            Predictor::Trees { scorer, .. } => scorer.block_rows().max(CHUNK_ROWS),
            Predictor::Linear { .. } => CHUNK_ROWS,
        };
        for first in rows.clone().step_by(chunk_rows) {
            let rows = first..rows.end.min(first + chunk_rows);
            let mut slots = Vec::with_capacity(self.lookups.len() * rows.len());
            for lookup in &self.lookups {
                for row in rows.clone() {
                    slots.push(lookup.slot(columns[lookup.column].value(row))?);
                }
            }
            let start = scores.len();
            for (index, member) in self.members.iter().enumerate() {
                let own =
                    steps::apply(&member.steps, member.raw_scores(columns, &slots, &rows)?, member.raw_width);
                match index {
                    0 => scores.extend(own),
                    _ => scores[start..].iter_mut().zip(own).for_each(|(sum, score)| *sum += score),
                }
            }
            if self.members.len() > 1 {
                scores[start..].iter_mut().for_each(|sum| *sum /= self.members.len() as f64);
            }
        }
        Ok(())
    }

    /// Returns the values of one output, row by row.
    pub fn output(&self, output: &Output, scores: &[f64]) -> Vec<f64> {
        steps::apply(&output.steps, scores.to_vec(), self.width)
    }

    /// The input column of each feature of the first member.
    pub fn feature_columns(&self) -> Vec<usize> {
        self.members[0].features.iter().map(|feature| feature.column).collect()
    }

    /// The features that the first member makes of one row. Those of a refused value are NaN.
    pub fn features_of(&self, row: &[Value<'_>]) -> Vec<f64> {
        let slots: Vec<_> = self.lookups.iter().map(|lookup| lookup.slot(row[lookup.column]).ok()).collect();
        let number = |feature: &Feature| feature.of_value(row[feature.column], |lookup| slots[lookup]);
        self.members[0].features.iter().map(|feature| number(feature).unwrap_or(f64::NAN)).collect()
    }
}

impl PlanFile {
    /// Returns the trees that predict this output, if it is a sum of trees, perhaps followed by a link function. Their
    /// columns are those of [`Plan::features_of`].
    pub fn take_trees(&mut self, output: usize) -> Option<Ensemble> {
        let ([member], output) = (&self.plan.members[..], self.plan.outputs.get(output)?) else {
            return None;
        };
        let (mut factor, mut link) = (1.0, Link::Identity);
        for step in member.steps.iter().chain(&output.steps) {
            match (step, link) {
                (Step::ToSingle, _) | (Step::WithComplement, Link::Logistic) => {}
                (_, Link::Identity) => match step.as_link() {
                    Some(found) => link = found,
                    None => factor *= step.as_factor()?,
                },
                _ => return None,
            }
        }
        let mut trees = self.trees.first_mut().filter(|_| output.labels.is_none())?.take()?;
        for score in &mut trees.scores {
            (score.base, score.factor) = (score.base * factor, score.factor * factor);
        }
        trees.link = link;
        Some(trees)
    }
}

impl Member {
    /// `slots` has those of all rows for one lookup after the other.
    fn raw_scores(
        &self,
        columns: &[Column<'_>],
        slots: &[u32],
        rows: &Range<usize>,
    ) -> Result<Vec<f64>, Refusal> {
        let (count, mut values) = (rows.len(), Vec::with_capacity(rows.len()));
        let mut scores = Vec::with_capacity(count * self.raw_width);
        match &self.predictor {
            Predictor::Trees { scorer, is_tested } => {
                let is_computed = |(feature, is_tested): (&Feature, &bool)| {
                    *is_tested && feature.as_it_is(columns).is_none()
                };
                let mut computed: Vec<[u8; 8]> = Vec::new();
                for (feature, is_tested) in self.features.iter().zip(is_tested) {
                    let is_computed = is_computed((feature, is_tested));
                    if is_computed || feature.may_refuse() {
                        feature.compute(columns, slots, rows, &mut values)?;
                    }
                    if is_computed {
                        computed.extend(values.iter().map(|value| value.to_le_bytes()));
                    }
                }
                let mut computed = computed.chunks(count);
                let bytes = |(feature, is_tested): (&Feature, &bool)| match feature.as_it_is(columns) {
                    Some(bytes) => bytes.without_first(rows.start),
                    None => {
                        let values = if *is_tested { computed.next() } else { None };
                        FeatureBytes::Double { values: values.unwrap_or_default(), stride: 1 }
                    }
                };
                let features: Vec<FeatureBytes<'_>> =
                    self.features.iter().zip(is_tested).map(bytes).collect();
                scorer.score(&features, 0..count, &mut scores);
            }
            Predictor::Linear { weights, bases } => {
                scores.resize(count * bases.len(), 0.0);
                for (index, feature) in self.features.iter().enumerate() {
                    feature.compute(columns, slots, rows, &mut values)?;
                    for (row, value) in scores.chunks_mut(bases.len()).zip(&values) {
                        let weights = weights[index..].iter().step_by(self.features.len());
                        row.iter_mut().zip(weights).for_each(|(score, weight)| *score += weight * value);
                    }
                }
                scores.iter_mut().zip(bases.iter().cycle()).for_each(|(score, base)| *score += base);
            }
        }
        Ok(scores)
    }
}
