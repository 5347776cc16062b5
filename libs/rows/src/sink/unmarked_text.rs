//! Recognises text in columns of bytes. Hive, Impala and old versions of Spark do not mark text in Parquet
//! files, so only the bytes show it.

use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, RecordBatch, StringArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Schema};

use crate::RowsError;

/// Prepares rows for a text format: bytes that hold text become text, other columns stay unchanged.
pub(super) fn render(rows: &RecordBatch) -> Result<RecordBatch, RowsError> {
    let (fields, columns): (Vec<FieldRef>, Vec<ArrayRef>) = rows
        .schema_ref()
        .fields()
        .iter()
        .zip(rows.columns())
        .map(|(field, column)| match text(column) {
            Some(text) => (Arc::new(Field::new(field.name(), DataType::Utf8, true)), text),
            None => (Arc::clone(field), Arc::clone(column)),
        })
        .unzip();
    Ok(RecordBatch::try_new(Arc::new(Schema::new(fields)), columns)?)
}

/// `None` if the column has other types or if its bytes are not all text.
fn text(column: &ArrayRef) -> Option<ArrayRef> {
    let is_binary =
        matches!(column.data_type(), DataType::Binary | DataType::LargeBinary | DataType::BinaryView);
    let bytes = is_binary.then(|| cast(column, &DataType::Binary).ok()).flatten()?;
    let texts: Option<StringArray> = bytes
        .as_binary::<i32>()
        .iter()
        .map(|value| value.map_or(Some(None), |bytes| readable_text(bytes).map(Some)))
        .collect();
    Some(Arc::new(texts?))
}

fn readable_text(bytes: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(bytes).ok()?;
    let is_readable = !text.chars().any(|c| c.is_control() && !c.is_whitespace());
    is_readable.then_some(text)
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::array::BinaryArray;

    use super::*;

    #[test]
    fn only_bytes_that_are_text_become_text() {
        let towns: ArrayRef = Arc::new(BinaryArray::from(vec![Some("Köln".as_bytes()), None]));
        let images: ArrayRef = Arc::new(BinaryArray::from(vec![Some(&b"\x89PNG"[..]), Some(b"a\0b")]));
        let rows = RecordBatch::try_from_iter([("town", towns), ("image", images)]).unwrap();
        let rows = render(&rows).unwrap();
        let town = rows.column(0).as_string::<i32>();
        assert_eq!((town.value(0), town.is_null(1)), ("Köln", true));
        assert_eq!(rows.column(1).data_type(), &DataType::Binary);
    }
}
