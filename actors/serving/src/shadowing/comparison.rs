//! Compares the response of a shadow with the live one, output by output.
//!
//! Outputs agree only if they have the same type and shape, and satisfy their rule:
//!
//! * *exact*: the bytes are the same. NaN agrees with a NaN of the same bits, and `0.0` does not agree with
//!   `-0.0`.
//! * *tolerance*: each number is within the allowed distance of the live one, either absolute or relative to
//!   the live one. An infinity agrees with itself, and NaN with nothing. Values that are not numbers must be
//!   equal.
//! * *top-one*: in each row, along the last axis, the first greatest number is at the same index. A row with
//!   a NaN agrees with nothing. If a row is a single value (the tensor has at most one axis, or the last axis
//!   has length 1), that value must be equal. Rows of values that are not numbers, such as labels, must also
//!   be equal.
//! * *distance*: rows along the last axis are distributions, and half of the sum of the differences (the
//!   total variation distance) is at most the allowed one. A row with a negative number or NaN, or with a sum
//!   other than 1, agrees with nothing. Values that are not floating-point numbers must be equal.
//! * *ignore*: the output gets no verdict.
//!
//! By default, the scores of all classes are compared by *top-one*, and other floats by the default *tolerance*. A
//! single score next to a predicted class only has to be between 0 and 1. NaN agrees with NaN, and other values must
//! be equal.
//!
//! Except under *exact*, two strings that are JSON lists or objects are compared as values, with the rule's tolerance for
//! their numbers.
//!
//! A number that a remote model leaves out or writes as null is NaN in its tensor. With `nan_is_missing`, a value or an
//! entire row that is NaN in both responses therefore agrees under every rule.

use std::ops::Range;

use serde_json::Value;
use starling_domain::models::{DataType, OutputClasses};
use starling_domain::routes::shadows::{Agreement, Comparison};
use starling_engine::message_tensors::{MessageTensor, outputs};
use starling_engine::outputs::output_classes::for_columns;
use starling_engine::outputs::score::is_label;
use starling_proto::inference::ModelInferResponse;
use starling_tensors::elements::{Elements, float, integer, show};
use starling_tensors::{non_finite, python_json};

use crate::predicted_class::{
    self, ClassSource, first_greatest, floats, is_class_matrix, is_distribution, row_width,
};
use crate::traffic::copy_details::CopyDetails;

/// The classes of further rows of a response are not counted.
const CLASS_ROWS_MAX: usize = 64;
/// Margin so that two distributions at exactly the allowed distance still agree.
const DISTANCE_ROUNDING: f64 = 1e-6;
const NANO: f64 = 1e-9;
const DEFAULT_TOLERANCE: Agreement =
    Agreement::Tolerance { absolute_nano: Agreement::ABSOLUTE_NANO, relative_nano: Agreement::RELATIVE_NANO };

#[derive(Debug, Clone, PartialEq)]
pub struct OutputVerdict {
    pub output: String,
    /// `None` if the output agrees.
    pub difference: Option<OutputMismatch>,
}

#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum OutputMismatch {
    /// The shadow's response lacks the output.
    #[error("the shadow does not give it")]
    Missing,
    /// The live response lacks the output.
    #[error("only the shadow gives it")]
    Extra,
    #[error("the type is {live} live and {shadow} in the shadow")]
    Type {
        /// Name of the type in the live response.
        live: String,
        /// Name of the type in the shadow's response.
        shadow: String,
    },
    #[error("the shape is {live:?} live and {shadow:?} in the shadow")]
    Shape {
        /// Shape in the live response.
        live: Vec<i64>,
        /// Shape in the shadow's response.
        shadow: Vec<i64>,
    },
    /// The contents do not fit their type and shape.
    #[error("the contents do not fit their type and shape")]
    Unreadable,
    /// The first element that does not agree.
    #[error("at element {index} it is {live} live and {shadow} in the shadow ({rule})")]
    Values {
        /// Index of the element, counted row by row from 0. If rows are compared, it is the first element of
        /// the row or the greatest one of the live row.
        index: usize,
        live: String,
        shadow: String,
        /// The rule that is violated.
        rule: &'static str,
    },
}

