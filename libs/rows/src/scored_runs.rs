//! Lets batch scoring write to the inference log: passes on the tensors of each model call, together with the
//! pass-through columns (`kept`).

use datafusion::arrow::array::{Array, ArrayRef, AsArray, UInt32Array};
use datafusion::arrow::compute::{cast, take};
use datafusion::arrow::datatypes::{DataType, FieldRef, Float64Type, Int64Type};
use starling_tensors::bytes_elements;

use crate::RowsError;
use crate::column::written_as;
use crate::model::{Element, Tensor};
use crate::source::LocatedBatch;
use crate::typing::ColumnType;

/// The rows of one successful call of a model.
pub struct ScoredRun<'a> {
    /// Position of each row among all rows read.
    pub positions: Vec<u64>,
    pub inputs: Vec<Tensor>,
    pub outputs: &'a [Tensor],
    /// The columns of [`RunLog::columns`], each with whether each row has a value.
    pub kept: Vec<(Tensor, Vec<bool>)>,
}

pub trait RunLog: Send + Sync {
    /// Columns to log. They need not be copied to the output.
    fn columns(&self) -> &[String];

    /// Several threads may call this at the same time.
    fn add(&self, run: ScoredRun<'_>) -> Result<(), RowsError>;
}

/// Logs the call that has scored these `rows` of the batch.
pub(crate) fn log_run(
    log: &dyn RunLog,
    batch: &LocatedBatch,
    rows: &[u32],
    inputs: Vec<Tensor>,
    outputs: &[Tensor],
) -> Result<(), RowsError> {
    let logged = batch.logged()?;
    let indexes = UInt32Array::from(rows.to_vec());
    let mut kept = Vec::new();
    for (field, values) in logged.schema_ref().fields().iter().zip(logged.columns()) {
        kept.push(tensor(field, &take(values, &indexes, None)?)?);
    }
    let positions = rows.iter().map(|row| batch.position(*row as usize)).collect();
    log.add(ScoredRun { positions, inputs, outputs, kept })
}

/// Refuses a column that the log cannot hold.
pub fn require_loggable(field: &FieldRef) -> Result<(), RowsError> {
    if !field.data_type().is_nested() {
        return Ok(());
    }
    Err(RowsError::Refused(format!(
        "column '{}' in `keep` holds lists or objects, and the inference log takes only single values there; leave it out of `keep`, or add it to the model's `capture.drop`",
        field.name()
    )))
}

/// Converts a column to a type that a pass-through field of a request can have, so that both share a column of the log.
fn tensor(field: &FieldRef, values: &ArrayRef) -> Result<(Tensor, Vec<bool>), RowsError> {
    let wanted = match (written_as(field), plain_type(field.data_type())) {
        (Some(ColumnType::Boolean), _) | (_, DataType::Boolean) => DataType::Boolean,
        (Some(ColumnType::Integer), _) | (_, DataType::Decimal128(_, 0)) => DataType::Int64,
        (Some(ColumnType::Number), _) => DataType::Float64,
        (_, integer) if integer.is_integer() => DataType::Int64,
        (_, number) if number.is_numeric() => DataType::Float64,
        (
            _,
            DataType::Binary | DataType::LargeBinary | DataType::BinaryView | DataType::FixedSizeBinary(_),
        ) => DataType::Binary,
        _ => DataType::Utf8,
    };
    let mut converted = cast(values, &wanted)?;

    // A value such as a very long account number does not fit, and is logged as text.
    if converted.logical_null_count() > values.logical_null_count() {
        converted = cast(values, &DataType::Utf8)?;
    }

    let (element, raw): (Element, Vec<u8>) = match converted.data_type() {
        DataType::Boolean => (Element::Bool, converted.as_boolean().values().iter().map(u8::from).collect()),
        DataType::Int64 => (Element::Int64, converted.as_primitive::<Int64Type>().values().inner().to_vec()),
        DataType::Float64 => {
            (Element::Fp64, converted.as_primitive::<Float64Type>().values().inner().to_vec())
        }
        _ => {
            let mut raw = Vec::new();
            for text in cast(&converted, &DataType::Binary)?.as_binary::<i32>() {
                bytes_elements::push(&mut raw, text.unwrap_or_default());
            }
            (Element::Bytes, raw)
        }
    };

    let name = field.name().clone();
    let shape = vec![converted.len() as i64];
    let is_present = (0..converted.len()).map(|row| converted.is_valid(row)).collect();
    Ok((Tensor { name, element, shape, raw: raw.into(), classes: None, is_json: false }, is_present))
}

fn plain_type(data_type: &DataType) -> &DataType {
    match data_type {
        DataType::Dictionary(_, values) => values,
        other => other,
    }
}
