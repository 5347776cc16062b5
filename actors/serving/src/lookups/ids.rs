//! Reads the ids that a request has in the key fields of a lookup.

use starling_domain::models::DataType;
use starling_engine::message_tensors;
use starling_proto::inference::ModelInferRequest;
use starling_tensors::EXACT_BELOW;
use starling_tensors::elements::{Elements, float, integer};

use super::EntityId;

/// Most rows of one request. It bounds the work that one request causes in a store.
const ROWS_MAX: usize = 10_000;
/// Below this magnitude, every integer has an exact FP32.
const EXACT_FP32_BELOW: f64 = 16_777_216.0;

/// Returns the id of each row. An error describes the caller's mistake, and contains no value.
pub(super) fn of(request: &ModelInferRequest, key_fields: &[String]) -> Result<Vec<EntityId>, String> {
    let mut ids: Vec<EntityId> = Vec::new();
    for (place, field) in key_fields.iter().enumerate() {
        let values = values(request, field)?;
        if place == 0 {
            ids.resize_with(values.len(), Vec::new);
        } else if values.len() != ids.len() {
            return Err(format!(
                "the fields '{}' and '{field}' differ in their number of rows",
                key_fields[0]
            ));
        }
        ids.iter_mut().zip(values).for_each(|(id, value)| id.push(value));
    }
    Ok(ids)
}

fn values(request: &ModelInferRequest, field: &str) -> Result<Vec<String>, String> {
    let mut places = (0..request.inputs.len()).filter(|place| request.inputs[*place].name == field);
    let place = places.next().ok_or_else(|| format!("the request needs the field '{field}'"))?;
    if places.next().is_some() {
        return Err(format!("the request has the field '{field}' twice"));
    }
    let wrong = || format!("the field '{field}' must have one string or one whole number in each row");
    let tensor = message_tensors::input(request, place);
    let rows = match tensor.shape {
        [] => 1,
        [rows] | [rows, 1] => *rows,
        _ => return Err(wrong()),
    };
    if rows > ROWS_MAX as i64 {
        return Err(format!("the request has {rows} rows, and may have at most {ROWS_MAX}"));
    }
    let (data_type, raw) = tensor.data_type().zip(tensor.raw.as_ref()).ok_or_else(wrong)?;
    let elements = Elements::of(data_type, raw);
    elements.iter().map(|element| text(data_type, element).ok_or_else(wrong)).collect()
}

/// NaN stands for a missing id, and becomes an empty one.
fn text(data_type: DataType, element: &[u8]) -> Option<String> {
    let exact_below = match data_type {
        DataType::Bytes => return str::from_utf8(element).ok().map(str::to_owned),
        DataType::Fp32 => EXACT_FP32_BELOW,
        DataType::Fp64 => EXACT_BELOW,
        _ => return integer(data_type, element).map(|number| number.to_string()),
    };
    match float(data_type, element)? {
        number if number.is_nan() => Some(String::new()),
        number => (number.fract() == 0.0 && number.abs() < exact_below).then(|| (number as i64).to_string()),
    }
}
