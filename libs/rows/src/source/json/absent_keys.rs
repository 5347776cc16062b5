//! Distinguishes the keys that a line of JSON leaves out from those that are null, which Arrow's reader does
//! not.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, StringArray};
use serde::de::IgnoredAny;

use super::reader::as_json;

/// The substitute value that a model gets for an absent key, by column name. Passed to scans in DataFusion's session.
#[derive(Debug, Default)]
pub(in crate::source) struct AbsentCells(pub HashMap<String, String>);

/// Returns each column with its substitute in the rows whose line omits the key; `None` for a column without
/// one. `substitutes` has the name and the substitute of each column, and `columns` have a row for each line.
pub(super) fn filled(
    substitutes: &[Option<(&str, &str)>],
    columns: &[ArrayRef],
    lines: &[&[u8]],
) -> Vec<Option<ArrayRef>> {
    let wanted = || {
        substitutes
            .iter()
            .zip(columns)
            .map(|(substitute, column)| substitute.zip(column.as_string_opt::<i32>()))
    };
    let mut filled = Vec::from_iter(wanted().map(|it| it.map(|(_, texts)| Vec::from_iter(texts))));
    for (row, line) in lines.iter().enumerate() {
        if wanted().flatten().all(|(_, texts)| texts.is_valid(row)) {
            continue;
        }
        let line = as_json(line);
        let Ok(keys) = serde_json::from_slice::<HashMap<Cow<'_, str>, IgnoredAny>>(&line) else { continue };
        for ((name, substitute), texts) in
            substitutes.iter().zip(&mut filled).filter_map(|(it, texts)| it.zip(texts.as_mut()))
        {
            if !keys.contains_key(name) {
                texts[row] = Some(substitute);
            }
        }
    }
    filled.into_iter().map(|texts| Some(Arc::new(StringArray::from(texts?)) as ArrayRef)).collect()
}
