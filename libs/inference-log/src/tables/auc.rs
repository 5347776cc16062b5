//! The SQL aggregate function `auc(score, label)`.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray, ListArray};
use datafusion::arrow::compute::{CastOptions, cast, cast_with_options};
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Float64Type};
use datafusion::common::{ScalarValue, exec_datafusion_err, exec_err, plan_err};
use datafusion::error::Result;
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::{Accumulator, AggregateUDF, AggregateUDFImpl, Signature, Volatility};
use starling_statistics::auc::auc;

const INVALID_LABEL_MESSAGE: &str = "the label of auc(score, label) must be true or false, or 1 or 0; compare other labels, as in label = 'fraud'";

pub(super) fn function() -> AggregateUDF {
    AggregateUDF::from(Auc { signature: Signature::any(2, Volatility::Immutable) })
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Auc {
    signature: Signature,
}

impl AggregateUDFImpl for Auc {
    fn name(&self) -> &str {
        "auc"
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, arguments: &[DataType]) -> Result<DataType> {
        match arguments.first() {
            Some(score) if score.is_numeric() || score.is_null() => Ok(DataType::Float64),
            _ => plan_err!(
                "the score of auc(score, label) must be a number; choose one from a list, as in outputs.probabilities[2]"
            ),
        }
    }

    fn accumulator(&self, arguments: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        if arguments.is_distinct {
            return plan_err!("auc does not take DISTINCT");
        }
        Ok(Box::new(Scores::default()))
    }

    fn state_fields(&self, arguments: StateFieldsArgs<'_>) -> Result<Vec<FieldRef>> {
        let list = |class: &str| {
            let score = Field::new_list_field(DataType::Float64, true);
            Arc::new(Field::new_list(format!("{}[{class}]", arguments.name), score, true))
        };
        Ok(vec![list("negative"), list("positive")])
    }
}

/// The scores of the negative rows, and those of the positive rows.
#[derive(Debug, Default)]
struct Scores([Vec<f64>; 2]);

/// Whether each label is positive.
fn classes(labels: &ArrayRef) -> Result<Vec<Option<bool>>> {
    if !labels.data_type().is_numeric() {
        let strictly = CastOptions { safe: false, ..CastOptions::default() };
        let flags = cast_with_options(labels, &DataType::Boolean, &strictly);
        return Ok(flags
            .map_err(|_| exec_datafusion_err!("{INVALID_LABEL_MESSAGE}"))?
            .as_boolean()
            .iter()
            .collect());
    }
    let class = |label: Option<f64>| match label.filter(|label| !label.is_nan()) {
        None => Ok(None),
        Some(1.0) => Ok(Some(true)),
        Some(0.0 | -1.0) => Ok(Some(false)),
        Some(_) => exec_err!("{INVALID_LABEL_MESSAGE}"),
    };
    cast(labels, &DataType::Float64)?.as_primitive::<Float64Type>().iter().map(class).collect()
}

impl Accumulator for Scores {
    fn update_batch(&mut self, values: &[ArrayRef]) -> Result<()> {
        let [scores, labels] = values else { return exec_err!("auc takes a score and a label") };
        let scores = cast(scores, &DataType::Float64)?;
        for (score, class) in scores.as_primitive::<Float64Type>().iter().zip(classes(labels)?) {
            if let (Some(score), Some(is_positive)) = (score.filter(|score| !score.is_nan()), class) {
                self.0[usize::from(is_positive)].push(score);
            }
        }
        Ok(())
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let [negative, positive] = &self.0;
        let negative = negative.iter().map(|score| (*score, false));
        Ok(ScalarValue::Float64(auc(negative.chain(positive.iter().map(|score| (*score, true))).collect())))
    }

    fn size(&self) -> usize {
        size_of::<Self>() + self.0.iter().map(|scores| scores.capacity() * size_of::<f64>()).sum::<usize>()
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        let list = |scores: &Vec<f64>| {
            let only_row = Some(scores.iter().copied().map(Some));
            ScalarValue::List(Arc::new(ListArray::from_iter_primitive::<Float64Type, _, _>([only_row])))
        };
        Ok(self.0.iter().map(list).collect())
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        for (scores, lists) in self.0.iter_mut().zip(states) {
            for list in lists.as_list::<i32>().iter().flatten() {
                scores.extend_from_slice(list.as_primitive::<Float64Type>().values());
            }
        }
        Ok(())
    }
}
