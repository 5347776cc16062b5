//! Replays rows with the request parameters that were logged for them. These travel as one more input, which has a
//! JSON object for each row.

use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, StringArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Float64Type, Int64Type};
use serde_json::{Map, Value};
use starling_rows::RowsError;
use starling_rows::model::{ColumnSpec, Element, PARAMETERS_INPUT, RowModel, RunFailure, Tensor};
use starling_tensors::bytes_elements;

use super::column_names::{decode_suffixed, folded};

/// Makes the input from logged columns, each with its name. A name occurs once for each of its types.
pub(crate) fn as_input<'a>(
    columns: impl Iterator<Item = (&'a str, &'a ArrayRef)>,
    rows: usize,
) -> Result<ArrayRef, RowsError> {
    let objects = as_objects(columns, rows)?;
    Ok(Arc::new(StringArray::from_iter_values(objects.into_iter().map(|it| Value::Object(it).to_string()))))
}

/// Like [`as_input`], with the parameters of each row as a map.
pub(super) fn as_objects<'a>(
    columns: impl Iterator<Item = (&'a str, &'a ArrayRef)>,
    rows: usize,
) -> Result<Vec<Map<String, Value>>, RowsError> {
    let mut objects = vec![Map::new(); rows];
    for (column, values) in columns.filter(|(_, values)| values.null_count() < values.len()) {
        let name = decode_suffixed(column).unwrap_or_else(|| column.to_owned());
        let values: Vec<Option<Value>> = match values.data_type() {
            DataType::Boolean => values.as_boolean().iter().map(|it| it.map(Value::from)).collect(),
            DataType::Int64 => {
                values.as_primitive::<Int64Type>().iter().map(|it| it.map(Value::from)).collect()
            }
            DataType::Float64 => {
                values.as_primitive::<Float64Type>().iter().map(|it| it.map(Value::from)).collect()
            }
            _ => {
                let texts = cast(values, &DataType::Utf8)?;
                texts.as_string::<i32>().iter().map(|it| it.map(Value::from)).collect()
            }
        };
        for (object, value) in objects.iter_mut().zip(values) {
            object.extend(value.map(|value| (name.clone(), value)));
        }
    }
    Ok(objects)
}

/// The log may have changed a name's case or punctuation, so this restores the spelling that the model declares.
pub fn with_declared_names(logged: Map<String, Value>, declared: &[String]) -> Map<String, Value> {
    let spelled = |name: String| {
        if declared.contains(&name) {
            return name;
        }
        let own = declared.iter().find(|own| folded(own) == folded(&name)).cloned();
        own.unwrap_or(name)
    };
    logged.into_iter().map(|(name, value)| (spelled(name), value)).collect()
}

/// Runs a model with the given parameters, and leaves out those that it does not take.
pub type RunWithParameters =
    dyn Fn(Vec<Tensor>, Map<String, Value>) -> Result<Vec<Tensor>, RunFailure> + Send + Sync;

/// A model with the optional input [`PARAMETERS_INPUT`]. Neighbouring rows with equal parameters run together.
pub struct WithParameters {
    model: Arc<dyn RowModel>,
    inputs: Vec<ColumnSpec>,
    /// The parameters that the model declares. Their columns may be spelled differently.
    declared: Vec<String>,
    run: Box<RunWithParameters>,
}

impl WithParameters {
    pub fn new(model: Arc<dyn RowModel>, declared: Vec<String>, run: Box<RunWithParameters>) -> Self {
        let mut inputs = model.inputs().to_vec();
        inputs
            .push(ColumnSpec { optional: true, ..ColumnSpec::new(PARAMETERS_INPUT, Element::Bytes, &[-1]) });
        Self { model, inputs, declared, run }
    }

    fn run_group(&self, inputs: Vec<Tensor>, object: &[u8]) -> Result<Vec<Tensor>, RunFailure> {
        let logged: Map<String, Value> = serde_json::from_slice(object)
            .map_err(|_| RunFailure::Rows(format!("'{PARAMETERS_INPUT}' is not a JSON object")))?;
        (self.run)(inputs, with_declared_names(logged, &self.declared))
    }
}

impl RowModel for WithParameters {
    fn inputs(&self) -> &[ColumnSpec] {
        &self.inputs
    }

    fn outputs(&self) -> &[ColumnSpec] {
        self.model.outputs()
    }

    fn takes_many_rows(&self) -> bool {
        self.model.takes_many_rows()
    }

    fn rows_max(&self) -> usize {
        self.model.rows_max()
    }

    fn run_bytes(&self) -> usize {
        self.model.run_bytes()
    }

    fn run(&self, mut inputs: Vec<Tensor>) -> Result<Vec<Tensor>, RunFailure> {
        let Some(index) = inputs.iter().position(|input| input.name == PARAMETERS_INPUT) else {
            return self.model.run(inputs);
        };
        let raw = inputs.remove(index).raw;
        let objects: Vec<&[u8]> = bytes_elements::slices(&raw).collect();
        if objects.windows(2).all(|pair| pair[0] == pair[1]) {
            return self.run_group(inputs, objects.first().copied().unwrap_or_default());
        }
        let starts: Vec<Vec<usize>> = inputs.iter().map(|input| input.row_starts(objects.len())).collect();
        let mut first = 0;
        let mut answers = Vec::new();
        for group in objects.chunk_by(|one, other| one == other) {
            let rows = first..first + group.len();
            first = rows.end;
            let part = inputs.iter().zip(&starts).map(|(input, starts)| input.rows(starts, &rows));
            answers.push(self.run_group(part.collect(), group[0])?);
        }
        // If the outputs cannot be joined, `RunFailure::Rows` makes the caller retry with fewer rows at once.
        joined(&answers).ok_or_else(|| {
            RunFailure::Rows("the type or shape of an output depends on parameters".to_owned())
        })
    }
}

/// Joins the outputs of several runs; `None` if they differ in more than their rows.
fn joined(answers: &[Vec<Tensor>]) -> Option<Vec<Tensor>> {
    let output = |(index, first): (usize, &Tensor)| {
        let mut shape = first.shape.clone();
        let mut raw = first.raw.to_vec();
        for answer in &answers[1..] {
            let part = answer.get(index).filter(|part| {
                part.element == first.element
                    && part.classes == first.classes
                    && part.shape.get(1..) == first.shape.get(1..)
            })?;
            *shape.first_mut()? += *part.shape.first()?;
            raw.extend_from_slice(&part.raw);
        }
        Some(Tensor { shape, raw: raw.into(), ..first.clone() })
    };
    answers.first()?.iter().enumerate().map(output).collect()
}
