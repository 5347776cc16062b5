//! Reads a golden sample from JSON.

use std::path::Path;

use bytes::{BufMut, Bytes, BytesMut};
use half::{bf16, f16};
use serde::Deserialize;
use serde_json::Value;
use starling_domain::models::DataType;
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::model_infer_request::InferInputTensor;
use starling_proto::inference::{InferParameter, ModelInferRequest};
use starling_tensors::data_type::from_name;
use starling_tensors::missing::MISSING_PARAMETER;
use starling_tensors::python_json;

use super::GoldenError;
use crate::text_file;

/// Largest file of a sample, because the whole file is read into memory.
const SAMPLE_BYTES_MAX: u64 = 16 << 20;
const RTOL_DEFAULT: f64 = 1e-5;

/// A request with its expected answer.
#[derive(Debug)]
pub struct GoldenSample {
    pub name: String,
    pub request: ModelInferRequest,
    pub expected: Vec<ExpectedOutput>,
    /// Allowed difference, as a part of the expected number.
    pub rtol: f64,
    /// Allowed difference in addition to `rtol`, as an absolute number.
    pub atol: f64,
}

#[derive(Debug)]
pub struct ExpectedOutput {
    pub name: String,
    pub data_type: DataType,
    pub shape: Vec<i64>,
    pub raw: Bytes,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    request: RequestDocument,
    response: ResponseDocument,
    rtol: Option<f64>,
    atol: Option<f64>,
}

#[derive(Deserialize)]
struct RequestDocument {
    inputs: Vec<TensorDocument>,
}

#[derive(Deserialize)]
struct ResponseDocument {
    outputs: Vec<TensorDocument>,
}

#[derive(Deserialize)]
struct TensorDocument {
    name: String,
    datatype: String,
    shape: Vec<i64>,
    data: Value,
    #[serde(default)]
    parameters: Value,
}

impl GoldenSample {
    pub(super) fn read(file: &Path) -> Result<Self, GoldenError> {
        let name = file.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        let refuse = |reason: String| GoldenError {
            sample: name.clone(),
            reason: format!("cannot be read: {reason}"),
        };
        let text = text_file::read_file(file, SAMPLE_BYTES_MAX).map_err(|error| refuse(error.to_string()))?;
        Self::parse(name.clone(), text.as_bytes()).map_err(refuse)
    }

    pub(super) fn parse(name: String, text: &[u8]) -> Result<Self, String> {
        let document: Document = python_json::from_slice(text).map_err(|error| error.to_string())?;
        let tolerance = |given: Option<f64>, default, key| match given.unwrap_or(default) {
            number if number.is_finite() && number >= 0.0 => Ok(number),
            number => Err(format!("{key} is {number}; it must be 0 or more")),
        };
        let (rtol, atol) =
            (tolerance(document.rtol, RTOL_DEFAULT, "rtol")?, tolerance(document.atol, 0.0, "atol")?);
        if document.response.outputs.is_empty() {
            return Err("its response has no outputs, so it would prove nothing".to_owned());
        }
        let mut request = ModelInferRequest { id: name.clone(), ..ModelInferRequest::default() };
        for input in document.request.inputs {
            let (_, raw) = input.encode()?;
            request.raw_input_contents.push(raw);
            let missing = input.parameters.get(MISSING_PARAMETER).and_then(Value::as_str).map(|positions| {
                let parameter_choice = Some(ParameterChoice::StringParam(positions.to_owned()));
                (MISSING_PARAMETER.to_owned(), InferParameter { parameter_choice })
            });
            request.inputs.push(InferInputTensor {
                parameters: missing.into_iter().collect(),
                name: input.name,
                datatype: input.datatype,
                shape: input.shape,
                ..InferInputTensor::default()
            });
        }
        let mut expected = Vec::with_capacity(document.response.outputs.len());
        for output in document.response.outputs {
            let (data_type, raw) = output.encode()?;
            expected.push(ExpectedOutput { name: output.name, data_type, shape: output.shape, raw });
        }
        Ok(Self { name, request, expected, rtol, atol })
    }
}

impl TensorDocument {
    fn encode(&self) -> Result<(DataType, Bytes), String> {
        let wrong = |reason: String| format!("tensor '{}': {reason}", self.name);
        let data_type = from_name(&self.datatype)
            .ok_or_else(|| wrong(format!("datatype '{}' is not known", self.datatype)))?;
        let mut raw = BytesMut::new();
        let mut count = 0_i64;
        encode_nested(&self.data, data_type, &mut raw, &mut count).map_err(wrong)?;
        let wanted = self.shape.iter().try_fold(1_i64, |product, length| product.checked_mul(*length));
        if wanted != Some(count) || self.shape.iter().any(|length| *length < 0) {
            return Err(wrong(format!("shape {:?} does not hold the {count} elements of data", self.shape)));
        }
        Ok((data_type, raw.freeze()))
    }
}

fn encode_nested(
    value: &Value,
    data_type: DataType,
    raw: &mut BytesMut,
    count: &mut i64,
) -> Result<(), String> {
    let Value::Array(values) = value else {
        *count += 1;
        return encode(value, data_type, raw).ok_or_else(|| {
            let shown = python_json::marked_value(value)
                .map_or_else(|| value.to_string(), |number| number.to_string());
            format!("{shown} is no {}", data_type.name())
        });
    };
    values.iter().try_for_each(|value| encode_nested(value, data_type, raw, count))
}

/// Appends one element. Returns `None` if the value does not fit the type.
fn encode(value: &Value, data_type: DataType, raw: &mut BytesMut) -> Option<()> {
    match data_type {
        DataType::Bool => raw.put_u8(value.as_bool()?.into()),
        DataType::Uint8 => raw.put_u8(value.as_u64()?.try_into().ok()?),
        DataType::Uint16 => raw.put_u16_le(value.as_u64()?.try_into().ok()?),
        DataType::Uint32 => raw.put_u32_le(value.as_u64()?.try_into().ok()?),
        DataType::Uint64 => raw.put_u64_le(value.as_u64()?),
        DataType::Int8 => raw.put_i8(value.as_i64()?.try_into().ok()?),
        DataType::Int16 => raw.put_i16_le(value.as_i64()?.try_into().ok()?),
        DataType::Int32 => raw.put_i32_le(value.as_i64()?.try_into().ok()?),
        DataType::Int64 => raw.put_i64_le(value.as_i64()?),
        DataType::Fp16 => raw.put_slice(&f16::from_f64(float(value)?).to_le_bytes()),
        DataType::Bf16 => raw.put_slice(&bf16::from_f64(float(value)?).to_le_bytes()),
        DataType::Fp32 => raw.put_f32_le(float(value)? as f32),
        DataType::Fp64 => raw.put_f64_le(float(value)?),
        DataType::Bytes => {
            let text = value.as_str()?;
            raw.put_u32_le(text.len().try_into().ok()?);
            raw.put_slice(text.as_bytes());
        }
    }
    Some(())
}

/// Reads a floating-point number. JSON has no NaN or infinity: NaN may be null, and both may be written by
/// name, with quotes or without.
fn float(value: &Value) -> Option<f64> {
    match value {
        Value::Null => Some(f64::NAN),
        Value::String(name) => python_json::named(name),
        Value::Object(_) => python_json::marked_value(value),
        number => number.as_f64(),
    }
}
