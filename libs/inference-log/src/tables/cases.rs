//! Extracts complete inference log rows from a query result, so that they can be sent to a model again.

use std::collections::HashSet;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, BooleanArray, RecordBatch, StructArray};
use datafusion::arrow::compute::kernels::zip::zip;
use datafusion::arrow::compute::{cast, concat_batches, filter_record_batch, is_not_null, not};
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Schema};
use datafusion::parquet::arrow::ArrowWriter;
use datafusion::parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use datafusion::parquet::errors::ParquetError;
use indexmap::IndexMap;
use serde_json::{Map, Value};
use starling_rows::RowsError;
use starling_rows::mapping::{MapOptions, plan, to_tensors};
use starling_rows::model::{ColumnSpec, Tensor};

use super::column_names::{ValueColumns, decode_suffixed, folded, value_columns, without_type_suffix};
use super::condition::RowCondition;
use super::parameters::as_objects;
use super::search::matches;

/// Recorded rows with the inputs that a model takes from them.
#[derive(Debug, Default)]
pub struct Cases {
    /// The rows as Parquet, with all their columns.
    pub rows: Vec<u8>,
    /// The prediction id of each row.
    pub decisions: Vec<String>,
    /// The version that served each row.
    pub versions: Vec<String>,
    /// The inputs of all rows; empty without rows.
    pub inputs: Vec<Tensor>,
    /// Reason why the model does not take some of the rows, which are left out.
    pub incompatible: Option<String>,
}

/// Reads rows from a Parquet file with the result of `SELECT *`. Leaves out requests with a row that the
/// condition matches.
pub async fn take(
    file: &Path,
    left_out: Option<&RowCondition>,
    inputs: &[ColumnSpec],
) -> Result<Cases, RowsError> {
    let mut rows = read(file)?;
    if let Some(condition) = left_out {
        rows = without(&rows, condition).await?;
    }
    let Some(logged_inputs) = rows.column_by_name("inputs").and_then(|column| column.as_struct_opt()) else {
        let columns = "the query must return complete rows of the model's table: begin it with SELECT *";
        return Err(RowsError::Refused(columns.to_owned()));
    };

    // An optional input that is null in all rows is left out, so that the model uses its default.
    let optional: HashSet<&str> =
        inputs.iter().filter(|input| input.optional).map(|input| input.name.as_str()).collect();
    let (fields, columns): (Vec<FieldRef>, Vec<ArrayRef>) = merge_spellings(logged_inputs, inputs)?
        .into_iter()
        .filter(|(name, values)| values.null_count() < rows.num_rows() || !optional.contains(name.as_str()))
        .map(|(name, values)| (Arc::new(Field::new(name, values.data_type().clone(), true)), values))
        .unzip();
    let options = MapOptions { maps: Vec::new(), keep: Some(Vec::new()) };
    let feeds = match fields.len() {
        // The column is the model's only input, under the name that another version gave it.
        1 => plan::plan_with_guess(&fields, inputs, &options)?.0.feeds,
        _ => plan::plan(&fields, inputs, &options)?.feeds,
    };
    let mut input_rows = RecordBatch::try_new(Arc::new(Schema::new(fields)), columns)?;
    let mut incompatible = None;

    // Drop the rows that do not fit the inputs, until the rest converts.
    while rows.num_rows() > 0 {
        let mut missing_count = 0;
        let invalid = match to_tensors::convert(&input_rows, inputs, &feeds, &mut missing_count)? {
            Err(invalid) => invalid,
            Ok(values) => {
                if values.iter().any(|values| values.same_shape_from(0, rows.num_rows()) < rows.num_rows()) {
                    let reason = "the rows have lists of different lengths, or missing values together with integers beyond 2^53";
                    return Err(RowsError::Refused(reason.to_owned()));
                }
                let inputs = values.iter().map(|values| values.tensor(0..rows.num_rows())).collect();
                let decisions = texts(&rows, "decision")?;
                let versions = texts(&rows, "version")?;
                return Ok(Cases { rows: as_parquet(&rows)?, decisions, versions, inputs, incompatible });
            }
        };

        let first = invalid
            .first_key_value()
            .map(|(_, (column, _))| format!("a value of '{column}' has another type or shape"));
        incompatible = incompatible.or(first);
        let fits: BooleanArray = (0..rows.num_rows()).map(|row| Some(!invalid.contains_key(&row))).collect();
        rows = filter_record_batch(&rows, &fits)?;
        input_rows = filter_record_batch(&input_rows, &fits)?;
    }

    Ok(Cases { incompatible, ..Cases::default() })
}

/// Reads the request parameters of the first row in a Parquet file with the result of `SELECT *`.
pub fn first_parameters(file: &Path) -> Result<Map<String, Value>, RowsError> {
    let rows = read(file)?;
    let Some(logged) = rows.column_by_name("parameters").and_then(|column| column.as_struct_opt()) else {
        return Ok(Map::new());
    };
    let fields = logged.fields();
    let names = fields
        .iter()
        .map(|field| without_type_suffix(field, fields).unwrap_or_else(|| field.name().as_str()));
    let objects = as_objects(names.zip(logged.columns()), rows.num_rows())?;
    Ok(objects.into_iter().next().unwrap_or_default())
}

