//! Samples the predictions of a rollout's versions for the gate `similarOutputs`. Each routing key gives one sample in
//! each stage, or a few frequent users would decide the comparison.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use starling_domain::Version;
use starling_domain::bucket::Bucket;
use starling_engine::message_tensors::{MessageTensor, outputs};
use starling_engine::outputs::output_classes::for_columns;
use starling_engine::outputs::score::{Purpose, choose_score};
use starling_proto::inference::ModelInferResponse;
use starling_proto::peer::node_report::Histogram as Wire;
use starling_statistics::verdict::outputs::{Histogram, bucket, pair, score_pair};
use starling_tensors::elements::{Elements, float};
use tokio::sync::Semaphore;

use crate::predicted_class::{self, HIGH_SCORE, LOW_SCORE, row_width};

const OUTPUTS_MAX: usize = 4;
/// The set of sampled keys has 64 bits in each word.
const WORDS: usize = 1_024;
/// The position of the pairs of classes in [`OutputSamples`]. Those of scores follow.
const PAIRS: usize = 1 + OUTPUTS_MAX;
const PAIRED_RUNS_AT_ONCE: usize = 4;

/// The counts of the predicted classes, and then those of each of the [`sampled_outputs`]. A candidate also
/// has [`Self::pairs`] and [`Self::score_pairs`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OutputSamples(pub Vec<Histogram>);

#[derive(Debug)]
pub struct OutputSampler {
    stable: Arc<Version>,
    candidate: Arc<Version>,
    outputs: Vec<String>,
    sampled_keys: Arc<[AtomicU64]>,
    pub(crate) pair_budget: Arc<PairBudget>,
}

/// Limits the requests that the stable version repeats in one stage.
#[derive(Debug)]
pub(crate) struct PairBudget {
    pub rows: AtomicU64,
    pub runs: Arc<Semaphore>,
}

impl Default for PairBudget {
    fn default() -> Self {
        Self { rows: AtomicU64::new(0), runs: Arc::new(Semaphore::new(PAIRED_RUNS_AT_ONCE)) }
    }
}

/// The float outputs whose values are compared, the score first.
pub fn sampled_outputs(stable: &Version) -> Vec<String> {
    let all = &stable.signature.outputs;
    let score = choose_score(all, classes_of(stable), None, Purpose::Classification { positive: None }).ok();
    let mut floats = Vec::from_iter(all.iter().enumerate().filter(|(_, output)| output.data_type.is_float()));
    floats.sort_by_key(|(index, _)| score.as_ref().is_none_or(|score| score.output != *index));
    floats.into_iter().take(OUTPUTS_MAX).map(|(_, output)| output.name.clone()).collect()
}

fn classes_of(version: &Version) -> &[starling_domain::models::OutputClasses] {
    version.classes.as_deref().unwrap_or_default()
}

impl OutputSampler {
    /// `previous` is a sampler of the same stage.
    pub(crate) fn new(stable: &Arc<Version>, candidate: &Arc<Version>, previous: Option<&Self>) -> Self {
        let empty = || (0..WORDS).map(|_| AtomicU64::new(0)).collect();
        Self {
            stable: Arc::clone(stable),
            candidate: Arc::clone(candidate),
            outputs: sampled_outputs(stable),
            sampled_keys: previous.map_or_else(empty, |previous| Arc::clone(&previous.sampled_keys)),
            pair_budget: previous.map(|previous| Arc::clone(&previous.pair_budget)).unwrap_or_default(),
        }
    }

    fn bit_of(&self, key: Bucket) -> (&AtomicU64, u64) {
        (&self.sampled_keys[key.get() as usize / 64 % WORDS], 1 << (key.get() % 64))
    }

    pub(crate) fn wants(&self, key: Bucket) -> bool {
        let (word, bit) = self.bit_of(key);
        word.load(Relaxed) & bit == 0
    }

    /// Samples the first row of the version's response, unless the key already has a sample.
    pub(crate) fn sample(
        &self,
        key: Bucket,
        version: &Version,
        response: &ModelInferResponse,
    ) -> Option<OutputSamples> {
        let (word, bit) = self.bit_of(key);
        if !self.wants(key) || word.fetch_or(bit, Relaxed) & bit != 0 {
            return None;
        }

        let tensors = self.shared_outputs(response);
        let class = self.classes(version, &tensors, 1).and_then(|mut classes| classes.pop()?);
        let numbers = self.outputs.iter().map(|name| self.number(version, &tensors, name, 0).map(bucket));
        let once = |bucket: Option<i32>| Histogram(bucket.into_iter().map(|bucket| (bucket, 1)).collect());
        Some(OutputSamples([class].into_iter().chain(numbers).map(once).collect()))
    }

