//! Converts requests between the two forms of a [`NamedMatrix`]: one matrix, or one input for each column. A request
//! that has the form which the model takes is left untouched.

pub(crate) mod checked;
pub(super) mod naming;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use starling_domain::Signature;
use starling_domain::models::{DataType, NamedMatrix};
use starling_proto::inference::ModelInferRequest;
use starling_proto::inference::model_infer_request::InferInputTensor;
use starling_tensors::missing::NULL_PARAMETER;

use super::tensor::check::typed_field;
use super::tensor::input_rules::make_raw;
use super::tensor::respond::typed;
use crate::InferError;
use crate::batching::request_rows::{broadcast_row_count, repeat_single_rows};
use crate::message_tensors::{self, MessageTensor};

/// Lets a version answer requests that were written for the model's other versions, whose column names are in
/// `matrices`. For example, inputs `age` and `income` are joined if this version takes only a matrix of shape
/// `[rows, 2]`. In the opposite case, the matrix is split.
pub fn adapt<'a>(
    request: &mut ModelInferRequest,
    signature: &Signature,
    matrices: impl Iterator<Item = &'a NamedMatrix>,
) -> Result<(), InferError> {
    let mut incomplete = None;
    for matrix in matrices {
        let is_accepted = accepts_matrix(signature, matrix);
        match request.inputs.iter().find(|input| input.name == matrix.input.name) {
            Some(sent) => {
                let takes_any_column =
                    || matrix.columns.iter().map(String::as_str).any(signature.known_inputs());
                if !is_accepted && matrix.is(&sent.name, &sent.shape) && takes_any_column() {
                    split(request, matrix)?;
                }
            }
            None if is_accepted && signature.matrix.is_none() => {
                let columns = matrix.column_finder();
                let sent = request.inputs.iter().filter(|input| columns.contains(&input.name)).count();
                if sent >= matrix.columns.len() {
                    return join(request, matrix, signature);
                }
                if sent > 0 {
                    incomplete.get_or_insert(matrix);
                }
            }
            None => {}
        }
    }

    // Some columns are missing, so `join` returns an error that names one.
    incomplete.map_or(Ok(()), |matrix| join(request, matrix, signature))
}

/// Returns the request in the form that the signature lists, as the prediction log stores it. A request that cannot be
/// converted is returned as it is.
pub fn to_listed_form<'r, 'a>(
    request: &'r ModelInferRequest,
    signature: &Signature,
    matrices: impl Iterator<Item = &'a NamedMatrix>,
) -> Cow<'r, ModelInferRequest> {
    let mut matrices = matrices.peekable();
    let listed = signature.input_finder();
    let is_listed = |input: &InferInputTensor| {
        listed.get(&input.name).is_some_and(|spec| spec.data_type.name() == input.datatype)
    };
    let has_named_columns = signature.matrix.is_some() || matrices.peek().is_some();
    if !has_named_columns || request.inputs.iter().all(is_listed) {
        return Cow::Borrowed(request);
    }
    let mut converted = request.clone();
    match adapt(&mut converted, signature, matrices).and_then(|()| to_form_of(&mut converted, signature)) {
        Ok(()) => Cow::Owned(with_listed_types(converted, signature)),
        Err(_) => Cow::Borrowed(request),
    }
}

/// Casts inputs to the types that the signature lists, since a version with named columns also accepts other types.
fn with_listed_types(mut request: ModelInferRequest, signature: &Signature) -> ModelInferRequest {
    if signature.matrix.is_none() || !make_raw(&mut request) {
        return request;
    }
    let listed = signature.input_finder();
    for (input, raw) in request.inputs.iter_mut().zip(&mut request.raw_input_contents) {
        let spec = listed.get(&input.name);
        let sent_type = DataType::from_name(&input.datatype)
            .filter(|sent| message_tensors::fits(*sent, &input.shape, raw));
        if let Some((spec, sent_type)) = spec.zip(sent_type)
            && let Some(converted) = cast(sent_type, raw.clone(), spec.data_type)
        {
            input.datatype = spec.data_type.name().to_owned();
            *raw = converted;
        }
    }
    request
}

