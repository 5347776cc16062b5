//! Reads rows as tables and databases write them, `{"tenure": 12, "contract": "month"}`, and finds the inputs
//! for their names. Pure.

use std::collections::BTreeMap;

use serde_json::{Map, Value};
use starling_proto::inference::model_metadata_response::TensorMetadata;
use starling_serving::python_json;

use starling_control::suggestions::did_you_mean;

/// Returns the values of each column, in the order of the rows. All rows must have the same columns.
pub fn columns(records: Vec<Map<String, Value>>) -> Result<BTreeMap<String, Vec<Value>>, String> {
    let mut columns: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for (index, record) in records.into_iter().enumerate() {
        for (name, value) in record {
            columns.entry(name).or_default().push(value);
        }
        let row = index + 1;
        if let Some((name, _)) = columns.iter().find(|(_, values)| values.len() != row) {
            return Err(format!("row {row} and those before it differ in their columns: look at '{name}'"));
        }
    }
    Ok(columns)
}

/// Returns the rows if the value is a list of rows with names. Otherwise returns the value itself as the
/// error.
pub fn of_list(list: Value) -> Result<Vec<Map<String, Value>>, Value> {
    match list {
        Value::Array(rows) if !rows.is_empty() && rows.iter().all(is_record) => {
            let record = |row| if let Value::Object(record) = row { Some(record) } else { None };
            Ok(rows.into_iter().filter_map(record).collect())
        }
        other => Err(other),
    }
}

/// Whether the value is an object, and not the marker for a NaN.
pub fn is_record(value: &Value) -> bool {
    value.is_object() && python_json::marked_value(value).is_none()
}

/// Finds the input for a name. Upper and lower case may differ if only one input matches.
pub fn input_named<'a>(name: &str, signature: &'a [TensorMetadata]) -> Result<&'a TensorMetadata, String> {
    if let Some(input) = signature.iter().find(|input| input.name == name) {
        return Ok(input);
    }
    let mut alike = signature.iter().filter(|input| input.name.to_lowercase() == name.to_lowercase());
    match (alike.next(), alike.next()) {
        (Some(input), None) => Ok(input),
        _ => Err(no_such_input(name, signature)),
    }
}

fn no_such_input(name: &str, signature: &[TensorMetadata]) -> String {
    let names: Vec<&str> = signature.iter().map(|input| input.name.as_str()).collect();
    let hint = match signature {
        [only] if matches!(only.shape[..], [] | [_] | [_, 1]) => String::new(),
        [only] => format!(
            ", which takes whole rows ({} {:?}), and names do not tell their order: write each as a list, such as \
             [[1, 2, …], [3, 4, …]]",
            only.datatype, only.shape
        ),
        _ => did_you_mean(name, names.iter().copied()),
    };
    format!("the model has no input '{name}'; it has {}{hint}", names.join(", "))
}
