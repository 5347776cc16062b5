//! The test images of tests/models/digits, as requests.

use std::path::Path;

use anyhow::{Context, Result, bail};
use bytes::{BufMut, Bytes, BytesMut};
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::model_infer_request::InferInputTensor;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse};

/// Name of the model in every scenario.
pub const MODEL: &str = "digits";

const PIXELS: usize = 64;
const RECORD_BYTES: usize = PIXELS + 1;

/// An image with its label.
#[derive(Debug, Clone)]
pub struct Digit {
    /// Little-endian FP32 `[1,64]`.
    pixels: Bytes,
    /// Digit on the image, 0 to 9.
    pub label: u8,
}

impl Digit {
    /// An image with black pixels only.
    pub fn black() -> Self {
        Self { pixels: Bytes::from_static(&[0; PIXELS * 4]), label: 0 }
    }

    /// Request for a prediction. It names no version, so the model's route chooses one.
    pub fn request(&self) -> ModelInferRequest {
        let input = InferInputTensor {
            name: "pixels".to_owned(),
            datatype: "FP32".to_owned(),
            shape: vec![1, PIXELS as i64],
            ..InferInputTensor::default()
        };
        ModelInferRequest {
            model_name: MODEL.to_owned(),
            inputs: vec![input],
            raw_input_contents: vec![self.pixels.clone()],
            ..ModelInferRequest::default()
        }
    }
}

/// Reads held_back.bin, which holds records of 64 pixels (0 to 16) and a label.
pub fn read(folder: &Path) -> Result<Vec<Digit>> {
    let path = folder.join("held_back.bin");
    let bytes = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
    if bytes.is_empty() || bytes.len() % RECORD_BYTES != 0 {
        bail!(
            "{} has {} bytes, which is not a multiple of {RECORD_BYTES}-byte records",
            path.display(),
            bytes.len()
        );
    }
    let digits = bytes.as_chunks::<RECORD_BYTES>().0.iter().map(|record| {
        let mut pixels = BytesMut::with_capacity(PIXELS * 4);
        for pixel in &record[..PIXELS] {
            pixels.put_f32_le(f32::from(*pixel));
        }
        Digit { pixels: pixels.freeze(), label: record[PIXELS] }
    });
    Ok(digits.collect())
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DigitPrediction {
    /// Label that the model chose.
    pub label: i64,
    /// Version that ran.
    pub version: String,
    /// Revision of the route that chose the version.
    pub epoch: u64,
    /// Node that ran the version.
    pub node: String,
    /// Prediction id, which feedback refers to.
    pub decision: String,
    /// Rollout that the request was part of; empty if there was none.
    pub rollout: String,
    /// Whether the routing node had lost contact to the cluster.
    pub is_partitioned: bool,
}

impl DigitPrediction {
    /// Reads a response. An error names the missing field.
    pub fn read(response: &ModelInferResponse) -> Result<Self> {
        let position = response
            .outputs
            .iter()
            .position(|output| output.name == "output_label")
            .context("the response has no output_label")?;
        let label = match response.raw_output_contents.get(position) {
            Some(raw) => {
                i64::from_le_bytes(raw.as_ref().try_into().context("output_label is not one INT64")?)
            }
            None => *response.outputs[position]
                .contents
                .as_ref()
                .and_then(|contents| contents.int64_contents.first())
                .context("output_label is empty")?,
        };
        Ok(Self {
            label,
            version: parameter(response, "starling_version")?,
            epoch: parameter(response, "starling_epoch")?
                .parse()
                .context("starling_epoch is not a number")?,
            node: parameter(response, "starling_node")?,
            decision: parameter(response, "starling_decision")?,
            rollout: parameter(response, "starling_rollout").unwrap_or_default(),
            is_partitioned: parameter(response, "starling_cut_off").is_ok_and(|value| value == "true"),
        })
    }
}

fn parameter(response: &ModelInferResponse, name: &str) -> Result<String> {
    let choice = response.parameters.get(name).and_then(|parameter| parameter.parameter_choice.as_ref());
    match choice.with_context(|| format!("the response has no parameter {name}"))? {
        ParameterChoice::StringParam(text) => Ok(text.clone()),
        ParameterChoice::Int64Param(number) => Ok(number.to_string()),
        ParameterChoice::Uint64Param(number) => Ok(number.to_string()),
        ParameterChoice::BoolParam(flag) => Ok(flag.to_string()),
        ParameterChoice::DoubleParam(number) => Ok(number.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_held_back_images_are_450_digits_of_64_floats() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/models/digits");
        let digits = read(&folder).unwrap();
        assert_eq!(digits.len(), 450);
        assert!(digits.iter().all(|digit| digit.label < 10));
        assert_eq!(digits[0].request().raw_input_contents[0].len(), 256);
    }
}