/// Returns one verdict for each output of either response that is not ignored, sorted by name. The responses
/// agree if every output does. `declared` has the live version's names for its classes.
pub fn compare(
    live: &ModelInferResponse,
    shadow: &ModelInferResponse,
    comparison: &Comparison,
    declared: &[OutputClasses],
    nan_is_missing: bool,
) -> (Vec<OutputVerdict>, CopyDetails) {
    let [mut live, mut shadow] = [live, shadow].map(outputs);
    // A lone probability says nothing about the threshold that callers apply.
    let class_output =
        predicted_class::find(&live, declared).filter(|(source, _)| *source != ClassSource::Side);
    for outputs in [&mut live, &mut shadow] {
        outputs.retain(|name, _| comparison.rule_for(name) != Agreement::Ignore);
    }

    let mut details = CopyDetails::default();
    let mut verdicts = Vec::with_capacity(live.len());
    for (name, live) in live {
        let output = name.to_owned();
        let Some(shadow) = shadow.remove(name) else {
            verdicts.push(OutputVerdict { output, difference: Some(OutputMismatch::Missing) });
            continue;
        };
        let is_default = comparison.has_default_rule(name);
        let rule = if is_default {
            default_rule(name, [&live, &shadow], declared, class_output.is_some())
        } else {
            comparison.rule_for(name)
        };
        let difference = difference(&live, &shadow, rule, nan_is_missing || is_default);

        if is_default
            && rule == DEFAULT_TOLERANCE
            && matches!(difference, Some(OutputMismatch::Values { .. }))
        {
            details.beyond_default.add(name, 1);
        }
        details.non_finite.add(name, u64::from(is_finite(&live) && !is_finite(&shadow)));
        if let Some((source, _)) = class_output.filter(|(_, output)| *output == name) {
            let [classes, others] =
                [&live, &shadow].map(|it| source.read(it, for_columns(declared, name), CLASS_ROWS_MAX));
            for (row, class) in classes.iter().enumerate() {
                let Some(id) = *class else { continue };
                details.rows_by_class.add(id, 1);
                details
                    .agreed_by_class
                    .add(id, u64::from(difference.is_none() || others.get(row) == Some(class)));
            }
        }
        verdicts.push(OutputVerdict { output, difference });
    }
    for name in shadow.into_keys() {
        verdicts.push(OutputVerdict { output: name.to_owned(), difference: Some(OutputMismatch::Extra) });
    }
    verdicts.sort_by(|left, right| left.output.cmp(&right.output));
    (verdicts, details)
}

