//! Rewrites a value of a Kafka message that would be valid in a batch job's input table, but is not valid in a request.
//! `docs/reference/values.md` lists the differences.

use starling_domain::models::DataType;
use starling_tensors::json_column::base64_bytes;
use starling_tensors::json_text::{Json, JsonKind};
use starling_tensors::missing::is_missing_marker;
use starling_tensors::table_cells::{is_missing_number, row_axes, row_shape, written_list};

const DEPTH_MAX: usize = 16;

/// The JSON that a request would have for this value of an input. It may still not fit.
pub(super) fn rewritten(value: Json<'_>, data_type: DataType, shape: &[i64]) -> Option<String> {
    let mut flat = FlatValue { data_type, elements: Vec::new(), nesting: Vec::new(), element_depth: None };
    let takes_several = data_type != DataType::Bytes && row_axes(shape).iter().any(|length| *length != 1);
    match value.as_str() {
        Some(text) if takes_several => flat.add_numbers(written_list(&text)?.into_iter(), 0)?,
        _ => flat.add(value, 0)?,
    }
    let mut text = String::new();
    nest(&flat.elements, &row_shape(shape, flat.elements.len(), &flat.nesting)?, &mut text);
    Some(text)
}

/// The elements of a value as JSON, and the lengths of its lists, the outermost first.
struct FlatValue {
    data_type: DataType,
    elements: Vec<String>,
    nesting: Vec<usize>,
    /// The number of lists around the first element. All elements must have the same.
    element_depth: Option<usize>,
}

impl FlatValue {
    /// `None` if the value is nested unevenly.
    fn add(&mut self, value: Json<'_>, depth: usize) -> Option<()> {
        match value.kind() {
            JsonKind::List => {
                self.add_length(value.elements().count(), depth)?;
                value.elements().try_for_each(|element| self.add(element, depth + 1))
            }
            // For a numeric input, each byte of `{"b64": …}` is one number.
            JsonKind::Object if self.data_type != DataType::Bytes => {
                self.add_numbers(base64_bytes(value).ok()??.into_iter().map(f64::from), depth)
            }
            _ => self.add_element(element(value, self.data_type), depth),
        }
    }

    fn add_numbers(
        &mut self,
        mut numbers: impl ExactSizeIterator<Item = impl std::fmt::Display>,
        depth: usize,
    ) -> Option<()> {
        self.add_length(numbers.len(), depth)?;
        numbers.try_for_each(|number| self.add_element(format!("\"{number}\""), depth + 1))
    }

    fn add_length(&mut self, length: usize, depth: usize) -> Option<()> {
        if self.nesting.len() == depth {
            self.nesting.push(length);
        }
        (depth < DEPTH_MAX && self.nesting[depth] == length).then_some(())
    }

    fn add_element(&mut self, element: String, depth: usize) -> Option<()> {
        self.elements.push(element);
        (*self.element_depth.get_or_insert(depth) == depth).then_some(())
    }
}

/// Returns one element as JSON. Infinities and numbers for a string input are quoted, and missing values are null.
fn element(value: Json<'_>, data_type: DataType) -> String {
    let json = value.text();
    let string = value.as_str();
    if data_type == DataType::Bytes {
        let is_number = value.kind() == JsonKind::Number && json != "NaN";
        return if is_number { format!("\"{json}\"") } else { json.to_owned() };
    }
    let text = string.as_deref().unwrap_or(json).trim();
    match text.parse::<f64>() {
        Ok(number) if number.is_infinite() => format!("\"{number}\""),
        _ if is_missing_marker(text) || is_missing_number(text) => "null".to_owned(),
        _ => json.to_owned(),
    }
}

/// Writes the elements as nested JSON lists of these lengths: four elements and `[2, 2]` give `[[a,b],[c,d]]`.
fn nest(elements: &[String], lengths: &[i64], text: &mut String) {
    let Some((length, inner)) = lengths.split_first() else {
        return text.extend(elements.iter().map(String::as_str));
    };
    let stride = elements.len().checked_div(*length as usize).unwrap_or_default();
    text.push('[');
    for at in 0..*length as usize {
        text.extend((at > 0).then_some(','));
        nest(&elements[at * stride..][..stride], inner, text);
    }
    text.push(']');
}
