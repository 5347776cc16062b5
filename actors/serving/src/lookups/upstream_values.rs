//! Reads the bound outputs of an upstream response as the values of a lookup, and checks that an output fits its input.

use serde_json::Value;
use starling_domain::Version;
use starling_domain::models::{DataType, OutputClasses};
use starling_engine::message_tensors::{MessageTensor, outputs};
use starling_engine::outputs::output_classes::for_columns;
use starling_engine::outputs::output_ref::{OutputRef, listed};
use starling_proto::inference::ModelInferResponse;
use starling_tensors::elements::{self, Elements};
use starling_tensors::{Scalar, element_count};

use super::{StoredRow, StoredValue};

/// Returns `rows` rows with the values of the `bound` outputs.
pub(crate) fn read_outputs(
    bound: &[String],
    response: &ModelInferResponse,
    version: &Version,
    classes: &[OutputClasses],
    rows: usize,
) -> Vec<StoredRow> {
    let tensors = outputs(response);
    let column = |written: &String| {
        let reference = OutputRef::parse(written, |name| tensors.contains_key(name));
        let element = reference.column(for_columns(classes, reference.output)).ok()?;
        texts(tensors.get(reference.output)?, version.signature.batchable, element)
            .filter(|texts| texts.len() == rows || texts.len() == 1)
    };
    let mut columns = Vec::from_iter(bound.iter().map(column));
    let is_broadcast = columns.iter().flatten().all(|texts| texts.len() == 1);
    let mut row = |row: usize| {
        let value = |column: &mut Option<Vec<Option<Vec<u8>>>>| {
            let text = match column.as_deref_mut()? {
                [only] => only.clone(),
                all => all[row].take(),
            };
            Some(StoredValue { text: text?, updated: None })
        };
        StoredRow::Found(columns.iter_mut().map(value).collect())
    };
    if is_broadcast { vec![row(0); rows] } else { (0..rows).map(row).collect() }
}

/// The text of each row of an output, or of one element of each row. It is `None` if a value is missing or not finite.
fn texts(tensor: &MessageTensor<'_>, has_rows: bool, element: Option<usize>) -> Option<Vec<Option<Vec<u8>>>> {
    let data_type = tensor.data_type()?;
    let all = Elements::new(data_type, tensor.raw.as_ref()?);
    let rows = if has_rows { usize::try_from(*tensor.shape.first()?).ok()? } else { 1 };
    let width = all.len().checked_div(rows).filter(|width| element.unwrap_or(0) < *width)?;
    let text = |index: usize| match elements::read(data_type, all.get(index)?) {
        // Every FP32 is an exact FP64, whose shortest text gives the same number back.
        Scalar::Float(number) => number.is_finite().then(|| number.to_string()),
        Scalar::Integer(number) => Some(number.to_string()),
        Scalar::Bool(flag) => Some(u8::from(flag).to_string()),
        Scalar::Bytes(bytes) => str::from_utf8(bytes).ok().map(str::to_owned),
        _ => None,
    };
    let row = |row: usize| {
        let text = match element {
            None if width > 1 => {
                let list: Option<Value> = (row * width..(row + 1) * width).map(text).collect();
                list?.to_string()
            }
            _ => text(row * width + element.unwrap_or(0))?,
        };
        Some(text.into_bytes())
    };
    Some((0..rows).map(row).collect())
}

/// Says why a version cannot provide the output `written` to an input of this type and shape. `classes` is `None` if
/// they are not known.
pub fn misfit(
    written: &str,
    version: &Version,
    classes: Option<&[OutputClasses]>,
    input: Option<(DataType, &[i64])>,
) -> Option<String> {
    let label = &version.label;
    let all = &version.signature.outputs;
    let reference = OutputRef::parse(written, |name| all.iter().any(|output| output.name == name));
    let Some(output) = all.iter().find(|output| output.name == reference.output) else {
        let names = listed(&Vec::from_iter(all.iter().map(|output| output.name.clone())));
        return Some(format!("{label} has no output '{}'; it has {names}", reference.output));
    };
    let row_width =
        |shape: &[i64]| element_count(&shape[usize::from(matches!(shape.first(), Some(-1 | 1)))..]);
    let mut width = row_width(&output.shape);
    match reference.column(for_columns(classes.unwrap_or_default(), reference.output)) {
        Err(error) if classes.is_some() => return Some(format!("in {label}, {error}")),
        Ok(Some(column)) if width.is_some_and(|width| column >= width) => {
            return Some(format!("in {label}, '{}' has no column {}", output.name, column + 1));
        }
        Ok(None) => {}
        Ok(Some(_)) | Err(_) => width = Some(1),
    }

    let (data_type, shape) = input?;
    if let Some((width, wanted)) = width.zip(row_width(shape)).filter(|(width, wanted)| width != wanted) {
        return Some(format!(
            "'{written}' has {width} values for each row in {label}, and the input takes {wanted}"
        ));
    }
    let fits = match output.data_type {
        DataType::Bytes => data_type == DataType::Bytes,
        own => data_type.is_float() || !own.is_float(),
    };
    (!fits).then(|| {
        format!(
            "'{written}' is {} in {label}, and the input is {}",
            output.data_type.name(),
            data_type.name()
        )
    })
}
