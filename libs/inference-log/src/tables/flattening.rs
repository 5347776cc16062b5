//! Turns the struct columns of a query's result into one column for each field. DataFusion's planning time grows with
//! the square of a select list, so a star in the outermost `SELECT` is planned as its struct, and is expanded here.

use std::collections::HashMap;
use std::sync::Arc;

use datafusion::arrow::array::{Array, AsArray, RecordBatch};
use datafusion::arrow::compute::{is_null, nullif};
use datafusion::arrow::datatypes::Schema;
use datafusion::error::{DataFusionError, Result};

use super::missing::{has_floats, nan_as_null};

/// A field that a star selects.
pub(super) struct StarField {
    pub stored_name: String,
    pub result_name: String,
}

/// The fields of each star, by the index of its struct among the columns of the result.
pub(super) type Stars = HashMap<usize, Vec<StarField>>;

/// Unless `keeps_nan` is set, a NaN becomes NULL, as in every other use of a field.
pub(super) fn flatten(batch: RecordBatch, stars: &Stars, keeps_nan: bool) -> Result<RecordBatch> {
    if stars.is_empty() {
        return Ok(batch);
    }

    let mut fields = Vec::new();
    let mut columns = Vec::new();
    for (index, (field, column)) in batch.schema_ref().fields().iter().zip(batch.columns()).enumerate() {
        let Some(star) = stars.get(&index) else {
            fields.push(Arc::clone(field));
            columns.push(Arc::clone(column));
            continue;
        };

        let missing = || DataFusionError::Internal(format!("{} lacks a field of its table", field.name()));
        let parent = column.as_struct_opt().ok_or_else(missing)?;
        let children = parent.fields().iter().zip(parent.columns());
        let by_name: HashMap<&str, _> = children.map(|child| (child.0.name().as_str(), child)).collect();
        let null_rows = is_null(parent)?;
        for StarField { stored_name, result_name } in star {
            let (child, values) = *by_name.get(stored_name.as_str()).ok_or_else(missing)?;
            // The children of a null struct may hold any values.
            let mut values =
                if parent.null_count() > 0 { nullif(values, &null_rows)? } else { Arc::clone(values) };
            if !keeps_nan && has_floats(values.data_type()) {
                values = nan_as_null(&values)?;
            }
            let child = Arc::unwrap_or_clone(Arc::clone(child)).with_name(result_name).with_nullable(true);
            fields.push(Arc::new(child.with_data_type(values.data_type().clone())));
            columns.push(values);
        }
    }

    let schema = Schema::new_with_metadata(fields, batch.schema_ref().metadata().clone());
    Ok(RecordBatch::try_new(Arc::new(schema), columns)?)
}

#[cfg(test)]
mod tests {
    use starling_rows::model::Element;
    use starling_rows::sink::{RunKey, SinkFormat};

    use crate::tables::query::{ExtraTables, LoggedTables, write_query_result};
    use crate::tables::requests::tests::{one, singles, text};
    use crate::tables::table::InferenceLogTable;
    use crate::tables::{InferenceLogRows, LoggedValue};

    /// Has NaN, names in several spellings and types, and bytes that are not UTF-8.
    fn inputs(seed: usize) -> Vec<LoggedValue> {
        let number = if seed.is_multiple_of(3) { f32::NAN } else { seed as f32 };
        let integer = LoggedValue {
            element: Element::Int64,
            raw: 7_i64.to_le_bytes().to_vec().into(),
            ..singles("age", 0, &[1], &[])
        };
        let spoiled = LoggedValue { raw: vec![1_u8, 0, 0, 0, 255].into(), ..text("note", &[1], "x") };
        match seed % 5 {
            0 => vec![singles("age", 0, &[1], &[number]), text("note", &[1], "plain")],
            1 => vec![integer, singles("net income", 0, &[1], &[number])],
            2 => vec![singles("Age", 0, &[1], &[number]), spoiled],
            3 => vec![singles("pair", 1, &[1, 2], &[number, 1.0]), text("age", &[1], "old")],
            _ => Vec::new(),
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_flattened_star_equals_an_expanded_one() {
        let folder = tempfile::tempdir().unwrap();
        let address = folder.path().join("m").display().to_string();
        let table = InferenceLogTable::at(&address).unwrap();
        for seed in 0..10_usize {
            let rows = InferenceLogRows::Predictions(vec![one(&seed.to_string(), 1, inputs(seed))]);
            table.append(&RunKey { job: "node".to_owned(), number: seed as i64 + 1 }, rows).await.unwrap();
        }

        let recordings = [LoggedTables { model: "m".into(), tables: vec![address] }];
        let out = folder.path().join("out.json");
        for keeps_nan in [false, true] {
            let extra = ExtraTables { keeps_nan, ..ExtraTables::default() };
            for select in [
                "SELECT decision, inputs.*, epoch FROM m",
                "SELECT decision, p.inputs.* FROM m p WHERE p.inputs.pair IS NULL",
                "SELECT decision, inputs.* FROM m WHERE decision = 'none'",
            ] {
                let mut results = Vec::new();
                // A position in `ORDER BY` needs the expanded list.
                for order in ["decision", "1"] {
                    let sql = format!("{select} ORDER BY {order}");
                    let summary =
                        write_query_result(&sql, &recordings, &extra, Some(SinkFormat::Ndjson), &out)
                            .await
                            .unwrap();
                    results.push((summary, std::fs::read_to_string(&out).unwrap()));
                }
                assert_eq!(results[0], results[1], "{select}");
            }
        }
    }
}
