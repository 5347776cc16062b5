//! Converts the outputs of a model to tensors. Tensors stay as they are, sequences of tensors are stacked,
//! and probabilities by class become a matrix.

use ort::value::{DynTensorValueType, DynValue, TensorElementType, ValueType};
use starling_domain::models::{DataType, TensorSpec};

use crate::onnx::zip_map;
use crate::tensor::columns_out::OutputColumn;
use crate::tensor::data_type::from_runtime;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OutputKind {
    Tensor,
    /// A sequence of tensors of this type. It can be served only if all tensors have the same shape.
    Sequence(DataType),
    /// A sequence of maps from a class number to a probability.
    NumberedClasses,
    /// A sequence of maps from a class name to a probability.
    NamedClasses,
}

impl OutputKind {
    /// Returns `None` if an output of this type cannot be served.
    pub(crate) fn new(value_type: &ValueType) -> Option<Self> {
        let ValueType::Sequence(element) = value_type else {
            return value_type.is_tensor().then_some(Self::Tensor);
        };
        match **element {
            ValueType::Tensor { ty, .. } => from_runtime(ty).map(Self::Sequence),
            ValueType::Map { key: TensorElementType::Int64, value: TensorElementType::Float32 } => {
                Some(Self::NumberedClasses)
            }
            ValueType::Map { key: TensorElementType::String, value: TensorElementType::Float32 } => {
                Some(Self::NamedClasses)
            }
            _ => None,
        }
    }

    /// Declares the converted output. Returns `None` for a tensor, which needs no conversion.
    pub(crate) fn converted_spec(self, name: &str, value_type: &ValueType) -> Option<TensorSpec> {
        let (data_type, shape) = match self {
            Self::Tensor => return None,
            Self::Sequence(data_type) => (data_type, stacked_shape(value_type)),
            Self::NumberedClasses | Self::NamedClasses => (DataType::Fp32, vec![-1, -1]),
        };
        Some(TensorSpec { name: name.to_owned(), data_type, shape, optional: false })
    }

    /// Copies an output out of the runtime.
    pub(crate) fn column(self, value: &DynValue) -> ort::Result<OutputColumn> {
        match self {
            Self::Tensor => OutputColumn::from_tensor(value),
            Self::Sequence(data_type) => stack(data_type, value),
            Self::NumberedClasses => zip_map::numbered(value),
            Self::NamedClasses => zip_map::named(value),
        }
    }
}

/// Shape with the length of the sequence as first axis. It is empty if the number of axes is not known.
fn stacked_shape(value_type: &ValueType) -> Vec<i64> {
    let ValueType::Sequence(element) = value_type else { return Vec::new() };
    match element.tensor_shape() {
        Some(shape) if !shape.is_empty() => {
            [-1].into_iter().chain(shape.iter().map(|length| (*length).max(-1))).collect()
        }
        _ => Vec::new(),
    }
}

fn stack(data_type: DataType, value: &DynValue) -> ort::Result<OutputColumn> {
    let tensors = value.try_extract_sequence::<DynTensorValueType>()?;
    let mut columns = Vec::with_capacity(tensors.len());
    for tensor in tensors {
        columns.push(OutputColumn::from_tensor(&tensor.into_dyn())?);
    }
    OutputColumn::stack(data_type, &columns).map_err(|(first, other)| {
        // The request causes this error. Another request may be answered.
        ort::Error::new_with_code(
            ort::ErrorCode::InvalidArgument,
            format!("an output is a sequence of tensors of different shapes ({first:?} and {other:?}), which cannot be stacked into one tensor"),
        )
    })
}
