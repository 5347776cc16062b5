//! Lets a model that takes a table accept what a table can hold and a tensor cannot: missing values in every type,
//! columns as `[n, 1]`, other number types, and parameters. The signature stays as it is.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};
use serde::Deserialize;
use serde_json::{Map, Value};
use starling_domain::Signature;
use starling_domain::models::{DataType, TensorSpec};
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::model_infer_request::InferInputTensor;
use starling_proto::inference::{InferParameter, ModelInferRequest};
use starling_tensors::bytes_elements;
use starling_tensors::data_type::{element_bytes, from_name};
use starling_tensors::missing::{MISSING_PARAMETER, MISSING_TEXT, NULL_PARAMETER};

use super::check::{CheckedInput, CheckedRequest, InputData, check};
use crate::{InferError, message_tensors, named_columns};

/// The default accepts only what the signature says.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct InputRules {
    /// Whether a JSON null may stand for NaN or an empty string.
    pub accepts_null: bool,
    pub is_table: bool,
    /// Names of the request parameters that the model gets.
    pub parameters: Vec<String>,
}

impl InputRules {
    /// Checks a request like [`check`], after converting what these rules allow.
    pub fn check(
        &self,
        model: &str,
        signature: &Signature,
        mut request: ModelInferRequest,
    ) -> Result<CheckedRequest, InferError> {
        named_columns::to_form_of(&mut request, signature)?;
        if !self.accepts_null {
            return check(model, signature, request);
        }
        let parameters = self.parameters_of(&request);
        let is_raw = request.inputs.iter().all(|input| input.contents.is_none());
        let floats = self.convert(model, signature, &mut request)?;
        let mut checked = if floats.is_empty() {
            check(model, signature, request)?
        } else {
            let mut widened = signature.clone();
            floats.iter().for_each(|place| widened.inputs[*place].data_type = DataType::Fp64);
            check(model, &widened, request)?
        };
        for place in floats {
            if let InputData::Raw(raw) = &checked.inputs[place].data {
                checked.inputs[place].data = InputData::Floats(raw.clone());
            }
        }
        checked.raw = is_raw;
        if !parameters.is_empty() {
            let data = InputData::Raw(Value::Object(parameters).to_string().into());
            checked.inputs.push(CheckedInput { shape: Vec::new(), elements: 1, data });
            // Parameters apply to a whole call of the model.
            checked.concatenable = false;
        }
        Ok(checked)
    }

    /// Converts the inputs to the form of the signature. Returns the places of those that stay FP64, because
    /// their own type cannot hold their values. Malformed inputs are left for [`check`] to describe.
    fn convert(
        &self,
        model: &str,
        signature: &Signature,
        request: &mut ModelInferRequest,
    ) -> Result<Vec<usize>, InferError> {
        let mut floats = Vec::new();
        for index in 0..request.inputs.len() {
            let input = &mut request.inputs[index];
            let Some(place) = signature.inputs.iter().position(|spec| spec.name == input.name) else {
                continue;
            };
            let spec = &signature.inputs[place];
            let has_its_type = input.datatype == spec.data_type.name();
            if has_its_type || self.is_table {
                input.parameters.remove(NULL_PARAMETER);
            }
            if !self.is_table {
                continue;
            }
            if spec.shape.len() == 1 && matches!(input.shape[..], [_, 1]) {
                input.shape.pop();
            }
            let missing = input.parameters.remove(MISSING_PARAMETER);
            if has_its_type && missing.is_none() || !make_raw(request) {
                continue;
            }
            let (input, raw) = (&mut request.inputs[index], &mut request.raw_input_contents[index]);
            match missing {
                Some(missing) => {
                    *raw = with_missing_texts(input, raw, &missing).ok_or_else(|| {
                        InferError::InvalidArgument(format!(
                            "parameter '{MISSING_PARAMETER}' of input '{}' for model '{model}' must list positions in a BYTES input, such as \"0,7\"",
                            spec.name
                        ))
                    })?;
                }
                None => {
                    if convert_numbers(spec, input, raw) == Some(DataType::Fp64)
                        && spec.data_type != DataType::Fp64
                    {
                        floats.push(place);
                    }
                }
            }
        }
        Ok(floats)
    }