fn default_rule(
    name: &str,
    [live, shadow]: [&MessageTensor<'_>; 2],
    declared: &[OutputClasses],
    has_class: bool,
) -> Agreement {
    let is_score =
        |it: &MessageTensor<'_>| row_width(it) == 1 && floats(it).iter().all(|it| (0.0..=1.0).contains(it));
    if is_class_matrix(name, live, declared) {
        Agreement::TopOne
    } else if is_label(name) || !live.data_type().is_some_and(DataType::is_float) {
        if row_width(live) == 1 {
            Agreement::TopOne
        } else {
            Agreement::Tolerance { absolute_nano: 0, relative_nano: 0 }
        }
    } else if has_class && is_score(live) && is_score(shadow) {
        Agreement::Ignore
    } else {
        DEFAULT_TOLERANCE
    }
}

fn is_finite(tensor: &MessageTensor<'_>) -> bool {
    tensor
        .data_type()
        .zip(tensor.raw.as_ref())
        .is_none_or(|(data_type, raw)| non_finite::count(data_type, raw) == 0)
}

impl OutputMismatch {
    pub fn without_values(&self) -> String {
        match self {
            Self::Values { index, rule, .. } => format!("at element {index} the values differ ({rule})"),
            other => other.to_string(),
        }
    }
}

fn strings_agree(live: &[u8], shadow: &[u8], absolute: f64, relative: f64) -> bool {
    let parse = |text: &[u8]| match text.trim_ascii_start().first() {
        Some(b'[' | b'{') => python_json::from_slice::<Value>(text).ok(),
        _ => None,
    };
    live == shadow
        || parse(live)
            .zip(parse(shadow))
            .is_some_and(|(live, shadow)| values_agree(&live, &shadow, absolute, relative))
}

fn values_agree(live: &Value, shadow: &Value, absolute: f64, relative: f64) -> bool {
    let agree = |live: &Value, shadow: &Value| values_agree(live, shadow, absolute, relative);
    match (live, shadow) {
        (Value::Array(live), Value::Array(shadow)) => {
            live.len() == shadow.len() && live.iter().zip(shadow).all(|(live, shadow)| agree(live, shadow))
        }
        // A marked object stands for NaN or an infinity, which JSON lacks. It must be equal, without a tolerance.
        (Value::Object(fields), Value::Object(others)) if python_json::marked_value(live).is_none() => {
            fields.len() == others.len()
                && fields.iter().all(|(key, live)| others.get(key).is_some_and(|shadow| agree(live, shadow)))
        }
        (Value::Number(live), Value::Number(shadow)) => {
            let float = |number: &serde_json::Number| number.as_f64().unwrap_or(f64::NAN);
            let error = match live.as_i128().zip(shadow.as_i128()) {
                Some((live, shadow)) => (live - shadow) as f64,
                None => float(live) - float(shadow),
            };
            error.abs() <= absolute.max(relative * float(live).abs())
        }
        _ => live == shadow,
    }
}

fn difference(
    live: &MessageTensor<'_>,
    shadow: &MessageTensor<'_>,
    rule: Agreement,
    nan_is_missing: bool,
) -> Option<OutputMismatch> {
    if live.datatype != shadow.datatype {
        if let Some((live, shadow)) = in_single_precision(live).zip(in_single_precision(shadow)) {
            return difference(&live, &shadow, rule, nan_is_missing);
        }
        return Some(OutputMismatch::Type {
            live: live.datatype.to_owned(),
            shadow: shadow.datatype.to_owned(),
        });
    }
    if live.shape != shadow.shape {
        return Some(OutputMismatch::Shape { live: live.shape.to_vec(), shadow: shadow.shape.to_vec() });
    }
    let (Some(data_type), Some(live_raw), Some(shadow_raw)) = (live.data_type(), &live.raw, &shadow.raw)
    else {
        return Some(OutputMismatch::Unreadable);
    };

    let live_elements = Elements::new(data_type, live_raw);
    let shadow_elements = Elements::new(data_type, shadow_raw);
    let pair = Pair { data_type, live: live_elements, shadow: shadow_elements, nan_is_missing };
    let rank = live.shape.len();
    let row_len = row_length(live.shape);
    match rule {
        Agreement::Ignore => None,
        // Only this rule can accept equal bytes at once. The others may reject a NaN that both responses have.
        Agreement::Exact if live_raw == shadow_raw => None,
        Agreement::Exact => pair.first_byte_mismatch(),
        Agreement::Tolerance { absolute_nano, relative_nano } => {
            let absolute = absolute_nano as f64 * NANO;
            let relative = relative_nano as f64 * NANO;
            pair.first_beyond_tolerance(absolute, relative)
        }
        Agreement::TopOne if rank < 2 || row_len == 1 => pair.first_value_mismatch(),
        Agreement::TopOne => pair.first_argmax_mismatch(row_len),
        Agreement::Distance { max } => pair.first_distribution_mismatch(row_len, f64::from(max.get()) / 1e6),
    }
}

/// Converts a tensor to FP32, so that FP32 and FP64 outputs can be compared. `None` for all other types.
fn in_single_precision<'a>(tensor: &MessageTensor<'a>) -> Option<MessageTensor<'a>> {
    let raw = match tensor.data_type()? {
        DataType::Fp32 => tensor.raw.clone()?,
        DataType::Fp64 => {
            starling_tensors::cast(DataType::Fp64, tensor.raw.as_ref()?, DataType::Fp32)?.into()
        }
        _ => return None,
    };
    Some(MessageTensor { datatype: DataType::Fp32.name(), shape: tensor.shape, raw: Some(raw) })
}

/// Length of the last axis; 1 for a scalar.
fn row_length(shape: &[i64]) -> usize {
    shape.last().map_or(1, |length| usize::try_from(*length).unwrap_or(0))
}

/// Two tensors of the same type and shape.
struct Pair<'a> {
    data_type: DataType,
    live: Elements<'a>,
    shadow: Elements<'a>,
    nan_is_missing: bool,
}

