//! The formats with plain JSON: an object for each row of a request, and a value for each row of its answer. Pure.

use std::collections::BTreeMap;

use serde_json::Value;
use starling_domain::models::{DataType, TensorSpec};
use starling_engine::local_model::OutputColumn;
use starling_engine::remote::{RemoteInput, column_of_json};
use starling_tensors::json_writer::{JsonWriter, Style, push_quoted, write_list};
use starling_tensors::{cast, element_count};

use super::spec::Format;

/// The output of a service that answers a row with a plain value, and not with an object.
const ONLY_OUTPUT: &str = "output";
/// An answer may have so much for each row, besides the outputs that are expected.
const ROW_BYTES: usize = 64 << 10;
const NUMBER_BYTES: usize = 32;
const TEXT_BYTES: usize = 1 << 20;
const FIELDS_MAX: usize = 1_024;

/// Returns the body of each call, with its number of rows. The error names what JSON cannot hold.
pub(super) fn bodies(format: Format, inputs: &[RemoteInput]) -> Result<Vec<(String, usize)>, String> {
    let length = |input: &RemoteInput| input.spec.shape.first().map(|rows| *rows as usize);
    let rows =
        inputs.first().and_then(length).filter(|rows| inputs.iter().all(|it| length(it) == Some(*rows)));
    let rows = rows.ok_or("all inputs must have the same number of rows")?;
    let mut writer = RowWriter::new(inputs);
    let (mut body, end) = match format {
        Format::Row => {
            let mut bodies = vec![(String::new(), 1); rows];
            return bodies.iter_mut().try_for_each(|(body, _)| writer.write_row(body)).map(|()| bodies);
        }
        Format::Mlflow => (r#"{"dataframe_records":"#.to_owned(), "}"),
        Format::KserveV1 => (r#"{"instances":"#.to_owned(), "}"),
        Format::Rows | Format::V2 | Format::V2Grpc => (String::new(), ""),
    };
    writer.has_names = format != Format::KserveV1 || inputs.len() > 1;
    write_list(rows, &mut body, |_, body| writer.write_row(body))?;
    Ok(vec![(body + end, rows)])
}

/// Returns a value for each row of one call.
pub(super) fn values_of(format: Format, answer: &[u8], rows: usize) -> Result<Vec<Value>, String> {
    let mut answer: Value = serde_json::from_slice(answer).map_err(|_| "it is not JSON")?;
    match (format, answer.get_mut("predictions")) {
        (Format::Row, _) => Ok(vec![answer]),
        (Format::Mlflow | Format::KserveV1, Some(predictions)) => rows_of(predictions.take(), rows),
        (Format::KserveV1, None) => Err("it lacks `predictions`".to_owned()),
        _ => rows_of(answer, rows),
    }
}

/// Writes the rows of a request one after the other.
struct RowWriter<'a> {
    columns: Vec<(&'a RemoteInput, JsonWriter<'a>)>,
    /// Otherwise a row is the value of its only input.
    has_names: bool,
}

impl<'a> RowWriter<'a> {
    fn new(inputs: &'a [RemoteInput]) -> Self {
        let column = |input: &'a RemoteInput| {
            (input, JsonWriter { data_type: input.held_type(), style: Style::Protocol, rest: &input.raw })
        };
        Self { columns: inputs.iter().map(column).collect(), has_names: true }
    }

    /// The error names an input that JSON cannot hold.
    fn write_row(&mut self, json: &mut String) -> Result<(), String> {
        json.extend(self.has_names.then_some('{'));
        for (place, (input, writer)) in self.columns.iter_mut().enumerate() {
            json.extend((place > 0).then_some(','));
            if self.has_names {
                push_quoted(&input.spec.name, json);
                json.push(':');
            }
            write_cell(input.spec.data_type, &input.spec.shape[1..], writer, json).map_err(|problem| {
                format!("input '{}' has {problem}, which the service's JSON cannot hold", input.spec.name)
            })?;
        }
        json.extend(self.has_names.then_some('}'));
        Ok(())
    }
}

/// A whole number keeps its form, also if a gap in another row has turned its column into floats.
fn write_cell(
    own: DataType,
    shape: &[i64],
    writer: &mut JsonWriter<'_>,
    json: &mut String,
) -> Result<(), &'static str> {
    if let Some((length, inner)) = shape.split_first() {
        return write_list(*length as usize, json, |_, json| write_cell(own, inner, writer, json));
    }
    if let Some((float, rest)) =
        writer.rest.split_first_chunk::<8>().filter(|_| writer.data_type == DataType::Fp64)
    {
        if f64::from_le_bytes(*float).is_infinite() {
            return Err("an infinite number");
        }
        if let Some(exact) = (own != DataType::Fp64).then(|| cast(DataType::Fp64, float, own)).flatten() {
            writer.rest = rest;
            return JsonWriter { data_type: own, style: Style::Protocol, rest: &exact }
                .write(&[], json)
                .or(Err("a number"));
        }
    }
    writer.write(&[], json).or(Err("bytes that are no text"))
}