    fn parameters_of(&self, request: &ModelInferRequest) -> Map<String, Value> {
        let value = |name: &String| {
            let value = match request.parameters.get(name)?.parameter_choice.as_ref()? {
                ParameterChoice::BoolParam(flag) => Value::from(*flag),
                ParameterChoice::Int64Param(number) => Value::from(*number),
                ParameterChoice::Uint64Param(number) => Value::from(*number),
                ParameterChoice::DoubleParam(number) => Value::from(*number),
                ParameterChoice::StringParam(text) => Value::from(text.as_str()),
            };
            Some((name.clone(), value))
        };
        self.parameters.iter().filter_map(value).collect()
    }
}

/// The JSON object with the request's parameters for a model that has this number of inputs.
pub(crate) fn parameters_json(inputs: usize, request: &CheckedRequest) -> Option<&Bytes> {
    match &request.inputs.get(inputs)?.data {
        InputData::Raw(json) => Some(json),
        _ => None,
    }
}

/// The request's parameters for the model, as they came.
pub fn model_parameters(signature: &Signature, request: &CheckedRequest) -> Vec<(String, InferParameter)> {
    let json = parameters_json(signature.inputs.len(), request);
    let values: Map<String, Value> =
        json.and_then(|json| serde_json::from_slice(json).ok()).unwrap_or_default();
    let parameter = |(name, value): (String, Value)| {
        let choice = match value {
            Value::Bool(flag) => ParameterChoice::BoolParam(flag),
            Value::String(text) => ParameterChoice::StringParam(text),
            number => match number.as_i64() {
                Some(whole) => ParameterChoice::Int64Param(whole),
                None => ParameterChoice::DoubleParam(number.as_f64().unwrap_or(f64::NAN)),
            },
        };
        (name, InferParameter { parameter_choice: Some(choice) })
    };
    values.into_iter().map(parameter).collect()
}

/// Returns [`MISSING_PARAMETER`] for these positions.
pub fn missing_parameter(positions: &[usize]) -> (String, InferParameter) {
    let listed: Vec<String> = positions.iter().map(usize::to_string).collect();
    let parameter_choice = Some(ParameterChoice::StringParam(listed.join(",")));
    (MISSING_PARAMETER.to_owned(), InferParameter { parameter_choice })
}

/// Parameters of an input that had nulls at these positions. The version that answers decides whether it takes them.
pub fn null_parameters(datatype: &str, nulls: &[usize]) -> Vec<(String, InferParameter)> {
    if nulls.is_empty() {
        return Vec::new();
    }
    let flag = InferParameter { parameter_choice: Some(ParameterChoice::BoolParam(true)) };
    let positions = (datatype == "BYTES").then(|| missing_parameter(nulls));
    positions.into_iter().chain([(NULL_PARAMETER.to_owned(), flag)]).collect()
}

/// Replaces [`MISSING_TEXT`] by empty strings in well-formed BYTES contents, and returns their positions.
pub fn without_missing_texts(raw: &Bytes) -> (Bytes, Vec<usize>) {
    let (mut replaced, mut positions) = (BytesMut::with_capacity(raw.len()), Vec::new());
    for (position, element) in bytes_elements::split(raw).enumerate() {
        let is_missing = element == MISSING_TEXT;
        positions.extend(is_missing.then_some(position));
        push_text(&mut replaced, if is_missing { &[] } else { &element });
    }
    (replaced.freeze(), positions)
}

/// Reads the value of [`MISSING_PARAMETER`]; `None` if it is malformed.
pub fn missing_positions(missing: &InferParameter) -> Option<BTreeSet<usize>> {
    let Some(ParameterChoice::StringParam(listed)) = &missing.parameter_choice else { return None };
    listed.split(',').map(|position| position.trim().parse().ok()).collect()
}

