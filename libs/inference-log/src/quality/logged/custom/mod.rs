//! Evaluates a model's custom metrics on its labelled rows.
//! Each metric is a ratio of two sums. A term is one row's contribution to the numerator and the denominator.

mod expression;
mod formula;

use std::collections::BTreeMap;

use datafusion::arrow::array::{Array, ArrayRef, AsArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Float64Type};
use starling_rows::RowsError;
use starling_statistics::quality::class_names::as_flag;
use starling_statistics::quality::{
    ClassSample, CustomMetric, LabelledSample, Metric, MetricValues, NumberSample, RatioSample, RatioTerm,
    Units,
};

pub(super) use self::expression::Cell;
use self::expression::{Column, Fault};
pub use self::formula::{Formula, FormulaError};
use super::QualityMeasurement;
use crate::tables::scan::LogField;

/// From this size on, different integers can be the same 64-bit float.
const LONG_INTEGER_MIN: f64 = (1_u64 << 53) as f64;

/// The reason why one metric is unknown. Viewers and the Raft log get it, so it must not quote request data.
#[derive(Debug, Clone, thiserror::Error)]
enum Unknown {
    #[error(transparent)]
    Formula(#[from] FormulaError),
    #[error("the inference log has no field {0} with one value in each row")]
    NoField(String),
    #[error("`capture` drops or hashes {0}")]
    Redacted(String),
    #[error("it uses a text as a number, or compares the two; classes are numbers only if all are numeric")]
    TextAsNumber,
    #[error(
        "it reads an integer of 2^53 or more, which would be rounded; send the field as a string or a float"
    )]
    LongInteger,
    #[error("'{0}' is not one of the measured classes; check its spelling, or list them in `classes`")]
    NoClass(String),
    #[error("it reads `prediction`, and the predicted class is unknown; set `prediction` or `threshold`")]
    NoPrediction,
    #[error("it reads `score`, and the version has no single score; set `score` or `positive`")]
    NoScore,
}

pub(super) struct CustomMetrics {
    /// Each metric's formula, and the index in `fields` at which the formula's fields begin.
    formulas: BTreeMap<Metric, Result<(Formula, usize), Unknown>>,
    pub names: BTreeMap<Metric, String>,
    /// The logged fields that the formulas read. Their values are kept for each labelled row.
    pub fields: Vec<LogField>,
}

/// The terms of each metric, for the rows of one sample.
#[derive(Default)]
pub(super) struct CustomTerms(BTreeMap<Metric, Result<Vec<RatioTerm>, Unknown>>);

impl CustomMetrics {
    pub(super) fn new(measurement: &QualityMeasurement<'_>) -> Self {
        let mut metrics = Self { formulas: BTreeMap::new(), names: BTreeMap::new(), fields: Vec::new() };
        for (query, index) in measurement.query.custom_metrics.iter().zip(0..=u8::MAX) {
            let formula = metrics.prepare(&query.sql, measurement);
            let reads_prediction =
                formula.as_ref().is_ok_and(|(formula, _)| formula.columns.contains(&Column::Prediction));
            let metric = Metric::Custom(CustomMetric {
                index,
                is_better_if_larger: query.is_better_if_larger,
                reads_prediction,
            });
            metrics.formulas.insert(metric, formula);
            metrics.names.insert(metric, query.name.clone());
        }
        metrics
    }

    fn prepare(
        &mut self,
        sql: &str,
        measurement: &QualityMeasurement<'_>,
    ) -> Result<(Formula, usize), Unknown> {
        let formula = Formula::parse(sql)?;
        let find = |field: &String| {
            if field.split_once('.').is_some_and(|(_, name)| (measurement.is_redacted)(name)) {
                return Err(Unknown::Redacted(field.clone()));
            }
            measurement.log.find("customMetrics", field).map_err(|_| Unknown::NoField(field.clone()))
        };
        let first = self.fields.len();
        self.fields.extend(formula.fields.iter().map(find).collect::<Result<Vec<_>, _>>()?);
        Ok((formula, first))
    }

    /// Computes the terms for `sample`, which has the labels and predictions of some rows. `cells` is a row-major table
    /// with a column for each of `self.fields`. `rows` gives the row in `cells` for each row of `sample`.
    pub(super) fn evaluate(
        &self,
        sample: &LabelledSample,
        cells: &[Cell],
        rows: &(impl Iterator<Item = u32> + Clone),
    ) -> CustomTerms {
        let terms = |(formula, first): &(Formula, usize)| {
            let fields = rows.clone().map(|row| &cells[row as usize * self.fields.len() + first..]);
            match sample {
                LabelledSample::Classes(sample) => terms_of_classes(formula, sample, fields),
                LabelledSample::Numbers(sample) => terms_of(formula, fields, |column, row| {
                    Cell::Number(if column == Column::Label {
                        sample.labels[row]
                    } else {
                        sample.predictions[row]
                    })
                }),
            }
        };
        let all = self
            .formulas
            .iter()
            .map(|(metric, formula)| (*metric, formula.as_ref().map_err(Unknown::clone).and_then(terms)));
        CustomTerms(all.collect())
    }
}

