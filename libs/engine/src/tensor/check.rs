//! Checks a request against the signature. After this, names, types, shapes and lengths are right, and inputs
//! are in the model's order.

use bytes::Bytes;
use prost::Message;
use starling_domain::Signature;
use starling_domain::models::{DataType, NameFinder, TensorSpec};
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::model_infer_request::InferInputTensor;
use starling_proto::inference::{InferTensorContents, ModelInferRequest};
use starling_tensors::missing::{FRACTION_PARAMETER, NULL_PARAMETER, NULL_REFUSED};
use starling_tensors::packed::Packing;
use starling_tensors::{bytes_elements, element_count};

use crate::InferError;

/// One input that is read from tabular data, such as a batch job's file, and not from a request message.
#[derive(Debug)]
pub struct TableInput {
    /// Name in the signature.
    pub name: String,
    pub shape: Vec<i64>,
    /// Elements in the form of raw contents.
    pub raw: Bytes,
}

/// Contents of an input. They are copied only when a batch is put together.
#[derive(Debug)]
pub enum InputData {
    /// Elements in little-endian, row-major form, with the right length.
    Raw(Bytes),
    /// Elements in the only field that their type uses, in the right number. Boxed, since it is large.
    Typed(Box<InferTensorContents>),
    /// Raw FP64 elements for an input of integers or booleans that has missing values or fractions. Only
    /// [`super::input_rules::InputRules`] allow them.
    Floats(Bytes),
    /// The raw contents of a packed column, which has one BYTES element per row for values that fit no tensor. Only
    /// the input rules allow it. Such a request is not batched.
    Packed(Packing, Bytes),
    /// The request leaves the input out, because the model has a default for it.
    Absent,
}

#[derive(Debug)]
pub struct CheckedInput {
    pub shape: Vec<i64>,
    pub elements: usize,
    pub data: InputData,
}

impl CheckedInput {
    pub(crate) fn absent() -> Self {
        Self { shape: Vec::new(), elements: 1, data: InputData::Absent }
    }

    pub(crate) fn is_absent(&self) -> bool {
        matches!(self.data, InputData::Absent)
    }

    pub fn has_floats(&self) -> bool {
        matches!(self.data, InputData::Floats(_))
    }

    /// Size of the contents as they were received.
    pub(crate) fn bytes(&self) -> usize {
        match &self.data {
            InputData::Raw(raw) | InputData::Floats(raw) | InputData::Packed(_, raw) => raw.len(),
            InputData::Typed(contents) => contents.encoded_len(),
            InputData::Absent => 0,
        }
    }
}

/// A request that fits the signature.
#[derive(Debug)]
pub struct CheckedRequest {
    /// The client's own id, which the response repeats.
    pub id: String,
    /// One input for each input of the signature, in its order. If the request has parameters for the model, one
    /// more input holds them as a JSON object.
    pub inputs: Vec<CheckedInput>,
    /// Length of axis 0; 1 for a model without a batch axis.
    pub rows: usize,
    /// Whether the request may run together with others that have the same shapes beyond axis 0.
    pub concatenable: bool,
    /// Whether the response is raw, because no input has typed contents.
    pub raw: bool,
    /// Indexes of the requested outputs in the request's order, each once; `None` for all outputs in the model's order.
    pub wanted: Option<Vec<usize>>,
}

impl CheckedRequest {
    /// Size of the contents of all inputs, as they were received.
    pub fn bytes(&self) -> usize {
        self.inputs.iter().map(CheckedInput::bytes).sum()
    }

    /// Whether both requests can share a run.
    pub fn fits_with(&self, other: &Self) -> bool {
        self.concatenable
            && other.concatenable
            && self.inputs.len() == other.inputs.len()
            && self.inputs.iter().zip(&other.inputs).all(|(left, right)| match (&left.data, &right.data) {
                // An input without axes holds the request's parameters, which must be equal within a run.
                (InputData::Raw(own), InputData::Raw(others)) if left.shape.is_empty() => own == others,
                _ => left.shape.get(1..) == right.shape.get(1..) && left.has_floats() == right.has_floats(),
            })
    }
}

