//! Compares the predictions of two models for the same rows: how often they differ, by how much, and in which
//! rows most.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Float64Type};
use starling_tensors::missing::{SENT_INPUT, Substitute};
use starling_tensors::names::letters;

use crate::RowsError;
use crate::model::{ColumnSpec, Element, PARAMETERS_INPUT, RowModel, RunFailure, Tensor};
use crate::scoring::RowReceiver;
use crate::sink::as_json;

/// Prefixes for the output names of the first and the second model.
const FIRST_PREFIX: &str = "one_";
const SECOND_PREFIX: &str = "other_";
/// Suffix for the name of an input that only the second model of a pair gets.
const SECOND_INPUT_SUFFIX: &str = " of the second version";
/// Smaller differences are rounding, which depends on the batch size.
const TOLERANCE: f64 = 1e-5;
/// Maximum number of rows that are listed by name.
const NAMED_MAX: usize = 5;

type Model = Arc<dyn RowModel>;

/// Two models that score the same rows, presented as one model with the outputs of both. `PARAMETERS_INPUT` is an
/// extra input with each row's logged request parameters, which both models always share.
pub struct ModelPair {
    one: Model,
    other: Model,
    inputs: Vec<ColumnSpec>,
    outputs: Vec<ColumnSpec>,
    /// Each model has inputs of its own.
    is_separate: bool,
}

/// The name that a model has for an input of [`ModelPair::separate`].
pub fn own_input_name(name: &str) -> &str {
    name.strip_suffix(SECOND_INPUT_SUFFIX).unwrap_or(name)
}

impl ModelPair {
    /// Fails unless `other` takes all inputs of `one`, in any order, and needs no further ones.
    pub fn new(one: Model, other: Model) -> Result<Self, RowsError> {
        let ours = by_name(&one);
        let theirs = by_name(&other);
        let takes_all = ours
            .keys()
            .all(|name| [PARAMETERS_INPUT, SENT_INPUT].contains(name) || theirs.contains_key(name));
        if !takes_all || !theirs.iter().all(|(name, input)| input.optional || ours.contains_key(name)) {
            return Err(different_inputs(&one, &other));
        }
        Self::overlapping(one, other)
    }

    /// Gives each model its own inputs. A replay reads them from the inference log, with each model's names and types.
    pub fn separate(one: Model, other: Model) -> Self {
        let second_inputs = other.inputs().iter().filter_map(|input| {
            if input.name == PARAMETERS_INPUT {
                (!by_name(&one).contains_key(PARAMETERS_INPUT)).then(|| input.clone())
            } else {
                Some(ColumnSpec { name: format!("{}{SECOND_INPUT_SUFFIX}", input.name), ..input.clone() })
            }
        });
        let inputs = one.inputs().iter().cloned().chain(second_inputs).collect();
        Self { outputs: outputs_of(&one, &other), one, other, inputs, is_separate: true }
    }

    /// Divides the outputs of a pair into those of each model, under their own names.
    pub fn outputs_by_model(outputs: &[Tensor]) -> [Vec<Tensor>; 2] {
        [FIRST_PREFIX, SECOND_PREFIX].map(|prefix| {
            let own = |output: &Tensor| {
                Some(Tensor { name: output.name.strip_prefix(prefix)?.into(), ..output.clone() })
            };
            outputs.iter().filter_map(own).collect()
        })
    }

    /// Whether the models need the same inputs, apart from spellings and types of numbers.
    pub fn are_compatible(one: &Model, other: &Model) -> bool {
        let needs = |model: &Model| {
            let required = model.inputs().iter().filter(|input| !input.optional);
            BTreeSet::from_iter(required.map(|input| (letters(&input.name), input.element == Element::Bytes)))
        };
        needs(one) == needs(other)
    }

    /// Each model gets the inputs that it takes. Fails if they share no input, or disagree on an input's type.
    fn overlapping(one: Model, other: Model) -> Result<Self, RowsError> {
        let first_inputs = by_name(&one);
        let second_inputs = by_name(&other);
        let has_same_type = |ours: &ColumnSpec| {
            let theirs = second_inputs.get(ours.name.as_str())?;
            Some(theirs.element == ours.element)
        };
        let shared: Vec<bool> = one
            .inputs()
            .iter()
            .filter(|input| input.name != PARAMETERS_INPUT)
            .filter_map(has_same_type)
            .collect();
        if shared.contains(&false) || (shared.is_empty() && !one.inputs().is_empty()) {
            return Err(different_inputs(&one, &other));
        }

        let merge_specs = |ours: &ColumnSpec| {
            let Some(theirs) = second_inputs.get(ours.name.as_str()).copied() else {
                return ours.clone();
            };

            let categories = match (&ours.categories, &theirs.categories) {
                (Some(ours), Some(theirs)) => Some(Arc::new(ours.shared_with(theirs))),
                (ours, theirs) => ours.clone().or_else(|| theirs.clone()),
            };
            let column_names = if ours.column_names.is_empty() { theirs } else { ours }.column_names.clone();
            ColumnSpec {
                takes_gaps: ours.takes_gaps || theirs.takes_gaps,
                is_ignored: ours.is_ignored && theirs.is_ignored,
                absent_as: if ours.absent_as == theirs.absent_as {
                    ours.absent_as.clone()
                } else if ours.optional && theirs.optional {
                    // Without a column, each model uses its own default.
                    None
                } else {
                    // The models substitute different values for an omitted key, but get the same tensor. So a number
                    // may not be omitted. A string stays missing, which most models treat like an omitted one.
                    (ours.element != Element::Bytes).then_some(Substitute::Nothing)
                },
                categories,
                column_names,
                ..ours.clone()
            }
        };

        let added = other
            .inputs()
            .iter()
            .filter(|input| !input.optional || input.name == PARAMETERS_INPUT)
            .filter(|input| !first_inputs.contains_key(input.name.as_str()));
        let inputs = one.inputs().iter().map(merge_specs).chain(added.cloned()).collect();
        Ok(Self { outputs: outputs_of(&one, &other), one, other, inputs, is_separate: false })
    }
}