/// Joins or splits a request's columns to match `signature.inputs`. Unlike [`adapt`], uses only this version's own
/// column names.
pub fn to_form_of(request: &mut ModelInferRequest, signature: &Signature) -> Result<(), InferError> {
    let Some(matrix) = &signature.matrix else { return Ok(()) };
    let is_matrix = |name: &str| name == matrix.input.name;
    if signature.inputs.iter().any(|spec| is_matrix(&spec.name)) {
        let columns = matrix.column_finder();
        if request.inputs.iter().any(|input| !is_matrix(&input.name) && columns.contains(&input.name)) {
            return join(request, matrix, signature);
        }
    } else if request.inputs.iter().any(|input| is_matrix(&input.name)) {
        return split(request, matrix);
    }
    Ok(())
}

fn accepts_matrix(signature: &Signature, matrix: &NamedMatrix) -> bool {
    let own = signature.matrix.iter().map(|own| &own.input);
    own.chain(&signature.inputs).any(|spec| {
        let has_open_width = matches!(spec.shape[..], [] | [_, -1]);
        spec.name == matrix.input.name && (has_open_width || matrix.is(&spec.name, &spec.shape))
    })
}

/// An input that replaces others.
struct NewInput {
    name: String,
    data_type: DataType,
    shape: Vec<i64>,
    raw: Bytes,
}

/// Replaces the matrix in a request by its columns.
pub fn split(request: &mut ModelInferRequest, matrix: &NamedMatrix) -> Result<(), InferError> {
    let name = &matrix.input.name;
    let width = matrix.columns.len();
    let inputs = by_name(request)?;
    require_one_form(&inputs, matrix)?;
    let Some(sent) = inputs.get(name.as_str()) else { return Ok(()) };
    if !matrix.is(name, sent.shape) {
        return Err(InferError::InvalidArgument(format!(
            "unexpected shape for input '{name}' for model '{}'. Expected [-1,{width}], got {:?}",
            request.model_name, sent.shape
        )));
    }
    let (data_type, raw) = contents_of(name, sent)?;
    let column = |(name, raw): (&String, Bytes)| NewInput {
        name: name.clone(),
        data_type,
        shape: vec![sent.shape[0]],
        raw,
    };
    let columns = matrix
        .columns
        .iter()
        .zip(starling_tensors::matrix::split(data_type, &raw, width))
        .map(column)
        .collect();
    replace(request, &HashSet::from([name.as_str()]), columns);
    Ok(())
}

/// Replaces the columns in a request by their matrix. Columns that `signature` lists as inputs stay as well.
fn join(
    request: &mut ModelInferRequest,
    matrix: &NamedMatrix,
    signature: &Signature,
) -> Result<(), InferError> {
    let named = matrix.column_finder();
    let is_column = |input: &InferInputTensor| named.contains(&input.name);

    // Broadcast columns that have a single row to the length of the others.
    if let Some(rows) = broadcast_row_count(request, is_column) {
        repeat_single_rows(request, rows, is_column)?;
    }
    let model = &request.model_name;
    let data_type = matrix.input.data_type;
    let refuse = InferError::InvalidArgument;
    let inputs = by_name(request)?;
    require_one_form(&inputs, matrix)?;
    let has_parameters = request.inputs.iter().filter(|input| !input.parameters.is_empty());
    crate::tensor::input_rules::require_read(has_parameters.filter(|input| matrix.has_column(&input.name)))?;

    let mut columns = Vec::with_capacity(matrix.columns.len());
    let mut row_count = None;
    for name in &matrix.columns {
        let sent = inputs.get(name.as_str()).ok_or_else(|| {
            // Also name an unexpected input, which may be a misspelling of the missing column.
            let named = matrix.column_finder();
            let is_known = signature.known_inputs();
            let is_unknown = |sent: &&&str| !named.contains(sent) && !is_known(sent);
            let unknown = inputs.keys().filter(is_unknown).min();
            let unknown = unknown.map(|sent| format!(", and has the unexpected input '{sent}'"));
            refuse(format!(
                "the request for model '{model}' lacks input '{name}'{}",
                unknown.unwrap_or_default()
            ))
        })?;

        let (&[rows] | &[rows, 1]) = sent.shape else {
            return Err(refuse(format!(
                "unexpected shape for input '{name}' for model '{model}'. Expected [-1], got {:?}",
                sent.shape
            )));
        };
        let (first, first_rows) = *row_count.get_or_insert((name, rows));
        if rows != first_rows {
            return Err(refuse(format!(
                "all columns must have the same number of rows, but '{first}' has {first_rows} and '{name}' has {rows}"
            )));
        }

        let (sent_type, raw) = contents_of(name, sent)?;
        columns.push(cast(sent_type, raw, data_type).ok_or_else(|| {
            refuse(format!(
                "inference input '{name}' has {} values that are not {}, which model '{model}' expects",
                sent_type.name(),
                data_type.name()
            ))
        })?);
    }

    let joined = NewInput {
        name: matrix.input.name.clone(),
        data_type,
        shape: vec![row_count.map_or(0, |(_, rows)| rows), columns.len() as i64],
        raw: starling_tensors::matrix::join(data_type, &columns),
    };

    let own = signature.input_finder();
    let removed = matrix.columns.iter().map(String::as_str).filter(|name| !own.contains(name)).collect();
    replace(request, &removed, vec![joined]);
    Ok(())
}