/// Checks a request. Errors name the tensor, with the expected and the actual value.
pub fn check(
    model: &str,
    signature: &Signature,
    request: ModelInferRequest,
) -> Result<CheckedRequest, InferError> {
    let wanted = wanted_outputs(model, signature, &request)?;
    let raw = request.inputs.iter().all(|input| input.contents.is_none());
    let has_raw_contents = !request.raw_input_contents.is_empty();
    if has_raw_contents && request.raw_input_contents.len() != request.inputs.len() {
        return Err(InferError::InvalidArgument(format!(
            "expected one raw_input_contents entry for each of the {} inputs of the request for model '{model}', got {}",
            request.inputs.len(),
            request.raw_input_contents.len()
        )));
    }

    let mut raw_contents = request.raw_input_contents.into_iter();
    let mut by_index: Vec<Option<CheckedInput>> = signature.inputs.iter().map(|_| None).collect();
    let finder = signature.input_finder();
    let mut inputs = request.inputs.into_iter();
    while let Some(input) = inputs.next() {
        let (index, spec) = find_input(model, signature, &finder, &input.name).map_err(|unexpected| {
            // The unexpected input is often a required one that the caller has renamed.
            let later = NameFinder::new(inputs.as_slice(), |input| input.name.as_str());
            let mut unsent = signature.inputs.iter().zip(&by_index).filter(|(_, sent)| sent.is_none());
            match unsent.find(|(spec, _)| !spec.optional && !later.contains(&spec.name)) {
                Some((spec, _)) => InferError::InvalidArgument(format!(
                    "{unexpected}; the request lacks input '{}'",
                    spec.name
                )),
                None => unexpected,
            }
        })?;
        if by_index[index].is_some() {
            return Err(InferError::InvalidArgument(format!(
                "inference input '{}' for model '{model}' was sent twice",
                input.name
            )));
        }
        let checker = InputChecker { model, spec };
        by_index[index] = Some(checker.check(input, raw_contents.next())?);
    }

    let checked = assemble_request(model, signature, by_index)?;
    Ok(CheckedRequest { id: request.id, raw, wanted, ..checked })
}

/// Checks rows of a table as if they were a request for all outputs.
pub(crate) fn check_rows(
    model: &str,
    signature: &Signature,
    rows: Vec<TableInput>,
) -> Result<CheckedRequest, InferError> {
    let mut by_index: Vec<Option<CheckedInput>> = signature.inputs.iter().map(|_| None).collect();
    let finder = signature.input_finder();
    for TableInput { name, shape, raw } in rows {
        let (index, spec) = find_input(model, signature, &finder, &name)?;
        let checker = InputChecker { model, spec };
        let elements = checker.elements(&shape)?;
        checker.check_raw(&raw, elements)?;
        by_index[index] = Some(CheckedInput { shape, elements, data: InputData::Raw(raw) });
    }
    assemble_request(model, signature, by_index)
}

/// Marks omitted inputs as absent, and fails if one is required. The result has raw contents and wants all outputs.
fn assemble_request(
    model: &str,
    signature: &Signature,
    by_index: Vec<Option<CheckedInput>>,
) -> Result<CheckedRequest, InferError> {
    let is_missing = |(spec, input): (&TensorSpec, &Option<_>)| input.is_none() && !spec.optional;
    if signature.inputs.iter().zip(&by_index).any(is_missing) {
        return Err(inputs_are_missing(model, signature, &by_index));
    }
    let inputs: Vec<_> =
        by_index.into_iter().map(|input| input.unwrap_or_else(CheckedInput::absent)).collect();
    let (rows, concatenable) = batch_axis(signature, &inputs);
    Ok(CheckedRequest { id: String::new(), inputs, rows, concatenable, raw: true, wanted: None })
}

