//! Lets a model that takes a table (a data frame) accept what a tensor cannot hold: missing values in every type,
//! columns as `[n, 1]`, other number types, and parameters. The signature stays as it is.
//! A packed input has one BYTES element per row, for values that fit no tensor, such as lists of different lengths.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Map, Value};
use starling_domain::Signature;
use starling_domain::models::{DataType, TensorSpec};
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::model_infer_request::InferInputTensor;
use starling_proto::inference::{InferParameter, ModelInferRequest};
use starling_tensors::categories::{CELLS_PARAMETER, Cells, KnownCategories, OF_WORKBOOK};
use starling_tensors::elements::number;
use starling_tensors::missing::{
    self, MISSING_PARAMETER, NULL_PARAMETER, SENT_INPUT, STRINGS_PARAMETER, UNREAD_PARAMETER, UNREAD_TYPE,
};
use starling_tensors::{bytes_elements, cast};

use super::absent_keys::{self, Substitutes};
use super::check::{CheckedInput, CheckedRequest, InputData, check};
use super::feast_times::{self, FEAST_PARAMETER};
use super::{packed_inputs, scores, written_parameters};
use crate::batching::request_rows::{broadcast_row_count, repeat_single_rows};
use crate::parameters::is_for_server;
use crate::{InferError, message_tensors, named_columns};

/// The default accepts only what the signature declares.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct InputRules {
    /// Whether a JSON null may represent NaN or an empty string.
    pub accepts_null: bool,
    pub is_table: bool,
    /// Whether it is an ONNX model with one column for each input.
    #[serde(skip)]
    pub has_columns: bool,
    /// Names of the request parameters that the model gets.
    pub parameters: Vec<String>,
    /// The parameters that it declares as text.
    #[serde(default)]
    pub text_parameters: Vec<String>,
    /// Whether it also gets all others, apart from those for the server.
    #[serde(default)]
    pub takes_any_parameter: bool,
    /// Whether a request may name outputs that only the version's remote service knows.
    #[serde(skip)]
    pub takes_any_output: bool,
    /// See [`crate::mlserver`].
    #[serde(default)]
    pub takes_messages: bool,
    /// Whether FP64 for an FP32 input stays as it is, because a remote service gets its digits.
    #[serde(skip)]
    pub keeps_digits: bool,
    /// The shapes of the model's optional outputs, such as `decision_function`, by name.
    #[serde(default)]
    pub scores: BTreeMap<String, Vec<i64>>,
    /// The scores that a file from an earlier release cannot compute.
    #[serde(skip)]
    pub lacking_scores: BTreeSet<String>,
    /// Whether the native engine runs a Python model.
    #[serde(skip)]
    pub is_compiled: bool,
    /// The categories of text inputs, by the index of the input in the signature.
    pub categories: BTreeMap<usize, Arc<KnownCategories>>,
    /// Names of the binary inputs of an MLflow model, which MLflow's clients send in base64.
    #[serde(default)]
    pub binary: Vec<String>,
    /// Names of the inputs that take a date or a time.
    #[serde(default)]
    pub times: Vec<String>,
    /// See [`starling_domain::models::InputForms::times`].
    #[serde(default)]
    pub zones: BTreeMap<String, Option<String>>,
    /// Indexes of the optional inputs that the model never reads. A request may have anything there.
    pub ignored: BTreeSet<usize>,
    /// Whether the sample of a Python model only has the right types, because none was pushed.
    #[serde(default)]
    pub is_sample_made_up: bool,
    /// The value for each key that a row leaves out. Empty unless the model takes records (dicts).
    #[serde(default)]
    pub absent_as: Substitutes,
}

impl InputRules {
    pub fn takes_parameters(&self) -> bool {
        self.takes_any_parameter || !self.parameters.is_empty()
    }

    pub fn takes_parameter(&self, name: &str) -> bool {
        self.parameters.iter().any(|own| own == name) || self.takes_any_parameter && !is_for_server(name)
    }

