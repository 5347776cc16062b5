//! Makes an example request for a model, for `starling describe`, the web UI and OpenAPI. It has the fields that a
//! caller must send, with values from the sample (an input that was pushed with the version) or else placeholders.

mod snippets;
#[cfg(test)]
mod tests;

use std::collections::HashMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
pub use snippets::{SnippetTarget, Snippets, row_json};
use starling_domain::models::{DataType, NamedMatrix};
use starling_engine::named_columns;
use starling_engine::text::PROMPT_NAME;
use starling_proto::admin::model_sample_response::Input;
use starling_proto::admin::{ModelSampleResponse, Tensor};
use starling_proto::inference::ModelInferRequest;
use starling_proto::inference::model_infer_request::InferInputTensor;
use starling_serving::request_schema::{Presence, RequestField, RequestSchema};
use starling_tensors::json_writer::WriteError;
use starling_tensors::nested_json::{to_json, to_json_with_names};

use crate::json_rows::{self, Dialect};

/// Placeholder for the key of a feature store lookup. A real key could be personal data.
const KEY_PLACEHOLDER: &str = "example-id";

pub struct Example<'a> {
    schema: &'a RequestSchema,
    /// The version's sample. A matrix with named columns is split into one input per column.
    sample: Vec<Input>,
    /// Indices into `sample`, by name.
    indexes: HashMap<String, usize>,
    /// The names of the inputs that take files.
    binary: Vec<String>,
}

/// One row as plain JSON, in the order of the model's inputs.
pub type ExampleRow = Vec<(String, Value)>;

/// Converts raw contents of a type and shape to JSON. A missing number is null in a row, and "NaN" in a tensor.
type Writer = fn(&[u8], &str, &[i64]) -> Result<Value, WriteError>;

impl<'a> Example<'a> {
    /// `sample` is empty if the version has none, or if the caller may not read it.
    pub fn new(schema: &'a RequestSchema, sample: Vec<Input>) -> Self {
        let by_field = sample
            .into_iter()
            .flat_map(|input| columns_of(&schema.matrices, &input).unwrap_or_else(|| vec![input]));
        let is_in_examples =
            |input: &Input| schema.field(&input.name).is_some_and(RequestField::is_in_examples);
        let sample: Vec<Input> = by_field.filter(is_in_examples).collect();
        // Reversed, so that the first input wins if a name occurs twice.
        let indexes =
            sample.iter().enumerate().rev().map(|(index, input)| (input.name.clone(), index)).collect();
        Self { schema, sample, indexes, binary: Vec::new() }
    }

    pub fn from_response(schema: &'a RequestSchema, response: ModelSampleResponse) -> Self {
        Self { binary: response.binary_inputs, ..Self::new(schema, response.inputs) }
    }

    /// Whether a field takes files. Only plain JSON has an encoding for them, `{"b64": …}`.
    pub fn is_binary(&self, field: &RequestField) -> bool {
        field.data_type == Some(DataType::Bytes) && self.binary.contains(&field.name)
    }

    fn has_files(&self) -> bool {
        self.fields().any(|field| self.is_binary(field))
    }

    /// The request for `starling predict --input`.
    pub fn for_commands(&self) -> Value {
        let row = if self.has_files() { self.row() } else { None };
        row.map_or_else(|| self.tensors(), |row| Value::Object(row.into_iter().collect()))
    }

    pub fn sample(&self) -> &[Input] {
        &self.sample
    }

    /// The request in the Open Inference Protocol's JSON.
    pub fn tensors(&self) -> Value {
        let input = |field: &RequestField| {
            let Tensor { name, datatype, .. } = tensor(field);
            let shape = self.shape(field);
            let data = self.values(field, &[element_count(&shape)], to_json_with_names);
            json!({ "name": name, "datatype": datatype, "shape": shape, "data": data })
        };
        json!({ "inputs": self.fields().map(input).collect::<Vec<_>>() })
    }

    /// The request as one row of plain JSON. `None` if the model's inputs cannot be written as a row.
    pub fn row(&self) -> Option<ExampleRow> {
        let entry = |field: &RequestField| (field.name.clone(), self.row_value(field));
        let row: ExampleRow = self.fields().map(entry).collect();
        // The row is valid only if the server's parser reads it back with the same shapes.
        let body = Value::Object(row.iter().cloned().collect()).to_string();
        let read = json_rows::read(body.as_bytes(), self.schema, Dialect::Predict).ok()?;
        let keeps_its_shape = |input: &InferInputTensor| {
            // The reader may have joined named columns to their matrix, which is not a field.
            self.schema.field(&input.name).is_none_or(|field| self.shape(field) == input.shape)
        };
        read.request.inputs.iter().all(keeps_its_shape).then_some(row)
    }

    /// A field's value in a row. `None` if the example leaves the field out, or has more values for it.
    pub fn value(&self, field: &RequestField, values_max: i64) -> Option<Value> {
        let is_included = is_needed(field) || self.sampled(field).is_some();
        (is_included && element_count(&self.shape(field)) <= values_max).then(|| self.row_value(field))
    }

    fn row_value(&self, field: &RequestField) -> Value {
        let shape = self.shape(field);
        // A row has no batch axis (-1 is a dynamic length), and a single value is written without a list.
        let row_shape = match (field.shape.first(), &shape[..]) {
            (Some(-1 | 1), [1, 1]) => &[],
            (Some(-1 | 1) | None, [1, row_shape @ ..]) => row_shape,
            (_, full_shape) => full_shape,
        };
        self.values(field, row_shape, to_json)
    }

