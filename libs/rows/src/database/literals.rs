//! Writes lists and structs as PostgreSQL's literals of arrays and composites, such as `{"1","2"}` and `("a",)`.

use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray as _, StringArray};
use datafusion::arrow::compute::{CastOptions, cast};
use datafusion::arrow::datatypes::{DataType, Date32Type, FieldRef, Fields, TimestampMicrosecondType};
use datafusion::arrow::util::display::ArrayFormatter;

use super::postgresql::{self, INFINITE_DATES, INFINITE_TIMES, LATEST_DATE, LATEST_TIME};
use crate::RowsError;
use crate::sink::as_json;

/// The column that gets the literals.
#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    /// As the driver reads the column. It has the names of a composite's fields.
    pub data_type: &'a DataType,
    /// Separates the elements, if the column is an array.
    pub delimiter: Option<&'a str>,
}

impl<'a> Target<'a> {
    fn within(data_type: &'a DataType) -> Self {
        Self { data_type, delimiter: matches!(data_type, DataType::List(_)).then_some(",") }
    }
}

/// Nested values become JSON where the target is neither an array nor a composite.
pub(super) fn texts(field: &FieldRef, values: &ArrayRef, target: Target<'_>) -> Result<ArrayRef, RowsError> {
    match (item_of(field), target.delimiter, target.data_type) {
        (Some(item), Some(delimiter), _) => arrays(item, values, target, delimiter),
        (None, _, DataType::Struct(fields)) if values.as_struct_opt().is_some() => {
            composites(field, values, fields)
        }
        _ if field.data_type().is_nested() => as_json(field, values),
        // The lists of a JSON file have floats, even if all are whole numbers.
        _ if field.data_type().is_floating() && target.data_type.is_integer() => {
            let texts = scalars(field, values)?;
            let texts =
                texts.as_string::<i32>().iter().map(|text| text.map(|text| text.trim_end_matches(".0")));
            Ok(Arc::new(StringArray::from_iter(texts)))
        }
        _ => scalars(field, values),
    }
}

fn item_of(field: &FieldRef) -> Option<&FieldRef> {
    match field.data_type() {
        DataType::List(item) | DataType::LargeList(item) | DataType::FixedSizeList(item, _) => Some(item),
        _ => None,
    }
}

fn arrays(
    item: &FieldRef,
    values: &ArrayRef,
    target: Target<'_>,
    delimiter: &str,
) -> Result<ArrayRef, RowsError> {
    let lists = cast(values, &DataType::List(Arc::clone(item)))?;
    let lists = lists.as_list::<i32>();
    let element =
        if let DataType::List(element) = target.data_type { element.data_type() } else { &DataType::Utf8 };
    // A list within a list is a further dimension, unless the elements are arrays themselves.
    let is_dimension = item_of(item).is_some() && !matches!(element, DataType::List(_));
    let items = texts(item, lists.values(), if is_dimension { target } else { Target::within(element) })?;
    let items = items.as_string::<i32>();

    let element = |index: i32| match items.is_valid(index as usize).then(|| items.value(index as usize)) {
        Some(text) if is_dimension => text.to_owned(),
        Some(text) => quoted(text),
        None => "NULL".to_owned(),
    };
    let literals = lists.offsets().windows(2).enumerate().map(|(row, ends)| {
        lists
            .is_valid(row)
            .then(|| format!("{{{}}}", Vec::from_iter((ends[0]..ends[1]).map(element)).join(delimiter)))
    });
    Ok(Arc::new(StringArray::from_iter(literals)))
}

/// Fields are matched by name, and those that the struct lacks are null.
fn composites(field: &FieldRef, values: &ArrayRef, target: &Fields) -> Result<ArrayRef, RowsError> {
    let structs = values.as_struct();
    if let Some(unknown) = structs.fields().iter().find(|own| target.find(own.name()).is_none()) {
        let message = format!("the composite type of '{}' has no field '{}'", field.name(), unknown.name());
        return Err(RowsError::quoting("a composite type of the table lacks a field of the output", message));
    }

    let mut columns = Vec::new();
    for wanted in target {
        let own = structs.fields().find(wanted.name());
        let column =
            own.map(|(index, own)| texts(own, structs.column(index), Target::within(wanted.data_type())));
        columns.push(column.transpose()?);
    }

    let literals = (0..structs.len()).map(|row| {
        let cells = columns.iter().map(|column| {
            let column = column.as_ref().filter(|column| column.is_valid(row));
            column.map(|column| quoted(column.as_string::<i32>().value(row))).unwrap_or_default()
        });
        structs.is_valid(row).then(|| format!("({})", Vec::from_iter(cells).join(",")))
    });
    Ok(Arc::new(StringArray::from_iter(literals)))
}

fn scalars(field: &FieldRef, values: &ArrayRef) -> Result<ArrayRef, RowsError> {
    let values = match field.data_type() {
        // A column without a zone ignores the offset of a time, so all times are in UTC.
        DataType::Timestamp(unit, Some(_)) => {
            cast(values, &DataType::Timestamp(*unit, Some("+00:00".into())))?
        }
        _ => Arc::clone(values),
    };
    let is_binary = field.data_type().is_binary() && !postgresql::is_uuid(field);
    let prefix = if is_binary { "\\x" } else { "" };
    let formatter = ArrayFormatter::try_new(&values, &CastOptions::default().format_options)?;

    let nulls = values.logical_nulls();
    let text = |row: usize| match infinity(&values, row) {
        _ if nulls.as_ref().is_some_and(|nulls| nulls.is_null(row)) => Ok(None),
        Some(text) => Ok(Some(text.to_owned())),
        None => formatter.value(row).try_to_string().map(|text| Some(format!("{prefix}{text}"))),
    };
    Ok(Arc::new((0..values.len()).map(text).collect::<Result<StringArray, _>>()?))
}

/// PostgreSQL's word for a value that represents an infinite date or time.
pub(crate) fn infinity(values: &dyn Array, row: usize) -> Option<&'static str> {
    let time = values.as_primitive_opt::<TimestampMicrosecondType>().map(|times| times.value(row));
    let date = values.as_primitive_opt::<Date32Type>().map(|dates| dates.value(row));
    if time == Some(LATEST_TIME) || date == Some(LATEST_DATE) {
        return Some("infinity");
    }
    (time == Some(INFINITE_TIMES.0) || date == Some(INFINITE_DATES.0)).then_some("-infinity")
}

fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
}
