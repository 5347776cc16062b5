//! Reads the file that `engine/src/python/runner/plan_file.py` writes, and checks every index and length in it.

use std::cell::Cell;

use serde::Deserialize;

use super::container::Container;
use super::features::{Feature, Keys, Lookup, Op, Table, number_key};
use super::steps::{Calibrator, Step};
use super::{Member, Output, Plan, Predictor};
use crate::formats::{read_lightgbm, read_xgboost};
use crate::{
    Branch, Categories, Ensemble, Link, Score, Scorer, Split, SplitTest, TreeError, Weight, invalid,
    unsupported,
};

/// Format 2 adds `is_single` to lookups.
const PLAN: Container = Container { magic: b"STARPLAN", format: 2 };
const COLUMNS_MAX: usize = 1 << 16;
/// Most lookups, and most features of a member. Each takes up to 2 KiB during a call.
const FEATURES_MAX: usize = 1 << 18;
const SCORES_MAX: usize = 1 << 16;
/// Most leaf values and words of category sets in all members together. A few bytes of a file can stand for many.
const NUMBERS_MAX: usize = 1 << 26;

/// A plan, with what only checks and explanations need.
#[derive(Debug)]
pub struct PlanFile {
    pub plan: Plan,
    /// The library whose model it is, such as `XGBoost`.
    pub library: String,
    pub format: u32,
    /// For each member.
    pub(super) trees: Vec<Option<Ensemble>>,
}

/// A float as text, because JSON has neither NaN nor infinities.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Number(pub f64);

/// An array of floats. It is empty until [`Data::complete`] has read it.
#[derive(Debug, Deserialize)]
#[serde(from = "Section")]
pub(super) struct Array {
    section: Section,
    pub values: Vec<f64>,
}

/// Offset and length in the data.
#[derive(Debug, Clone, Copy, Deserialize)]
struct Section(usize, usize);