/// The most bytes that an answer for so many rows may have.
pub(super) fn answer_bytes_max(expected: &[TensorSpec], rows: usize) -> usize {
    let of_output = |spec: &TensorSpec| match spec.data_type {
        DataType::Bytes => TEXT_BYTES,
        // An open axis leaves only the node's own limit.
        _ => spec.shape.get(1..).and_then(element_count).unwrap_or(usize::MAX).saturating_mul(NUMBER_BYTES),
    };
    let of_outputs = if expected.is_empty() {
        TEXT_BYTES
    } else {
        expected.iter().map(of_output).fold(0, usize::saturating_add)
    };
    rows.max(1).saturating_mul(ROW_BYTES.saturating_add(of_outputs))
}

/// Reads the answer to a list of rows: a list with a value for each, or an object with a list for each output.
fn rows_of(answer: Value, rows: usize) -> Result<Vec<Value>, String> {
    let is_column = |value: &Value| value.as_array().is_some_and(|all| all.len() == rows);
    match answer {
        Value::Array(all) if all.len() == rows => Ok(all),
        Value::Array(all) => Err(format!("it has {} rows for {rows}", all.len())),
        Value::Object(columns) if columns.values().all(is_column) => {
            let row =
                |row: usize| columns.iter().map(|(name, all)| (name.clone(), all[row].clone())).collect();
            Ok((0..rows).map(|at| Value::Object(row(at))).collect())
        }
        _ => Err("it is neither a list nor an object of lists with a value for each row".to_owned()),
    }
}

/// Returns the outputs in the order of their names. A field that only some rows have is null in the others.
pub(super) fn outputs_of(
    rows: &[Value],
    expected: &[TensorSpec],
) -> Result<Vec<(String, OutputColumn)>, String> {
    let mut fields: BTreeMap<&str, Vec<&Value>> = BTreeMap::new();
    let are_objects = rows.iter().all(Value::is_object);
    if !are_objects {
        fields.insert(ONLY_OUTPUT, rows.iter().collect());
    }
    for (name, _) in rows.iter().filter_map(Value::as_object).flatten().filter(|_| are_objects) {
        fields.entry(name).or_insert_with(|| rows.iter().map(|row| &row[name]).collect());
        if fields.len() > FIELDS_MAX {
            return Err(format!("it has more than {FIELDS_MAX} fields"));
        }
    }
    let is_in_all =
        |spec: &&TensorSpec| rows.iter().all(|row| !row.is_object() || row.get(&spec.name).is_some());
    if let Some(lacking) = expected.iter().find(|spec| !is_in_all(spec)) {
        return Err(format!("it lacks '{}'", lacking.name));
    }
    let output = |(name, values): (&str, Vec<&Value>)| {
        let is_text = expected.iter().any(|spec| spec.name == name && spec.data_type == DataType::Bytes);
        Some((name.to_owned(), column_of_json(&values, is_text)?))
    };
    fields.into_iter().map(output).collect::<Option<_>>().ok_or_else(|| "a value is too large".to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_gap_in_one_row_does_not_change_the_values_of_the_others() {
        let raw = |all: [f64; 3]| Vec::from_iter(all.into_iter().flat_map(f64::to_le_bytes)).into();
        let spec = |name: &str, data_type| TensorSpec {
            name: name.into(),
            data_type,
            shape: vec![3],
            optional: false,
        };
        let (count, flag) = (spec("a\"", DataType::Int64), spec("b", DataType::Bool));
        let inputs = [
            RemoteInput { spec: count, has_floats: true, raw: raw([7.0, f64::NAN, 0.5]) },
            RemoteInput { spec: flag, has_floats: true, raw: raw([1.0, 0.0, f64::NAN]) },
        ];
        let body = |format, inputs| bodies(format, inputs).unwrap().remove(0).0;
        let rows = r#"[{"a\"":7,"b":true},{"a\"":null,"b":false},{"a\"":0.5,"b":null}]"#;
        assert_eq!(body(Format::Rows, &inputs), rows);
        assert_eq!(body(Format::Mlflow, &inputs), format!(r#"{{"dataframe_records":{rows}}}"#));
        assert_eq!(body(Format::KserveV1, &inputs[..1]), r#"{"instances":[7,null,0.5]}"#);
    }

    #[test]
    fn an_answer_needs_a_value_for_each_row() {
        assert_eq!(rows_of(json!({ "p": [1, 2] }), 2), Ok(vec![json!({ "p": 1 }), json!({ "p": 2 })]));
        assert!(
            [json!([1]), json!({ "p": [1] }), json!(1)].into_iter().all(|answer| rows_of(answer, 2).is_err())
        );
    }
}
