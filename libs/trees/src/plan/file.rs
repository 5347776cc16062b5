//! Reads a plan (a fitted Python model as data), and checks every index and length in it.
//! `libs/engine/python/starling_runner/compiler/plan_file.py` writes the file.
//!
//! The file is a JSON header, which the `Stored` types mirror, followed by binary arrays that each `Section` points to.
//! A lookup maps a column's categories to indexes (slots), and a block makes features from one column. A join sums or
//! concatenates the scores of several members.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::container::Container;
use super::data::{Data, Number, Section, require};
use super::expressions::{Expression, Operand, Operation};
use super::features::{Block, Keys, Lookup, Source, Table, number_key};
use super::members::{Member, Model, Prediction};
use super::operations::Op;
use super::outputs::{Join, Output, Part};
use super::own_code::OwnCode;
use super::predictors::{Linear, Predictor, SCORES_MAX, StoredLinear, StoredPredictor};
use super::sparse::Features;
use super::steps::{self, Step};
use super::text::{StoredVectorizer, Vectorizer};
use super::{AddedColumnGroup, Computation, Plan, Projection};
use crate::{Ensemble, Link, TreeError, invalid, unsupported};

/// The magic bytes and the newest format. `format_of` in `plan_file.py` decides which format a plan needs.
const PLAN: Container = Container { magic: b"STARPLAN", format: 4 };
/// Maximum number of input columns, and of added columns, which the plan computes from earlier ones.
const COLUMNS_MAX: usize = 1 << 16;
/// Maximum number of lookups, and of blocks of features of a predictor. Each takes up to 2 KiB during a call.
const BLOCKS_MAX: usize = 1 << 18;
const VECTORIZERS_MAX: usize = 64;
const EXPRESSIONS_MAX: usize = 4_096;

/// A plan, with the data that only checks and explanations need.
#[derive(Debug)]
pub struct PlanFile {
    pub plan: Plan,
    /// The library whose model it is, such as `XGBoost`.
    pub library: String,
    /// The format of the file. Earlier releases read fewer formats.
    pub format: u32,
    /// The trees of each member (a predictor with its features and steps), in the order in which the members run.
    pub(super) trees: Vec<Option<Ensemble>>,
}

