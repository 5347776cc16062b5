//! Prints rows as a human-readable table, and shortens long values.

use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, RecordBatch, StringArray};
use datafusion::arrow::error::ArrowError;
use datafusion::arrow::util::display::{ArrayFormatter, FormatOptions};
use datafusion::arrow::util::pretty::pretty_format_batches;
use starling_strings::shorten;

use crate::RowsError;

/// Number of characters that are shown of a longer value, including the `…`.
const CHARACTERS_MAX: usize = 61;

/// Formats the rows as a table with a frame.
pub fn render(rows: &[RecordBatch]) -> Result<String, RowsError> {
    let rows = rows.iter().map(in_short).collect::<Result<Vec<_>, _>>()?;
    Ok(pretty_format_batches(&rows)?.to_string())
}

fn in_short(rows: &RecordBatch) -> Result<RecordBatch, ArrowError> {
    let column = |column: &ArrayRef| {
        let cells = ArrayFormatter::try_new(column, &FormatOptions::default())?;
        let cells: StringArray = (0..column.len())
            .map(|row| Some(shorten(&cells.value(row).to_string(), CHARACTERS_MAX).into_owned()))
            .collect();
        Ok::<_, ArrowError>(Arc::new(cells) as ArrayRef)
    };
    let schema = rows.schema();
    let names = schema.fields().iter().map(|field| field.name());
    let columns = rows.columns().iter().map(column).collect::<Result<Vec<_>, _>>()?;
    RecordBatch::try_from_iter(names.zip(columns))
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::array::ListArray;
    use datafusion::arrow::datatypes::Float32Type;

    use super::*;

    #[test]
    fn an_embedding_leaves_space_for_the_other_columns() {
        let ids: ArrayRef = Arc::new(StringArray::from(vec![Some("a"), None]));
        let vectors = [Some(vec![Some(0.5); 384]), Some(vec![Some(1.0), None])];
        let vectors: ArrayRef = Arc::new(ListArray::from_iter_primitive::<Float32Type, _, _>(vectors));
        let rows = RecordBatch::try_from_iter([("id", ids), ("embedding", vectors)]).unwrap();
        let expected = "\
+----+---------------------------------------------------------------+
| id | embedding                                                     |
+----+---------------------------------------------------------------+
| a  | [0.5, 0.5, 0.5, 0.5, 0.5, 0.5, 0.5, 0.5, 0.5, 0.5, 0.5, 0.5,… |
|    | [1.0, ]                                                       |
+----+---------------------------------------------------------------+";
        assert_eq!(render(&[rows]).unwrap(), expected);
    }
}