    /// Checks a request like [`check`], after converting what these rules allow.
    pub fn check(
        &self,
        model: &str,
        signature: &Signature,
        mut request: ModelInferRequest,
    ) -> Result<CheckedRequest, InferError> {
        let cells = self.inputs_with_cells(signature, &request);
        let is_raw = request.inputs.iter().all(|input| input.contents.is_none());
        if !self.absent_as.is_empty() {
            absent_keys::fill(&self.absent_as, &mut request)?;
        }
        self.remove_ignored(signature, &mut request);
        // A model that gets the values as they were sent decides itself whether it can read them.
        let has_originals = || request.inputs.iter().any(|input| input.name == SENT_INPUT);
        require_read(request.inputs.iter().filter(|input| {
            !input.parameters.is_empty() && (input.datatype == UNREAD_TYPE || !has_originals())
        }))?;

        if let Some(rows) = self.rows_to_repeat(signature, &request) {
            repeat_single_rows(&mut request, rows, |_any_input| true)?;
        }
        named_columns::to_form_of(&mut request, signature)?;
        let with_scores = scores::take(self, signature, &mut request)?;
        let mut checked = self.convert_and_check(model, signature, request)?;
        checked.raw = is_raw;
        if with_scores.is_some() {
            checked.wanted = with_scores;
        }

        // Values from a CSV file or a workbook have no type, so match each to the model's own spelling of its category.
        for (index, known, cells) in cells {
            if let InputData::Raw(raw) = &mut checked.inputs[*index].data {
                let resolved =
                    bytes_elements::slices(raw).map(|cell| known.resolve(cell, cells, self.is_table));
                *raw = bytes_elements::join(resolved).0;
            }
        }

        Ok(checked)
    }

    /// The row count to broadcast to, if a table has both single values and longer columns. A model that takes no
    /// table gets single values unrepeated, as a reranker gets its query.
    pub fn rows_to_repeat(&self, signature: &Signature, request: &ModelInferRequest) -> Option<usize> {
        let is_table = self.is_table || self.has_columns && signature.batchable || signature.matrix.is_some();
        if is_table { broadcast_row_count(request, |_any_input| true) } else { None }
    }

    /// Finds the categorical inputs that were read from the cells of a text file or a workbook. Returns the index of
    /// each, its known categories, and the kind of file.
    pub(super) fn inputs_with_cells(
        &self,
        signature: &Signature,
        request: &ModelInferRequest,
    ) -> Vec<(&usize, &Arc<KnownCategories>, Cells)> {
        let with_cells = request.inputs.iter().filter_map(|input| {
            let is_from_workbook = input.parameters.get(CELLS_PARAMETER)?.as_text() == Some(OF_WORKBOOK);
            Some((input.name.as_str(), if is_from_workbook { Cells::OfWorkbook } else { Cells::OfText }))
        });
        let with_cells: BTreeMap<&str, Cells> = with_cells.collect();
        let cells = self.categories.iter().filter_map(|(index, known)| {
            Some((index, known, *with_cells.get(signature.inputs.get(*index)?.name.as_str())?))
        });
        cells.collect()
    }

    /// Counts the unknown categories of a request. Yields the index of each input that has some, and their number.
    pub fn unknown_categories(&self, request: &CheckedRequest) -> impl Iterator<Item = (usize, usize)> {
        let count = |(index, known): (&usize, &Arc<KnownCategories>)| {
            let is_unknown = |element: &&[u8]| known.is_unknown(element);
            let count = match &request.inputs.get(*index)?.data {
                InputData::Raw(raw) => bytes_elements::slices(raw).filter(is_unknown).count(),
                InputData::Typed(typed) => {
                    typed.bytes_contents.iter().map(|it| &it[..]).filter(is_unknown).count()
                }
                InputData::Floats(_) | InputData::Packed(..) | InputData::Absent => 0,
            };
            (count > 0).then_some((*index, count))
        };
        self.categories.iter().filter_map(count)
    }

    fn convert_and_check(
        &self,
        model: &str,
        signature: &Signature,
        mut request: ModelInferRequest,
    ) -> Result<CheckedRequest, InferError> {
        let packed = packed_inputs::take(self, signature, &mut request)?;
        if !self.accepts_null {
            return check(model, signature, request);
        }

        let parameters = self.parameters_of(&request);
        let floats = self.convert(model, signature, &mut request)?;
        self.decode(&mut request)?;

        let mut checked = if floats.is_empty() && packed.is_empty() {
            check(model, signature, request)?
        } else {
            // Inputs that stay FP64 or packed are checked against a signature with those types, and then marked as
            // such.
            let mut widened = signature.clone();
            floats.iter().for_each(|index| widened.inputs[*index].data_type = DataType::Fp64);
            for (index, _) in &packed {
                widened.inputs[*index].data_type = DataType::Bytes;
                widened.inputs[*index].shape = vec![-1];
            }
            check(model, &widened, request)?
        };

        for index in floats {
            if let InputData::Raw(raw) = &checked.inputs[index].data {
                checked.inputs[index].data = InputData::Floats(raw.clone());
            }
        }

        for &(index, packing) in &packed {
            if let InputData::Raw(raw) = &checked.inputs[index].data {
                checked.inputs[index].data = InputData::Packed(packing, raw.clone());
            }
        }

        if self.is_table && signature.batchable && !checked.concatenable {
            // `check` treats an optional input as a setting for the whole run, which prevents batching. In a table it
            // is an ordinary column, so allow batching if all columns have the same length.
            let mut lengths = checked.inputs.iter().filter(|it| !it.is_absent()).map(|it| it.shape.first());
            if let Some(&rows) = lengths.next().flatten()
                && lengths.all(|other| other == Some(&rows))
                && checked.inputs.iter().all(|input| input.elements > 0)
            {
                checked.rows = rows as usize;
                checked.concatenable = true;
            }
        }

        checked.concatenable &= packed.is_empty();
        if !parameters.is_empty() {
            let data = InputData::Raw(Value::Object(parameters).to_string().into());
            checked.inputs.push(CheckedInput { shape: Vec::new(), elements: 1, data });
        }

        Ok(checked)
    }

