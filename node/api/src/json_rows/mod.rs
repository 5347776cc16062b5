//! Reads rows that are written as plain JSON, such as `{"age": 41, "plan": "pro"}`, and makes a request of the Open
//! Inference Protocol of them. REST and the command line use it. This file recognises the envelopes of KServe V1,
//! TensorFlow Serving and MLflow.
//! An envelope is the JSON object around the rows, such as `{"instances": [...]}`.
//!
//! ```text
//! body → json_text → envelope → table → json_column → tensors
//! ```

mod csv;
mod derived;
mod empty_list;
mod envelope_advice;
mod for_service;
mod lenient;
mod matrix_rows;
pub mod message;
mod originals;
mod sent_field;
mod shaped;
mod table;
#[cfg(test)]
mod tests;
mod untyped;
mod wrapped;

use std::borrow::Cow;

use starling_engine::message_tensors::parameter_from_json;
use starling_engine::remote::contract::RequestForm;
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::{InferParameter, ModelInferRequest};
use starling_serving::context::SentDetails;
use starling_serving::request_schema::{Presence, RequestSchema};
use starling_tensors::json_column;
use starling_tensors::json_records::Records;
use starling_tensors::json_text::{Json, JsonKind};

pub use self::csv::CsvBody;
pub use self::empty_list::respond_to_empty_list;
pub use self::envelope_advice::advise_envelope;
pub use self::for_service::{read_csv_for_service, read_for_service};
pub use self::shaped::{push_key, shape_response};
use self::table::JsonTable;
pub use self::wrapped::wrap_response_rows;
use crate::RequestError;

/// Keys under which an envelope has its rows.
const ENVELOPES: [&str; 4] = ["instances", "inputs", "dataframe_records", "dataframe_split"];
/// The other keys that an envelope can have.
const ENVELOPE_KEYS: [&str; 8] =
    ["columns", "data", "index", "parameters", "params", "id", "client_request_id", "signature_name"];
/// Maximum number of parameters of a request.
pub const PARAMETERS_MAX: usize = 1_024;
/// Maximum number of bytes of a caller's own name that an error repeats.
const NAME_BYTES_MAX: usize = 100;

/// The conventions of the caller, where they differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// `:predict`. A field of the model that is named like the key of an envelope is taken for the field.
    Predict,
    /// `/invocations`. MLflow's clients always send an envelope, so its keys are never taken for fields.
    Mlflow,
    /// `--input`. There are no envelopes, and an object has a value or a whole column for each field.
    CommandLine,
    /// A Kafka message. A missing string becomes an empty one if the model does not accept missing strings.
    Message,
}

/// The response format that the caller expects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AnswerForm {
    /// One object.
    Row,
    /// A list of objects.
    Rows,
    /// `{"predictions": [...]}`, with one entry for each row.
    Predictions,
    /// `{"outputs": ...}`, with whole tensors.
    Outputs,
}

#[derive(Debug)]
pub struct RowsRequest {
    /// The model and the version are left empty.
    pub request: ModelInferRequest,
    pub form: AnswerForm,
    pub rows: usize,
    pub kept: Vec<PassThroughJson>,
    pub as_sent: SentDetails,
    /// Whether the caller has used the model's own configured envelope, and expects it in the response.
    pub is_wrapped: bool,
}

/// A pass-through field with the JSON text of each row's value, so that the response repeats it exactly.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PassThroughJson {
    pub name: String,
    pub values: Vec<String>,
}

impl PassThroughJson {
    /// `None` for an input that has lists or bytes. The response repeats its tensor instead.
    fn new(name: &str, values: &[Json<'_>]) -> Option<Self> {
        let text = |value: &Json<'_>| match (value.kind(), value.text()) {
            (JsonKind::List | JsonKind::Object, _) => None,
            // Most clients cannot read these literals.
            (_, "NaN" | "Infinity" | "-Infinity") => Some("null".to_owned()),
            (_, text) => Some(text.to_owned()),
        };
        Some(Self { name: name.to_owned(), values: values.iter().map(text).collect::<Option<_>>()? })
    }
}

type Entry<'j> = (Cow<'j, str>, Json<'j>);

/// Reads a body for a model with this schema. An error names the row and the field, and never repeats a value.
pub fn read(body: &[u8], schema: &RequestSchema, dialect: Dialect) -> Result<RowsRequest, RequestError> {
    if let Some(rows) = read_in_one_pass(body, schema, dialect) {
        return Ok(rows);
    }
    let body = Json::parse(body).map_err(|error| error.to_string())?;
    let Some(unwrapped) = wrapped::rows_in(body, schema, dialect) else {
        return read_rows(body, schema, dialect);
    };
    wrapped::require_only_rows(&unwrapped)?;
    Ok(RowsRequest { is_wrapped: true, ..read_rows(unwrapped.rows, schema, dialect)? })
}