#[derive(Deserialize)]
struct Header {
    library: String,
    columns: usize,
    lookups: Vec<StoredLookup>,
    #[serde(default)]
    vectorizers: Vec<StoredVectorizer>,
    /// The added columns of format 2.
    #[serde(default)]
    projections: Vec<StoredProjection>,
    #[serde(default)]
    added: Vec<StoredAdded>,
    #[serde(default)]
    checked: Vec<StoredBlock>,
    members: Vec<StoredMember>,
    outputs: Vec<StoredOutput>,
    #[serde(default)]
    further_scores: BTreeMap<String, StoredOutput>,
    own_code: Option<OwnCode>,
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
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum StoredAdded {
    Projection(StoredProjection),
    Expression { operation: Operation, operands: Vec<StoredOperand> },
    Prediction { members: Vec<StoredMember>, outputs: Vec<StoredOutput> },
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum StoredOperand {
    Constant(Number),
    Block(StoredBlock),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredProjection {
    features: Vec<StoredBlock>,
    linear: StoredLinear,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredMember {
    features: Vec<StoredBlock>,
    predictor: StoredPredictor,
    steps: Vec<Step>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredBlock {
    source: StoredSource,
    ops: Vec<Op>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum StoredSource {
    Number(usize),
    Table { lookup: usize, usual: Number, others: Vec<(u32, Number)> },
    Terms { vectorizer: usize, terms: Section },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredOutput {
    /// If one output of a plan has this, all must have it.
    #[serde(default)]
    join: Option<StoredJoin>,
    steps: Vec<Step>,
    labels: Option<Vec<Section>>,
}

/// The steps of each member; `None` leaves it out.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum StoredJoin {
    Sum(Vec<Option<Vec<Step>>>),
    SideBySide(Vec<Option<Vec<Step>>>),
}

/// Converts the stored parts in order, and checks that each refers only to parts that exist by then.
struct PlanReader<'a> {
    data: &'a Data<'a>,
    lookups: &'a [Lookup],
    vectorizers: &'a [Vectorizer],
    /// Number of input columns, and of those that have been added so far.
    columns: usize,
    /// Number of errors that the user's traced code can raise.
    faults: usize,
    /// The trees of each member so far.
    trees: Vec<Option<Ensemble>>,
}

impl PlanFile {
    /// # Errors
    /// The file is corrupt, or has trees that the kernels cannot run.
    pub fn read(bytes: &[u8]) -> Result<Self, TreeError> {
        let (format, header, data) = PLAN.split(bytes)?;
        let data = Data::new(data);
        let Header {
            library,
            columns,
            lookups,
            vectorizers,
            projections,
            added,
            checked,
            members,
            outputs,
            further_scores,
            own_code,
        } = serde_json::from_slice(header)
            .map_err(|error| invalid(format!("its header is corrupt: {error}")))?;
        at_most(columns, COLUMNS_MAX, "input columns")?;
        at_most(lookups.len(), BLOCKS_MAX, "features")?;
        at_most(vectorizers.len(), VECTORIZERS_MAX, "vectorizers")?;
        let lookups: Vec<Lookup> = lookups.into_iter().map(lookup).collect();
        let vectorizers = vectorizers.into_iter().map(|stored| Vectorizer::read(stored, &data));
        let vectorizers: Vec<Vectorizer> = vectorizers.collect::<Result<_, _>>()?;
        require(vectorizers.iter().all(|it| it.column < columns), "a vectorizer reads no column")?;

        let faults = own_code.as_ref().map_or(0, |code| code.faults.len());
        let mut reader = PlanReader {
            data: &data,
            lookups: &lookups,
            vectorizers: &vectorizers,
            columns,
            faults,
            trees: Vec::new(),
        };
        require(format >= 3 || added.is_empty(), "it has parts of a later format")?;
        let added =
            reader.added(projections.into_iter().map(StoredAdded::Projection).chain(added).collect())?;
        let checked = reader.features(checked)?;
        let Prediction { model, outputs } = reader.prediction(members, outputs)?;
        let further_scores =
            further_scores.into_iter().map(|(name, stored)| Ok((name, reader.output(stored, &model)?)));
        let further_scores = further_scores.collect::<Result<_, TreeError>>()?;
        let trees = reader.trees;
        let plan = Plan {
            columns,
            outputs,
            further_scores,
            lookups,
            vectorizers,
            added,
            checked,
            model,
            own_code,
            score_shift: 0.0,
        };
        Ok(Self { plan, library, format, trees })
    }
}

fn at_most(count: usize, limit: usize, what: &str) -> Result<(), TreeError> {
    if count <= limit { Ok(()) } else { Err(unsupported(format!("it has more than {limit} {what}"))) }
}

fn lookup(stored: StoredLookup) -> Lookup {
    let StoredLookup { column, keys, gap, unknown, refuses_infinite, integers, is_single } = stored;
    let (count, keys) = match keys {
        StoredKeys::Strings(keys) => (keys.len(), Keys::Strings(keys.into_iter().zip(0..).collect())),
        StoredKeys::Numbers(keys) => {
            (keys.len(), Keys::Numbers(keys.iter().map(|key| number_key(key.0)).zip(0..).collect()))
        }
    };
    Lookup {
        column,
        keys,
        slots: count + usize::from(gap.is_some()) + usize::from(unknown.is_some()),
        gap,
        unknown,
        refuses_infinite,
        integers: integers.map(|[low, high]| low.0..=high.0),
        is_single,
    }
}

impl PlanReader<'_> {
    fn block(&self, StoredBlock { source, ops }: StoredBlock) -> Result<Block, TreeError> {
        let read = match source {
            StoredSource::Number(column) => Some((column, Source::Number)),
            StoredSource::Table { lookup, usual: Number(usual), others } => {
                let mut others: Vec<(u32, f64)> =
                    others.into_iter().map(|(slot, value)| (slot, value.0)).collect();
                others.sort_by_key(|(slot, _)| *slot);
                self.lookups.get(lookup).map(|it| (it.column, Source::Table(Table { lookup, usual, others })))
            }
            StoredSource::Terms { vectorizer, terms } => {
                let terms = self.data.indexes(terms)?;
                let has_terms = |it: &&Vectorizer| terms.iter().all(|term| (*term as usize) < it.len());
                let column = self.vectorizers.get(vectorizer).filter(has_terms).map(|it| it.column);
                column.map(|column| (column, Source::Terms { vectorizer, terms }))
            }
        };
        let read = read.filter(|(column, _)| *column < self.columns);
        let (column, source) = read.ok_or_else(|| invalid("a feature reads no column"))?;
        Ok(Block { column, source, ops })
    }

    fn features(&self, stored: Vec<StoredBlock>) -> Result<Features, TreeError> {
        at_most(stored.len(), BLOCKS_MAX, "features")?;
        let blocks = stored.into_iter().map(|block| self.block(block)).collect::<Result<_, _>>()?;
        Features::new(blocks, self.lookups, self.data)
    }

    /// Reads the computed columns, which are numbered after the inputs, and assigns each the lookups that read it.
    fn added(&mut self, stored: Vec<StoredAdded>) -> Result<Vec<AddedColumnGroup>, TreeError> {
        let expressions = stored.iter().filter(|it| matches!(it, StoredAdded::Expression { .. }));
        at_most(expressions.count(), EXPRESSIONS_MAX, "expressions")?;
        let inputs = self.columns;
        let mut added = Vec::with_capacity(stored.len());
        for stored in stored {
            let computation = self.computation(stored)?;
            let first = self.columns;
            self.columns += match &computation {
                Computation::Projection(projection) => projection.linear.width(),
                Computation::Expression(_) => 1,
                Computation::Prediction(prediction) => prediction.outputs.iter().map(|it| it.width).sum(),
            };
            at_most(self.columns - inputs, COLUMNS_MAX, "components")?;
            added.push(AddedColumnGroup { computation, columns: first..self.columns, lookups: Vec::new() });
        }
        for (index, lookup) in self.lookups.iter().enumerate().filter(|(_, it)| it.column >= inputs) {
            let source = added.partition_point(|added| added.columns.end <= lookup.column);
            added.get_mut(source).ok_or_else(|| invalid("a lookup reads no column"))?.lookups.push(index);
        }
        Ok(added)
    }

    fn computation(&mut self, stored: StoredAdded) -> Result<Computation, TreeError> {
        match stored {
            StoredAdded::Projection(stored) => {
                let features = self.features(stored.features)?;
                let linear = Linear::read(&stored.linear, &features, self.data)?;
                Ok(Computation::Projection(Box::new(Projection { features, linear })))
            }
            StoredAdded::Prediction { members, outputs } => {
                self.prediction(members, outputs).map(Computation::Prediction)
            }
            StoredAdded::Expression { operation, operands } => {
                if let Operation::Refuse(fault) = operation {
                    require(usize::from(fault) < self.faults, "a refusal has no message")?;
                }
                let operands = operands.into_iter().map(|operand| match operand {
                    StoredOperand::Constant(Number(constant)) => Ok(Operand::Constant(constant)),
                    StoredOperand::Block(block) => self.block(block).map(Operand::Block),
                });
                Expression::new(operation, operands.collect::<Result<_, _>>()?).map(Computation::Expression)
            }
        }
    }

    /// Reads a model and its outputs. A member is one predictor with its features and post-processing steps.
    fn prediction(
        &mut self,
        members: Vec<StoredMember>,
        outputs: Vec<StoredOutput>,
    ) -> Result<Prediction, TreeError> {
        let members = members.into_iter().map(|member| self.member(member));
        let (members, trees): (Vec<Member>, Vec<Option<Ensemble>>) = members.collect::<Result<_, _>>()?;
        self.trees.extend(trees);
        let first_width = members.first().ok_or_else(|| invalid("it has no predictor"))?.width;
        let is_side_by_side = outputs.iter().any(|output| output.join.is_some());
        let width =
            if is_side_by_side { members.iter().map(|member| member.width).sum() } else { first_width };
        at_most(width, SCORES_MAX, "scores")?;
        let have_same_width = members.iter().all(|member| member.width == width);
        require(is_side_by_side || have_same_width, "its predictors differ in their outputs")?;
        let model = Model { members, is_side_by_side, width };
        let outputs = outputs.into_iter().map(|it| self.output(it, &model)).collect::<Result<_, _>>()?;
        Ok(Prediction { model, outputs })
    }

    /// `model` must be the one that was read last.
    fn output(&self, stored: StoredOutput, model: &Model) -> Result<Output, TreeError> {
        let StoredOutput { join, mut steps, labels } = stored;
        let trees = &self.trees[self.trees.len() - model.members.len()..];
        let links: Vec<Option<Link>> = trees.iter().map(|trees| trees.as_ref().map(|it| it.link)).collect();
        require(join.is_some() == model.is_side_by_side, "only some of its outputs join its predictors")?;
        let join = join.map(|stored| stored.read(&model.members, &links, self.data)).transpose()?;
        let link = if let [only] = links[..] { only } else { None };
        let width =
            steps::prepare(&mut steps, join.as_ref().map_or(model.width, |it| it.width), link, self.data)?;
        let read = |labels: Vec<Section>| -> Result<_, TreeError> {
            labels.iter().map(|label| Ok(self.data.bytes(*label)?.to_vec())).collect()
        };
        Ok(Output { join, steps, width, labels: labels.map(read).transpose()? })
    }

    fn member(&self, stored: StoredMember) -> Result<(Member, Option<Ensemble>), TreeError> {
        let StoredMember { features, predictor, mut steps } = stored;
        let features = self.features(features)?;
        let (predictor, trees) = Predictor::read(predictor, &features, self.data)?;
        let width =
            steps::prepare(&mut steps, predictor.width(), trees.as_ref().map(|it| it.link), self.data)?;
        Ok((Member { features, predictor, steps, width }, trees))
    }
}

impl StoredJoin {
    fn read(self, members: &[Member], links: &[Option<Link>], data: &Data<'_>) -> Result<Join, TreeError> {
        let is_sum = matches!(self, Self::Sum(_));
        let (Self::Sum(all_steps) | Self::SideBySide(all_steps)) = self;
        require(all_steps.len() == members.len(), "an output does not fit its predictors")?;
        let mut parts = Vec::new();
        // `from` is a member's range within the model's scores, and `to` is its range within the joined values.
        let mut from = 0..0;
        let mut width = 0;
        for ((steps, member), link) in all_steps.into_iter().zip(members).zip(links) {
            from = from.end..from.end + member.width;
            let Some(mut steps) = steps else { continue };
            let start = if is_sum { 0 } else { width };
            let to = start..start + steps::prepare(&mut steps, member.width, *link, data)?;
            require(
                !is_sum || parts.is_empty() || to.end == width,
                "its predictors differ in their outputs",
            )?;
            width = to.end;
            parts.push(Part { from: from.clone(), steps, to });
        }
        require((1..=SCORES_MAX).contains(&width), "an output has no values, or too many")?;
        Ok(Join { parts, width })
    }
}
