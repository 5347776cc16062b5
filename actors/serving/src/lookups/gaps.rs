//! Decides whether a stored value is usable, and says why not.

use std::time::{Duration, SystemTime};

use starling_engine::InferError;
use starling_tensors::stored_values::InputBuilder;

use super::fetch::Wanted;
use super::{StoredRow, StoredValue};
use crate::request_schema::bindings::BoundLookup;

/// The reason why a row has no usable value for an input.
pub(super) enum Gap<'a> {
    NoRow(&'static str),
    NoField,
    Stale,
    WrongType,
    Failed(&'a str),
}

/// Appends the stored value of one row.
pub(super) fn push<'a>(
    column: &mut InputBuilder<'_>,
    row: &'a StoredRow,
    place: usize,
    max_age: Option<Duration>,
) -> Result<(), Gap<'a>> {
    let StoredValue { text, updated } = match row {
        StoredRow::Found(values) => values.get(place).and_then(Option::as_ref).ok_or(Gap::NoField)?,
        StoredRow::Missing(why) => return Err(Gap::NoRow(why)),
        StoredRow::Failed(why) => return Err(Gap::Failed(why)),
    };
    let age = |updated: SystemTime| updated.elapsed().unwrap_or_default();
    if max_age.is_some_and(|max_age| updated.is_none_or(|updated| age(updated) > max_age)) {
        return Err(Gap::Stale);
    }
    column.push(text).then_some(()).ok_or(Gap::WrongType)
}

/// The error contains neither the id nor a stored value. Only a failure of the store is worth a retry.
pub(super) fn no_value(
    lookup: &BoundLookup,
    wanted: &Wanted<'_>,
    row: Option<usize>,
    gap: &Gap<'_>,
    expected: &str,
    waits: bool,
) -> InferError {
    let input = &wanted.binding.name;
    let field = &lookup.fields[wanted.place];
    let why = match gap {
        Gap::NoRow(why) => (*why).to_owned(),
        Gap::NoField => format!("the field '{field}' has no value"),
        Gap::Stale => format!("the field '{field}' is older than `maxAge`, or has no timestamp"),
        Gap::WrongType => format!("the field '{field}' cannot be read as {expected}"),
        Gap::Failed(why) => format!("the store failed ({why})"),
    };
    let row = row.map(|row| format!(", row {row}")).unwrap_or_default();
    let default = match wanted.binding.default {
        _ if waits && (wanted.binding.default.is_some() || wanted.binding.defaults_to_gap) => {
            "a stream waits for it unless it has `onOutage: default`".to_owned()
        }
        Some(_) => format!("the default of input '{input}' cannot be read as {expected}"),
        None => format!("input '{input}' has no default"),
    };
    let text = format!("lookup '{}'{row}: {why}, and {default}", lookup.name);
    match gap {
        Gap::Failed(_) => InferError::Unavailable(text),
        _ => InferError::InvalidArgument(text),
    }
}