    fn remove_ignored(&self, signature: &Signature, request: &mut ModelInferRequest) {
        if !self.ignored.is_empty() {
            let ignored = self.ignored.iter().filter_map(|index| signature.inputs.get(*index));
            let ignored: BTreeSet<&str> = ignored.map(|spec| spec.name.as_str()).collect();
            message_tensors::retain_inputs(request, |name| !ignored.contains(name));
        }
    }

    /// Decodes MLflow's base64 strings, and converts Feast's Unix seconds to ISO 8601.
    fn decode(&self, request: &mut ModelInferRequest) -> Result<(), InferError> {
        for (input, raw) in request.inputs.iter().zip(&mut request.raw_input_contents) {
            let is_encoded =
                self.binary.contains(&input.name) && input.parameters.contains_key(STRINGS_PARAMETER);
            if is_encoded && message_tensors::fits(DataType::Bytes, &input.shape, raw) {
                *raw = missing::from_base64(raw).ok_or_else(|| {
                    InferError::InvalidArgument(format!(
                        "field '{}' is binary, so its strings must be base64",
                        input.name
                    ))
                })?;
            }
            let has_seconds =
                input.parameters.contains_key(FEAST_PARAMETER) && self.times.contains(&input.name);
            if has_seconds && message_tensors::fits(DataType::Bytes, &input.shape, raw) {
                *raw = feast_times::as_times(raw);
            }
        }
        Ok(())
    }

    /// Converts the inputs to the form of the signature. Returns the indexes of those that stay FP64, because
    /// their own type cannot hold their values. Malformed inputs are left for [`check`] to report.
    fn convert(
        &self,
        model: &str,
        signature: &Signature,
        request: &mut ModelInferRequest,
    ) -> Result<Vec<usize>, InferError> {
        let mut floats = Vec::new();
        let mut next = 0;
        let by_name = OnceCell::new();
        for index in 0..request.inputs.len() {
            let input = &mut request.inputs[index];
            let all = || input_positions(signature);

            // Requests usually have the order of the signature.
            let is_next = signature.inputs.get(next).is_some_and(|spec| spec.name == input.name);
            let position =
                if is_next { Some(next) } else { by_name.get_or_init(all).get(input.name.as_str()).copied() };
            let Some(position) = position else { continue };

            next = position + 1;
            let spec = &signature.inputs[position];
            let has_declared_type = input.datatype == spec.data_type.name();

            // This check saves time, because `remove` hashes its key even if the map is empty.
            let has_parameters = !input.parameters.is_empty();
            if has_parameters && (has_declared_type || self.is_table) {
                input.parameters.remove(NULL_PARAMETER);
            }
            if !self.is_table {
                continue;
            }

            if spec.shape.len() == 1 && matches!(input.shape[..], [_, 1]) {
                input.shape.pop();
            }
            let missing = if has_parameters { input.parameters.remove(MISSING_PARAMETER) } else { None };
            let needs_conversion = !has_declared_type || missing.is_some();
            if !needs_conversion || !make_raw(request) {
                continue;
            }

            let input = &mut request.inputs[index];
            let raw = &mut request.raw_input_contents[index];
            match missing {
                Some(missing) => {
                    *raw = with_missing_texts(input, raw, &missing).ok_or_else(|| {
                        InferError::InvalidArgument(format!(
                            "parameter '{MISSING_PARAMETER}' of input '{}' for model '{model}' must list positions in a BYTES input, such as \"0,7\"",
                            spec.name
                        ))
                    })?;
                }
                None if self.keeps_digits
                    && spec.data_type == DataType::Fp32
                    && input.datatype == DataType::Fp64.name() =>
                {
                    floats.push(position);
                }
                None => {
                    if convert_numbers(spec, input, raw) == Some(DataType::Fp64)
                        && spec.data_type != DataType::Fp64
                    {
                        floats.push(position);
                    }
                }
            }
        }

        Ok(floats)
    }