fn outputs_of(one: &Model, other: &Model) -> Vec<ColumnSpec> {
    let named = |model: &Model, prefix: &str| {
        let named = |spec: &ColumnSpec| ColumnSpec { name: format!("{prefix}{}", spec.name), ..spec.clone() };
        model.outputs().iter().map(named).collect::<Vec<_>>()
    };
    [named(one, FIRST_PREFIX), named(other, SECOND_PREFIX)].concat()
}

fn by_name(model: &Model) -> HashMap<&str, &ColumnSpec> {
    model.inputs().iter().map(|input| (input.name.as_str(), input)).collect()
}

fn different_inputs(one: &Model, other: &Model) -> RowsError {
    let listed = |model: &Model| {
        let inputs = model.inputs().iter().map(|input| format!("{} {}", input.name, input.element.name()));
        inputs.collect::<Vec<_>>().join(", ")
    };
    RowsError::Refused(format!(
        "the versions take different inputs, so no row can be sent to both: {}; and {}",
        listed(one),
        listed(other)
    ))
}

impl RowModel for ModelPair {
    fn inputs(&self) -> &[ColumnSpec] {
        &self.inputs
    }

    fn outputs(&self) -> &[ColumnSpec] {
        &self.outputs
    }

    fn takes_many_rows(&self) -> bool {
        self.one.takes_many_rows() && self.other.takes_many_rows()
    }

    fn rows_max(&self) -> usize {
        self.one.rows_max().min(self.other.rows_max())
    }

    fn run_bytes(&self) -> usize {
        self.one.run_bytes().min(self.other.run_bytes())
    }

    fn run(&self, inputs: Vec<Tensor>) -> Result<Vec<Tensor>, RunFailure> {
        let named = |answers: Vec<Tensor>, prefix: &str| {
            // Drop the class names. Each would become a column, and the columns would differ if one model lacks them.
            let named =
                |answer: Tensor| Tensor { name: format!("{prefix}{}", answer.name), classes: None, ..answer };
            answers.into_iter().map(named).collect::<Vec<_>>()
        };
        let run = |model: &Model, suffix: &str| {
            let taken = by_name(model);
            let own = |input: &Tensor| {
                let is_shared = input.name == PARAMETERS_INPUT;
                let name = if is_shared { input.name.as_str() } else { input.name.strip_suffix(suffix)? };
                taken.contains_key(name).then(|| Tensor { name: name.to_owned(), ..input.clone() })
            };
            model.run(inputs.iter().filter_map(own).collect())
        };
        let suffix = if self.is_separate { SECOND_INPUT_SUFFIX } else { "" };
        let first_outputs = named(run(&self.one, "")?, FIRST_PREFIX);
        let second_outputs = named(run(&self.other, suffix)?, SECOND_PREFIX);
        Ok([first_outputs, second_outputs].concat())
    }
}

/// Differences between the predictions of the models in [`ModelPair`].
#[derive(Debug, Default)]
pub struct Differences {
    /// Number of rows that both models scored.
    pub rows: u64,
    /// Differences of each output, by its name.
    pub outputs: BTreeMap<String, OutputDifferences>,
    /// The largest differences in descending order. Each has the value of its row's first column, to identify the row.
    pub largest: Vec<(f64, String)>,
}

/// Differences of one output.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct OutputDifferences {
    /// Number of rows that differ by more than rounding.
    pub rows: u64,
    /// Sum of the differences over all rows. A different text counts as 1.
    pub sum: f64,
    /// Largest difference of a row; 1 if a text differs.
    pub largest: f64,
}