fn terms_of_classes<'a>(
    formula: &Formula,
    sample: &ClassSample,
    fields: impl Iterator<Item = &'a [Cell]>,
) -> Result<Vec<RatioTerm>, Unknown> {
    let predicted = match &sample.predicted {
        Err(_) if formula.columns.contains(&Column::Prediction) => return Err(Unknown::NoPrediction),
        predicted => predicted.as_deref().unwrap_or_default(),
    };
    let scores = match sample.scores.as_deref() {
        Ok(scores) if sample.classes.len() == 2 => scores,
        _ if formula.columns.contains(&Column::Score) => return Err(Unknown::NoScore),
        _ => &[],
    };
    let classes = class_cells(formula, &sample.classes);

    // Checks that the classes in the formula exist. A multiclass model without scores is exempt, because a rare
    // class may not have been seen yet.
    if classes.len() == 2 || sample.scores.is_ok() {
        for name in &formula.classes {
            let text = Cell::Text(name.as_str().into());
            if classes.iter().all(|class| matches!(class.compare(&text), Ok(Some(order)) if order.is_ne())) {
                return Err(Unknown::NoClass(name.clone()));
            }
        }
    }

    let class = |index: u16| classes.get(usize::from(index)).cloned().unwrap_or(Cell::Null);
    terms_of(formula, fields, |column, row| match column {
        Column::Label => class(sample.labels[row]),
        Column::Prediction => class(predicted[row]),
        _ => Cell::Number(scores[row]),
    })
}

/// The SQL value of each class: flags for a pair such as `No` and `Yes`, numbers if all are numeric, or else strings.
fn class_cells(formula: &Formula, classes: &[String]) -> Vec<Cell> {
    let flags = Vec::from_iter(classes.iter().map(|class| as_flag(class)));
    if let [Some(first), Some(second)] = flags[..]
        && first != second
    {
        let cell = |class: &str, flag: bool| Cell::Flag(class.parse().unwrap_or_else(|_| f64::from(flag)));
        return vec![cell(&classes[0], first), cell(&classes[1], second)];
    }
    let numbers: Option<Vec<Cell>> =
        classes.iter().map(|class| class.parse().ok().map(Cell::Number)).collect();
    numbers.unwrap_or_else(|| {
        classes.iter().map(|class| Cell::Text(formula.spell(class, classes).into())).collect()
    })
}

/// `sample_cell` gives the columns other than fields.
fn terms_of<'a>(
    formula: &Formula,
    fields: impl Iterator<Item = &'a [Cell]>,
    sample_cell: impl Fn(Column, usize) -> Cell,
) -> Result<Vec<RatioTerm>, Unknown> {
    let term = |(row, fields): (usize, &[Cell])| {
        let cell = |column| {
            if let Column::Field(index) = column { fields[index].clone() } else { sample_cell(column, row) }
        };
        match formula.term(&cell) {
            Ok(term) => Ok(term),
            Err(Fault::NotFinite) => Ok(RatioTerm { numerator: Some(f64::NAN), denominator: f64::NAN }),
            Err(Fault::LongInteger) => Err(Unknown::LongInteger),
            Err(Fault::TextAsNumber) => Err(Unknown::TextAsNumber),
        }
    };
    fields.enumerate().map(term).collect()
}

impl CustomTerms {
    /// Evaluates the baseline and the candidate version. In the rows where the candidate has `failed`, the caller has
    /// substituted the worst prediction as a penalty, but a custom formula may reward that prediction.
    /// Each failed row therefore takes the worst of its own term, the baseline's term, and
    /// (for regression) the term of an equal error in the other direction.
    pub(super) fn from_pair(
        samples: &[LabelledSample; 2],
        failed: &[bool],
        evaluate: impl Fn(&LabelledSample) -> Self,
    ) -> [Self; 2] {
        let baseline = evaluate(&samples[0]);
        let mut candidate = evaluate(&samples[1]);
        if failed.contains(&true) {
            if let LabelledSample::Numbers(NumberSample { labels, predictions }) = &samples[1] {
                let predictions = labels
                    .iter()
                    .zip(predictions)
                    .map(|(label, prediction)| 2.0 * label - prediction)
                    .collect();
                let mirrored = LabelledSample::Numbers(NumberSample { labels: labels.clone(), predictions });
                candidate.take_worse(&evaluate(&mirrored), failed);
            }
            candidate.take_worse(&baseline, failed);
        }
        [baseline, candidate]
    }

    /// In the `failed` rows, takes the term of `other` if that makes the metric worse.
    fn take_worse(&mut self, other: &Self, failed: &[bool]) {
        for ((metric, own), other) in self.0.iter_mut().zip(other.0.values()) {
            let (Metric::Custom(metric), Ok(own), Ok(other)) = (metric, own, other) else { continue };
            let denominator: f64 = own.iter().map(|term| term.denominator).sum();
            let ratio = own.iter().filter_map(|term| term.numerator).sum::<f64>() / denominator;
            let sign = denominator.signum() * if metric.is_better_if_larger { 1.0 } else { -1.0 };
            // To first order, this is proportional to how much the term improves the ratio.
            let merit =
                |term: &RatioTerm| sign * (term.numerator.unwrap_or_default() - ratio * term.denominator);
            for ((own, other), has_failed) in own.iter_mut().zip(other).zip(failed) {
                if *has_failed && merit(other) < merit(own) {
                    *own = *other;
                }
            }
        }
    }

