//! Converts checked requests of a version that was pushed with `--columns`. Its model takes the matrix, while tables
//! and explanations work with the columns. The requests of all other versions are returned as they are.

use bytes::Bytes;
use starling_domain::Signature;
use starling_domain::models::{DataType, NamedMatrix};

use super::cast;
use crate::input_lengths::uneven_columns;
use crate::tensor::check::{CheckedInput, CheckedRequest, InputData};
use crate::{InferError, message_tensors};

/// Converts from the form that the model takes to the form that `signature` lists.
pub(crate) fn to_listed(signature: &Signature, mut request: CheckedRequest) -> CheckedRequest {
    let Some((matrix, input)) = renamed(signature).zip(request.inputs.first()) else { return request };
    let rows = input.shape.first().copied().unwrap_or_default();
    let (data_type, raw) = contents_of(matrix, input);
    let columns = starling_tensors::matrix::split(data_type, &raw, matrix.columns.len());
    request.inputs.splice(..1, columns.into_iter().map(|raw| checked(matrix, vec![rows], data_type, raw)));
    request
}

/// Converts from the form that `signature` lists to the form that the model takes.
pub(crate) fn to_native(
    signature: &Signature,
    mut request: CheckedRequest,
) -> Result<CheckedRequest, InferError> {
    let Some(matrix) = renamed(signature) else { return Ok(request) };
    let width = matrix.columns.len();
    if let Some(reason) = uneven_columns(&signature.inputs[..width], &request) {
        return Err(InferError::InvalidArgument(reason));
    }
    let columns = &request.inputs[..width];
    let has_floats = columns.iter().any(CheckedInput::has_floats);
    let data_type = if has_floats { DataType::Fp64 } else { matrix.input.data_type };
    let cast = |column| {
        let (own_type, raw) = contents_of(matrix, column);
        cast(own_type, raw, data_type)
    };
    let raw = columns.iter().map(cast).collect::<Option<Vec<_>>>().ok_or_else(|| {
        let name = &matrix.input.name;
        InferError::InvalidArgument(format!("'{name}' has both missing values and integers beyond FP64"))
    })?;
    let shape = vec![columns.first().map_or(0, |column| column.elements as i64), width as i64];
    let joined = checked(matrix, shape, data_type, starling_tensors::matrix::join(data_type, &raw));
    request.inputs.splice(..width, [joined]);
    Ok(request)
}

/// The model's matrix input, if `--columns` has named its columns.
fn renamed(signature: &Signature) -> Option<&NamedMatrix> {
    signature.matrix.as_ref().filter(|matrix| matrix.is_renamed)
}

fn contents_of(matrix: &NamedMatrix, input: &CheckedInput) -> (DataType, Bytes) {
    let data_type = matrix.input.data_type;
    match &input.data {
        InputData::Raw(raw) => (data_type, raw.clone()),
        InputData::Floats(raw) => (DataType::Fp64, raw.clone()),
        InputData::Typed(typed) => (data_type, message_tensors::encode(data_type, typed).unwrap_or_default()),
        InputData::Packed(..) | InputData::Absent => (data_type, Bytes::new()),
    }
}

fn checked(matrix: &NamedMatrix, shape: Vec<i64>, data_type: DataType, raw: Bytes) -> CheckedInput {
    let data = if data_type == matrix.input.data_type { InputData::Raw(raw) } else { InputData::Floats(raw) };
    CheckedInput { elements: shape.iter().product::<i64>() as usize, shape, data }
}