impl Pair<'_> {
    fn mismatch_at(&self, index: usize, rule: &'static str) -> OutputMismatch {
        let text = |elements: &Elements<'_>| match elements.get(index) {
            Some(element) => show(self.data_type, element),
            None => String::new(),
        };
        OutputMismatch::Values { index, live: text(&self.live), shadow: text(&self.shadow), rule }
    }

    fn is_missing(&self, element: &[u8]) -> bool {
        self.nan_is_missing && float(self.data_type, element).is_some_and(f64::is_nan)
    }

    fn both_omit(&self, row: &Range<usize>) -> bool {
        let omits = |elements: &Elements<'_>| {
            row.clone().all(|index| elements.get(index).is_some_and(|element| self.is_missing(element)))
        };
        omits(&self.live) && omits(&self.shadow)
    }

    fn first_mismatch(
        &self,
        rule: &'static str,
        agree: impl Fn(&[u8], &[u8]) -> bool,
    ) -> Option<OutputMismatch> {
        let mut pairs = self.live.iter().zip(self.shadow.iter());
        let index = pairs.position(|(live, shadow)| {
            !(agree(live, shadow) || self.is_missing(live) && self.is_missing(shadow))
        })?;
        Some(self.mismatch_at(index, rule))
    }

    fn first_byte_mismatch(&self) -> Option<OutputMismatch> {
        self.first_mismatch("other bytes", |live, shadow| live == shadow)
    }

    fn first_beyond_tolerance(&self, absolute: f64, relative: f64) -> Option<OutputMismatch> {
        let data_type = self.data_type;
        self.first_mismatch("beyond the tolerance", |live, shadow| {
            let is_close = |error: f64, scale: f64| error <= absolute.max(relative * scale);
            if let (Some(live), Some(shadow)) = (integer(data_type, live), integer(data_type, shadow)) {
                is_close((live - shadow).abs() as f64, live.abs() as f64)
            } else if let (Some(live), Some(shadow)) = (float(data_type, live), float(data_type, shadow)) {
                // Relative to an infinity, every number would be close.
                live == shadow || (live.is_finite() && is_close((live - shadow).abs(), live.abs()))
            } else if data_type == DataType::Bytes {
                strings_agree(live, shadow, absolute, relative)
            } else {
                live == shadow
            }
        })
    }

    /// Compares numbers by value: `0.0` equals `-0.0`, and NaN equals nothing.
    fn first_value_mismatch(&self) -> Option<OutputMismatch> {
        let data_type = self.data_type;
        self.first_mismatch("another value", |live, shadow| {
            match (float(data_type, live), float(data_type, shadow)) {
                (Some(live), Some(shadow)) => live == shadow,
                _ if data_type == DataType::Bytes => strings_agree(live, shadow, 0.0, 0.0),
                _ => live == shadow,
            }
        })
    }

    fn first_argmax_mismatch(&self, row_len: usize) -> Option<OutputMismatch> {
        if matches!(self.data_type, DataType::Bool | DataType::Bytes) {
            return self.first_value_mismatch();
        }
        for range in self.rows(row_len).filter(|row| !self.both_omit(row)) {
            match (self.argmax(&self.live, &range), self.argmax(&self.shadow, &range)) {
                (Some(live), Some(shadow)) if live == shadow => {}
                (Some(live), Some(_)) => {
                    return Some(
                        self.mismatch_at(range.start + live, "the largest value is at another index"),
                    );
                }
                _ => return Some(self.mismatch_at(range.start, "a row with a NaN")),
            }
        }
        None
    }

    /// Index of the first greatest element; `None` if there is a NaN.
    fn argmax(&self, elements: &Elements<'_>, row: &Range<usize>) -> Option<usize> {
        if let Some(numbers) = self.numbers(elements, row) {
            return first_greatest(&numbers);
        }
        let integer = |index| integer(self.data_type, elements.get(index)?);
        first_greatest(&row.clone().map(integer).collect::<Option<Vec<i128>>>()?)
    }

    fn first_distribution_mismatch(&self, row_len: usize, max: f64) -> Option<OutputMismatch> {
        if !self.data_type.is_float() {
            return self.first_value_mismatch();
        }
        for range in self.rows(row_len).filter(|row| !self.both_omit(row)) {
            let (Some(live), Some(shadow)) =
                (self.distribution(&self.live, &range), self.distribution(&self.shadow, &range))
            else {
                return Some(self.mismatch_at(range.start, "a row that is not a distribution"));
            };
            let distances: Vec<f64> =
                live.iter().zip(&shadow).map(|(live, shadow)| (live - shadow).abs()).collect();
            if distances.iter().sum::<f64>() / 2.0 > max + DISTANCE_ROUNDING {
                let largest = first_greatest(&distances).unwrap_or(0);
                return Some(self.mismatch_at(range.start + largest, "the distributions differ too much"));
            }
        }
        None
    }

    fn distribution(&self, elements: &Elements<'_>, row: &Range<usize>) -> Option<Vec<f64>> {
        let numbers = self.numbers(elements, row)?;
        is_distribution(&numbers).then_some(numbers)
    }

    fn numbers(&self, elements: &Elements<'_>, row: &Range<usize>) -> Option<Vec<f64>> {
        row.clone().map(|index| float(self.data_type, elements.get(index)?)).collect()
    }

    /// Ranges of the elements of each row.
    fn rows(&self, row_len: usize) -> impl Iterator<Item = Range<usize>> + use<> {
        let row_len = row_len.max(1);
        (0..self.live.len() / row_len).map(move |index| index * row_len..(index + 1) * row_len)
    }
}

#[cfg(test)]
mod tests;
