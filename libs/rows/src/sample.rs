//! Reads the file of example inputs for a Python model, by the same rules as `starling run` reads a table.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::arrow::util::display::array_value_to_string;
use datafusion::parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use serde_json::{Map, Value, json};

use crate::RowsError;
use crate::mapping::UsedColumn;
use crate::quarantine::{Quarantine, values_of};
use crate::source::{Selection, Source};

/// Maximum number of rows that are returned. All rows are searched for missing values and offsets.
const ROWS_MAX: usize = 256;
/// Maximum number of offsets that are listed for a column.
const OFFSETS_MAX: usize = 8;

/// Returns a list with an object for each column: `name`, `type`, `has_gaps`, the number of `rows`, the first
/// `values`, the same values as they are `written` in a text file, the `offsets` of times that are strings, and for
/// Parquet the `dtype` of pandas. A bad row is an error. Blocking, and may be called from any thread.
pub fn columns(path: &Path) -> Result<Value, String> {
    with_source(path, read).map_err(|error| error.to_string())
}

/// Counts the rows without parsing their values. Blocking, and may be called from any thread.
pub fn count_rows(path: &Path) -> Result<u64, RowsError> {
    with_source(path, async |source, _| {
        let mut rows = source.read(&[], &[]).await?;
        let mut count = 0;
        while let Some(batch) = rows.next().await {
            count += batch?.len() as u64;
        }
        Ok(count)
    })
}

fn with_source<T: Send>(
    path: &Path,
    read: impl AsyncFnOnce(Source, &Path) -> Result<T, RowsError> + Send,
) -> Result<T, RowsError> {
    let on_own_runtime = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let selection = Selection { from: vec![path.display().to_string()], ..Selection::default() };
        let source = runtime.block_on(Source::open(&selection, Arc::new(Quarantine::new(None, 0))))?;
        runtime.block_on(read(source, path))
    };
    let read = std::thread::scope(|scope| scope.spawn(on_own_runtime).join());
    read.map_err(|_| RowsError::Refused("the reader has failed".to_owned()))?
}

async fn read(source: Source, path: &Path) -> Result<Value, RowsError> {
    let fields = source.columns();
    let names: Vec<String> = fields.iter().map(|field| field.name().clone()).collect();
    let as_texts: Vec<_> = names.iter().map(|name| UsedColumn::new(name, true)).collect();

    let mut rows = source.read(&as_texts, &names).await?;
    let mut typed = Vec::new();
    let mut written = Vec::new();
    let mut has_gaps = vec![false; names.len()];
    let mut offsets = vec![BTreeSet::new(); names.len()];
    let mut count = 0;
    while let Some(batch) = rows.next().await {
        let batch = batch?;
        count += batch.len();
        let kept: RecordBatch = batch.kept()?;
        let fed: RecordBatch = batch.fed()?;
        for (index, column) in kept.columns().iter().enumerate() {
            has_gaps[index] |= column.logical_null_count() > 0;
            add_offsets(column, &mut offsets[index]);
        }
        for row in 0..batch.len().min(ROWS_MAX - typed.len()) {
            typed.push(values_of(&kept, row));
            written.push(written_values(&fed, row));
        }
    }

    let dtypes = declared_dtypes(path).unwrap_or_default();
    let columns = fields.iter().enumerate().map(|(index, field)| {
        let name = field.name();
        let dtype = time_dtype(field.data_type()).or_else(|| dtypes.get(name).cloned());
        let [values, written] =
            [&typed, &written].map(|rows| rows.iter().map(|row| row.get(name)).collect::<Vec<_>>());
        json!({
            "name": name, "type": type_name(field.data_type()), "dtype": dtype, "has_gaps": has_gaps[index],
            "rows": count, "values": values, "written": written, "offsets": offsets[index],
        })
    });
    Ok(columns.collect())
}

/// The values of a row. Decimals and floats that are not finite are strings, because a JSON number would lose them.
fn written_values(batch: &RecordBatch, row: usize) -> Map<String, Value> {
    let mut values = values_of(batch, row);
    for (field, column) in batch.schema_ref().fields().iter().zip(batch.columns()) {
        let is_null = values.get(field.name()).is_none_or(Value::is_null);
        let is_lost = field.data_type().is_decimal() || (field.data_type().is_floating() && is_null);
        if is_lost
            && column.is_valid(row)
            && let Ok(text) = array_value_to_string(column, row)
        {
            values.insert(field.name().clone(), Value::String(text));
        }
    }
    values
}

/// Adds the offset of each string that begins with a date, such as `+01:00` or `Z`. It is empty if there is none.
fn add_offsets(column: &ArrayRef, offsets: &mut BTreeSet<String>) {
    if type_name(column.data_type()) != "other" || column.data_type().is_nested() {
        return;
    }
    let Ok(texts) = cast(column, &DataType::Utf8) else { return };
    let times = texts.as_string::<i32>().iter().flatten().filter_map(|text| text.trim().split_at_checked(10));
    for (date, time) in times {
        if offsets.len() < OFFSETS_MAX && date.parse::<jiff::civil::Date>().is_ok() {
            offsets.insert(time.find(['+', '-', 'Z']).map_or("", |start| &time[start..]).to_owned());
        }
    }
}

