//! Inputs and outputs of a version, as the runtime read them from the model.

use serde::{Deserialize, Serialize};
pub use starling_tensors::DataType;

use super::super::Rejection;
use super::NamedMatrix;
use crate::codec::{Decode, Encode};

/// Most inputs, and most outputs, of one version.
pub const TENSORS_MAX: usize = 1_000;
pub const AXES_MAX: usize = 64;
pub const TENSOR_NAME_BYTES_MAX: usize = 1_024;

/// An input or output.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct TensorSpec {
    pub name: String,
    pub data_type: DataType,
    /// Length of each axis; -1 for a dynamic one.
    pub shape: Vec<i64>,
    /// If true, requests may leave out the input.
    pub optional: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signature {
    /// Inputs in the model's order.
    pub inputs: Vec<TensorSpec>,
    /// Outputs in the model's order.
    pub outputs: Vec<TensorSpec>,
    /// True if axis 0 of every input and output is the same dynamic batch axis.
    pub batchable: bool,
    /// Set if the version accepts its features both as a matrix and by name. `inputs` lists one of the two forms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub matrix: Option<NamedMatrix>,
}

pub(super) fn require_small_signature(signature: &Signature) -> Result<(), Rejection> {
    let limit = |what: &str, limit: usize| {
        Err(Rejection::LimitReached { what: what.to_owned(), limit: limit as u64 })
    };
    let (by_column, by_matrix) = (signature.by_column(), signature.by_matrix());
    for tensors in [&by_column.inputs, &by_matrix.inputs, &signature.outputs] {
        if tensors.len() > TENSORS_MAX {
            return limit("the number of inputs or outputs of a version", TENSORS_MAX);
        }
        if tensors.iter().any(|tensor| tensor.shape.len() > AXES_MAX) {
            return limit("the number of axes of an input or output", AXES_MAX);
        }
        if tensors.iter().any(|tensor| tensor.name.len() > TENSOR_NAME_BYTES_MAX) {
            return limit("the length of the name of an input or output, in bytes,", TENSOR_NAME_BYTES_MAX);
        }
    }
    Ok(())
}
