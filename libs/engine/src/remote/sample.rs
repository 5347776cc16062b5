//! Reads the sample of a remote version, whose columns are its inputs.

use std::path::Path;

use serde_json::{Map, Value};
use starling_domain::models::{DataType, TensorSpec};
use starling_tensors::json_text::Json;

use super::column_of_json;
use crate::output_map::MappedOutput;
use crate::python::sample_file;
use crate::tensor::check::{CheckedInput, CheckedRequest, InputData};

/// The service gets at most so many rows of the sample, once, at the push.
const SENT_ROWS_MAX: usize = 8;

pub(super) struct Sample {
    pub inputs: Vec<TensorSpec>,
    columns: Vec<Vec<Value>>,
}

impl Sample {
    /// `None` if the folder has none. Blocking.
    pub(super) fn read(folder: &Path) -> Result<Option<Self>, String> {
        let named = match (sample_file::read_table(folder), std::fs::read(folder.join("sample.json"))) {
            (Some((file, read)), _) => {
                of_table(&read.map_err(|reason| format!("{file} cannot be read: {reason}"))?)
            }
            (None, Ok(file)) => of_json(&file)?,
            (None, Err(_)) => return Ok(None),
        };
        if named.iter().all(|(_, values)| values.is_empty()) {
            return Err("the sample has no rows".to_owned());
        }
        let inputs = named.iter().map(|(name, values)| input_of(name, values)).collect::<Result<_, _>>()?;
        Ok(Some(Self { inputs, columns: named.into_iter().map(|(_, values)| values).collect() }))
    }

    /// Keeps the columns for these inputs, with their types. The sample only decides whether a single value is in a list.
    pub(super) fn for_inputs(mut self, wanted: &[TensorSpec]) -> Result<Self, String> {
        let column = |spec: &TensorSpec| {
            let place = self.inputs.iter().position(|own| own.name == spec.name);
            let place =
                place.ok_or_else(|| format!("the sample lacks the service's input '{}'", spec.name))?;
            let (own, fits) =
                (&self.inputs[place].shape, |(own, wanted): (&i64, &i64)| *wanted < 0 || own == wanted);
            let shape = match (&own[..], &spec.shape[..]) {
                ([_], [-1, 1]) => own.clone(),
                (own, wanted) if own.len() == wanted.len() && own.iter().zip(wanted).all(fits) => {
                    wanted.to_vec()
                }
                (own, wanted) => {
                    return Err(format!(
                        "'{}' has the shape {own:?} in the sample, and the service takes {wanted:?}",
                        spec.name
                    ));
                }
            };
            Ok((TensorSpec { shape, ..spec.clone() }, std::mem::take(&mut self.columns[place])))
        };
        let (inputs, columns) = wanted.iter().map(column).collect::<Result<_, String>>()?;
        Ok(Self { inputs, columns })
    }

    /// The rows that the service gets at the push.
    pub(super) fn to_send(&self) -> Option<CheckedRequest> {
        self.first_rows(SENT_ROWS_MAX)
    }

    /// `None` if the rows have no common form.
    pub(super) fn first_rows(&self, rows: usize) -> Option<CheckedRequest> {
        let rows = rows.min(self.columns.first()?.len());
        let input = |(spec, values): (&TensorSpec, &Vec<Value>)| {
            let column =
                column_of_json(&Vec::from_iter(values.get(..rows)?), spec.data_type == DataType::Bytes)?;
            let (shape, elements) = (column.shape.clone(), column.shape.iter().product::<i64>() as usize);
            let as_declared =
                MappedOutput { data_type: Some(spec.data_type), ..MappedOutput::unchanged(&spec.name) };
            let data = match as_declared.apply(&column) {
                Ok(converted) => InputData::Raw(converted.raw),
                Err(_) => InputData::Floats(
                    starling_tensors::cast(column.data_type, &column.raw, DataType::Fp64)?.into(),
                ),
            };
            (shape.len() == spec.shape.len()).then_some(CheckedInput { shape, elements, data })
        };
        let inputs = self.inputs.iter().zip(&self.columns).map(input).collect::<Option<_>>()?;
        Some(CheckedRequest { id: String::new(), inputs, rows, concatenable: false, raw: true, wanted: None })
    }
}

fn of_table(columns: &Value) -> Vec<(String, Vec<Value>)> {
    let column = |it: &Value| Some((it["name"].as_str()?.to_owned(), it["values"].as_array()?.clone()));
    columns.as_array().into_iter().flatten().filter_map(column).collect()
}

fn of_json(file: &[u8]) -> Result<Vec<(String, Vec<Value>)>, String> {
    let rows: Vec<Map<String, Value>> = serde_json::from_slice(file)
        .or_else(|_| serde_json::from_slice(file).map(|row| vec![row]))
        .map_err(|_| "sample.json must be an object for one row, or a list of them")?;
    let column = |name: &String| {
        (name.clone(), rows.iter().map(|row| row.get(name).cloned().unwrap_or_default()).collect())
    };
    // A service may take its columns by their position, and a `Map` sorts them.
    let written = Json::parse(file).map_err(|error| error.to_string())?;
    let names = written.elements().next().unwrap_or(written).entries().map(|(name, _)| name.into_owned());
    Ok(names.map(|name| column(&name)).collect())
}

/// Gaps do not change the type of an input, because every input may have them.
fn input_of(name: &str, values: &[Value]) -> Result<TensorSpec, String> {
    let given = Vec::from_iter(values.iter().filter(|value| !value.is_null()));
    let column = column_of_json(&given, false).filter(|_| !given.is_empty());
    let column =
        column.ok_or_else(|| format!("the sample has no value for '{name}', so its type is unknown"))?;
    let leaf = std::iter::successors(given.first().copied(), |value| value.get(0)).last();
    let is_json = column.shape.len() == 1 && !given.iter().all(|it| it.is_string())
        || !leaf.is_some_and(Value::is_string);
    if column.data_type == DataType::Bytes && is_json {
        return Err(format!(
            "'{name}' in the sample has objects, mixed types or lists of different lengths, which a remote version cannot pass on"
        ));
    }
    let shape = [-1].into_iter().chain(column.shape[1..].iter().copied()).collect();
    Ok(TensorSpec { name: name.to_owned(), data_type: column.data_type, shape, optional: false })
}