    fn parameters_of(&self, request: &ModelInferRequest) -> Map<String, Value> {
        if !self.takes_parameters() {
            return Map::new();
        }
        // Sorted, so that equal parameters have equal JSON and their requests can share a run.
        let taken: BTreeMap<_, _> =
            request.parameters.iter().filter(|(name, _)| self.takes_parameter(name)).collect();
        let value = |(name, parameter): (&String, &InferParameter)| {
            let is_text = self.text_parameters.contains(name);
            if is_text && let Some(text) = written_parameters::text_of(&request.parameters, name) {
                return Some((name.clone(), Value::from(text)));
            }
            Some((name.clone(), message_tensors::parameter_to_json(parameter)?))
        };
        taken.into_iter().filter_map(value).collect()
    }
}

fn input_positions(signature: &Signature) -> HashMap<&str, usize> {
    signature.inputs.iter().map(|spec| spec.name.as_str()).zip(0..).collect()
}

/// A parameter is a single value, so a list or an object becomes JSON text.
pub fn parameter_of(value: Value) -> InferParameter {
    let choice = match value {
        Value::Bool(flag) => ParameterChoice::BoolParam(flag),
        Value::String(text) => ParameterChoice::StringParam(text),
        Value::Number(number) => match (number.as_i64(), number.as_u64()) {
            (Some(integer), _) => ParameterChoice::Int64Param(integer),
            (None, Some(integer)) => ParameterChoice::Uint64Param(integer),
            (None, None) => ParameterChoice::DoubleParam(number.as_f64().unwrap_or(f64::NAN)),
        },
        Value::Null => ParameterChoice::DoubleParam(f64::NAN),
        nested => ParameterChoice::StringParam(nested.to_string()),
    };
    choice.into()
}

/// Returns the error of the first input whose values did not convert to its type.
pub fn require_read<'a>(inputs: impl IntoIterator<Item = &'a InferInputTensor>) -> Result<(), InferError> {
    let error = inputs.into_iter().find_map(|input| input.parameters.get(UNREAD_PARAMETER)?.as_text());
    error.map_or(Ok(()), |error| Err(InferError::InvalidArgument(crate::error::bounded(error.to_owned()))))
}

/// The JSON object with the request's parameters. It is stored as one more input, after the model's own `inputs`.
pub(crate) fn parameters_json(inputs: usize, request: &CheckedRequest) -> Option<&Bytes> {
    match &request.inputs.get(inputs)?.data {
        InputData::Raw(json) => Some(json),
        _ => None,
    }
}

/// The request's parameters for the model, as they were received.
pub fn model_parameters(signature: &Signature, request: &CheckedRequest) -> Vec<(String, InferParameter)> {
    let json = parameters_json(signature.inputs.len(), request);
    let values: Map<String, Value> =
        json.and_then(|json| serde_json::from_slice(json).ok()).unwrap_or_default();
    values.into_iter().map(|(name, value)| (name, parameter_of(value))).collect()
}

/// Returns [`MISSING_PARAMETER`] for these positions.
pub fn missing_parameter(positions: &[usize]) -> (String, InferParameter) {
    positions_parameter(MISSING_PARAMETER, positions)
}

/// Returns a parameter in the form of [`MISSING_PARAMETER`].
pub fn positions_parameter(name: &str, positions: &[usize]) -> (String, InferParameter) {
    let listed: Vec<String> = positions.iter().map(usize::to_string).collect();
    (name.to_owned(), InferParameter::text(listed.join(",")))
}

/// Parameters of an input that had nulls. The version that serves the request decides whether it accepts nulls.
pub fn null_parameters(missing_strings: &[usize]) -> impl Iterator<Item = (String, InferParameter)> {
    let flag = InferParameter::TRUE;
    let positions = (!missing_strings.is_empty()).then(|| missing_parameter(missing_strings));
    positions.into_iter().chain([(NULL_PARAMETER.to_owned(), flag)])
}

/// Reads the value of [`MISSING_PARAMETER`]; `None` if it is malformed.
pub fn missing_positions(missing: &InferParameter) -> Option<BTreeSet<usize>> {
    missing.as_text()?.split(',').map(|position| position.trim().parse().ok()).collect()
}