fn with_missing_texts(input: &InferInputTensor, raw: &Bytes, missing: &InferParameter) -> Option<Bytes> {
    let mut positions = missing_positions(missing)?;
    if input.datatype != DataType::Bytes.name() {
        return None;
    }
    if !message_tensors::fits(DataType::Bytes, &input.shape, raw) {
        return Some(raw.clone());
    }
    let mut replaced = BytesMut::with_capacity(raw.len());
    for (position, element) in bytes_elements::split(raw).enumerate() {
        push_text(&mut replaced, if positions.remove(&position) { MISSING_TEXT } else { &element });
    }
    positions.is_empty().then(|| replaced.freeze())
}

fn push_text(raw: &mut BytesMut, element: &[u8]) {
    raw.put_u32_le(element.len() as u32);
    raw.put_slice(element);
}

/// Gives every input raw contents. Returns false, and changes nothing, if the request is malformed.
pub(crate) fn make_raw(request: &mut ModelInferRequest) -> bool {
    if request.raw_input_contents.is_empty() {
        let raw = message_tensors::inputs(request).into_iter().map(|(_, tensor)| tensor.raw);
        let Some(raw) = raw.collect::<Option<Vec<Bytes>>>() else { return false };
        request.raw_input_contents = raw;
        request.inputs.iter_mut().for_each(|input| input.contents = None);
    }
    request.raw_input_contents.len() == request.inputs.len()
}

/// Converts numbers to the type of the input or, if that cannot hold them, to FP64. Returns the new type; `None` if
/// either is not a type of numbers, or a value would change.
fn convert_numbers(spec: &TensorSpec, input: &mut InferInputTensor, raw: &mut Bytes) -> Option<DataType> {
    let given =
        from_name(&input.datatype).filter(|given| message_tensors::fits(*given, &input.shape, raw))?;
    element_bytes(spec.data_type)?;
    let numbers = raw.chunks_exact(element_bytes(given)?).map(|element| read_number(given, element));
    let numbers = numbers.collect::<Option<Vec<f64>>>()?;
    let written = |data_type| {
        let mut written = BytesMut::new();
        let fits = numbers.iter().all(|number| write_number(data_type, *number, &mut written).is_some());
        fits.then(|| (data_type, written.freeze()))
    };
    let takes_floats = !matches!(spec.data_type, DataType::Fp16 | DataType::Bf16 | DataType::Fp32)
        && (spec.data_type != DataType::Bool
            || numbers.iter().all(|number| number.is_nan() || [0.0, 1.0].contains(number)));
    let (data_type, converted) =
        written(spec.data_type).or_else(|| written(DataType::Fp64).filter(|_| takes_floats))?;
    data_type.name().clone_into(&mut input.datatype);
    *raw = converted;
    Some(data_type)
}

/// Below this magnitude, every integer has an exact FP64.
const EXACT_BELOW: f64 = 9_007_199_254_740_992.0;

pub(crate) fn read_number(data_type: DataType, element: &[u8]) -> Option<f64> {
    let exact = |number: f64| (number.abs() < EXACT_BELOW).then_some(number);
    Some(match data_type {
        DataType::Bool => f64::from(*element.first()? != 0),
        DataType::Uint8 => f64::from(*element.first()?),
        DataType::Uint16 => u16::from_le_bytes(element.try_into().ok()?).into(),
        DataType::Uint32 => u32::from_le_bytes(element.try_into().ok()?).into(),
        DataType::Uint64 => exact(u64::from_le_bytes(element.try_into().ok()?) as f64)?,
        DataType::Int8 => i8::from_le_bytes(element.try_into().ok()?).into(),
        DataType::Int16 => i16::from_le_bytes(element.try_into().ok()?).into(),
        DataType::Int32 => i32::from_le_bytes(element.try_into().ok()?).into(),
        DataType::Int64 => exact(i64::from_le_bytes(element.try_into().ok()?) as f64)?,
        DataType::Fp32 => f32::from_le_bytes(element.try_into().ok()?).into(),
        DataType::Fp64 => f64::from_le_bytes(element.try_into().ok()?),
        DataType::Fp16 | DataType::Bf16 | DataType::Bytes => return None,
    })
}