/// The text of the error is that of Triton.
fn inputs_are_missing(model: &str, signature: &Signature, by_index: &[Option<CheckedInput>]) -> InferError {
    let (given, mut absent): (Vec<_>, Vec<_>) =
        signature.inputs.iter().zip(by_index).partition(|(_, input)| input.is_some());
    absent.retain(|(spec, _)| !spec.optional);
    let list = |inputs: &[(&TensorSpec, _)]| {
        let quoted: Vec<String> = inputs.iter().map(|(spec, _)| format!("'{}'", spec.name)).collect();
        quoted.join(",")
    };
    let all = signature.inputs.len();
    let required = signature.inputs.iter().filter(|spec| !spec.optional).count();
    let expected = if required == all {
        format!("expected {all} inputs")
    } else {
        format!("expected number of inputs between {required} and {all}")
    };
    InferError::InvalidArgument(format!(
        "{expected} but got {} inputs for model '{model}'. Got input(s) [{}], but missing required input(s) [{}]. Please provide all required input(s).",
        given.len(),
        list(&given),
        list(&absent)
    ))
}

fn find_input<'a>(
    model: &str,
    signature: &'a Signature,
    finder: &NameFinder<'_, TensorSpec>,
    name: &str,
) -> Result<(usize, &'a TensorSpec), InferError> {
    let found = finder.position(name).map(|index| (index, &signature.inputs[index]));
    found.ok_or_else(|| {
        InferError::InvalidArgument(format!(
            "unexpected inference input '{name}' for model '{model}'; its inputs are {}",
            names(&signature.inputs)
        ))
    })
}

fn wanted_outputs(
    model: &str,
    signature: &Signature,
    request: &ModelInferRequest,
) -> Result<Option<Vec<usize>>, InferError> {
    if request.outputs.is_empty() {
        return Ok(None);
    }

    let mut wanted = Vec::with_capacity(request.outputs.len().min(signature.outputs.len()));
    for output in &request.outputs {
        if output.parameters.contains_key("shared_memory_region") {
            return Err(InferError::Unimplemented(format!(
                "output '{}' is wanted in shared memory, which is not supported; take it from the response",
                output.name
            )));
        }
        let Some(index) = signature.outputs.iter().position(|spec| spec.name == output.name) else {
            return Err(InferError::InvalidArgument(format!(
                "unexpected inference output '{}' for model '{model}'; its outputs are {}",
                output.name,
                names(&signature.outputs)
            )));
        };

        // An output that is named several times is still returned once, as in Triton. Otherwise, a small request
        // could get a huge response by repeating a name.
        if !wanted.contains(&index) {
            wanted.push(index);
        }
    }

    Ok(Some(wanted))
}

fn names(specs: &[TensorSpec]) -> String {
    let quoted: Vec<String> = specs.iter().map(|spec| format!("'{}'", spec.name)).collect();
    quoted.join(", ")
}

/// Formats a shape as Triton does: `[-1,16]`.
fn dimensions(shape: &[i64]) -> String {
    let lengths: Vec<String> = shape.iter().map(i64::to_string).collect();
    format!("[{}]", lengths.join(","))
}

/// Returns the values of [`CheckedRequest::rows`] and [`CheckedRequest::concatenable`].
fn batch_axis(signature: &Signature, inputs: &[CheckedInput]) -> (usize, bool) {
    let specified = || signature.inputs.iter().zip(inputs);
    let empty = inputs.iter().any(|input| input.elements == 0);
    if !signature.batchable || empty {
        return (1, false);
    }
    let required = specified().filter(|(spec, _)| !spec.optional);
    let mut lengths = required.map(|(_, input)| input.shape.first().copied());
    let Some(Some(rows)) = lengths.next() else { return (1, false) };
    // A value that replaces a default applies to the whole run, so the request has to run alone. The
    // exception is an input with one string per row, such as the prompt names of a text model.
    let overrides_default = specified().any(|(spec, input)| {
        let is_column = spec.data_type == DataType::Bytes && spec.shape == [-1] && input.shape == [rows];
        spec.optional && !input.is_absent() && !is_column
    });
    (rows as usize, lengths.all(|other| other == Some(rows)) && !overrides_default)
}

