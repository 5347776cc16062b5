//! The types of elements. The Raft log stores them by their position, so the variants keep their order.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};

/// Element types of the Open Inference Protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
#[derive(IntoStaticStr, VariantArray)]
#[strum(serialize_all = "UPPERCASE")]
pub enum DataType {
    Bool,
    Uint8,
    Uint16,
    Uint32,
    Uint64,
    Int8,
    Int16,
    Int32,
    Int64,
    Fp16,
    Bf16,
    Fp32,
    Fp64,
    Bytes,
}

impl DataType {
    /// Name in the Open Inference Protocol: `FP32`, `INT64`, `BYTES`, …
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Finds a type by its name in the protocol.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::VARIANTS.iter().copied().find(|data_type| data_type.name() == name)
    }

    /// Bytes of one element in raw contents; `None` for BYTES, whose elements carry their own length.
    #[inline]
    pub fn element_bytes(self) -> Option<usize> {
        match self {
            Self::Bool | Self::Uint8 | Self::Int8 => Some(1),
            Self::Uint16 | Self::Int16 | Self::Fp16 | Self::Bf16 => Some(2),
            Self::Uint32 | Self::Int32 | Self::Fp32 => Some(4),
            Self::Uint64 | Self::Int64 | Self::Fp64 => Some(8),
            Self::Bytes => None,
        }
    }

    /// Whether the type holds fractions, and so also NaN for missing values.
    #[inline]
    pub fn is_float(self) -> bool {
        matches!(self, Self::Fp16 | Self::Bf16 | Self::Fp32 | Self::Fp64)
    }

    /// Whether the type is one of the 16-bit floats, which the protocol has only as raw contents.
    #[inline]
    pub fn is_half(self) -> bool {
        matches!(self, Self::Fp16 | Self::Bf16)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_keep_their_names_and_order() {
        let names = "BOOL UINT8 UINT16 UINT32 UINT64 INT8 INT16 INT32 INT64 FP16 BF16 FP32 FP64 BYTES";
        assert_eq!(Vec::from_iter(DataType::VARIANTS.iter().map(|it| it.name())).join(" "), names);
    }
}