    /// Number of values in the request. Check it before building the request of an image model.
    pub fn size(&self) -> i64 {
        self.fields().fold(0, |sum: i64, field| sum.saturating_add(element_count(&self.shape(field))))
    }

    /// Whether the protocol's JSON can hold the request, which it cannot for FP16, BF16 and files.
    pub fn fits_protocol_json(&self) -> bool {
        !self.has_files() && !self.fields().any(|field| field.data_type.is_some_and(DataType::is_half))
    }

    /// A note that asks the user to replace the placeholders for lookup keys; `None` if there are none.
    pub fn key_note(&self) -> Option<String> {
        let has_placeholder = self.fields().any(|field| field.is_lookup_key && self.sampled(field).is_none());
        has_placeholder.then(|| "Replace the example id with one that your feature store has.".to_owned())
    }

    fn fields(&self) -> impl Iterator<Item = &'a RequestField> {
        let schema = self.schema;
        schema.fields.iter().filter(|field| is_needed(field) || self.sampled(field).is_some())
    }

    fn sampled(&self, field: &RequestField) -> Option<&Input> {
        self.sample.get(*self.indexes.get(&field.name)?)
    }

    /// Dynamic axes of a placeholder have the length 1.
    fn shape(&self, field: &RequestField) -> Vec<i64> {
        let placeholder = || field.shape.iter().map(|length| (*length).max(1)).collect();
        self.sampled(field).map_or_else(placeholder, |input| input.shape.clone())
    }

    fn values(&self, field: &RequestField, shape: &[i64], write: Writer) -> Value {
        let sampled = self.sampled(field);
        let sampled = sampled.and_then(|input| {
            let mut values = write(&input.contents, &input.datatype, shape).ok()?;
            mark_as_missing(&mut values, &input.missing, &mut 0);
            Some(values)
        });
        let mut values = sampled.unwrap_or_else(|| {
            let repeat = |inner: Value, length: &i64| Value::Array(vec![inner; *length as usize]);
            shape.iter().rev().fold(placeholder(field), repeat)
        });
        if self.is_binary(field) {
            mark_as_bytes(&mut values);
        }
        values
    }
}

/// Writes null at these sorted positions. `next` is the position of the first element of `values`.
fn mark_as_missing(values: &mut Value, positions: &[u32], next: &mut u32) {
    if let Value::Array(values) = values {
        return values.iter_mut().for_each(|value| mark_as_missing(value, positions, next));
    }
    if positions.binary_search(next).is_ok() {
        *values = Value::Null;
    }
    *next += 1;
}

/// Encodes bytes that happen to be valid UTF-8 in the same way as other bytes.
fn mark_as_bytes(values: &mut Value) {
    match values {
        Value::String(text) => *values = file_value(text.as_bytes()),
        Value::Array(values) => values.iter_mut().for_each(mark_as_bytes),
        _ => {}
    }
}

/// The contents of a file as a value of plain JSON.
pub fn file_value(contents: &[u8]) -> Value {
    json!({ "b64": STANDARD.encode(contents) })
}

/// The fields that a form offers: those that a caller must send, and the optional inputs.
pub fn offered_fields(schema: &RequestSchema) -> impl Iterator<Item = &RequestField> {
    let is_optional_input =
        |field: &RequestField| field.is_in_examples() && field.is_used && field.name != PROMPT_NAME;
    schema.fields.iter().filter(move |field| is_needed(field) || is_optional_input(field))
}

pub fn is_needed(field: &RequestField) -> bool {
    field.is_in_examples() && (field.presence > Presence::Optional || field.is_lookup_key || field.is_item_id)
}

/// A field that is not an input is sent as a string.
pub fn tensor(field: &RequestField) -> Tensor {
    let datatype = field.data_type.unwrap_or(DataType::Bytes).name().to_owned();
    Tensor { name: field.name.clone(), datatype, shape: field.shape.clone() }
}

/// Numbers are 1, which also works as a length, a speed or a mask.
fn placeholder(field: &RequestField) -> Value {
    match field.data_type.unwrap_or(DataType::Bytes) {
        DataType::Bytes if field.is_lookup_key => json!(KEY_PLACEHOLDER),
        DataType::Bytes => json!("text"),
        DataType::Bool => json!(false),
        float if float.is_float() => json!(1.0),
        _ => json!(1),
    }
}

fn element_count(shape: &[i64]) -> i64 {
    shape.iter().fold(1, |count: i64, length| count.saturating_mul(*length))
}

/// Splits a sampled matrix. `None` if the input is not a matrix with named columns.
pub fn columns_of(matrices: &[NamedMatrix], input: &Input) -> Option<Vec<Input>> {
    let matrix = matrices.iter().find(|matrix| matrix.is(&input.name, &input.shape))?;
    let mut request = ModelInferRequest::default();
    request.push_raw(&input.name, &input.datatype, input.shape.clone(), input.contents.clone());
    named_columns::split(&mut request, matrix).ok()?;
    let column = |(InferInputTensor { name, datatype, shape, .. }, contents)| Input {
        name,
        datatype,
        shape,
        contents,
        missing: Vec::new(),
    };
    Some(request.inputs.into_iter().zip(request.raw_input_contents).map(column).collect())
}
