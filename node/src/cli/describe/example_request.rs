//! Makes an example request for a model: one row for each input, as JSON of the protocol.

use serde_json::{Value, json};
use starling_node::input_tensors;
use starling_proto::admin::model_sample_response::Input;
use starling_proto::admin::{ModelSampleRequest, Tensor, Version};

use super::super::connection::admin;
use super::super::{CliError, output};

/// Longest request that is shown within a command, in bytes.
pub const SHORT_BYTES_MAX: usize = 600;

/// Returns the sample that was pushed with the version. Values are made up if there is none.
pub async fn of_version(server: &str, version: &Version) -> Result<Value, CliError> {
    let request = ModelSampleRequest { model: version.model.clone(), ordinal: version.ordinal };
    let sample = match admin(server).await?.model_sample(request).await {
        Ok(sample) => from_sample(&sample.get_ref().inputs),
        Err(status) => Err(status.message().to_owned()),
    };
    let sample = sample.unwrap_or_else(|reason| {
        output::remark(&format!("the example has made-up values, because no sample could be read: {reason}"));
        None
    });
    Ok(sample.unwrap_or_else(|| example_request(&version.inputs)))
}

fn from_sample(inputs: &[Input]) -> Result<Option<Value>, String> {
    let input = |Input { name, datatype, shape, contents }: &Input| {
        let data = input_tensors::to_json_with_names(contents, datatype, &[shape.iter().product()])?;
        Ok(json!({ "name": name, "datatype": datatype, "shape": shape, "data": data }))
    };
    let inputs = inputs.iter().map(input).collect::<Result<Vec<Value>, String>>()?;
    Ok((!inputs.is_empty()).then(|| json!({ "inputs": inputs })))
}

/// Numbers are 1, which also works as a length, a speed or a mask. Axes of any length get length 1.
pub fn example_request(inputs: &[Tensor]) -> Value {
    json!({ "inputs": inputs.iter().map(example_input).collect::<Vec<_>>() })
}

fn example_input(input: &Tensor) -> Value {
    let shape: Vec<i64> = input.shape.iter().map(|length| (*length).max(1)).collect();
    let count = shape.iter().map(|length| usize::try_from(*length).unwrap_or(1)).product();
    let value = match input.datatype.as_str() {
        "BYTES" => json!("text"),
        "BOOL" => json!(false),
        "FP16" | "BF16" | "FP32" | "FP64" => json!(1.0),
        _ => json!(1),
    };
    json!({ "name": input.name, "datatype": input.datatype, "shape": shape, "data": vec![value; count] })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_row_of_each_input_with_values_of_its_type() {
        let tensor = |name: &str, datatype: &str, shape: &[i64]| Tensor {
            name: name.into(),
            datatype: datatype.into(),
            shape: shape.to_vec(),
        };
        let inputs =
            [tensor("age", "INT64", &[-1, 2]), tensor("plan", "BYTES", &[-1]), tensor("x", "FP32", &[])];
        assert_eq!(
            example_request(&inputs),
            json!({ "inputs": [
                { "name": "age", "datatype": "INT64", "shape": [1, 2], "data": [1, 1] },
                { "name": "plan", "datatype": "BYTES", "shape": [1], "data": ["text"] },
                { "name": "x", "datatype": "FP32", "shape": [], "data": [1.0] },
            ]})
        );
    }
}