struct InputChecker<'a> {
    model: &'a str,
    spec: &'a TensorSpec,
}

impl InputChecker<'_> {
    fn check(&self, input: InferInputTensor, raw: Option<Bytes>) -> Result<CheckedInput, InferError> {
        if input.parameters.contains_key("shared_memory_region") {
            return Err(InferError::Unimplemented(format!(
                "input '{}' is in shared memory, which is not supported; send its contents",
                input.name
            )));
        }
        if let Some(null) = input.parameters.get(NULL_PARAMETER) {
            return Err(self.refuse(match null.parameter_choice {
                Some(ParameterChoice::Uint64Param(row)) => {
                    format!("row {row}, field '{}': is null, but this input cannot be missing", input.name)
                }
                _ => format!("input '{}': {NULL_REFUSED}", input.name),
            }));
        }

        let expected = self.spec.data_type.name();
        if input.datatype != expected {
            let fraction =
                input.parameters.get(FRACTION_PARAMETER).and_then(|row| row.parameter_choice.as_ref());
            if let Some(ParameterChoice::Uint64Param(row)) = fraction {
                let name = &input.name;
                return Err(
                    self.refuse(format!("row {row}, field '{name}': expected an integer, got a fraction"))
                );
            }
            return Err(self.refuse(format!(
                "inference input '{}' data-type is '{}', but model '{}' expects '{expected}'",
                input.name, input.datatype, self.model
            )));
        }

        let elements = self.elements(&input.shape)?;
        let data = match (raw, input.contents) {
            (Some(_), Some(_)) => {
                return Err(self.refuse(format!(
                    "contents field must not be specified when using raw_input_contents for '{}' for model '{}'",
                    input.name, self.model
                )));
            }
            (Some(raw), None) => {
                self.check_raw(&raw, elements)?;
                InputData::Raw(raw)
            }
            (None, contents) => {
                let contents = contents.unwrap_or_default();
                self.check_typed(&contents, elements)?;
                InputData::Typed(Box::new(contents))
            }
        };
        Ok(CheckedInput { shape: input.shape, elements, data })
    }

    /// Returns the number of elements that the shape holds, if the shape fits.
    fn elements(&self, shape: &[i64]) -> Result<usize, InferError> {
        let expected = &self.spec.shape;
        // The runtime reports an unknown rank as a shape without axes. Only the run shows then whether the
        // shape fits.
        let rank_fits = expected.is_empty() || expected.len() == shape.len();
        let fits = rank_fits && expected.iter().zip(shape).all(|(want, have)| *want == -1 || want == have);
        if shape.iter().any(|length| *length < 0) {
            return Err(self.refuse(format!(
                "the shape {} of input '{}' for model '{}' has a negative length; -1 in the metadata {} means any length, and a request must give the actual one",
                dimensions(shape),
                self.spec.name,
                self.model,
                dimensions(expected),
            )));
        }
        if !fits {
            return Err(self.refuse(format!(
                "unexpected shape for input '{}' for model '{}'. Expected {}, got {}",
                self.spec.name,
                self.model,
                dimensions(expected),
                dimensions(shape)
            )));
        }

        let count = element_count(shape);
        let widest_element_bytes = 8;
        count.filter(|count| *count < isize::MAX as usize / widest_element_bytes).ok_or_else(|| {
            self.refuse(format!(
                "the shape {shape:?} of input '{}' for model '{}' has more elements than memory can hold",
                self.spec.name, self.model
            ))
        })
    }

    fn check_raw(&self, raw: &Bytes, elements: usize) -> Result<(), InferError> {
        let Some(size) = self.spec.data_type.element_bytes() else {
            return bytes_elements::check(raw, elements).map_err(|error| {
                self.refuse(format!(
                    "wrong raw contents of BYTES input '{}' for model '{}': {error}",
                    self.spec.name, self.model
                ))
            });
        };
        let expected = elements * size;
        if raw.len() != expected {
            return Err(self.refuse(format!(
                "input byte size mismatch for input '{}' for model '{}'. Expected {expected}, got {}",
                self.spec.name,
                self.model,
                raw.len()
            )));
        }
        Ok(())
    }

    fn check_typed(&self, contents: &InferTensorContents, elements: usize) -> Result<(), InferError> {
        let data_type = self.spec.data_type;
        let wire_type = data_type.name();
        let Some(field) = typed_field(data_type) else {
            return Err(self.refuse(format!(
                "input '{}' for model '{}' is {wire_type}, which has no typed contents: send it in raw_input_contents",
                self.spec.name, self.model
            )));
        };
        let filled = filled_fields(contents);
        if let Some((invalid, _)) = filled.iter().find(|(name, _)| *name != field) {
            return Err(self.refuse(format!(
                "contents of {wire_type} input '{}' for model '{}' must be in {field}, but {invalid} was sent",
                self.spec.name, self.model
            )));
        }
        let count = filled.first().map_or(0, |(_, count)| *count);
        if count == 0 && elements > 0 {
            return Err(self.refuse(format!(
                "unable to find data for input tensor '{}' for model '{}' in request: {elements} elements were expected in {field}",
                self.spec.name, self.model
            )));
        }
        if count != elements {
            return Err(self.refuse(format!(
                "unexpected number of elements for input '{}' for model '{}'. Expected {elements}, got {count}",
                self.spec.name, self.model
            )));
        }
        if let Some(value) = out_of_range(data_type, contents) {
            return Err(self.refuse(format!(
                "the value {value} in input '{}' for model '{}' does not fit {wire_type}",
                self.spec.name, self.model
            )));
        }
        Ok(())
    }

    fn refuse(&self, text: String) -> InferError {
        InferError::InvalidArgument(text)
    }
}

