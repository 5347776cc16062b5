//! `starling model golden`: sends a request and prints it with the response, as a golden sample against which
//! later versions are checked.

use std::path::PathBuf;

use clap::Args;
use serde_json::{Value, json};
use starling_api::client::connection::{admin, inference};
use starling_engine::parameters::RANK;
use starling_proto::admin::RequestSchemaRequest;
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse, ModelMetadataRequest};
use starling_serving::mlserver;
use starling_tensors::missing::{ABSENT_PARAMETER, MISSING_PARAMETER};
use starling_tensors::nested_json;

use crate::arguments::request_file::RequestFile;
use crate::{CliError, output};

#[derive(Debug, Args)]
// `--version` names the model's version here.
#[command(
    disable_version_flag = true,
    after_help = "Example: starling model golden digits --input seven.json > golden/seven.json"
)]
pub struct GoldenArgs {
    /// Name of the model
    model: String,
    /// A JSON file in a format of `starling predict`, or - for standard input
    #[arg(short, long, value_name = "FILE")]
    input: PathBuf,
    /// Use this version, by label or number, instead of the traffic split
    #[arg(long, default_value = "", hide_default_value = true)]
    version: String,
    /// Relative tolerance for each expected number
    #[arg(long, default_value_t = 1e-5)]
    rtol: f64,
    /// Absolute tolerance, added to the relative one
    #[arg(long, default_value_t = 0.0)]
    atol: f64,
}

pub async fn run(server: &str, args: GoldenArgs) -> Result<(), CliError> {
    let file = RequestFile::read(&args.input)?;
    refuse_lookups(server, &args).await?;
    let mut client = inference(server).await?;
    let metadata =
        ModelMetadataRequest { name: args.model.clone(), version: mlserver::unambiguous(&args.version) };
    let metadata = client.model_metadata(metadata).await?.into_inner();
    let request = file.request(&args.model, &args.version, &metadata.inputs)?;
    // Turn off ranking, which returns only the best rows. Golden samples are checked against the unranked output.
    let mut unranked = request.clone();
    unranked.parameters.insert(RANK.to_owned(), ParameterChoice::BoolParam(false).into());
    mlserver::switch_off(&mut unranked);
    let response = client.model_infer(unranked).await?.into_inner();
    let sample = sample(&request, &response, args.rtol, args.atol).map_err(CliError::No)?;
    output::print_line(&format!("{sample:#}"))
}

/// Refuses a model that reads inputs from a feature store. Golden samples are checked without such lookups, so the
/// sample would fail for every version.
async fn refuse_lookups(server: &str, args: &GoldenArgs) -> Result<(), CliError> {
    let request = RequestSchemaRequest { model: args.model.clone(), version: args.version.clone() };
    // An older node has no schema, and no lookups either.
    let Ok(schema) = admin(server).await?.request_schema(request).await else { return Ok(()) };
    match schema.into_inner().fields.into_iter().find(|field| field.used && !field.lookup.is_empty()) {
        None => Ok(()),
        Some(field) => Err(CliError::No(format!(
            "model '{}' gets inputs from {} '{}', but a sample needs all inputs; push the file under another model name, and make the sample there",
            args.model,
            if field.output.is_some() { "model" } else { "lookup" },
            field.lookup
        ))),
    }
}

fn sample(
    request: &ModelInferRequest,
    response: &ModelInferResponse,
    rtol: f64,
    atol: f64,
) -> Result<Value, String> {
    let mut inputs = Vec::with_capacity(request.inputs.len());
    for (input, raw) in request.inputs.iter().zip(&request.raw_input_contents) {
        let mut written = tensor(&input.name, &input.datatype, &input.shape, raw)?;
        // These parameters list the positions at which the input has no value.
        for name in [MISSING_PARAMETER, ABSENT_PARAMETER] {
            if let Some(positions) = input.parameters.get(name).and_then(|listed| listed.as_text()) {
                written["parameters"][name] = json!(positions);
            }
        }
        inputs.push(written);
    }
    let mut outputs = Vec::with_capacity(response.outputs.len());
    for (output, raw) in response.outputs.iter().zip(&response.raw_output_contents) {
        outputs.push(tensor(&output.name, &output.datatype, &output.shape, raw)?);
    }
    Ok(
        json!({ "request": { "inputs": inputs }, "response": { "outputs": outputs }, "rtol": rtol, "atol": atol }),
    )
}

fn tensor(name: &str, datatype: &str, shape: &[i64], raw: &[u8]) -> Result<Value, String> {
    let data = nested_json::to_json_with_names(raw, datatype, shape)
        .map_err(|reason| format!("tensor '{name}': {reason}"))?;
    if datatype == "BYTES" && starling_tensors::media::binary_elements(raw) > 0 {
        return Err(format!("tensor '{name}' holds bytes that are not UTF-8, which JSON cannot represent"));
    }
    Ok(json!({ "name": name, "datatype": datatype, "shape": shape, "data": data }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tensor_is_written_with_its_shape_and_type() {
        let raw: Vec<u8> = [1_f32, 2.5].iter().flat_map(|value| value.to_le_bytes()).collect();
        let written = tensor("y", "FP32", &[1, 2], &raw).unwrap();
        assert_eq!(
            written,
            json!({ "name": "y", "datatype": "FP32", "shape": [1, 2], "data": [[1.0, 2.5]] })
        );
    }

    #[test]
    fn an_infinity_is_written_as_samples_are_read() {
        let raw: Vec<u8> =
            [f32::NEG_INFINITY, f32::NAN].iter().flat_map(|value| value.to_le_bytes()).collect();
        assert_eq!(tensor("y", "FP32", &[2], &raw).unwrap()["data"], json!(["-Infinity", "NaN"]));
    }

    #[test]
    fn bytes_that_json_cannot_represent_are_refused() {
        let refused = tensor("label", "BYTES", &[1], b"\x01\0\0\0\xff").unwrap_err();
        assert_eq!(refused, "tensor 'label' holds bytes that are not UTF-8, which JSON cannot represent");
    }
}
