//! Converts tensors between JSON, as users write it, and the raw bytes of the wire. The nesting gives
//! the shape. Axes that are clear from the signature may be left out.

use serde_json::Value;

use crate::json_writer::{JsonWriter, Style, WriteError};
use crate::tensor_json::{DataError, TensorJson};
use crate::{Contents, DataType, TensorBuilder, coercion, element_count, elements};

/// An input, ready for the wire.
#[derive(Debug, PartialEq)]
pub struct RawTensor {
    pub shape: Vec<i64>,
    pub contents: Contents,
}

/// Reads a JSON value, flat or nested, as a tensor of exactly this shape.
pub fn as_written(value: Value, datatype: &str, shape: Vec<i64>) -> Result<RawTensor, DataError> {
    Ok(RawTensor { contents: contents(parse(value)?, datatype, &shape)?, shape })
}

/// Reads a JSON value as a tensor of `datatype`. `expected` is the signature's shape, with -1 for a dynamic
/// axis. A flat list is folded into it if there is only one way, and a single row may be missing its batch
/// axis.
pub fn from_json(value: Value, datatype: &str, expected: &[i64]) -> Result<RawTensor, DataError> {
    let is_scalar = !value.is_array();
    let data = parse(if is_scalar { Value::Array(vec![value]) } else { value })?;
    let written = if is_scalar { Vec::new() } else { data.nesting() };
    let count = i64::try_from(data.count()).unwrap_or(i64::MAX);
    let shape = fold_shape(written.clone(), count, expected);
    Ok(RawTensor { shape, contents: contents(data, datatype, &written)? })
}

fn parse(list: Value) -> Result<TensorJson, DataError> {
    serde_json::from_value(list).map_err(|error| DataError::Malformed(error.to_string()))
}

fn contents(data: TensorJson, datatype: &str, shape: &[i64]) -> Result<Contents, DataError> {
    let Some(half) = DataType::from_name(datatype).filter(|data_type| data_type.is_half()) else {
        return data.into_contents(datatype, shape);
    };
    let mut builder = TensorBuilder::new(half, coercion::VALUES, data.count());
    for number in data.into_raw("FP64", shape)?.as_chunks::<{ size_of::<f64>() }>().0 {
        builder
            .push(elements::read(DataType::Fp64, number))
            .map_err(|_| DataError::OutOfRange(half.name()))?;
    }
    builder.finish().map_err(|_| DataError::OutOfRange(half.name()))
}

/// Adds the axes that are clear from the signature to the shape in which `count` elements were written. If `[-1, 3]`
/// is expected, the shape `[3]` becomes `[1, 3]`, and `[6]` becomes `[2, 3]`.
pub(crate) fn fold_shape(written: Vec<i64>, count: i64, expected: &[i64]) -> Vec<i64> {
    if written.len() == expected.len() {
        return written;
    }
    if written.is_empty() && expected.iter().all(|length| matches!(length, -1 | 1)) {
        return vec![1; expected.len()];
    }
    let has_rows = matches!(expected.first(), Some(-1 | 1));
    let rest = expected.get(1..).unwrap_or_default();
    let one_row = written.len() + 1 == expected.len();
    let fits_row = one_row && rest.iter().zip(&written).all(|(wanted, has)| *wanted == -1 || wanted == has);
    if has_rows && fits_row {
        return [&[1], &written[..]].concat();
    }
    let row: i64 = rest.iter().product();
    let fixed = rest.iter().all(|axis| *axis > 0);
    if has_rows && fixed && written.len() == 1 && count % row == 0 {
        return [&[count / row], rest].concat();
    }
    written
}

/// Converts raw contents to nested lists in [`Style::Plain`].
pub fn to_json(bytes: &[u8], datatype: &str, shape: &[i64]) -> Result<Value, WriteError> {
    nested(bytes, datatype, shape, Style::Plain)
}

/// Like [`to_json`], in [`Style::WithNames`].
pub fn to_json_with_names(bytes: &[u8], datatype: &str, shape: &[i64]) -> Result<Value, WriteError> {
    nested(bytes, datatype, shape, Style::WithNames)
}

fn nested(bytes: &[u8], datatype: &str, shape: &[i64], style: Style) -> Result<Value, WriteError> {
    let no_json = || WriteError::NoJsonForm(datatype.to_owned());
    let data_type = DataType::from_name(datatype).ok_or_else(no_json)?;
    let count = elements::count(data_type, bytes).ok_or(WriteError::CutOff)?;
    if element_count(shape) != Some(count) {
        return Err(WriteError::Count { count, shape: shape.to_vec() });
    }
    let mut json = String::new();
    JsonWriter { data_type, style, rest: bytes }.write(shape, &mut json)?;
    serde_json::from_str(&json).map_err(|_| no_json())
}

#[cfg(test)]
mod tests {
    use half::{bf16, f16};
    use serde_json::json;

    use super::*;

