//! Makes a tensor of a field that no version takes: a pass-through field or a lookup key. The values give its type.

use starling_domain::models::DataType;
use starling_engine::tensor::input_rules::missing_parameter;
use starling_proto::inference::model_infer_request::InferInputTensor;
use starling_tensors::json_column::{push_bytes, string};
use starling_tensors::json_text::{Json, JsonKind};
use starling_tensors::tensor_json::EXACT_BELOW;

/// Checks the value of one row.
pub(super) fn check(value: Json<'_>, is_lookup_key: bool) -> Result<(), String> {
    match value.kind() {
        JsonKind::String => Ok(string(value).map(drop)?),
        JsonKind::Number if is_lookup_key && !is_integer(value) => {
            Err("expected a string or a whole number, got a number with a point or an exponent".to_owned())
        }
        JsonKind::Number => Ok(()),
        other if is_lookup_key => {
            Err(format!("expected a string or a whole number, got {}", other.in_words()))
        }
        JsonKind::Boolean | JsonKind::Null => Ok(()),
        other => Err(format!("expected a string, a number, a boolean or null, got {}", other.in_words())),
    }
}

fn is_integer(value: Json<'_>) -> bool {
    value.text().bytes().all(|byte| byte.is_ascii_digit() || byte == b'-')
}

/// Returns `None` if every value is null. A null does not affect the type. Values that no single type can hold
/// exactly become strings.
pub(super) fn tensor(name: &str, values: &[Json<'_>]) -> Result<Option<(InferInputTensor, Vec<u8>)>, String> {
    let is_null = |position: &usize| values[*position].kind() == JsonKind::Null;
    let nulls: Vec<usize> = (0..values.len()).filter(is_null).collect();
    if nulls.len() == values.len() {
        return Ok(None);
    }
    let integer = |value: Json<'_>| Some(value.text().parse::<i64>().ok()?.to_le_bytes());
    let boolean = |value: Json<'_>| Some([u8::from(value.text().parse::<bool>().ok()?)]);
    let float = |value: Json<'_>| {
        let number = value.text().parse::<f64>().ok()?;
        (!is_integer(value) || number.abs() < EXACT_BELOW).then(|| number.to_le_bytes())
    };
    let typed = converted(values, DataType::Int64, integer)
        .or_else(|| converted(values, DataType::Bool, boolean))
        .or_else(|| converted(values, DataType::Fp64, float));
    let (data_type, raw) = match typed {
        Some(typed) => typed,
        None => (DataType::Bytes, texts(values)?),
    };
    let tensor = InferInputTensor {
        name: name.to_owned(),
        datatype: data_type.name().to_owned(),
        shape: vec![values.len() as i64],
        parameters: (!nulls.is_empty()).then(|| missing_parameter(&nulls)).into_iter().collect(),
        contents: None,
    };
    Ok(Some((tensor, raw)))
}

fn converted<const BYTES: usize>(
    values: &[Json<'_>],
    data_type: DataType,
    convert: impl Fn(Json<'_>) -> Option<[u8; BYTES]>,
) -> Option<(DataType, Vec<u8>)> {
    let element =
        |value: &Json<'_>| if value.kind() == JsonKind::Null { Some([0; BYTES]) } else { convert(*value) };
    let elements = values.iter().map(element).collect::<Option<Vec<_>>>()?;
    Some((data_type, elements.into_flattened()))
}

fn texts(values: &[Json<'_>]) -> Result<Vec<u8>, String> {
    let mut raw = Vec::new();
    for value in values {
        match value.kind() {
            JsonKind::String => push_bytes(&mut raw, string(*value)?.as_bytes())?,
            JsonKind::Null => push_bytes(&mut raw, &[])?,
            _ => push_bytes(&mut raw, value.text().as_bytes())?,
        }
    }
    Ok(raw)
}
