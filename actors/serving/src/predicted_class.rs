//! Reads the predicted class of each row of a response, so that versions can be compared by class.
//!
//! A class is counted by its id. The numbers below [`NUMBERED`] are their own ids, and any other class has a short hash
//! of its name. So tables of counts are bounded, and hold no prediction.

use std::collections::BTreeMap;

use starling_domain::bucket::Bucket;
use starling_domain::models::{DataType, OutputClasses};
use starling_engine::message_tensors::MessageTensor;
use starling_engine::outputs::output_classes::{for_columns, for_output};
use starling_engine::outputs::score::{is_label, is_probability};
use starling_tensors::elements::{Elements, float, number};

const NUMBERED: u32 = 64;
const IDS: u32 = 1_024;
/// The ids of the two sides of a score that has no classes.
pub(crate) const LOW_SCORE: i32 = IDS as i32;
pub(crate) const HIGH_SCORE: i32 = LOW_SCORE + 1;
/// Allowed error in the sum of a distribution. Half-precision numbers are this inexact.
const SUM_TOLERANCE: f64 = 0.01;

/// The way in which an output shows the class. If there are several such outputs, the first way is preferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClassSource {
    Label,
    /// The position of the largest of the scores of all classes.
    Position,
    /// A boolean, or the only output if it is no float.
    Value,
    /// The side of 0.5 on which the probability of one class is.
    Side,
}

/// The output that shows the class. `declared` has the version's own names for its classes.
pub fn find<'a>(
    outputs: &BTreeMap<&'a str, MessageTensor<'_>>,
    declared: &[OutputClasses],
) -> Option<(ClassSource, &'a str)> {
    let source = |name: &str, tensor: &MessageTensor<'_>| {
        let data_type = tensor.data_type()?;
        let is_picked = for_output(declared, name).is_some_and(|it| it.pick.is_some());
        if row_width(tensor) > 1 {
            is_class_matrix(name, tensor, declared).then_some(ClassSource::Position)
        } else if is_label(name) {
            Some(ClassSource::Label)
        } else if data_type.is_float() {
            (is_picked || is_probability(name)).then_some(ClassSource::Side)
        } else {
            (data_type == DataType::Bool || outputs.len() == 1).then_some(ClassSource::Value)
        }
    };
    outputs.iter().filter_map(|(name, tensor)| Some((source(name, tensor)?, *name))).min()
}

/// The number of values along the last axis, unless that is the axis of the rows.
pub fn row_width(tensor: &MessageTensor<'_>) -> usize {
    if let [_, .., width] = tensor.shape { usize::try_from(*width).unwrap_or(0) } else { 1 }
}

/// The values of a float tensor; none for other types.
pub fn floats(tensor: &MessageTensor<'_>) -> Vec<f64> {
    let Some((data_type, raw)) = tensor.data_type().zip(tensor.raw.as_ref()) else { return Vec::new() };
    Elements::new(data_type, raw).iter().map_while(|element| float(data_type, element)).collect()
}

pub fn is_distribution(row: &[f64]) -> bool {
    row.iter().all(|value| *value >= 0.0) && (row.iter().sum::<f64>() - 1.0).abs() <= SUM_TOLERANCE
}

/// Whether the output has a score for each class.
pub fn is_class_matrix(name: &str, tensor: &MessageTensor<'_>, declared: &[OutputClasses]) -> bool {
    let is_named = !for_columns(declared, name).is_empty()
        || is_probability(name)
        || ["logits", "scores"].iter().any(|word| name.eq_ignore_ascii_case(word));
    let width = row_width(tensor);
    let is_float = tensor.data_type().is_some_and(DataType::is_float);
    is_float && width > 1 && (is_named || floats(tensor).chunks(width).all(is_distribution))
}

impl ClassSource {
    /// The class of each of the first `rows`; `None` for NaN. `names` are the classes of a matrix's columns, if known.
    pub fn read(self, tensor: &MessageTensor<'_>, names: &[String], rows: usize) -> Vec<Option<i32>> {
        let Some((data_type, raw)) = tensor.data_type().zip(tensor.raw.as_ref()) else { return Vec::new() };
        let elements = Elements::new(data_type, raw);
        let width = row_width(tensor).max(1);
        let value = |index| number(data_type, elements.get(index)?).filter(|value| value.is_finite());
        let class = |row: usize| match self {
            Self::Position => {
                let scores = (row * width..(row + 1) * width).map(value).collect::<Option<Vec<f64>>>()?;
                let column = first_greatest(&scores)?;
                Some(names.get(column).map_or_else(|| id(&column.to_string()), |name| id(name)))
            }
            Self::Side => Some((value(row)? >= 0.5).into()),
            _ if data_type == DataType::Bytes => Some(id(&String::from_utf8_lossy(elements.get(row)?))),
            _ => Some(id(&value(row)?.to_string())),
        };
        (0..rows.min(elements.len() / width)).map(class).collect()
    }
}

/// `None` if the row is empty or contains a value that cannot be compared.
pub fn first_greatest<T: PartialOrd>(row: &[T]) -> Option<usize> {
    let mut greatest = 0;
    for (index, value) in row.iter().enumerate() {
        if value.partial_cmp(&row[greatest])?.is_gt() {
            greatest = index;
        }
    }
    (!row.is_empty()).then_some(greatest)
}

fn id(class: &str) -> i32 {
    let hashed = || NUMBERED + Bucket::from_key(b"class", class.as_bytes()).get() % (IDS - NUMBERED);
    class.parse().ok().filter(|number| *number < NUMBERED).unwrap_or_else(hashed) as i32
}

/// Such as `class 1`. A stored text may have this, so a name is given only if the version declares it.
pub fn describe(class: i32, declared: &[OutputClasses]) -> String {
    match class {
        LOW_SCORE => return "a low score".to_owned(),
        HIGH_SCORE => return "a high score".to_owned(),
        _ if class < NUMBERED as i32 => return format!("class {class}"),
        _ => {}
    }
    let name = declared.iter().flat_map(|output| &output.classes).find(|name| id(name) == class);
    name.map_or_else(|| "one class".to_owned(), |name| format!("class '{}'", name.escape_debug()))
}
