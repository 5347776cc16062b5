//! Reads the missing values (gaps) of an input. They are encoded as NaN, as a parameter that lists positions, or in
//! a packed column, which has one BYTES element per row for values that fit no tensor.

use starling_domain::models::DataType;
use starling_proto::inference::InferParameter;
use starling_proto::inference::model_infer_request::InferInputTensor;
use starling_tensors::missing::MISSING_PARAMETER;
use starling_tensors::packed::{PACKED_PARAMETER, Packing};
use starling_tensors::{Contents, cast, element_count};

use super::input_rules::{missing_positions, null_parameters};

/// `None` unless the input is a packed column.
pub fn packing_of(input: &InferInputTensor) -> Option<Packing> {
    Packing::parse(input.parameters.get(PACKED_PARAMETER)?.as_text()?)
}

/// The parameters that mark where the missing values of these contents are, for an input of the type `declared`. The
/// version that answers decides whether it takes them. Floats need none.
pub fn parameters(contents: &Contents, declared: DataType) -> Vec<(String, InferParameter)> {
    match contents.packing {
        Some(packing) => vec![(PACKED_PARAMETER.to_owned(), InferParameter::text(packing.to_parameter()))],
        None if contents.data_type == declared && contents.missing.is_empty() => Vec::new(),
        None => null_parameters(&contents.missing).collect(),
    }
}

/// Returns the contents of an input in its declared type, with the positions of its missing values. `raw` must fit the
/// input's type and shape. `None` if there is no missing value apart from the NaN of floats, or if that type cannot
/// hold the other values.
pub fn read(input: &InferInputTensor, raw: &[u8], declared: DataType) -> Option<Contents> {
    let sent = DataType::from_name(&input.datatype)?;
    if let Some(packing) = packing_of(input) {
        return packing.unpack_values(raw).filter(|contents| contents.data_type == declared);
    }
    match (sent, declared) {
        (DataType::Bytes, DataType::Bytes) => {
            let positions = missing_positions(input.parameters.get(MISSING_PARAMETER)?)?;
            let missing = positions.range(..element_count(&input.shape)?).copied().collect();
            Some(Contents { data_type: declared, raw: raw.to_vec(), missing, packing: None })
        }
        (DataType::Fp32 | DataType::Fp64, _) if !declared.is_float() => {
            let mut numbers = cast(sent, raw, DataType::Fp64)?;
            let mut missing = Vec::new();
            for (position, number) in numbers.as_chunks_mut().0.iter_mut().enumerate() {
                if f64::from_le_bytes(*number).is_nan() {
                    *number = [0; 8];
                    missing.push(position);
                }
            }
            if missing.is_empty() {
                return None;
            }
            let raw = cast(DataType::Fp64, &numbers, declared)?;
            Some(Contents { data_type: declared, raw, missing, packing: None })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tensor::input_rules::missing_parameter;
    use crate::testing::raw_request;

    fn from_doubles(numbers: &[f64], declared: DataType) -> Option<(Vec<u8>, Vec<usize>)> {
        let raw: Vec<u8> = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
        let request = raw_request("x", "FP64", &[numbers.len() as i64], raw.clone());
        read(&request.inputs[0], &raw, declared).map(|contents| (contents.raw, contents.missing))
    }

    #[test]
    fn integers_and_booleans_with_gaps_get_their_type_back() {
        assert_eq!(from_doubles(&[7.0, f64::NAN], DataType::Int16), Some((vec![7, 0, 0, 0], vec![1])));
        assert_eq!(from_doubles(&[f64::NAN, 1.0], DataType::Bool), Some((vec![0, 1], vec![0])));
        assert_eq!(from_doubles(&[7.5, f64::NAN], DataType::Int16), None);
        assert_eq!(from_doubles(&[7.0, f64::NAN], DataType::Fp32), None);
        assert_eq!(from_doubles(&[7.0, f64::NAN], DataType::Bytes), None);
    }

    #[test]
    fn positions_beyond_the_end_are_no_gaps() {
        let mut input = raw_request("x", "BYTES", &[2], vec![0; 8]).inputs.remove(0);
        input.parameters.extend([missing_parameter(&[1, 2])]);
        assert_eq!(read(&input, &[0; 8], DataType::Bytes).unwrap().missing, [1]);
    }
}
