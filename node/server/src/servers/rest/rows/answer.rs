//! Writes the outputs of a prediction as plain JSON, in the format that matches the request's envelope.
//! *Kept* fields are request fields that pass through to the response.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use http::HeaderValue;
use serde_json::{Map, Value};
use starling_api::json_rows::{
    AnswerForm, Dialect, PassThroughJson, push_key, shape_response, wrap_response_rows,
};
use starling_api::rest::encode::{DecisionFields, Encoded};
use starling_domain::Ordinal;
use starling_domain::models::DataType;
use starling_engine::parameters::{RANKED_ROWS, UPSTREAM};
use starling_engine::remote::Envelope;
use starling_engine::remote::contract::{RequestForm, ResponseShape, RowsLayout};
use starling_engine::tensor::respond::{JSON_PARAMETER, MLFLOW_FORM_PARAMETER, marked_contents};
use starling_engine::{InferError, json_outputs};
use starling_proto::inference::ModelInferResponse;
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::model_infer_response::InferOutputTensor;
use starling_serving::context::SentDetails;
use starling_serving::explanations::{FACTORS, MISSING};
use starling_serving::request::pass_through::KEPT_PARAMETER;
use starling_serving::request_schema::RequestSchema;
use starling_serving::request_schema::ranking::ServedList;
use starling_tensors::bytes_elements;
use starling_tensors::json_text::{Json, JsonKind};
use starling_tensors::json_writer::{JsonWriter, Style, push_quoted, write_list};

use super::csv::CsvLayout;
use crate::servers::rest::response_format::{JSON, ResponseFormat};
use crate::servers::transport::starling_headers::{PARAMETER_PREFIX, choices};

/// Initial size of the buffer, enough for one row of a classifier.
const JSON_BYTES_USUAL: usize = 128;
/// Name of the output of a Python model whose `predict` returns values without names.
const UNNAMED_OUTPUT: &str = "output";

pub(super) struct RowsResponse {
    pub(super) form: AnswerForm,
    pub(super) dialect: Dialect,
    pub(super) rows: usize,
    pub(super) kept: Vec<PassThroughJson>,
    pub(super) as_sent: SentDetails,
    /// The model's wrapper keys, if the caller has used them.
    pub(super) envelope: Option<Arc<Envelope>>,
    /// Set if some version has the contract of a service.
    pub(super) contracts: Option<Arc<RequestSchema>>,
    /// Set if the caller gets CSV instead of JSON.
    pub(super) csv: Option<CsvLayout>,
}

/// The arrangement of the predictions in an envelope.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Layout {
    /// The tensor of the first field.
    Values,
    /// The only row of the first field.
    Value,
    /// A list with an object for each row.
    Records,
    /// The object of the only row.
    Record,
    /// An object with the tensor of each field.
    Columns,
}

impl ResponseFormat for RowsResponse {
    fn as_sent(&self) -> SentDetails {
        self.as_sent.clone()
    }

    fn keep_rows(&mut self, list: &ServedList) {
        // A ranking model reorders and drops rows. Pass-through fields with a value for each row must follow.
        let row_count = list.order.len();
        let rows = list.returned();
        for PassThroughJson { values, .. } in
            self.kept.iter_mut().filter(|kept| kept.values.len() == row_count)
        {
            *values = rows.iter().filter_map(|row| values.get(*row).cloned()).collect();
        }
        self.rows = rows.len();
    }

    fn raw_bytes_for_json(&self, answer: &ModelInferResponse) -> usize {
        // The names of the outputs may be repeated in every row.
        let name_bytes: usize = answer.outputs.iter().map(|output| output.name.len()).sum();
        answer.raw_output_contents.iter().map(Bytes::len).sum::<usize>() + name_bytes * self.rows
    }

    fn content_type(&self, answer: &ModelInferResponse) -> Result<HeaderValue, InferError> {
        if self.csv.is_some() {
            self.require_row_axes(answer)?;
            return Ok(HeaderValue::from_static("text/csv; charset=utf-8"));
        }
        Ok(if self.is_plain_text(answer) {
            HeaderValue::from_static("text/plain; charset=utf-8")
        } else {
            JSON
        })
    }

