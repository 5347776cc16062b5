//! Reads one random row of a request, as one value for each watched input. The request has not been validated yet.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::sync::Arc;

use starling_engine::message_tensors;
use starling_engine::tensor::input_rules::missing_positions;
use starling_proto::inference::ModelInferRequest;
use starling_proto::inference::model_infer_request::InferInputTensor;
use starling_statistics::input_health::Value;
use starling_tensors::categories::{CELLS_PARAMETER, Cells};
use starling_tensors::missing::{ABSENT_PARAMETER, MISSING_PARAMETER, MISSING_TEXT};
use starling_tensors::{DataType, bytes_elements, elements};

use super::BASELINES_PER_MODEL_MAX;
use crate::request_schema::{RequestField, RequestSchema};
use crate::versions::host::LoadedVersion;

const HASHED_BYTES_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Content {
    Numbers,
    Texts,
    /// Only its presence is watched.
    Other,
}

/// The watched inputs of a schema. Each column of a matrix is one, counted from 1 as in drift reports.
#[derive(Debug)]
pub(super) struct Layout {
    pub schema: Arc<RequestSchema>,
    pub inputs: Vec<(String, Content)>,
    /// For each field of the schema, its indexes in `inputs`.
    by_field: Vec<Range<usize>>,
}

/// The number of values in each row of a field; `None` unless it is a column or a matrix of a fixed width.
fn width(field: &RequestField) -> Option<usize> {
    match field.shape[..] {
        [] | [-1 | 1] => Some(1),
        [-1 | 1, width] => {
            usize::try_from(width).ok().filter(|it| (1..=BASELINES_PER_MODEL_MAX).contains(it))
        }
        _ => None,
    }
}

impl Layout {
    pub(super) fn new(schema: &Arc<RequestSchema>) -> Self {
        let mut inputs = Vec::new();
        let mut by_field = Vec::with_capacity(schema.fields.len());
        for (index, field) in schema.fields.iter().enumerate() {
            let start = inputs.len();
            let name = &field.name;
            // Another version's spelling of an input would turn null at a release, when requests get the new one.
            let is_watched = field.is_input()
                && field.is_used
                && field.looked_up.is_none()
                && schema.resolve_name(name).is_none_or(|resolved| resolved == index);
            let content =
                if field.data_type == Some(DataType::Bytes) { Content::Texts } else { Content::Numbers };
            match width(field) {
                _ if !is_watched || start > BASELINES_PER_MODEL_MAX => {}
                None => inputs.push((name.clone(), Content::Other)),
                Some(1) => inputs.push((name.clone(), content)),
                Some(width) => {
                    inputs.extend((1..=width).map(|column| (format!("{name}[{column}]"), content)))
                }
            }
            by_field.push(start..inputs.len());
        }
        Self { schema: Arc::clone(schema), inputs, by_field }
    }

    fn indexes(&self, name: &str) -> Range<usize> {
        self.schema.position(name).map_or(0..0, |field| self.by_field[field].clone())
    }

    /// `position` is between 0 and 1, and chooses the same row in every tensor. `versions` know the categories.
    pub(super) fn read(
        &self,
        request: &ModelInferRequest,
        position: f64,
        versions: &[Arc<LoadedVersion>],
    ) -> Vec<Value> {
        let mut row = vec![Value::Null; self.inputs.len()];
        // A request that repeats a tensor must not multiply the work.
        let tensor_count = self.schema.fields.len() + self.schema.matrices.len() + 1;
        for (tensor, input) in request.inputs.iter().enumerate().take(tensor_count) {
            let own = self.indexes(&input.name);
            if own.clone().any(|index| self.inputs[index].1 == Content::Other) {
                row[own].fill(Value::Other);
            } else if !own.is_empty() {
                let values = read_row(request, tensor, own.len(), position, versions);
                own.zip(values).for_each(|(index, value)| row[index] = self.as_declared(index, value));
            }
            if let Some(matrix) = self.schema.matrices.iter().find(|it| it.is(&input.name, &input.shape)) {
                let values = read_row(request, tensor, matrix.columns.len(), position, versions);
                for (column, value) in matrix.columns.iter().zip(values) {
                    self.indexes(column).for_each(|index| row[index] = self.as_declared(index, value));
                }
            }
        }
        row
    }

    /// A text for a number, or the reverse, is left to the model to convert or refuse.
    fn as_declared(&self, index: usize, value: Value) -> Value {
        match (self.inputs[index].1, value) {
            (_, Value::Null)
            | (Content::Numbers, Value::Number(_))
            | (Content::Texts, Value::Text(_) | Value::Category(_) | Value::Respelled(_)) => value,
            _ => Value::Other,
        }
    }
}

/// The `width` values of one row of the tensor with this index. They are [`Value::Other`] if it is malformed.
fn read_row(
    request: &ModelInferRequest,
    index: usize,
    width: usize,
    position: f64,
    versions: &[Arc<LoadedVersion>],
) -> Vec<Value> {
    let tensor = message_tensors::input(request, index);
    let count =
        starling_tensors::element_count(tensor.shape).filter(|count| *count >= width && count % width == 0);
    let (Some(data_type), Some(raw), Some(count)) = (tensor.data_type(), &tensor.raw, count) else {
        return vec![Value::Other; width];
    };
    let first = ((count / width) as f64 * position) as usize * width;
    let mut values: Vec<Value> = match data_type.element_bytes() {
        Some(size) => {
            let numbers = raw.chunks(size).skip(first).take(width).map(|it| elements::number(data_type, it));
            numbers
                .map(|number| number.filter(|it| !it.is_nan()).map_or(Value::Null, Value::Number))
                .collect()
        }
        None => {
            let texts = bytes_elements::slices(raw).skip(first).take(width);
            texts.map(|text| text_value(&request.inputs[index], text, versions)).collect()
        }
    };

    let parameters = &request.inputs[index].parameters;
    let lists =
        [MISSING_PARAMETER, ABSENT_PARAMETER].map(|name| parameters.get(name).and_then(missing_positions));
    for (value, position) in values.iter_mut().zip(first..) {
        if lists.iter().flatten().any(|missing| missing.contains(&position)) {
            *value = Value::Null;
        }
    }
    values
}

fn text_value(input: &InferInputTensor, text: &[u8], versions: &[Arc<LoadedVersion>]) -> Value {
    match text {
        MISSING_TEXT => Value::Null,
        [] => Value::Text(0),
        _ => {
            // The length tells apart images, whose first bytes are the same.
            let mut hasher = DefaultHasher::new();
            (text.len(), &text[..text.len().min(HASHED_BYTES_MAX)]).hash(&mut hasher);
            let hash = hasher.finish() as u32;
            let categories = || versions.iter().filter_map(|version| version.known_categories(&input.name));
            if categories().any(|known| !known.is_unknown(text)) {
                return Value::Category(hash);
            }

            // The version itself matches some spellings of a file's cells.
            let is_cell = input.parameters.contains_key(CELLS_PARAMETER);
            let is_respelled = categories().any(|known| {
                known.is_respelled(if is_cell { known.resolve(text, Cells::OfWorkbook, true) } else { text })
            });
            if is_respelled { Value::Respelled(hash) } else { Value::Text(hash) }
        }
    }
}
