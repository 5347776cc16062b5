//! Finds NaN and infinity in the raw contents of tensors.

use std::ops::BitAnd;

use crate::DataType;

/// The number of elements that are NaN or infinite; 0 for types other than floats.
pub fn count(data_type: DataType, raw: &[u8]) -> usize {
    match data_type {
        DataType::Fp16 => with_all_bits(raw, u16::from_le_bytes, 0x7c00),
        DataType::Bf16 => with_all_bits(raw, u16::from_le_bytes, 0x7f80),
        DataType::Fp32 => with_all_bits(raw, u32::from_le_bytes, 0x7f80_0000),
        DataType::Fp64 => with_all_bits(raw, u64::from_le_bytes, 0x7ff << 52),
        _ => 0,
    }
}

/// Such a float has all bits of its exponent set.
fn with_all_bits<const BYTES: usize, T: Copy + Eq + BitAnd<Output = T>>(
    raw: &[u8],
    read: impl Fn([u8; BYTES]) -> T,
    exponent: T,
) -> usize {
    raw.as_chunks().0.iter().filter(|element| read(**element) & exponent == exponent).count()
}

#[cfg(test)]
mod tests {
    use half::{bf16, f16};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn every_half_is_classified_as_by_its_library() {
        for bits in 0..=u16::MAX {
            let found =
                [DataType::Fp16, DataType::Bf16].map(|data_type| count(data_type, &bits.to_le_bytes()) == 0);
            assert_eq!(found, [f16::from_bits(bits).is_finite(), bf16::from_bits(bits).is_finite()]);
        }
    }

    proptest! {
        #[test]
        fn floats_are_counted_as_by_is_finite(values in prop::collection::vec(prop::num::f64::ANY, 0..40)) {
            let doubles = Vec::from_iter(values.iter().flat_map(|value| value.to_le_bytes()));
            prop_assert_eq!(count(DataType::Fp64, &doubles), values.iter().filter(|it| !it.is_finite()).count());
            prop_assert_eq!(count(DataType::Int64, &doubles), 0);

            let singles = || values.iter().map(|value| *value as f32);
            let raw = Vec::from_iter(singles().flat_map(f32::to_le_bytes));
            prop_assert_eq!(count(DataType::Fp32, &raw), singles().filter(|it| !it.is_finite()).count());
        }
    }
}