    fn encode(&self, answer: &ModelInferResponse, _: DecisionFields<'_>) -> Result<Encoded, String> {
        // Outputs with missing strings get a copy of their contents, with a marker where `null` is to be written.
        let mut marked = Vec::new();
        for (index, (output, raw)) in answer.outputs.iter().zip(&answer.raw_output_contents).enumerate() {
            if let Some(contents) = marked_contents(output, raw) {
                marked.push((index, contents));
            }
        }

        let shape = self.service_shape(answer);
        let mut fields = self.fields(answer, &marked, shape)?;
        if let Some(layout) = self.csv {
            let csv = self.write_csv(layout, answer, &mut fields).map_err(|error| error.to_string())?;
            return Ok(Encoded { body: csv.into_bytes(), json_bytes: None });
        }
        let mut notes = Notes::new(answer);

        let mut json = String::with_capacity(JSON_BYTES_USUAL);
        if let Some(layout) = shape.and_then(|shape| shape.layout.as_ref()) {
            if layout.is_bare {
                // A plain value cannot hold pass-through fields, and the service has not returned them either.
                fields.retain(|field| self.kept.iter().all(|kept| kept.name != field.name));
            }
            // The body must match that of the service, so `Notes` are sent only in the headers.
            self.write_records(&mut fields, &Notes::default(), &mut json)?;
            json = shape_response(layout, self.envelope.is_some(), &json);
            if self.is_plain_text(answer) {
                json = serde_json::from_str::<String>(&json).unwrap_or(json);
            } else if let Some(envelope) = &self.envelope {
                json = envelope.wrap_response(json);
            }
            return Ok(Encoded { body: json.into_bytes(), json_bytes: None });
        }

        match self.form {
            AnswerForm::Row => self.write_record(&mut fields, 0, &notes, &mut json)?,
            AnswerForm::Rows => {
                // A lookup may have used defaults for only some rows, so with several rows only the headers list them.
                // The note `MISSING`, the reason why there is no explanation, applies to all rows.
                notes.texts.retain(|(name, _)| self.rows == 1 || *name == MISSING);
                self.write_records(&mut fields, &notes, &mut json)?;
            }
            AnswerForm::Predictions | AnswerForm::Outputs => {
                json.push_str(if self.form == AnswerForm::Outputs {
                    "{\"outputs\":"
                } else {
                    "{\"predictions\":"
                });
                let layout = self.layout(answer, &mut fields);
                self.write_layout(layout, &mut fields, &mut json)?;
                notes.write(None, &mut json);
                json.push('}');
            }
        }

        if let Some(envelope) = &self.envelope {
            json = wrap_response_rows(envelope, self.form, json);
        }
        Ok(Encoded { body: json.into_bytes(), json_bytes: None })
    }
}

impl RowsResponse {
    pub(super) fn is_plain_text(&self, answer: &ModelInferResponse) -> bool {
        let layout = self.service_shape(answer).and_then(|shape| shape.layout.as_ref());
        layout.is_some_and(|layout| layout.rows == RowsLayout::Text)
            && matches!(&answer.outputs[..], [only] if only.shape == [1])
    }

    /// `None` unless the version that has answered replaces a service, and the request had that service's form.
    fn service_shape(&self, answer: &ModelInferResponse) -> Option<&ResponseShape> {
        let schema = self.contracts.as_ref()?;
        let contract = schema.contract(Ordinal::new(answer.model_version.parse().ok()?))?;
        let form_matches = match contract.form {
            RequestForm::Row | RequestForm::Vector => self.form == AnswerForm::Row,
            RequestForm::List => self.form == AnswerForm::Rows,
            RequestForm::Keyed => self.form == AnswerForm::Predictions,
            RequestForm::Tensors => false,
        };
        let envelope_matches = schema.envelope.is_some() == self.envelope.is_some();
        let is_explained = [FACTORS, MISSING].iter().any(|name| answer.parameters.contains_key(*name));
        let response = contract.response.as_ref()?;
        (contract.is_inherited() && form_matches && envelope_matches && !is_explained).then_some(response)
    }