/// Appends a number, or returns `None` if the type cannot hold it. FP32 may round, as it does in JSON.
pub(crate) fn write_number(data_type: DataType, number: f64, raw: &mut BytesMut) -> Option<()> {
    let whole = (number.fract() == 0.0 && number.abs() < EXACT_BELOW).then_some(number as i64);
    match data_type {
        DataType::Bool => raw.put_u8(whole.filter(|whole| matches!(whole, 0 | 1))? as u8),
        DataType::Uint8 => raw.put_u8(whole?.try_into().ok()?),
        DataType::Uint16 => raw.put_u16_le(whole?.try_into().ok()?),
        DataType::Uint32 => raw.put_u32_le(whole?.try_into().ok()?),
        DataType::Uint64 => raw.put_u64_le(whole?.try_into().ok()?),
        DataType::Int8 => raw.put_i8(whole?.try_into().ok()?),
        DataType::Int16 => raw.put_i16_le(whole?.try_into().ok()?),
        DataType::Int32 => raw.put_i32_le(whole?.try_into().ok()?),
        DataType::Int64 => raw.put_i64_le(whole?),
        DataType::Fp32 => {
            raw.put_f32_le(Some(number as f32).filter(|narrow| narrow.is_finite() || !number.is_finite())?);
        }
        DataType::Fp64 => raw.put_f64_le(number),
        DataType::Fp16 | DataType::Bf16 | DataType::Bytes => return None,
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::raw_request;

    fn table() -> InputRules {
        InputRules { accepts_null: true, is_table: true, parameters: vec!["threshold".to_owned()] }
    }

    fn signature(data_type: DataType) -> Signature {
        let column = TensorSpec { name: "x".to_owned(), data_type, shape: vec![-1], optional: false };
        Signature { inputs: vec![column], outputs: Vec::new(), batchable: true, matrix: None }
    }

    fn doubles(numbers: &[f64]) -> ModelInferRequest {
        let raw = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
        raw_request("x", "FP64", &[numbers.len() as i64, 1], raw)
    }

    #[test]
    fn integers_stay_floats_only_if_they_must_and_then_share_no_run_with_others() {
        let integers = signature(DataType::Int32);
        let whole = table().check("m", &integers, doubles(&[7.0])).unwrap();
        assert!(matches!(&whole.inputs[0].data, InputData::Raw(raw) if raw[..] == [7, 0, 0, 0]));
        let gaps = table().check("m", &integers, doubles(&[7.0, f64::NAN])).unwrap();
        assert!(gaps.inputs[0].has_floats() && gaps.inputs[0].shape == [2]);
        assert!(gaps.fits_with(&gaps) && !gaps.fits_with(&whole));
        assert!(table().check("m", &signature(DataType::Bool), doubles(&[2.0])).is_err());
        assert!(table().check("m", &signature(DataType::Bytes), doubles(&[2.0])).is_err());
        assert!(InputRules::default().check("m", &integers, doubles(&[7.0])).is_err());
    }

    #[test]
    fn a_missing_string_differs_from_an_empty_one() {
        let request = |positions: &[usize]| {
            let mut request = raw_request("x", "BYTES", &[2], vec![0; 8]);
            request.inputs[0].parameters.extend([missing_parameter(positions)]);
            request
        };
        let texts = signature(DataType::Bytes);
        for (rules, missing) in [(table(), vec![1]), (InputRules::default(), vec![])] {
            let checked = rules.check("m", &texts, request(&[1])).unwrap();
            let found =
                |raw: &Bytes| without_missing_texts(raw) == (Bytes::from(vec![0; 8]), missing.clone());
            assert!(matches!(&checked.inputs[0].data, InputData::Raw(raw) if found(raw)));
        }
        assert!(table().check("m", &texts, request(&[2])).is_err());
    }
}