#[derive(Deserialize)]
struct Header {
    library: String,
    columns: usize,
    lookups: Vec<StoredLookup>,
    members: Vec<StoredMember>,
    outputs: Vec<StoredOutput>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredLookup {
    column: usize,
    keys: StoredKeys,
    gap: Option<u32>,
    unknown: Option<u32>,
    refuses_infinite: bool,
    #[serde(default)]
    integers: Option<[Number; 2]>,
    #[serde(default)]
    is_single: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum StoredKeys {
    Strings(Vec<String>),
    Numbers(Vec<Number>),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredMember {
    features: Vec<StoredFeature>,
    predictor: StoredPredictor,
    steps: Vec<Step>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredFeature {
    source: Source,
    ops: Vec<Op>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Source {
    Number(usize),
    Table { lookup: usize, usual: Number, others: Vec<(u32, Number)> },
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum StoredPredictor {
    Xgboost(Section),
    Lightgbm(Section),
    Trees(Box<StoredTrees>),
    Linear { weights: Section, bases: Vec<Number> },
}

/// A branch is the index of a split, or the complement of the index of a leaf. A split goes left if the value is at most
/// its threshold, or is in its set of categories. A leaf adds its values to the sums from its `leaf_scores` on.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredTrees {
    roots: Section,
    features: Section,
    thresholds: Section,
    gap_goes_left: Section,
    left: Section,
    right: Section,
    category_splits: Section,
    category_bits: Section,
    category_words: usize,
    leaf_width: usize,
    leaf_scores: Section,
    leaf_values: Section,
    initial: Vec<Number>,
    factors: Vec<Number>,
    bases: Vec<Number>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredOutput {
    steps: Vec<Step>,
    labels: Option<Vec<Section>>,
}

impl TryFrom<String> for Number {
    type Error = std::num::ParseFloatError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse().map(Self)
    }
}

impl From<Section> for Array {
    fn from(section: Section) -> Self {
        Self { section, values: Vec::new() }
    }
}

fn require(holds: bool, otherwise: &str) -> Result<(), TreeError> {
    if holds { Ok(()) } else { Err(invalid(otherwise)) }
}

fn floats(numbers: &[Number]) -> Vec<f64> {
    numbers.iter().map(|number| number.0).collect()
}

impl PlanFile {
    /// # Errors
    /// The file is damaged, or has trees that the kernels cannot run.
    pub fn read(bytes: &[u8]) -> Result<Self, TreeError> {
        let (format, header, data) = PLAN.split(bytes)?;
        let data = Data { bytes: data, unread: Cell::new(data.len()), numbers: Cell::new(0) };
        let Header { library, columns, lookups, members, outputs } = serde_json::from_slice(header)
            .map_err(|error| invalid(format!("its header is damaged: {error}")))?;
        if columns > COLUMNS_MAX {
            return Err(unsupported(format!("it has more than {COLUMNS_MAX} input columns")));
        }
        if lookups.len() > FEATURES_MAX || members.iter().any(|member| member.features.len() > FEATURES_MAX) {
            return Err(unsupported(format!("it has more than {FEATURES_MAX} features")));
        }
        let lookups: Vec<Lookup> = lookups.into_iter().map(lookup).collect();
        require(lookups.iter().all(|lookup| lookup.column < columns), "a lookup reads no column")?;
        let members = members.into_iter().map(|member| data.member(member, &lookups, columns));
        let (mut members, trees): (Vec<Member>, Vec<Option<Ensemble>>) = members.collect::<Result<_, _>>()?;
        let link = if let [Some(only)] = &trees[..] { Some(only.link) } else { None };
        let mut widths =
            members.iter_mut().map(|member| data.complete(&mut member.steps, member.raw_width, link));
        let width = widths.next().ok_or_else(|| invalid("it has no predictor"))??;
        widths.try_for_each(|other| require(other? == width, "its predictors differ in their outputs"))?;
        let output = |StoredOutput { mut steps, labels }| {
            let width = data.complete(&mut steps, width, link)?;
            let read =
                |labels: Vec<Section>| labels.iter().map(|label| Ok(data.bytes(*label)?.to_vec())).collect();
            Ok(Output { steps, width, labels: labels.map(read).transpose()? })
        };
        let outputs = outputs.into_iter().map(output).collect::<Result<_, TreeError>>()?;
        Ok(Self { plan: Plan { columns, outputs, lookups, members, width }, library, format, trees })
    }
}

fn lookup(stored: StoredLookup) -> Lookup {
    let StoredLookup { column, keys, gap, unknown, refuses_infinite, integers, is_single } = stored;
    let keys = match keys {
        StoredKeys::Strings(keys) => Keys::Strings(keys.into_iter().zip(0..).collect()),
        StoredKeys::Numbers(keys) => {
            Keys::Numbers(keys.iter().map(|key| number_key(key.0)).zip(0..).collect())
        }
    };
    Lookup {
        column,
        keys,
        gap,
        unknown,
        refuses_infinite,
        integers: integers.map(|[low, high]| low.0..=high.0),
        is_single,
    }
}

fn feature(StoredFeature { source, ops }: StoredFeature, lookups: &[Lookup]) -> Option<Feature> {
    Some(match source {
        Source::Number(column) => Feature { column, table: None, ops },
        Source::Table { lookup, usual: Number(usual), others } => {
            let mut others: Vec<(u32, f64)> =
                others.into_iter().map(|(slot, value)| (slot, value.0)).collect();
            others.sort_by_key(|(slot, _)| *slot);
            Feature { column: lookups.get(lookup)?.column, table: Some(Table { lookup, usual, others }), ops }
        }
    })
}

struct Data<'a> {
    bytes: &'a [u8],
    /// Sections do not overlap, so a small file cannot stand for a huge one.
    unread: Cell<usize>,
    /// See [`NUMBERS_MAX`].
    numbers: Cell<usize>,
}

impl<'a> Data<'a> {
    fn bytes(&self, Section(offset, length): Section) -> Result<&'a [u8], TreeError> {
        let bytes = self.bytes.get(offset..).and_then(|rest| rest.get(..length));
        let bytes = bytes.ok_or_else(|| invalid("an array lies outside of it"))?;
        self.unread.set(self.unread.get().checked_sub(length).ok_or_else(|| invalid("its arrays overlap"))?);
        Ok(bytes)
    }

    fn scorer(&self, trees: &Ensemble) -> Result<Scorer, TreeError> {
        let scorer = Scorer::new(trees)?;
        let words =
            |split: &Split| if let SplitTest::Category(set) = &split.test { set.bits.len() } else { 0 };
        let numbers =
            self.numbers.get() + scorer.leaf_values() + trees.splits.iter().map(words).sum::<usize>();
        if numbers > NUMBERS_MAX {
            return Err(unsupported(format!("its trees have more than {NUMBERS_MAX} leaf values")));
        }
        self.numbers.set(numbers);
        Ok(scorer)
    }

    fn array<T, const N: usize>(
        &self,
        section: Section,
        read: fn([u8; N]) -> T,
    ) -> Result<Vec<T>, TreeError> {
        let (elements, rest) = self.bytes(section)?.as_chunks();
        require(rest.is_empty(), "an array is cut off")?;
        Ok(elements.iter().copied().map(read).collect())
    }

    /// Reads the arrays of the steps, and returns the number of values that they make of `width` scores.
    fn complete(&self, steps: &mut [Step], mut width: usize, link: Option<Link>) -> Result<usize, TreeError> {
        for step in steps {
            if let (Step::Link, Some(link)) = (&step, link) {
                *step = Step::Linked(link);
            }
            let calibrators =
                if let Step::Calibrate(calibrators) = step { &mut calibrators[..] } else { &mut [] };
            for calibrator in calibrators {
                let Calibrator::Isotonic { x, y } = calibrator else { continue };
                x.values = self.array(x.section, f64::from_le_bytes)?;
                y.values = self.array(y.section, f64::from_le_bytes)?;
                require(
                    x.values.len() == y.values.len() && !x.values.is_empty(),
                    "a calibrator lacks points",
                )?;
            }
            width = step.width_after(width).ok_or_else(|| invalid("a step does not fit its scores"))?;
        }
        Ok(width)
    }

    fn member(
        &self,
        stored: StoredMember,
        lookups: &[Lookup],
        columns: usize,
    ) -> Result<(Member, Option<Ensemble>), TreeError> {
        let StoredMember { features, predictor, steps } = stored;
        let features =
            features.into_iter().map(|stored| feature(stored, lookups).filter(|it| it.column < columns));
        let features: Vec<Feature> =
            features.collect::<Option<_>>().ok_or_else(|| invalid("a feature reads no column"))?;
        let trees = match predictor {
            StoredPredictor::Xgboost(file) => read_xgboost(self.bytes(file)?)?.ensemble,
            StoredPredictor::Lightgbm(file) => read_lightgbm(self.bytes(file)?)?.ensemble,
            StoredPredictor::Trees(trees) => self.trees(&trees)?,
            StoredPredictor::Linear { weights, bases } => {
                let (weights, raw_width) = (self.array(weights, f64::from_le_bytes)?, bases.len());
                let fits =
                    (1..=SCORES_MAX).contains(&raw_width) && weights.len() == raw_width * features.len();
                require(fits, "its weights do not fit its features")?;
                let predictor = Predictor::Linear { weights, bases: floats(&bases) };
                return Ok((Member { features, predictor, raw_width, steps }, None));
            }
        };
        let mut is_tested = vec![false; features.len()];
        for split in &trees.splits {
            *is_tested.get_mut(split.column).ok_or_else(|| invalid("a split tests no feature"))? = true;
        }
        let predictor = Predictor::Trees { scorer: Box::new(self.scorer(&trees)?), is_tested };
        Ok((Member { features, predictor, raw_width: trees.scores.len(), steps }, Some(trees)))
    }

    fn trees(&self, stored: &StoredTrees) -> Result<Ensemble, TreeError> {
        let branch = |bytes| match i32::from_le_bytes(bytes) {
            split @ 0.. => Branch::Split(split as usize),
            leaf => Branch::Leaf(!leaf as usize),
        };
        let index = |bytes| u32::from_le_bytes(bytes) as usize;
        let (columns, gaps) = (self.array(stored.features, index)?, self.bytes(stored.gap_goes_left)?);
        let (left, right) = (self.array(stored.left, branch)?, self.array(stored.right, branch)?);
        let thresholds = self.array(stored.thresholds, f64::from_le_bytes)?;
        let lengths = [gaps.len(), left.len(), right.len(), thresholds.len()];
        require(lengths == [columns.len(); 4], "the arrays of its splits differ in length")?;
        let split = |at: usize| Split {
            test: SplitTest::AtMost(thresholds[at]),
            column: columns[at],
            missing_passes: gaps[at] != 0,
            passed: left[at],
            failed: right[at],
        };
        let mut splits: Vec<Split> = (0..columns.len()).map(split).collect();
        let (with_sets, bits) = (
            self.array(stored.category_splits, index)?,
            self.array(stored.category_bits, u32::from_le_bytes)?,
        );
        require(
            with_sets.len().checked_mul(stored.category_words) == Some(bits.len()),
            "it lacks categories",
        )?;
        for (at, bits) in with_sets.into_iter().zip(bits.chunks(stored.category_words.max(1))) {
            let set = Categories { bits: bits.to_vec(), truncates_negative: false };
            splits.get_mut(at).ok_or_else(|| invalid("categories belong to no split"))?.test =
                SplitTest::Category(set);
        }

        let (firsts, values) =
            (self.array(stored.leaf_scores, index)?, self.array(stored.leaf_values, f64::from_le_bytes)?);
        let (width, count) = (stored.leaf_width, stored.initial.len());
        let fits = firsts.len().checked_mul(width) == Some(values.len())
            && firsts.iter().all(|first| first + width <= count)
            && [stored.factors.len(), stored.bases.len()] == [count; 2];
        require(fits, "its leaves do not fit its scores")?;
        let weight = |(at, value): (usize, f64)| Weight {
            leaf: at / width,
            sum: firsts[at / width] + at % width,
            value,
        };
        let weights = values.into_iter().enumerate().filter(|(_, value)| *value != 0.0).map(weight).collect();
        let score = |sum: usize| Score { base: stored.bases[sum].0, sum, factor: stored.factors[sum].0 };
        let (roots, scores) = (self.array(stored.roots, branch)?, (0..count).map(score).collect());
        let mut trees = Ensemble::new(roots, splits, firsts.len(), weights, scores, Link::Identity)?;
        trees.initial_sums = floats(&stored.initial);
        Ok(trees)
    }
}