/// Merges the logged columns of each input, in all spellings of its name, into one. Other columns keep their names.
fn merge_spellings(
    logged_inputs: &StructArray,
    inputs: &[ColumnSpec],
) -> Result<IndexMap<String, ArrayRef>, RowsError> {
    let named = logged_inputs.fields().iter().map(|field| field.name().clone());
    let mut others = named.zip(logged_inputs.columns().iter().cloned()).collect::<IndexMap<_, _>>();
    let mut columns = IndexMap::new();
    for input in inputs {
        let ValueColumns { own, respelled } = value_columns(logged_inputs.fields(), &input.name);
        // Skip a differently spelled column if the model has an input of that name too.
        let respelled = respelled
            .into_iter()
            .filter(|it| inputs.iter().all(|other| folded(&other.name) != folded(it.name())));
        let sources = Vec::from_iter(own.into_iter().chain(respelled));
        sources.iter().for_each(|field| drop(others.shift_remove(field.name())));
        let mut sources =
            Vec::from_iter(sources.iter().filter_map(|field| logged_inputs.column_by_name(field.name())));

        // Each row takes its first non-null value. The first column sets the type, so all-null columns go last.
        sources.sort_by_key(|values| values.null_count() == values.len());
        let Some((first, later)) = sources.split_first() else { continue };

        let mut all = Arc::clone(first);
        for values in later.iter().filter(|values| values.data_type() == first.data_type()) {
            all = zip(&is_not_null(&all)?, &all, values)?;
        }

        columns.insert(input.name.clone(), all);
    }

    for (column, values) in others {
        columns.entry(decode_suffixed(&column).unwrap_or(column)).or_insert(values);
    }

    Ok(columns)
}

fn read(file: &Path) -> Result<RecordBatch, RowsError> {
    let invalid = |error: ParquetError| RowsError::rejected(file.display(), error);
    let reader = ParquetRecordBatchReaderBuilder::try_new(File::open(file)?).map_err(invalid)?;
    let schema = Arc::clone(reader.schema());
    let batches = reader.build().map_err(invalid)?.collect::<Result<Vec<_>, _>>()?;
    Ok(concat_batches(&schema, &batches)?)
}

async fn without(rows: &RecordBatch, condition: &RowCondition) -> Result<RecordBatch, RowsError> {
    Ok(filter_record_batch(rows, &not(&matches(rows.clone(), condition).await?)?)?)
}

fn texts(rows: &RecordBatch, name: &str) -> Result<Vec<String>, RowsError> {
    let missing =
        || RowsError::Refused(format!("the rows have no column '{name}'; begin the query with SELECT *"));
    let column = cast(rows.column_by_name(name).ok_or_else(missing)?, &DataType::Utf8)?;
    Ok(column.as_string::<i32>().iter().map(|text| text.unwrap_or_default().to_owned()).collect())
}

fn as_parquet(rows: &RecordBatch) -> Result<Vec<u8>, RowsError> {
    let invalid = |error: ParquetError| RowsError::unusable(error);
    let mut parquet = Vec::new();
    let mut writer = ArrowWriter::try_new(&mut parquet, rows.schema(), None).map_err(invalid)?;
    writer.write(rows).map_err(invalid)?;
    writer.close().map_err(invalid)?;
    Ok(parquet)
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::datatypes::Schema;
    use starling_rows::model::Element;

    use super::*;
    use crate::tables::InferenceLogRows;
    use crate::tables::requests::tests::{one, singles, text};

    #[tokio::test]
    async fn recorded_requests_become_test_cases_without_the_erased_ones() {
        let of = |decision: &str, age: f32| {
            let mut of =
                one(decision, 1, vec![singles("age", 0, &[1, 1], &[age]), text("job", &[1], "cook")]);
            of.version = "v2".to_owned();
            of
        };
        let rows = InferenceLogRows::Predictions(vec![
            of("A", 41.0),
            of("B", 7.5),
            one("C", 1, vec![text("job", &[1], "c-17")]),
        ]);
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("answer");
        std::fs::write(&file, as_parquet(&rows.batch(&Schema::empty()).unwrap()).unwrap()).unwrap();
        let inputs = [ColumnSpec::new("age", Element::Fp32, &[-1, 1])];
        let all = take(&file, None, &inputs).await.unwrap();
        assert_eq!(
            (all.decisions, all.versions),
            (vec!["A".into(), "B".into(), "C".into()], vec!["v2".into(), "v2".into(), String::new()])
        );
        assert_eq!(all.inputs[0].shape, [3, 1]);
        assert_eq!(all.inputs[0].raw[..8], [41.0_f32.to_le_bytes(), 7.5_f32.to_le_bytes()].concat());

        let condition = RowCondition::parse("inputs.job = 'c-17'", |_| Vec::new()).unwrap();
        let left = take(&file, Some(&condition), &inputs).await.unwrap();
        assert_eq!(left.decisions, ["A", "B"]);
        // The remaining rows can be read again.
        std::fs::write(&file, &left.rows).unwrap();
        let complete = [ColumnSpec::new("age", Element::Int64, &[-1, 1])];
        let again = take(&file, None, &complete).await.unwrap();
        assert_eq!(
            (again.decisions, again.inputs[0].raw.to_vec()),
            (vec!["A".to_owned()], 41_i64.to_le_bytes().to_vec())
        );
        assert_eq!(again.incompatible.unwrap(), "a value of 'age' has another type or shape");

        let unknown = [
            ColumnSpec::new("income", Element::Fp32, &[-1, 1]),
            ColumnSpec::new("x", Element::Fp32, &[-1, 1]),
        ];
        let refused = take(&file, None, &unknown);
        assert!(refused.await.unwrap_err().to_string().contains("income, x"));
    }
}
