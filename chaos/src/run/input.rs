//! Makes the request for the user's own model. `starling model golden` has already read the user's file in
//! whichever format it has, and prints each input with its type and shape.

use anyhow::{Context, Result, bail};
use serde::Deserialize;
use serde_json::Value;
use starling_proto::inference::ModelInferRequest;
use starling_proto::inference::model_infer_request::InferInputTensor;

#[derive(Deserialize)]
struct Input {
    name: String,
    datatype: String,
    shape: Vec<i64>,
    data: Value,
}

pub(super) fn request_from_sample(sample: &str) -> Result<ModelInferRequest> {
    let mut sample: Value =
        serde_json::from_str(sample).context("`starling model golden` did not print JSON")?;
    let inputs = sample.pointer_mut("/request/inputs").map(Value::take).unwrap_or_default();
    let mut request = ModelInferRequest::default();
    for Input { name, datatype, shape, data } in serde_json::from_value::<Vec<Input>>(inputs)? {
        let mut bytes = Vec::new();
        encode(&data, &datatype, &mut bytes).with_context(|| format!("--input: input '{name}'"))?;
        request.inputs.push(InferInputTensor { name, datatype, shape, ..InferInputTensor::default() });
        request.raw_input_contents.push(bytes.into());
    }
    Ok(request)
}

/// Appends the elements in the format of `raw_input_contents`.
fn encode(data: &Value, datatype: &str, bytes: &mut Vec<u8>) -> Result<()> {
    if let Value::Array(items) = data {
        return items.iter().try_for_each(|item| encode(item, datatype, bytes));
    }
    let invalid = || format!("{data} is not of type {datatype}");
    // NaN and the infinities are written as strings.
    let float = || data.as_f64().or_else(|| data.as_str()?.parse().ok()).with_context(invalid);
    let integer_bits = datatype.trim_start_matches('U').strip_prefix("INT").map(str::parse::<usize>);
    match (datatype, integer_bits) {
        (_, Some(Ok(bits @ (8 | 16 | 32 | 64)))) => {
            let number = data.as_number().and_then(serde_json::Number::as_i128).with_context(invalid)?;
            bytes.extend(&number.to_le_bytes()[..bits / 8]);
        }
        ("FP32", _) => bytes.extend((float()? as f32).to_le_bytes()),
        ("FP64", _) => bytes.extend(float()?.to_le_bytes()),
        ("BOOL", _) => bytes.push(data.as_bool().with_context(invalid)?.into()),
        ("BYTES", _) => {
            let text = data.as_str().with_context(invalid)?;
            bytes.extend(u32::try_from(text.len())?.to_le_bytes());
            bytes.extend(text.as_bytes());
        }
        _ => bail!("the harness cannot send inputs of type {datatype}"),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn raw(datatype: &str, data: &Value) -> Result<Vec<u8>> {
        let input = json!({ "name": "x", "datatype": datatype, "shape": [1, 2], "data": data });
        let request = request_from_sample(&json!({ "request": { "inputs": [input] } }).to_string())?;
        Ok(request.raw_input_contents[0].to_vec())
    }

    #[test]
    fn inputs_become_raw_bytes_or_are_refused_by_type() {
        assert_eq!(raw("INT16", &json!([[1, -1]])).unwrap(), [1, 0, 255, 255]);
        assert_eq!(raw("FP32", &json!([[1, "-Infinity"]])).unwrap(), [0, 0, 128, 63, 0, 0, 128, 255]);
        assert_eq!(raw("BYTES", &json!([["a", ""]])).unwrap(), [1, 0, 0, 0, b'a', 0, 0, 0, 0]);
        assert!(format!("{:#}", raw("FP16", &json!([[1, 2]])).unwrap_err()).contains("type FP16"));
    }
}