    /// Computes each metric from the terms at the indexes `rows`. `sample` has the labels of exactly these rows.
    pub(super) fn measure(
        &self,
        rows: &(impl Iterator<Item = usize> + Clone),
        sample: &LabelledSample,
        units: &Units,
    ) -> MetricValues {
        let measure = |terms: &Vec<RatioTerm>| {
            RatioSample::new(rows.clone().map(|row| terms[row]).collect())
                .measure(units, sample.events(units))
        };
        self.0
            .iter()
            .map(|(metric, terms)| (*metric, terms.as_ref().map_err(Unknown::to_string).and_then(measure)))
            .collect()
    }

    /// `baseline` and `sample` have the same rows.
    pub(super) fn differences(self, baseline: Self, sample: &LabelledSample, units: &Units) -> MetricValues {
        let pairs = self.0.into_iter().zip(baseline.0.into_values());
        pairs
            .map(|((metric, own), other)| match (own, other) {
                (Ok(own), Ok(other)) => (
                    metric,
                    RatioSample::new(own).difference(&RatioSample::new(other), units, sample.events(units)),
                ),
                (Err(reason), _) | (_, Err(reason)) => (metric, Err(reason.to_string())),
            })
            .collect()
    }
}

/// One field of a batch of the log, with an array for each of its types, and whether that type is a float.
pub(super) struct FieldValues(Vec<(ArrayRef, bool)>);

impl FieldValues {
    pub(super) fn new(types: &[ArrayRef]) -> Result<Self, RowsError> {
        let convert = |values: &ArrayRef| {
            let is_number = values.data_type().is_numeric() || *values.data_type() == DataType::Boolean;
            cast(values, if is_number { &DataType::Float64 } else { &DataType::Utf8 })
                .map(|converted| (converted, values.data_type().is_floating()))
        };
        Ok(Self(types.iter().map(convert).collect::<Result<_, _>>()?))
    }

    /// NaN is NULL.
    pub(super) fn cell(&self, row: usize) -> Cell {
        let Some((values, is_float)) = self.0.iter().find(|(values, _)| values.is_valid(row)) else {
            return Cell::Null;
        };
        match values.as_primitive_opt::<Float64Type>().map(|numbers| numbers.value(row)) {
            Some(number) if number.is_nan() => Cell::Null,
            Some(number) if !is_float && number.abs() >= LONG_INTEGER_MIN => Cell::LongInteger,
            Some(number) => Cell::Number(number),
            None => Cell::Text(values.as_string::<i32>().value(row).into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_row_counts_against_the_candidate_with_negative_weights() {
        let samples = [9.0, 14.0].map(|prediction| {
            LabelledSample::Numbers(NumberSample { labels: vec![10.0], predictions: vec![prediction] })
        });
        let cost =
            Metric::Custom(CustomMetric { index: 0, is_better_if_larger: false, reads_prediction: true });
        let formula = Formula::parse("sum(-2 * abs(prediction - label)) / sum(-2)").unwrap();
        let formulas = BTreeMap::from([(cost, Ok((formula, 0)))]);
        let metrics = CustomMetrics { formulas, names: BTreeMap::new(), fields: Vec::new() };
        let [_, candidate] =
            CustomTerms::from_pair(&samples, &[true], |sample| metrics.evaluate(sample, &[], &(0..1)));
        assert_eq!(candidate.0[&cost].as_ref().unwrap()[0].numerator, Some(-8.0));
    }

    #[test]
    fn a_failed_row_has_the_highest_cost_whichever_direction_the_formula_punishes() {
        let sample = |predictions: [f64; 2]| {
            LabelledSample::Numbers(NumberSample { labels: vec![10.0; 2], predictions: predictions.to_vec() })
        };
        let failed = [true, false];
        let baseline = sample([9.0, 14.0]);
        let samples = [baseline.clone(), sample([0.0, 10.0]).with_worst(&failed, &baseline)];
        let cost =
            Metric::Custom(CustomMetric { index: 0, is_better_if_larger: false, reads_prediction: true });
        for sql in ["avg(greatest(label - prediction, 0))", "avg(greatest(prediction - label, 0))"] {
            let formulas = BTreeMap::from([(cost, Ok((Formula::parse(sql).unwrap(), 0)))]);
            let metrics = CustomMetrics { formulas, names: BTreeMap::new(), fields: Vec::new() };
            let [_, candidate] =
                CustomTerms::from_pair(&samples, &failed, |sample| metrics.evaluate(sample, &[], &(0..2)));
            let costs =
                Vec::from_iter(candidate.0[&cost].as_ref().unwrap().iter().map(|term| term.numerator));
            assert_eq!(costs, [Some(4.0), Some(0.0)], "{sql}");
        }
    }
}