/// Reads a bare list of objects without checking its syntax first. Returns `None` on any error, so that the
/// general path reports it. That path reports a syntax error anywhere in the body before any invalid value.
fn read_in_one_pass(body: &[u8], schema: &RequestSchema, dialect: Dialect) -> Option<RowsRequest> {
    if schema.envelope.is_some() || !matches!(dialect, Dialect::Predict | Dialect::Mlflow) {
        return None;
    }
    let records = Records::from_body(body)?;
    let mut table = JsonTable::new(schema, dialect);
    if !table.is_record(records.first) {
        return None;
    }
    table.add_records(records).ok()?;
    finish(table, ModelInferRequest::default(), AnswerForm::Rows).ok()
}

fn read_rows(body: Json<'_>, schema: &RequestSchema, dialect: Dialect) -> Result<RowsRequest, RequestError> {
    read_as_written(body, schema, dialect).or_else(|error| {
        // After a local version has replaced a remote service, callers still send the nested objects or bare values
        // that the service took.
        let may_be_nested = matches!(dialect, Dialect::Predict | Dialect::Mlflow)
            && schema.ranking.is_none()
            && !schema.has_lookups()
            && (schema.fields.iter().any(|field| field.name.contains('.'))
                || schema.has_contracts() && is_single_value(body) && body.kind() != JsonKind::Null);
        if !may_be_nested {
            return Err(error);
        }
        let derived = derived::derive(body, schema, dialect);
        if derived.is_complete { Ok(derived.read) } else { Err(derived.nested_problem.unwrap_or(error)) }
    })
}

/// Reads a body without flattening nested objects. Tries it as rows, as rows with exact names, and as columns. If
/// all fail, returns the first error.
fn read_as_written(
    body: Json<'_>,
    schema: &RequestSchema,
    dialect: Dialect,
) -> Result<RowsRequest, RequestError> {
    let as_rows = read_json(body, JsonTable::new(schema, dialect), schema, dialect);
    let as_rows = as_rows.or_else(|error| {
        if !schema.has_rival_spellings() {
            return Err(error);
        }
        // The request may have a name in two spellings, one for each version.
        let mut table = JsonTable::new(schema, dialect);
        table.prefers_exact_names = true;
        read_json(body, table, schema, dialect).map_err(|_| error)
    });
    // A list for a required single value is a column, also if the model's validators might have taken it. The
    // default of an upstream model's output makes even its required fields optional.
    let is_column = |(name, value): Entry<'_>| {
        value.kind() == JsonKind::List
            && schema
                .field(&name)
                .is_some_and(|field| field.presence != Presence::Optional || schema.has_lookups())
    };
    let has_list = match &as_rows {
        Ok(rows) => {
            schema.takes_sent && originals::has_unread(&rows.request) && body.entries().any(is_column)
        }
        Err(_) => body.entries().any(|(_, value)| value.kind() == JsonKind::List),
    };
    // If the model has a remote service, a flat list for a vector field is one row's value and never a column.
    let is_one_value = |(name, value): Entry<'_>| {
        schema.field(&name).is_some_and(|field| field.shape.len() > 1)
            && value.elements().next().is_none_or(|first| first.kind() != JsonKind::List)
    };
    if !has_list || dialect != Dialect::Predict || (schema.has_service && body.entries().any(is_one_value)) {
        return as_rows;
    }
    match read_columns(body, JsonTable::new(schema, dialect)) {
        Ok(columns) if as_rows.is_err() || !originals::has_unread(&columns.request) => Ok(columns),
        _ => as_rows,
    }
}

/// Reads an object whose lists are columns, and whose other values belong to all rows.
fn read_columns<'j>(body: Json<'j>, mut table: JsonTable<'_, 'j>) -> Result<RowsRequest, RequestError> {
    table.add_columns(body)?;
    finish(table, ModelInferRequest::default(), AnswerForm::Rows)
}