    /// The outputs and then the pass-through fields. Those are taken from the request's text where possible,
    /// because a tensor does not keep how a number was written.
    /// For each output with missing strings, `marked` has its index and its contents with those strings marked.
    fn fields<'a>(
        &'a self,
        answer: &'a ModelInferResponse,
        marked: &'a [(usize, Bytes)],
        shape: Option<&ResponseShape>,
    ) -> Result<Vec<Field<'a>>, String> {
        let mut fields = Vec::with_capacity(answer.outputs.len());
        for (at, (output, raw)) in answer.outputs.iter().zip(&answer.raw_output_contents).enumerate() {
            let raw = marked.iter().find(|(index, _)| *index == at).map_or(raw, |(_, marked)| marked);
            if self.kept.iter().all(|field| field.name != output.name) {
                let is_json = shape.is_some_and(|shape| shape.json_outputs.contains(&output.name))
                    && output.datatype == DataType::Bytes.name()
                    && output.shape == [self.rows as i64];
                let json_texts = if output.parameters.contains_key(JSON_PARAMETER) {
                    Some(json_outputs::values(raw).map(|text| String::from_utf8_lossy(text).into()).collect())
                } else if is_json {
                    json_values(raw)
                } else {
                    None
                };
                let values = match json_texts {
                    Some(values) => Values::Texts(Cow::Owned(values)),
                    None => Values::Tensor(Tensor::new(output, raw)?),
                };

                let omits_null = shape.is_some_and(|shape| shape.omitted.contains(&output.name));
                fields.push(Field { name: &output.name, values, omits_null });
            }
        }

        for PassThroughJson { name, values } in &self.kept {
            fields.push(Field { name, values: Values::Texts(Cow::Borrowed(values)), omits_null: false });
        }

        Ok(fields)
    }

    /// Chooses the layout. For an MLflow model at `/invocations`, it is that of MLflow's own server, which follows
    /// what `predict` returned. That server does not have the probabilities that Starling adds to a classifier.
    fn layout<'a>(&self, answer: &'a ModelInferResponse, fields: &mut Vec<Field<'a>>) -> Layout {
        let mlflow_form = answer.parameters.get(MLFLOW_FORM_PARAMETER).and_then(|form| form.as_text());
        let mlflow_form =
            if self.dialect == Dialect::Mlflow && self.kept.is_empty() { mlflow_form } else { None };
        let is_unnamed = fields.first().is_some_and(|field| field.name == UNNAMED_OUTPUT);
        let is_by_row =
            self.form == AnswerForm::Predictions && fields.iter().all(|field| field.has_rows(self.rows));
        // `series:NAME` means that `predict` returned a pandas Series with this name.
        if let Some(name) = mlflow_form.and_then(|form| form.strip_prefix("series:"))
            && is_unnamed
        {
            fields.truncate(1);
            fields[0].name = name;
            return Layout::Records;
        }
        match mlflow_form {
            Some("value") if is_unnamed && self.rows == 1 => Layout::Value,
            Some("value" | "values") if is_unnamed => Layout::Values,
            Some("record") if self.rows == 1 => Layout::Record,
            Some("record" | "records") if is_by_row => Layout::Records,
            Some("columns") => Layout::Columns,
            _ if fields.len() == 1 => Layout::Values,
            _ if is_by_row => Layout::Records,
            _ => Layout::Columns,
        }
    }

    fn write_layout(
        &self,
        layout: Layout,
        fields: &mut [Field<'_>],
        json: &mut String,
    ) -> Result<(), String> {
        match (layout, fields) {
            (Layout::Values, [first, ..]) => first.write_all_rows(json),
            (Layout::Value, [first, ..]) => first.write_row(0, self.rows, json),
            (Layout::Records, fields) => self.write_records(fields, &Notes::default(), json),
            (Layout::Record, fields) => self.write_record(fields, 0, &Notes::default(), json),
            (_, fields) => {
                json.push('{');
                for field in fields {
                    push_key(field.name, json);
                    field.write_all_rows(json)?;
                }
                json.push('}');
                Ok(())
            }
        }
    }

    fn write_records(
        &self,
        fields: &mut [Field<'_>],
        notes: &Notes<'_>,
        json: &mut String,
    ) -> Result<(), String> {
        write_list(self.rows, json, |row, json| self.write_record(fields, row, notes, json))
    }

    /// Writes one row as a JSON object. Rows must be written in order, because tensors are read sequentially.
    fn write_record(
        &self,
        fields: &mut [Field<'_>],
        row: usize,
        notes: &Notes<'_>,
        json: &mut String,
    ) -> Result<(), String> {
        json.push('{');
        for field in fields {
            let start = json.len();
            push_key(field.name, json);
            field.write_row(row, self.rows, json)?;
            if field.omits_null && json.ends_with(":null") {
                json.truncate(start);
            }
        }
        notes.write(Some(row), json);
        json.push('}');
        Ok(())
    }
}

pub(super) struct Field<'a> {
    pub(super) name: &'a str,
    pub(super) values: Values<'a>,
    /// Whether the object of a row leaves the key out if the value is missing.
    omits_null: bool,
}

pub(super) enum Values<'a> {
    Tensor(Tensor<'a>),
    /// JSON text for each row, or a single text that applies to all rows.
    Texts(Cow<'a, [String]>),
}

impl Field<'_> {
    fn has_rows(&self, rows: usize) -> bool {
        match &self.values {
            Values::Tensor(tensor) => tensor.shape.first() == Some(&(rows as i64)),
            Values::Texts(texts) => texts.len() == rows,
        }
    }

    pub(super) fn write_row(&mut self, row: usize, rows: usize, json: &mut String) -> Result<(), String> {
        let has_rows = self.has_rows(rows);
        match &mut self.values {
            Values::Tensor(tensor) if has_rows => tensor.write(1, json),
            // The output of a model that takes one row may have no axis for rows.
            Values::Tensor(tensor) if rows == 1 => tensor.write(0, json),
            // A pass-through field may have one value for all rows.
            Values::Tensor(tensor) if tensor.is_kept && tensor.shape.first() == Some(&1) => {
                // A copy of the writer is used, so that the next row reads the same value again.
                let JsonWriter { data_type, style, rest } = tensor.writer;
                JsonWriter { data_type, style, rest }
                    .write(&tensor.shape[1..], json)
                    .map_err(|error| error.to_string())
            }
            Values::Tensor(tensor) => Err(format!(
                "output '{}' has the shape {:?}, which cannot be divided among {rows} rows; send one row, or use the envelope 'inputs'",
                self.name, tensor.shape
            )),
            Values::Texts(texts) => {
                json.push_str(
                    texts.get(if texts.len() == 1 { 0 } else { row }).map_or("null", String::as_str),
                );
                Ok(())
            }
        }
    }

    fn write_all_rows(&mut self, json: &mut String) -> Result<(), String> {
        match &mut self.values {
            Values::Tensor(tensor) => tensor.write(0, json),
            Values::Texts(texts) => write_list(texts.len(), json, |row, json| {
                json.push_str(&texts[row]);
                Ok(())
            }),
        }
    }
}

/// An output, whose elements are written from first to last.
pub(super) struct Tensor<'a> {
    pub(super) shape: &'a [i64],
    writer: JsonWriter<'a>,
    is_kept: bool,
}