    #[test]
    fn the_shape_is_read_off_the_nesting_and_the_signature() {
        let cases = [
            (json!([[1, 2], [3, 4], [5, 6]]), vec![-1, 2], vec![3, 2]),
            (json!([1, 2]), vec![-1, 2], vec![1, 2]),
            (json!([1, 2, 3, 4]), vec![-1, 2], vec![2, 2]),
            (json!([1, 2, 3]), vec![1, -1], vec![1, 3]),
            (json!([1, 2, 3, 4]), vec![1, 2, 2], vec![1, 2, 2]),
            (json!([1, 2, 3]), vec![-1], vec![3]),
            (json!(7), vec![], vec![]),
            (json!([1, 2, 3]), vec![-1, 2], vec![3]),
        ];
        for (value, expected, shape) in cases {
            assert_eq!(from_json(value.clone(), "FP32", &expected).unwrap().shape, shape, "{value}");
        }
    }

    #[test]
    fn a_shape_that_is_written_is_kept() {
        for data in [json!([1, 2, 3, 4, 5, 6]), json!([[1, 2, 3], [4, 5, 6]])] {
            assert_eq!(as_written(data, "FP16", vec![2, 3]).unwrap().shape, [2, 3]);
        }
        let refused =
            as_written(json!([[1, 2], [3, 4], [5, 6]]), "FP32", vec![2, 3]).unwrap_err().to_string();
        assert_eq!(refused, "data is nested as [3, 2], but shape is [2, 3]");
    }

    #[test]
    fn every_datatype_survives_the_way_there_and_back() {
        let cases = [
            ("BOOL", json!([true, false])),
            ("UINT8", json!([0, 255])),
            ("UINT16", json!([0, 65_535])),
            ("UINT32", json!([0, 4_294_967_295_u64])),
            ("UINT64", json!([0, u64::MAX])),
            ("INT8", json!([-128, 127])),
            ("INT16", json!([-32_768, 32_767])),
            ("INT32", json!([i32::MIN, i32::MAX])),
            ("INT64", json!([i64::MIN, i64::MAX])),
            ("FP64", json!([0.1, -1e300])),
            ("BYTES", json!(["", "grüße"])),
        ];
        for (datatype, value) in cases {
            let tensor = from_json(value.clone(), datatype, &[-1]).unwrap();
            assert_eq!(to_json(&tensor.contents.raw, datatype, &tensor.shape).unwrap(), value, "{datatype}");
        }
        for datatype in ["FP16", "BF16", "FP32"] {
            let tensor = from_json(json!([0.5, -2.0]), datatype, &[-1]).unwrap();
            assert_eq!(
                to_json(&tensor.contents.raw, datatype, &[2]).unwrap(),
                json!([0.5, -2.0]),
                "{datatype}"
            );
        }
    }

    #[test]
    fn floats_are_formatted_without_extra_digits() {
        let tensor = from_json(json!([0.1]), "FP32", &[-1]).unwrap();
        assert_eq!(to_json(&tensor.contents.raw, "FP32", &[1]).unwrap().to_string(), "[0.1]");
    }

    #[test]
    fn what_is_no_number_is_null_to_people_and_has_a_name_where_it_is_read_back() {
        let values = [f32::NAN, f32::INFINITY, f32::NEG_INFINITY, 1.5];
        let named = json!([["NaN", "Infinity"], ["-Infinity", 1.5]]);
        let singles: Vec<u8> = values.iter().flat_map(|value| value.to_le_bytes()).collect();
        let doubles: Vec<u8> = values.iter().flat_map(|value| f64::from(*value).to_le_bytes()).collect();
        let f16s: Vec<u8> = values.iter().flat_map(|value| f16::from_f32(*value).to_le_bytes()).collect();
        let bf16s: Vec<u8> = values.iter().flat_map(|value| bf16::from_f32(*value).to_le_bytes()).collect();
        for (datatype, bytes) in [("FP32", singles), ("FP64", doubles), ("FP16", f16s), ("BF16", bf16s)] {
            assert_eq!(to_json_with_names(&bytes, datatype, &[2, 2]).unwrap(), named, "{datatype}");
            let formatted = json!([[null, null], [null, 1.5]]);
            assert_eq!(to_json(&bytes, datatype, &[2, 2]).unwrap(), formatted, "{datatype}");
        }
        assert_eq!(to_json_with_names(&[7, 8], "UINT8", &[2]).unwrap(), json!([7, 8]));
    }

    #[test]
    fn mistakes_are_named() {
        let refused =
            |value: Value, datatype: &str| from_json(value, datatype, &[-1]).unwrap_err().to_string();
        assert_eq!(refused(json!([256]), "UINT8"), "a number is out of the range of UINT8");
        assert_eq!(refused(json!([1.5]), "INT64"), "a value is not an integer, which INT64 requires");
        assert_eq!(refused(json!(["a"]), "FP32"), "datatype is FP32, data has strings");
        assert_eq!(
            refused(json!([[1, 2], [3]]), "FP32"),
            "data is nested unevenly: a list of 1 follows one of 2"
        );
        assert_eq!(refused(json!([[1], 2]), "FP32"), "data is nested unevenly");
    }
}