fn with_missing_texts(input: &InferInputTensor, raw: &Bytes, missing: &InferParameter) -> Option<Bytes> {
    let positions = missing_positions(missing)?;
    if input.datatype != DataType::Bytes.name() {
        return None;
    }
    if !message_tensors::fits(DataType::Bytes, &input.shape, raw) {
        return Some(raw.clone());
    }
    missing::with_missing_texts(raw, positions)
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
    let given = DataType::from_name(&input.datatype)
        .filter(|given| message_tensors::fits(*given, &input.shape, raw))?;
    if spec.data_type == DataType::Bytes {
        return None;
    }
    let size = given.element_bytes()?;
    let is_flag = |element| {
        number(given, element).is_some_and(|number| number.is_nan() || [0.0, 1.0].contains(&number))
    };
    let takes_floats = || match spec.data_type {
        DataType::Bool => raw.chunks_exact(size).all(is_flag),
        own_type => !own_type.is_float(),
    };
    let cast = |data_type| Some((data_type, Bytes::from(cast(given, raw, data_type)?)));
    let (data_type, converted) = match cast(spec.data_type) {
        Some(converted) => converted,
        None if takes_floats() => cast(DataType::Fp64)?,
        None => return None,
    };
    data_type.name().clone_into(&mut input.datatype);
    *raw = converted;
    Some(data_type)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::raw_request;

    fn table() -> InputRules {
        InputRules {
            accepts_null: true,
            is_table: true,
            parameters: vec!["threshold".to_owned()],
            ..InputRules::default()
        }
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
        let integer = table().check("m", &integers, doubles(&[7.0])).unwrap();
        assert!(matches!(&integer.inputs[0].data, InputData::Raw(raw) if raw[..] == [7, 0, 0, 0]));
        let gaps = table().check("m", &integers, doubles(&[7.0, f64::NAN])).unwrap();
        assert!(gaps.inputs[0].has_floats() && gaps.inputs[0].shape == [2]);
        assert!(gaps.fits_with(&gaps) && !gaps.fits_with(&integer));
        assert!(table().check("m", &signature(DataType::Bool), doubles(&[2.0])).is_err());
        assert!(table().check("m", &signature(DataType::Bytes), doubles(&[2.0])).is_err());
        assert!(InputRules::default().check("m", &integers, doubles(&[7.0])).is_err());
    }

    #[test]
    fn an_input_that_could_not_be_read_fails_only_a_version_that_reads_it() {
        let mut signature = signature(DataType::Fp64);
        signature.inputs.push(TensorSpec {
            name: "note".to_owned(),
            optional: true,
            ..signature.inputs[0].clone()
        });
        let mut request = doubles(&[7.0]);
        request.push_raw("note", missing::UNREAD_TYPE, vec![1], Vec::new());
        request.inputs[1]
            .parameters
            .insert(UNREAD_PARAMETER.to_owned(), InferParameter::text("row 1 is wrong"));
        assert!(
            table()
                .check("m", &signature, request.clone())
                .unwrap_err()
                .to_string()
                .contains("row 1 is wrong")
        );
        let ignoring = InputRules { ignored: [1].into(), ..table() };
        assert!(ignoring.check("m", &signature, request).unwrap().inputs[1].is_absent());
    }

    #[test]
    fn only_cells_are_matched_with_the_categories_and_the_rest_is_counted() {
        let known = Arc::new(KnownCategories::from(vec![" pro".to_owned()]));
        let rules = InputRules { categories: [(0, known)].into(), ..table() };
        let joined = |texts: [&[u8]; 3]| bytes_elements::join(texts.into_iter()).0;
        let sent = joined([b"pro", b"NA", b"max"]);
        let mut request = raw_request("x", "BYTES", &[3], sent.to_vec());
        for (expected, unknown) in [(sent, 3), (joined([b" pro", missing::MISSING_TEXT, b"max"]), 1)] {
            let checked = rules.check("m", &signature(DataType::Bytes), request.clone()).unwrap();
            assert!(matches!(&checked.inputs[0].data, InputData::Raw(raw) if *raw == expected));
            assert_eq!(rules.unknown_categories(&checked).collect::<Vec<_>>(), [(0, unknown)]);
            request.inputs[0].parameters.insert(CELLS_PARAMETER.to_owned(), InferParameter::TRUE);
        }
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
            let found = |raw: &Bytes| {
                starling_tensors::missing::without_missing_texts(raw)
                    == (Bytes::from(vec![0; 8]), missing.clone())
            };
            assert!(matches!(&checked.inputs[0].data, InputData::Raw(raw) if found(raw)));
        }
        assert!(table().check("m", &texts, request(&[2])).is_err());
    }
}