fn by_name(request: &ModelInferRequest) -> Result<HashMap<&str, MessageTensor<'_>>, InferError> {
    let model = &request.model_name;
    let raw_count = request.raw_input_contents.len();
    let is_raw = request.inputs.iter().all(|input| input.contents.is_none());
    if raw_count > 0 && (raw_count != request.inputs.len() || !is_raw) {
        return Err(InferError::InvalidArgument(format!(
            "the request for model '{model}' must have raw_input_contents for each of its inputs, or typed contents only"
        )));
    }
    let mut inputs = HashMap::with_capacity(request.inputs.len());
    for (name, tensor) in message_tensors::inputs(request) {
        if inputs.insert(name, tensor).is_some() {
            let reason = format!("inference input '{name}' for model '{model}' was sent twice");
            return Err(InferError::InvalidArgument(reason));
        }
    }
    Ok(inputs)
}

fn require_one_form(
    inputs: &HashMap<&str, MessageTensor<'_>>,
    matrix: &NamedMatrix,
) -> Result<(), InferError> {
    let name = matrix.input.name.as_str();
    if !inputs.contains_key(name) {
        return Ok(());
    }
    match matrix.columns.iter().find(|column| inputs.contains_key(column.as_str())) {
        Some(column) => Err(InferError::InvalidArgument(format!(
            "the request has both the matrix '{name}' and its column '{column}'; send either the matrix or its columns"
        ))),
        None => Ok(()),
    }
}

fn contents_of(name: &str, tensor: &MessageTensor<'_>) -> Result<(DataType, Bytes), InferError> {
    tensor.data_type().zip(tensor.raw.clone()).ok_or_else(|| {
        InferError::InvalidArgument(format!("the contents of input '{name}' do not fit its type and shape"))
    })
}

/// Replaces the `removed` inputs by the `added` ones. Typed contents stay typed if possible, because they decide the
/// format of the response.
fn replace(request: &mut ModelInferRequest, removed: &HashSet<&str>, added: Vec<NewInput>) {
    let is_removed = |input: &InferInputTensor| removed.contains(input.name.as_str());
    // The added inputs inherit `NULL_PARAMETER` from the first removed input that has it.
    let removed_inputs = request.inputs.iter().filter(|input| is_removed(input));
    let null = removed_inputs.filter_map(|input| input.parameters.get(NULL_PARAMETER)).next().cloned();
    let can_be_typed = added.iter().all(|input| typed_field(input.data_type).is_some());
    let is_raw = !request.raw_input_contents.is_empty() || (!can_be_typed && make_raw(request));
    let mut kept = request.inputs.iter().map(|input| !is_removed(input));
    request.raw_input_contents.retain(|_| kept.next().unwrap_or(false));
    request.inputs.retain(|input| !is_removed(input));
    for NewInput { name, data_type, shape, raw } in added {
        request.inputs.push(InferInputTensor {
            name,
            datatype: data_type.name().to_owned(),
            shape,
            contents: (!is_raw).then(|| typed(data_type, &raw)),
            parameters: null.iter().map(|null| (NULL_PARAMETER.to_owned(), null.clone())).collect(),
        });
        if is_raw {
            request.raw_input_contents.push(raw);
        }
    }
}

/// Converts numbers to another type. Returns `None` if a value would change, apart from rounding to FP32.
fn cast(from: DataType, raw: Bytes, to: DataType) -> Option<Bytes> {
    if from == to { Some(raw) } else { starling_tensors::cast(from, &raw, to).map(Bytes::from) }
}