/// The type of timestamps or durations in a DataFrame, such as `datetime64[us, Europe/Berlin]`.
fn time_dtype(data_type: &DataType) -> Option<String> {
    let symbol = |unit: &TimeUnit| unit.to_string().replace('µ', "u");
    match data_type {
        DataType::Timestamp(unit, Some(zone)) => Some(format!("datetime64[{}, {zone}]", symbol(unit))),
        DataType::Timestamp(unit, None) => Some(format!("datetime64[{}]", symbol(unit))),
        DataType::Duration(unit) => Some(format!("timedelta64[{}]", symbol(unit))),
        _ => None,
    }
}

/// The type of each column in a DataFrame, by its name. `None` unless the file is Parquet, because other samples have
/// only the types that were inferred from their text.
fn declared_dtypes(path: &Path) -> Option<HashMap<String, String>> {
    let file = ParquetRecordBatchReaderBuilder::try_new(File::open(path).ok()?).ok()?;
    let mut dtypes: HashMap<String, String> =
        file.schema().fields().iter().map(|field| (field.name().clone(), dtype(field.data_type()))).collect();
    // Only pandas' metadata distinguishes its nullable types, such as `Float32` and `float[pyarrow]`, from
    // those of numpy.
    let notes = file.metadata().file_metadata().key_value_metadata().into_iter().flatten();
    let pandas_metadata = notes.filter(|note| note.key == "pandas").find_map(|note| note.value.as_deref());
    let pandas_metadata: Value =
        pandas_metadata.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default();
    for column in pandas_metadata["columns"].as_array().into_iter().flatten() {
        let noted = column["numpy_type"].as_str().unwrap_or_default();
        let is_nullable =
            noted.starts_with(char::is_uppercase) || noted.ends_with("[pyarrow]") || noted == "boolean";
        let known = column["field_name"].as_str().and_then(|name| dtypes.get_mut(name));
        if let Some(dtype) = known
            && is_nullable
        {
            *dtype = dtype
                .replace("float", "Float")
                .replace("uint", "UInt")
                .replace("int", "Int")
                .replace("bool", "boolean");
        }
    }
    Some(dtypes)
}

fn dtype(data_type: &DataType) -> String {
    match data_type {
        DataType::Boolean => "bool".to_owned(),
        number if number.is_integer() || number.is_floating() => number.to_string().to_lowercase(),
        _ => "object".to_owned(),
    }
}

fn type_name(data_type: &DataType) -> &'static str {
    match data_type {
        DataType::Dictionary(_, values) => type_name(values),
        DataType::Boolean => "boolean",
        DataType::Timestamp(..) | DataType::Date32 | DataType::Date64 => "datetime",
        DataType::Binary | DataType::LargeBinary | DataType::BinaryView => "hexadecimal",
        integer if integer.is_integer() => "integer",
        number if number.is_numeric() => "number",
        _ => "other",
    }
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::array::{Decimal128Array, Float64Array, TimestampMicrosecondArray};
    use datafusion::parquet::arrow::ArrowWriter;

    use super::*;

    #[test]
    fn a_parquet_sample_keeps_its_zone_and_its_numbers() {
        let times = TimestampMicrosecondArray::from(vec![0, 1]).with_timezone("Europe/Berlin");
        let prices = Decimal128Array::from(vec![Some(1_234_567_890_123_456_789_010), None]);
        let batch = RecordBatch::try_from_iter([
            ("time", Arc::new(times) as ArrayRef),
            ("price", Arc::new(prices.with_precision_and_scale(30, 2).unwrap()) as ArrayRef),
            ("ratio", Arc::new(Float64Array::from(vec![0.5, f64::NEG_INFINITY])) as ArrayRef),
        ])
        .unwrap();
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("sample.parquet");
        let mut writer = ArrowWriter::try_new(File::create(&path).unwrap(), batch.schema(), None).unwrap();
        writer.write(&batch).unwrap();
        writer.close().unwrap();

        assert_eq!(count_rows(&path).unwrap(), 2);
        let columns = columns(&path).unwrap();
        assert_eq!(columns[0]["dtype"], "datetime64[us, Europe/Berlin]");
        assert_eq!(columns[1]["written"], json!(["12345678901234567890.10", null]));
        assert_eq!(columns[2]["written"], json!([0.5, "-Infinity"]));
    }

    #[test]
    fn counting_finds_the_rows_that_reading_finds() {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("sample.csv", "x;note\n1;\"two\nlines\"\n\n2;b\n3;\n"),
            ("sample.jsonl", "{\"x\": 1}\n\n{\"x\": null}\n{\"x\": 3}\n"),
        ] {
            let path = folder.path().join(name);
            std::fs::write(&path, text).unwrap();
            assert_eq!(
                (count_rows(&path).unwrap(), &columns(&path).unwrap()[0]["rows"]),
                (3, &json!(3)),
                "{name}"
            );
        }
    }

    #[test]
    fn the_offsets_of_all_rows_are_listed() {
        let winter = "2026-01-05 18:00:00+01:00,2026-01-05,north-north-west\n".repeat(ROWS_MAX);
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("sample.csv");
        std::fs::write(&path, format!("time,day,wind\n{winter}2026-07-05T18:00:00+02:00,,west\n")).unwrap();

        let columns = columns(&path).unwrap();
        assert_eq!(columns[0]["offsets"], json!(["+01:00", "+02:00"]));
        assert_eq!(columns[1]["offsets"], json!([""]));
        assert_eq!(columns[2]["offsets"], json!([]));
    }
}
