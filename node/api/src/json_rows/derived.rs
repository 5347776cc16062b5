//! Fallback parser for a body that does not match the model's fields: it keeps the fields that do match.
//! Nested objects become fields with dotted names.

use std::borrow::Cow;
use std::collections::BTreeSet;

use starling_engine::parameters::is_for_server;
use starling_engine::remote::{ONLY_INPUT, ROW_KEYS};
use starling_proto::inference::ModelInferRequest;
use starling_serving::explanations::FACTORS_REQUEST_PARAMETER;
use starling_serving::request_schema::{Presence, RequestField, RequestSchema};
use starling_tensors::json_column::JsonColumn;
use starling_tensors::json_text::{Json, JsonKind};

use super::originals::{self, Original};
use super::sent_field::{SentField, located};
use super::{
    AnswerForm, Dialect, PassThroughJson, RowsRequest, add_parameters, is_single_value, vector_input,
};
use crate::RequestError;

/// Maximum number of cells (rows times fields), including fields that rows leave out.
const CELLS_MAX: usize = 1 << 22;
const DEPTH_MAX: usize = 16;

pub(super) struct Derived {
    pub read: RowsRequest,
    /// Whether the tensors have every value, and every required field.
    pub is_complete: bool,
    /// The first field that does not fit, if the body has nested objects. The strict parser would report the
    /// nested objects instead.
    pub nested_problem: Option<RequestError>,
}

/// The values of each field of the schema, each with its row index.
struct Cells<'s, 'j> {
    schema: &'s RequestSchema,
    by_field: Vec<Vec<(usize, Json<'j>)>>,
    /// Whether the body has data that is in none of the fields.
    has_unread_data: bool,
    /// Whether a nested object matches the start of a field's dotted name.
    is_nested: bool,
    /// Describes the first unknown or repeated field.
    problem: Option<String>,
    /// Begins with the nested objects that are null.
    originals: Vec<Original<'j>>,
}

/// Finds the rows in the body, groups their values by field, and makes a tensor of each field that is valid.
pub(super) fn derive(body: Json<'_>, schema: &RequestSchema, dialect: Dialect) -> Derived {
    // The rows are a list under a key such as `instances`, the `data` of a pandas frame in the `split` format, or the
    // body itself. A key that is also the name of an input does not count.
    let split = value_at(body, "dataframe_split");
    let keys = ROW_KEYS
        .into_iter()
        .chain(["inputs"])
        .filter(|key| !schema.main_knows(key) && !schema.is_key_of_service(key));
    let mut row_lists =
        keys.filter_map(|key| value_at(body, key)).chain(split.and_then(|split| value_at(split, "data")));
    let (form, list) = match row_lists.find(|it| it.kind() == JsonKind::List) {
        Some(list) => (AnswerForm::Predictions, Some(list)),
        None if body.kind() == JsonKind::List && vector_input(body, schema).is_none() => {
            (AnswerForm::Rows, Some(body))
        }
        None => (AnswerForm::Row, None),
    };

    let column_names =
        split.and_then(|split| value_at(split, "columns")).into_iter().flat_map(Json::elements);
    let column_names: Vec<Cow<'_, str>> =
        column_names.map(|name| name.as_str().unwrap_or_default()).collect();
    let rows = list.map_or(1, |list| list.elements().count());

    let mut request = ModelInferRequest::default();
    let has_unread_data = form == AnswerForm::Predictions && !keep_parameters(body, &mut request);
    let mut cells = Cells {
        schema,
        by_field: vec![Vec::new(); schema.fields.len()],
        has_unread_data,
        is_nested: false,
        problem: None,
        originals: Vec::new(),
    };

    let repeats_a_column = BTreeSet::from_iter(&column_names).len() < column_names.len();
    if repeats_a_column || rows.saturating_mul(schema.fields.len()) > CELLS_MAX {
        cells.has_unread_data = true;
    } else if let Some(list) = list {
        list.elements().enumerate().for_each(|(row, value)| cells.add_row(row, value, &column_names));
    } else {
        cells.add_row(0, body, &column_names);
    }

    let mut is_complete = !cells.has_unread_data && rows > 0;
    let mut kept = Vec::new();
    let mut problem = cells.problem.map(RequestError::from);
    for (field, values) in schema.fields.iter().zip(&cells.by_field) {
        let added = if values.is_empty() {
            if field.presence == Presence::Required {
                Err(located(None, &field.name, "is missing").into())
            } else {
                Ok(None)
            }
        } else {
            add_field(
                field,
                values,
                rows,
                dialect,
                &mut request,
                schema.takes_sent.then_some(&mut cells.originals),
            )
        };
        is_complete &= added.is_ok();
        match added {
            Ok(as_sent) => kept.extend(as_sent),
            Err(error) => drop(problem.get_or_insert(error)),
        }
    }

    if let Err(error) = originals::add_to(&mut request, schema, rows, cells.originals) {
        is_complete = false;
        problem = Some(error);
    }

    Derived {
        read: RowsRequest { request, form, rows, kept, as_sent: Default::default(), is_wrapped: false },
        is_complete,
        nested_problem: if cells.is_nested { problem } else { None },
    }
}

/// Adds the model's parameters to the request. Returns whether nothing was dropped, which means that the envelope (the
/// object around the rows) has only the rows and these parameters.
fn keep_parameters(envelope: Json<'_>, request: &mut ModelInferRequest) -> bool {
    // One entry holds the rows.
    let mut known_entries = 1;
    for parameters in ["params", "parameters"].into_iter().filter_map(|key| value_at(envelope, key)) {
        if matches!(parameters.kind(), JsonKind::Object | JsonKind::Null)
            && add_parameters(parameters, request).is_ok()
        {
            known_entries += 1;
        }
    }
    // Starling's own parameters are dropped. A remote service may use the same names with another meaning, and then
    // their values must not fail the request.
    let count = request.parameters.len();
    request.parameters.retain(|name, _| !is_for_server(name) && name != FACTORS_REQUEST_PARAMETER);
    request.parameters.len() == count && envelope.entries().nth(known_entries).is_none()
}

fn value_at<'j>(object: Json<'j>, key: &str) -> Option<Json<'j>> {
    object.entries().find(|(name, _)| name == key).map(|(_, value)| value)
}