impl RowReceiver for Differences {
    async fn receive(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        let mut by_row = vec![0.0_f64; rows.num_rows()];
        for field in rows.schema_ref().fields() {
            let Some(name) = field.name().strip_prefix(FIRST_PREFIX) else { continue };
            let totals = self.outputs.entry(name.to_owned()).or_default();
            let one = rows.column_by_name(field.name());
            let other = rows.column_by_name(&format!("{SECOND_PREFIX}{name}"));
            let differences = match one.zip(other) {
                Some((one, other)) => differences(one, other)?,
                // Only one of the models has this output.
                None => vec![1.0; rows.num_rows()],
            };
            for (row, difference) in differences.into_iter().enumerate() {
                totals.rows += u64::from(difference > TOLERANCE);
                totals.sum += difference;
                totals.largest = totals.largest.max(difference);
                by_row[row] = by_row[row].max(difference);
            }
        }
        self.rows += rows.num_rows() as u64;
        if let Some(names) = rows.columns().first().and_then(|column| cast(column, &DataType::Utf8).ok()) {
            let names = names.as_string::<i32>().iter().map(|name| name.unwrap_or_default().to_owned());
            self.largest
                .extend(by_row.into_iter().zip(names).filter(|(difference, _)| *difference > TOLERANCE));
            self.largest.sort_by(|one, other| other.0.total_cmp(&one.0));
            self.largest.truncate(NAMED_MAX);
        }
        Ok(())
    }
}

/// For each row, the largest difference between its elements.
fn differences(one: &ArrayRef, other: &ArrayRef) -> Result<Vec<f64>, RowsError> {
    let rows = one.len();
    if let (Some(one), Some(other)) = (numbers(one), numbers(other))
        && one.len() == other.len()
        && one.len().is_multiple_of(rows.max(1))
    {
        let per_row = (one.len() / rows.max(1)).max(1);
        let distance = |(one, other): (&f64, &f64)| {
            if one == other || (one.is_nan() && other.is_nan()) {
                0.0
            } else if one.is_nan() || other.is_nan() {
                f64::INFINITY
            } else {
                (one - other).abs()
            }
        };
        let pairs: Vec<f64> = one.iter().zip(&other).map(distance).collect();
        let largest = |row: &[f64]| row.iter().copied().fold(0.0, f64::max);
        return Ok(pairs.chunks(per_row).map(largest).collect());
    }
    let text = |column: &ArrayRef| {
        let field = datafusion::arrow::datatypes::Field::new("", column.data_type().clone(), true);
        as_json(&field.into(), column)
    };
    let one = text(one)?;
    let other = text(other)?;
    let pairs = one.as_string::<i32>().iter().zip(other.as_string::<i32>().iter());
    Ok(pairs.map(|(one, other)| if one == other { 0.0 } else { 1.0 }).collect())
}

/// The numbers of a column, with lists joined together; `None` if it holds anything else.
pub fn numbers(column: &ArrayRef) -> Option<Vec<f64>> {
    if let Some(lists) = column.as_list_opt::<i32>() {
        let offsets = lists.value_offsets();
        let first = *offsets.first()? as usize;
        let last = *offsets.last()? as usize;
        return numbers(&lists.values().slice(first, last - first));
    }
    if !column.data_type().is_numeric() {
        return None;
    }
    let numbers = cast(column, &DataType::Float64).ok()?;
    Some(numbers.as_primitive::<Float64Type>().iter().map(|number| number.unwrap_or(f64::NAN)).collect())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use datafusion::arrow::array::{Float32Array, StringArray};

    use super::*;

    #[test]
    fn no_number_is_far_from_every_number() {
        let singles = |numbers: [f32; 4]| Arc::new(Float32Array::from_iter_values(numbers)) as ArrayRef;
        let one = singles([1.0, f32::NAN, f32::NAN, f32::INFINITY]);
        let other = singles([f32::NAN, 1.0, f32::NAN, f32::INFINITY]);
        assert_eq!(differences(&one, &other).unwrap(), [f64::INFINITY, f64::INFINITY, 0.0, 0.0]);
    }

    #[tokio::test]
    async fn differences_are_counted_measured_and_named() {
        let texts = |texts: [&str; 3]| Arc::new(StringArray::from_iter_values(texts)) as ArrayRef;
        let singles = |numbers: [f32; 3]| Arc::new(Float32Array::from_iter_values(numbers)) as ArrayRef;
        let batch = RecordBatch::try_from_iter([
            ("decision", texts(["A", "B", "C"])),
            ("one_label", texts(["yes", "no", "no"])),
            ("one_score", singles([0.5, 0.25, 0.1])),
            ("other_label", texts(["yes", "yes", "no"])),
            ("other_score", singles([0.5, 0.75, 0.100_000_1])),
        ]);
        let mut found = Differences::default();
        found.receive(batch.unwrap()).await.unwrap();
        assert_eq!(found.rows, 3);
        assert_eq!(found.outputs["label"], OutputDifferences { rows: 1, sum: 1.0, largest: 1.0 });
        let score = found.outputs["score"];
        assert_eq!((score.rows, score.largest), (1, 0.5));
        assert_eq!(found.largest, [(1.0, "B".to_owned())]);
    }
}
