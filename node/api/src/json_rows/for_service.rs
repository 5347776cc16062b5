//! Reads a request body for a model that forwards to an external service. The original bytes are kept for that
//! service, and as many fields as possible are also parsed into tensors.

use bytes::Bytes;
use starling_engine::parameters::is_for_server;
use starling_engine::remote::{BodyForm, RawBody};
use starling_serving::request_schema::RequestSchema;
use starling_tensors::json_text::{Json, JsonKind};

use super::derived::{Derived, derive};
use super::{AnswerForm, Dialect, RowsRequest, originals, read, read_as_written, wrapped};
use crate::RequestError;

const JSON: &str = "application/json";

/// Fails only for a model with ranking or lookups, whose requests the node must rewrite. `sent` has the content
/// type and the query.
pub fn read_for_service(
    bytes: &Bytes,
    sent: RawBody,
    schema: &RequestSchema,
    dialect: Dialect,
) -> Result<RowsRequest, RequestError> {
    if schema.ranking.is_some() || schema.has_lookups() {
        let mut read = read(bytes, schema, dialect)?;
        read.as_sent.body = Some(Box::new(sent));
        return Ok(read);
    }

    let parsed = Json::parse(bytes);
    let mut raw = RawBody { bytes: bytes.clone(), ..sent };

    // `curl -d` labels JSON as a form.
    if parsed.is_ok() && !raw.content_type.contains("json") {
        JSON.clone_into(&mut raw.content_type);
    }

    let body = *parsed.as_ref().unwrap_or(&Json::NULL);
    let unwrapped = wrapped::rows_in(body, schema, dialect);
    let body = unwrapped.as_ref().map_or(body, |it| it.rows);
    let strict =
        parsed.map_err(|error| error.to_string().into()).and_then(|_| read_as_written(body, schema, dialect));
    let mut read = match strict {
        Ok(read) => {
            // `Translated` makes the node rebuild the call from the tensors. That adds the envelope (the JSON around
            // the rows) if the caller has left it out.
            let lacks_envelope = schema.envelope.is_some() && unwrapped.is_none();
            // A rebuilt call also leaves out the pass-through fields, which callers may send but are not inputs.
            let is_pass_through = |name: &str| schema.field(name).is_some_and(|field| !field.is_input());
            let has_pass_through = read.request.inputs.iter().any(|input| is_pass_through(&input.name));
            raw.is_partial = originals::has_unread(&read.request);
            raw.set_form(if raw.is_partial && schema.takes_sent {
                // The tensors lack a value that the service may be able to read.
                BodyForm::Unknown
            } else if lacks_envelope || has_pass_through {
                BodyForm::Translated
            } else {
                classify_layout(body, &read, schema)
            });
            read
        }
        Err(error) => {
            let Derived { mut read, is_complete, nested_problem } = derive(body, schema, dialect);
            let error = nested_problem.unwrap_or(error);
            raw.set_form(BodyForm::Unknown);
            raw.is_partial = originals::has_unread(&read.request);
            if !is_complete || body.kind() == JsonKind::Null {
                raw.is_partial = true;
                raw.unread = error.into();
            }
            if body.kind() == JsonKind::Null {
                read.request = Default::default();
            }
            read
        }
    };

    if let Some(Err(error)) = unwrapped.as_ref().map(wrapped::require_only_rows) {
        raw.set_form(BodyForm::Unknown);
        raw.is_partial = true;
        raw.unread = error.into();
    }

    read.is_wrapped = unwrapped.is_some();
    raw.rows = (read.form != AnswerForm::Row).then_some(read.rows as u64);
    read.as_sent.body = Some(Box::new(raw));
    Ok(read)
}

/// Like [`read_for_service`], for the result of [`super::CsvBody::read`].
pub fn read_csv_for_service(
    parsed: Result<RowsRequest, RequestError>,
    bytes: &Bytes,
    mut sent: RawBody,
    schema: &RequestSchema,
) -> Result<RowsRequest, RequestError> {
    let mut read = if schema.ranking.is_some() || schema.has_lookups() {
        parsed?
    } else {
        sent.bytes = bytes.clone();
        sent.set_form(BodyForm::Unknown);
        sent.rows = parsed.as_ref().ok().map(|read| read.rows as u64);
        sent.is_partial = parsed.as_ref().ok().is_none_or(|read| originals::has_unread(&read.request));
        // The service may read another dialect, so only a local version returns the error.
        parsed.unwrap_or_else(|error| {
            sent.unread = error.into();
            RowsRequest { request: Default::default(), ..derive(Json::NULL, schema, Dialect::Predict).read }
        })
    };
    read.as_sent.body = Some(Box::new(sent));
    Ok(read)
}

/// Classifies the layout of a body that fits the model's fields. `Translated` means that the service would not
/// understand the original bytes, so the node must rebuild the call from the tensors.
fn classify_layout(body: Json<'_>, read: &RowsRequest, schema: &RequestSchema) -> BodyForm {
    let entry = |key: &str| body.entries().find(|(name, _)| name == key).map(|(_, value)| value);
    let (form, rows) = match (read.form, body.kind()) {
        // A single row as a plain list fits no known layout, so only the service can tell whether it is valid.
        (AnswerForm::Row, JsonKind::List) => return BodyForm::Unknown,
        (AnswerForm::Row, _) => (BodyForm::Row, None),
        (AnswerForm::Rows, JsonKind::List) => (BodyForm::Rows, Some(body)),
        (AnswerForm::Rows, _) => return BodyForm::Translated,
        _ => match entry("instances").or_else(|| entry("inputs")) {
            Some(rows) => (BodyForm::Instances, Some(rows)),
            None => (BodyForm::Dataframe, entry("dataframe_records").or_else(|| entry("dataframe_split"))),
        },
    };
    let first_row = rows.map_or(body, |rows| rows.elements().next().unwrap_or(rows));
    // Starling also accepts a field's name with different case or punctuation, which the service may not.
    let is_respelled = |name: &str| {
        !schema.main_knows(name) && schema.resolve_name(name).is_some_and(|it| it < schema.main.field_count)
    };
    let columns =
        first_row.entries().filter(|(key, _)| key == "columns").flat_map(|(_, names)| names.elements());
    let mut names = first_row.entries().map(|(name, _)| name).chain(columns.filter_map(Json::as_str));
    let relies_on_starling = names.any(|name| is_respelled(&name))
        || read.request.parameters.keys().any(|name| is_for_server(name))
        || form != BodyForm::Row && entry("id").is_some()
        // A service that takes a list of rows expects each row as an object.
        || form == BodyForm::Rows && first_row.kind() != JsonKind::Object;
    if relies_on_starling { BodyForm::Translated } else { form }
}