impl<'a> Tensor<'a> {
    fn new(output: &'a InferOutputTensor, raw: &'a [u8]) -> Result<Self, String> {
        let unknown = || format!("output '{}' has the unknown type {}", output.name, output.datatype);
        let data_type = DataType::from_name(&output.datatype).ok_or_else(unknown)?;
        Ok(Self {
            is_kept: output.parameters.contains_key(KEPT_PARAMETER),
            shape: &output.shape,
            writer: JsonWriter { data_type, style: Style::Plain, rest: raw },
        })
    }

    /// Writes the next elements as nested lists, with the axes from `axis` on.
    fn write(&mut self, axis: usize, json: &mut String) -> Result<(), String> {
        self.writer.write(self.shape.get(axis..).unwrap_or_default(), json).map_err(|error| error.to_string())
    }
}

/// The parameters of the response that go into its body: explanations, and the defaults that lookups used.
#[derive(Default)]
struct Notes<'a> {
    /// The name and value of each text parameter.
    texts: Vec<(&'a str, &'a str)>,
    /// The explanation of each row.
    factors: Vec<Value>,
}

impl<'a> Notes<'a> {
    fn new(answer: &'a ModelInferResponse) -> Self {
        let mut notes = Self::default();
        for (name, choice) in
            choices(&answer.parameters).filter(|(name, _)| name.starts_with(PARAMETER_PREFIX))
        {
            match choice {
                ParameterChoice::StringParam(factors) if name == FACTORS => {
                    notes.factors = explanations_by_row(factors)
                }
                ParameterChoice::StringParam(text) if name != RANKED_ROWS && name != UPSTREAM => {
                    notes.texts.push((name, text))
                }
                _ => {}
            }
        }
        notes.texts.sort_unstable();
        notes
    }

    /// Adds the notes to the object of one row or, without a row, to the envelope.
    fn write(&self, row: Option<usize>, json: &mut String) {
        for (name, text) in &self.texts {
            push_key(name, json);
            push_quoted(text, json);
        }
        let factors = match row {
            Some(row) => self.factors.get(row).map(Value::to_string),
            None if self.factors.is_empty() => None,
            None => serde_json::to_string(&self.factors).ok(),
        };
        if let Some(factors) = factors {
            push_key(FACTORS, json);
            json.push_str(&factors);
        }
    }
}

/// Splits the explanation of a request. Each row gets the facts that all rows share.
fn explanations_by_row(factors: &str) -> Vec<Value> {
    let mut shared: Map<String, Value> = serde_json::from_str(factors).unwrap_or_default();
    let Some(Value::Array(mut rows)) = shared.remove("rows") else { return Vec::new() };
    rows.iter_mut().filter_map(Value::as_object_mut).for_each(|row| row.extend(shared.clone()));
    rows
}

/// The JSON for each row of a string output: a list or an object as it is, and anything else as a string.
fn json_values(raw: &[u8]) -> Option<Vec<String>> {
    let mut writer = JsonWriter { data_type: DataType::Bytes, style: Style::Plain, rest: raw };
    let mut values = Vec::new();
    while let Some((element, rest)) = bytes_elements::split_first(writer.rest) {
        let mut json = String::new();
        match Json::parse(element) {
            Ok(value) if matches!(value.kind(), JsonKind::List | JsonKind::Object) => {
                json.push_str(value.text());
                writer.rest = rest;
            }
            _ => writer.write(&[], &mut json).ok()?,
        }
        values.push(json);
    }
    Some(values)
}