impl<'j> Cells<'_, 'j> {
    fn add_row(&mut self, row: usize, value: Json<'j>, column_names: &[Cow<'_, str>]) {
        match (value.kind(), &self.schema.fields[..]) {
            (JsonKind::Object, _) => value.entries().for_each(|(name, value)| self.add(row, &name, value, 0)),
            (JsonKind::List, _)
                if !column_names.is_empty() && value.elements().count() != column_names.len() =>
            {
                self.has_unread_data = true;
            }
            (JsonKind::List, _) if !column_names.is_empty() => {
                column_names
                    .iter()
                    .zip(value.elements())
                    .for_each(|(name, value)| self.add(row, name, value, 0));
            }
            _ if column_names.len() == 1 && is_single_value(value) => {
                self.add(row, &column_names[0], value, 0)
            }
            (_, [_]) => self.by_field[0].push((row, value)),
            _ => self.add(row, ONLY_INPUT, value, 0),
        }
    }

    fn add(&mut self, row: usize, name: &str, value: Json<'j>, depth: usize) {
        // The name must match some field exactly. Versions may spell a field differently, so it may then resolve to
        // the spelling of the main version, normally the one with the most traffic.
        let index = self.schema.position(name).and_then(|_| self.schema.resolve_name(name));
        match index.map(|position| &mut self.by_field[position]) {
            Some(values) if values.last().is_none_or(|(last, _)| *last < row) => values.push((row, value)),
            None if value.kind() == JsonKind::Object && depth < DEPTH_MAX => {
                self.is_nested = self.is_nested || fields_inside(self.schema, name).next().is_some();
                value
                    .entries()
                    .for_each(|(inner, value)| self.add(row, &format!("{name}.{inner}"), value, depth + 1));
            }
            None if value.kind() == JsonKind::Null && is_optional_object(self.schema, name) => {
                self.is_nested = true;
                self.originals.extend(self.schema.takes_sent.then(|| Original {
                    row,
                    name: name.into(),
                    value,
                }));
            }
            known => {
                let problem =
                    if known.is_some() { "is in the row twice" } else { "the model has no such field" };
                self.problem.get_or_insert_with(|| located(Some(row + 1), name, problem));
                self.has_unread_data = true;
            }
        }
    }
}

fn fields_inside<'s>(schema: &'s RequestSchema, object: &str) -> impl Iterator<Item = &'s RequestField> {
    schema
        .fields
        .iter()
        .filter(move |field| field.name.strip_prefix(object).is_some_and(|it| it.starts_with('.')))
}

/// Whether a request may leave out all fields of a nested object, as a null does.
fn is_optional_object(schema: &RequestSchema, object: &str) -> bool {
    let mut fields = fields_inside(schema, object).peekable();
    fields.peek().is_some() && fields.all(|field| field.presence == Presence::Optional)
}

/// Adds the field's tensor to the request. For a field that the response repeats, also returns its values.
fn add_field<'j>(
    field: &RequestField,
    values: &[(usize, Json<'j>)],
    rows: usize,
    dialect: Dialect,
    request: &mut ModelInferRequest,
    originals: Option<&mut Vec<Original<'j>>>,
) -> Result<Option<PassThroughJson>, RequestError> {
    let name = field.name.as_str();
    let described = Some(field);
    let column = field.data_type.map(|data_type| JsonColumn::new(data_type, &field.shape, false));
    let mut sent = SentField::new(name, described, column, originals.is_some());

    let mut values = values.iter().peekable();
    for row in 0..rows {
        let pushed = match values.next_if(|(value_row, _)| *value_row == row) {
            Some((_, value)) => sent.push_row((*value).into()).map_err(|problem| problem.to_string()),
            None => sent.push_gap().then_some(()).ok_or_else(|| "is missing".to_owned()),
        };
        pushed.map_err(|problem| located(Some(row + 1), name, problem))?;
    }

    sent.add_to(request, dialect)?;
    originals.into_iter().for_each(|all| sent.move_originals(all));
    Ok(field.is_kept.then(|| PassThroughJson::new(name, &sent.values)).flatten())
}