/// Name of the field for typed contents; `None` if the type can only be sent raw.
pub(crate) fn typed_field(data_type: DataType) -> Option<&'static str> {
    Some(match data_type {
        DataType::Bool => "bool_contents",
        DataType::Int8 | DataType::Int16 | DataType::Int32 => "int_contents",
        DataType::Int64 => "int64_contents",
        DataType::Uint8 | DataType::Uint16 | DataType::Uint32 => "uint_contents",
        DataType::Uint64 => "uint64_contents",
        DataType::Fp32 => "fp32_contents",
        DataType::Fp64 => "fp64_contents",
        DataType::Bytes => "bytes_contents",
        DataType::Fp16 | DataType::Bf16 => return None,
    })
}

/// Names and lengths of the fields that are not empty.
fn filled_fields(contents: &InferTensorContents) -> Vec<(&'static str, usize)> {
    let all = [
        ("bool_contents", contents.bool_contents.len()),
        ("int_contents", contents.int_contents.len()),
        ("int64_contents", contents.int64_contents.len()),
        ("uint_contents", contents.uint_contents.len()),
        ("uint64_contents", contents.uint64_contents.len()),
        ("fp32_contents", contents.fp32_contents.len()),
        ("fp64_contents", contents.fp64_contents.len()),
        ("bytes_contents", contents.bytes_contents.len()),
    ];
    all.into_iter().filter(|(_, count)| *count > 0).collect()
}

/// First value that is out of range for its narrow type.
fn out_of_range(data_type: DataType, contents: &InferTensorContents) -> Option<i64> {
    let (min, max) = match data_type {
        DataType::Int8 => (i64::from(i8::MIN), i64::from(i8::MAX)),
        DataType::Int16 => (i64::from(i16::MIN), i64::from(i16::MAX)),
        DataType::Uint8 => (0, i64::from(u8::MAX)),
        DataType::Uint16 => (0, i64::from(u16::MAX)),
        _ => return None,
    };
    let signed = contents.int_contents.iter().map(|value| i64::from(*value));
    let unsigned = contents.uint_contents.iter().map(|value| i64::from(*value));
    signed.chain(unsigned).find(|value| *value < min || *value > max)
}

#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;