fn read_json<'j>(
    body: Json<'j>,
    mut table: JsonTable<'_, 'j>,
    schema: &RequestSchema,
    dialect: Dialect,
) -> Result<RowsRequest, RequestError> {
    let mut request = ModelInferRequest::default();
    let form = match (body.kind(), dialect) {
        (_, Dialect::CommandLine) => {
            add_rows_or_columns(&mut table, body)?;
            AnswerForm::Outputs
        }
        (JsonKind::List, _) => match (vector_input(body, schema), table.order_of_flat_list(body)) {
            (Some(input), _) => {
                table.add_vector(input, body)?;
                AnswerForm::Row
            }
            (_, Some(order)) => {
                table.add_lists(&order, std::iter::once(body))?;
                AnswerForm::Row
            }
            _ => {
                table.add_rows(body)?;
                AnswerForm::Rows
            }
        },
        (JsonKind::Object, _) => {
            // Limits memory. A larger object has an unknown or repeated key within this many entries, so it still
            // gets an error.
            let entries_max = schema.fields.len() + schema.matrices.len() + ENVELOPE_KEYS.len() + 1;
            let entries: Vec<Entry<'_>> = body.entries().take(entries_max).collect();
            match envelope_key(&entries, schema, dialect) {
                Some(key) => read_envelope(key, &entries, dialect, &mut table, &mut request)?,
                None if entries.iter().any(|(name, value)| table.lists_items(name, *value)) => {
                    return read_columns(body, table);
                }
                None => {
                    table.add_only_row(entries)?;
                    AnswerForm::Row
                }
            }
        }
        (other, _) => {
            return Err(format!("the body must be an object or a list, and is {}", other.describe()).into());
        }
    };
    finish(table, request, form)
}

/// Returns the key under which an object has its rows, or `None` if the object is not an envelope.
fn envelope_key(entries: &[Entry<'_>], schema: &RequestSchema, dialect: Dialect) -> Option<&'static str> {
    // A key such as `inputs` may also be a field's name. It counts as one if the main version (normally the
    // one with the most traffic) has that field. If only another version has it, the body must also have a key
    // that no envelope has.
    let is_envelope_key = |name: &str| ENVELOPES.contains(&name) || ENVELOPE_KEYS.contains(&name);
    let is_field = |key: &str| {
        schema.main_knows(key) || schema.knows(key) && !entries.iter().all(|(name, _)| is_envelope_key(name))
    };
    let has_envelope_key = |key: &str| {
        entries.iter().any(|(name, _)| name == key)
            && (dialect == Dialect::Mlflow || !is_field(key))
            && !schema.is_key_of_service(key)
    };
    let is_split = || has_envelope_key("columns") && has_envelope_key("data");
    ENVELOPES.into_iter().find(|key| has_envelope_key(key)).or_else(|| is_split().then_some("data"))
}

fn finish(
    table: JsonTable<'_, '_>,
    mut request: ModelInferRequest,
    form: AnswerForm,
) -> Result<RowsRequest, RequestError> {
    let as_sent = table.as_sent();
    let (rows, kept) = table.finish(&mut request)?;
    Ok(RowsRequest { request, form, rows, kept, as_sent, is_wrapped: false })
}

/// A flat list such as `[1, 2, 3]` is one row if the model's only input takes a vector. Returns that input's name, or
/// `None` if the list must be read as a list of rows.
fn vector_input<'s>(list: Json<'_>, schema: &'s RequestSchema) -> Option<&'s str> {
    if schema.has_lookups() || schema.ranking.is_some() || !is_single_value(list.elements().next()?) {
        return None;
    }
    let name = match (&schema.main.unnamed, &schema.main.matrix, &schema.fields[..]) {
        (Some(name), ..) => name,
        (_, Some(matrix), _) => &matrix.name,
        (_, _, [only]) => &only.name,
        _ => return None,
    };
    // If the input's width is dynamic, the list counts as rows of one value, unless the remote service takes a vector.
    let service_takes_vector =
        schema.contract(schema.ordinal).is_some_and(|contract| contract.form == RequestForm::Vector);
    matches!(schema.input_type(name)?.1, [_, width] if *width > 1 || service_takes_vector)
        .then_some(name.as_str())
}

fn is_single_value(value: Json<'_>) -> bool {
    !matches!(value.kind(), JsonKind::List | JsonKind::Object)
}

/// Reads the rows under `rows_key`, and the options next to them.
fn read_envelope<'j>(
    rows_key: &str,
    entries: &[Entry<'j>],
    dialect: Dialect,
    table: &mut JsonTable<'_, 'j>,
    request: &mut ModelInferRequest,
) -> Result<AnswerForm, String> {
    let mut form = AnswerForm::Predictions;
    for (index, (key, value)) in entries.iter().enumerate() {
        let key = &**key;
        let value = *value;
        if entries[..index].iter().any(|(earlier, _)| earlier == key) {
            return Err(format!("'{key}' is in the body twice"));
        }

        match key {
            "instances" | "inputs" if key == rows_key && has_frames(table, value) => {
                value.elements().try_for_each(|frame| table.add_frame(frame))?;
                if key == "inputs" {
                    form = AnswerForm::Outputs;
                }
            }
            "instances" | "dataframe_records" if key == rows_key => {
                table.add_rows(require_kind(key, value, JsonKind::List)?)?
            }
            "inputs" if key == rows_key => {
                add_rows_or_columns(table, value)?;
                if dialect == Dialect::Predict {
                    form = AnswerForm::Outputs;
                }
            }
            "dataframe_split" if key == rows_key => {
                let mut columns = None;
                let mut data = None;
                for (key, value) in require_kind(key, value, JsonKind::Object)?.entries() {
                    match &*key {
                        "columns" => columns = Some(value),
                        "data" => data = Some(value),
                        "index" => {}
                        other => return Err(unknown_key(other, "columns, data and index")),
                    }
                }
                add_split(table, columns, data.ok_or("'dataframe_split' has no 'data'")?)?;
            }
            "data" if key == rows_key => {
                let columns = entries.iter().find(|(key, _)| key == "columns").map(|(_, columns)| *columns);
                add_split(table, columns, value)?;
                form = AnswerForm::Rows;
            }
            "columns" | "index" if rows_key == "data" => {}
            "parameters" | "params" | "id" | "client_request_id" if value.kind() == JsonKind::Null => {}
            "parameters" | "params" => add_parameters(require_kind(key, value, JsonKind::Object)?, request)?,
            "id" | "client_request_id" => {
                request.id = string(require_kind(key, value, JsonKind::String)?)?;
            }
            // TensorFlow Serving's clients name the signature, and a version has only one.
            "signature_name"
                if value.as_str().is_some_and(|name| matches!(&*name, "" | "serving_default")) => {}
            "signature_name" => return Err("'signature_name' can only be serving_default".to_owned()),
            other => return Err(unknown_key(other, &format!("{rows_key}, parameters and id"))),
        }
    }

    Ok(form)
}

fn has_frames<'j>(table: &JsonTable<'_, 'j>, list: Json<'j>) -> bool {
    list.elements().next().is_some() && list.elements().all(|one| table.is_frame(one))
}

fn add_rows_or_columns<'j>(table: &mut JsonTable<'_, 'j>, value: Json<'j>) -> Result<(), String> {
    match value.elements().next() {
        Some(first) if table.is_record(first) || table.order_of(first).is_some() => table.add_rows(value),
        _ => table.add_columns(value),
    }
}

