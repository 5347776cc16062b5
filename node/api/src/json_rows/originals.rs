//! Keeps the values that a caller has sent in another form than their inputs hold, for a model that validates its rows
//! itself. They become the tensor [`SENT_INPUT`].

use std::rc::Rc;

use starling_domain::models::DataType;
use starling_engine::message_tensors::push_input;
use starling_proto::inference::ModelInferRequest;
use starling_serving::request_schema::{Presence, RequestField, RequestSchema};
use starling_tensors::bytes_elements;
use starling_tensors::json_column::{ColumnError, JsonColumn};
use starling_tensors::json_text::{Json, JsonKind};
use starling_tensors::missing::{SENT_INPUT, UNREAD_PARAMETER};

use super::{lenient, push_key};
use crate::RequestError;

/// Maximum size of the tensor. It repeats a field's name in each row, which a request need not do.
const BYTES_MAX: usize = 64 << 20;
/// A float holds every integer with this many characters.
const EXACT_DIGITS: usize = 15;

pub(super) struct Original<'j> {
    /// Counted from 0.
    pub row: usize,
    pub name: Rc<str>,
    pub value: Json<'j>,
}

/// Whether the field's input holds this value as it is. A null in an optional input would look like an absent field.
pub(super) fn has_input_type(field: &RequestField, value: Json<'_>) -> bool {
    match field.data_type {
        _ if value.kind() == JsonKind::Null => field.presence == Presence::Required,
        Some(data_type) => has_type(value, data_type, field.shape.len().saturating_sub(1)),
        None => true,
    }
}

fn has_type(value: Json<'_>, data_type: DataType, depth: usize) -> bool {
    match (value.kind(), data_type) {
        (JsonKind::List, _) if depth > 0 => value.elements().all(|it| has_type(it, data_type, depth - 1)),
        _ if depth > 0 => false,
        (kind, DataType::Bytes) => kind == JsonKind::String,
        (kind, DataType::Bool) => kind == JsonKind::Boolean,
        (kind, float) if float.is_float() => {
            kind == JsonKind::Number && (value.text().len() <= EXACT_DIGITS || !value.is_integer())
        }
        _ => value.text().parse::<i64>().is_ok(),
    }
}

/// The JSON that the input gets in the place of a value of another type, and the error of a version that cannot have
/// the original.
pub(super) fn converted(
    value: Json<'_>,
    data_type: DataType,
    shape: &[i64],
) -> (String, Option<ColumnError>) {
    let check = |value: Json<'_>| JsonColumn::new(data_type, shape, false).push_row(value);
    let error = check(value).err();
    let takes_lists = shape == [-1, -1];
    let may_have_numbers = takes_lists || value.kind() == JsonKind::Number;
    let text = match &error {
        None => Some(value.text().to_owned()),
        Some(_) if data_type == DataType::Bytes && may_have_numbers => {
            lenient::rewritten(value, data_type, shape)
        }
        Some(_) => None,
    };
    let text = match text.as_deref().and_then(|text| Json::parse(text.as_bytes()).ok()) {
        // The other rows may have lists.
        Some(one)
            if takes_lists
                && !matches!(one.kind(), JsonKind::List | JsonKind::Null)
                && check(one).is_ok() =>
        {
            format!("[{}]", one.text())
        }
        Some(other) if check(other).is_ok() => other.text().to_owned(),
        _ => Json::NULL.text().to_owned(),
    };
    (text, error)
}

/// Adds the tensor if there are originals, or if nothing else would show the number of rows.
pub(super) fn add_to(
    request: &mut ModelInferRequest,
    schema: &RequestSchema,
    rows: usize,
    mut originals: Vec<Original<'_>>,
) -> Result<(), RequestError> {
    let is_input = |name: &str| schema.field(name).is_none_or(RequestField::is_input);
    if !schema.takes_sent || originals.is_empty() && request.inputs.iter().any(|input| is_input(&input.name))
    {
        return Ok(());
    }

    originals.sort_by_key(|original| original.row);
    let mut originals = originals.into_iter().peekable();
    let mut raw = Vec::new();
    for row in 0..rows {
        let mut object = String::from('{');
        while let Some(Original { name, value, .. }) = originals.next_if(|original| original.row == row) {
            push_key(&name, &mut object);
            object.push_str(value.text());
        }
        object.push('}');
        if raw.len() + object.len() > BYTES_MAX {
            let problem =
                format!("values of other types than their inputs exceed {BYTES_MAX} bytes; send fewer rows");
            return Err(problem.into());
        }
        bytes_elements::push(&mut raw, object.as_bytes());
    }
    push_input(request, SENT_INPUT, DataType::Bytes, vec![rows as i64], raw.into());
    Ok(())
}

/// Whether the values of some input did not convert to its type.
pub(super) fn has_unread(request: &ModelInferRequest) -> bool {
    request.inputs.iter().any(|it| !it.parameters.is_empty() && it.parameters.contains_key(UNREAD_PARAMETER))
}