    /// Counts the classes and the scores that the stable version and the candidate give the first `rows`. A model without
    /// classes has two: the sides of 0.5 for a score from 0 to 1, and the signs for any other.
    pub(crate) fn pair(&self, responses: [&ModelInferResponse; 2], rows: usize) -> OutputSamples {
        let [stable, candidate] = responses.map(|response| self.shared_outputs(response));
        let classes = self.classes(&self.stable, &stable, rows);
        let is_score = |name: &&String| {
            classes.is_some() || stable.get(name.as_str()).is_some_and(|tensor| row_width(tensor) == 1)
        };
        let score = self.outputs.first().filter(is_score);
        let scores = (0..rows).filter_map(|row| {
            let before = self.number(&self.stable, &stable, score?, row)?;
            Some([before, self.number(&self.candidate, &candidate, score?, row)?])
        });
        let mut score_pairs = Histogram::default();
        scores.clone().for_each(|[before, now]| score_pairs.add(score_pair(bucket(before), bucket(now)), 1));

        let mut pairs = Histogram::default();
        if let Some((before, now)) = classes.zip(self.classes(&self.candidate, &candidate, rows)) {
            let rows = before.into_iter().zip(now).filter_map(|(before, now)| before.zip(now));
            rows.for_each(|(before, now)| pairs.add(pair(before, now), 1));
        } else {
            for scores in scores {
                let middle = if scores.iter().all(|score| (0.0..=1.0).contains(score)) { 0.5 } else { 0.0 };
                let [before, now] = scores.map(|score| if score < middle { LOW_SCORE } else { HIGH_SCORE });
                pairs.add(pair(before, now), 1);
            }
        }
        OutputSamples(std::iter::repeat_n(Histogram::default(), PAIRS).chain([pairs, score_pairs]).collect())
    }

    /// A row's value in the stable version's last column of an output, if it is finite.
    fn number(
        &self,
        version: &Version,
        tensors: &BTreeMap<&str, MessageTensor<'_>>,
        output: &str,
        row: usize,
    ) -> Option<f64> {
        let tensor = tensors.get(output)?;
        let width = row_width(tensor);
        // The candidate may have this class in another column.
        let last_class = self.class_names(&self.stable, output).last();
        let moved = self.class_names(version, output).iter().position(|class| Some(class) == last_class);
        let index = row * width + moved.unwrap_or_else(|| width.saturating_sub(1));
        let data_type = tensor.data_type()?;
        let value = float(data_type, Elements::new(data_type, tensor.raw.as_ref()?).get(index)?)?;
        value.is_finite().then_some(value)
    }

    /// Both versions are read by the outputs of the stable one.
    fn shared_outputs<'a>(&self, response: &'a ModelInferResponse) -> BTreeMap<&'a str, MessageTensor<'a>> {
        let mut tensors = outputs(response);
        tensors.retain(|name, _| self.stable.signature.outputs.iter().any(|output| output.name == *name));
        tensors
    }

    /// The classes of the first `rows`; `None` if no output shows a class.
    fn classes(
        &self,
        version: &Version,
        tensors: &BTreeMap<&str, MessageTensor<'_>>,
        rows: usize,
    ) -> Option<Vec<Option<i32>>> {
        let (source, name) = predicted_class::find(tensors, classes_of(&self.stable))?;
        Some(source.read(&tensors[name], self.class_names(version, name), rows))
    }

    /// The classes of an output's columns. Names and positions cannot be compared, so both versions must have names.
    fn class_names<'a>(&self, version: &'a Version, output: &str) -> &'a [String] {
        let is_named = |version: &Arc<Version>| !for_columns(classes_of(version), output).is_empty();
        if is_named(&self.stable) && is_named(&self.candidate) {
            for_columns(classes_of(version), output)
        } else {
            &[]
        }
    }
}

impl OutputSamples {
    /// The counts of the classes that both versions have predicted for the same rows.
    pub fn pairs(&self) -> Option<&Histogram> {
        self.0.get(PAIRS)
    }

    /// The counts of the scores that both versions have given the same rows.
    pub fn score_pairs(&self) -> Option<&Histogram> {
        self.0.get(PAIRS + 1)
    }

    pub fn merge(&mut self, other: &Self) {
        self.0.resize_with(self.0.len().max(other.0.len()), Histogram::default);
        self.0.iter_mut().zip(&other.0).for_each(|(own, other)| own.merge(other));
    }

    pub(crate) fn to_wire(&self) -> Vec<Wire> {
        self.0.iter().map(|histogram| Wire { counts: histogram.0.clone() }).collect()
    }

    pub(crate) fn from_wire(wire: &[Wire]) -> Self {
        Self(wire.iter().map(|histogram| Histogram(histogram.counts.clone())).collect())
    }
}