/// Adds a table in the `split` format of pandas: a list of column names, and a list of values for each row.
fn add_split<'j>(
    table: &mut JsonTable<'_, 'j>,
    columns: Option<Json<'j>>,
    data: Json<'j>,
) -> Result<(), String> {
    let data = require_kind("data", data, JsonKind::List)?;
    // pandas numbers the columns of a table that has no names.
    let has_names = |columns: &Json<'_>| {
        let is_numbered =
            || columns.elements().enumerate().all(|(index, name)| name.text().parse::<usize>() == Ok(index));
        columns.kind() != JsonKind::Null && !(columns.kind() == JsonKind::List && is_numbered())
    };
    match columns.filter(has_names) {
        Some(columns) => table.add_split_rows(require_kind("columns", columns, JsonKind::List)?, data),
        None => table.add_rows(data),
    }
}

/// A parameter is a single value, so a list or an object is passed on as JSON text, which MLflow models expect.
fn add_parameters(parameters: Json<'_>, request: &mut ModelInferRequest) -> Result<(), String> {
    for (name, value) in parameters.entries() {
        let choice = match value.kind() {
            JsonKind::Null => continue,
            JsonKind::String => ParameterChoice::StringParam(string(value)?),
            _ => parameter(value.text()),
        };
        request.parameters.insert(name.into_owned(), InferParameter { parameter_choice: Some(choice) });
        if request.parameters.len() > PARAMETERS_MAX {
            return Err(format!("there are more than {PARAMETERS_MAX} parameters"));
        }
    }
    Ok(())
}

/// Reads a text as a boolean or a number if JSON would, and otherwise as a string. `007` is thus a string.
pub fn parameter(text: &str) -> ParameterChoice {
    let number = || parameter_from_json(&text.parse::<serde_json::Number>().ok()?.into());
    let boolean = text.parse().ok().map(ParameterChoice::BoolParam);
    boolean.or_else(number).unwrap_or_else(|| ParameterChoice::StringParam(text.to_owned()))
}

fn string(value: Json<'_>) -> Result<String, String> {
    json_column::string(value).map(Cow::into_owned).map_err(|error| error.to_string())
}

fn require_kind<'j>(key: &str, value: Json<'j>, kind: JsonKind) -> Result<Json<'j>, String> {
    if value.kind() == kind {
        Ok(value)
    } else {
        Err(format!("'{key}' must be {}, and is {}", kind.describe(), value.kind().describe()))
    }
}

fn unknown_key(key: &str, known: &str) -> String {
    format!("the key '{}' is not expected here; the keys are {known}", shortened(key))
}

/// Names are short, so this is faster than the call of `memcmp` that `==` makes.
#[inline(always)]
fn is_same(one: &str, other: &str) -> bool {
    one.len() == other.len() && one.bytes().zip(other.bytes()).all(|(one, other)| one == other)
}

fn shortened(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_BYTES_MAX)]
}
