//! Converts a model's outputs to columns, named after the outputs and their classes.

use std::sync::Arc;

use bytes::Bytes;
use datafusion::arrow::array::{
    Array, ArrayRef, ArrowPrimitiveType, BinaryArray, BooleanArray, ListArray, PrimitiveArray, StringArray,
    UInt32Array,
};
use datafusion::arrow::buffer::{Buffer, OffsetBuffer, ScalarBuffer};
use datafusion::arrow::compute::take;
use datafusion::arrow::datatypes::{
    Field, FieldRef, Float16Type, Float32Type, Float64Type, Int8Type, Int16Type, Int32Type, Int64Type,
    UInt8Type, UInt16Type, UInt32Type, UInt64Type,
};
use half::bf16;
use starling_tensors::bytes_elements;
use starling_tensors::missing::MISSING_TEXT;

use crate::column::as_json_texts;
use crate::model::{Element, Tensor};

/// Precedes the name of an output if another column has that name.
pub(crate) const OUTPUT_PREFIX: &str = "predicted_";

/// Converts the outputs for `rows` rows to columns, avoiding the column names in `taken`. An output in `lists`
/// gets a list column even if its rows have length 1. If it has classes, it gets the list besides a column per class.
pub fn columns(
    outputs: &[Tensor],
    rows: usize,
    taken: &[String],
    lists: &[String],
) -> Result<Vec<(FieldRef, ArrayRef)>, String> {
    let mut columns: Vec<(FieldRef, ArrayRef)> = Vec::new();
    for output in outputs {
        let elements = elements(output)?;
        let mut push = |name: String, values: ArrayRef| {
            let is_taken = |name: &str| {
                taken.iter().any(|other| other == name)
                    || columns.iter().any(|(other, _)| other.name() == name)
            };
            let mut name = name;
            while is_taken(&name) {
                name.insert_str(0, OUTPUT_PREFIX);
            }
            let field = Field::new(name, values.data_type().clone(), true);
            columns.push((Arc::new(if output.is_json { as_json_texts(field) } else { field }), values));
        };

        let inner = inner_shape(output, rows)?;
        let per_row: usize = inner.iter().product();
        if elements.len() != per_row * rows {
            return Err(format!("output '{}' has {} elements for {rows} rows", output.name, elements.len()));
        }

        match (&output.classes, &inner[..]) {
            (Some(classes), [width]) if classes.len() == *width => {
                if lists.contains(&output.name) {
                    push(output.name.clone(), listed(Arc::clone(&elements), *width, rows));
                }
                for (index, class) in classes.iter().enumerate() {
                    let indexes: UInt32Array = (0..rows).map(|row| (row * width + index) as u32).collect();
                    let values = take(&elements, &indexes, None).map_err(|error| error.to_string())?;
                    push(format!("{}_{class}", output.name), values);
                }
            }
            (_, []) => push(output.name.clone(), elements),
            (_, [1]) if !lists.contains(&output.name) => push(output.name.clone(), elements),
            _ => {
                // Builds the innermost lists first.
                let mut values = elements;
                for (level, length) in inner.iter().enumerate().rev() {
                    let count = rows * inner[..level].iter().product::<usize>();
                    values = listed(values, *length, count);
                }
                push(output.name.clone(), values);
            }
        }
    }

    Ok(columns)
}

/// Shape of the prediction for a single row.
fn inner_shape(output: &Tensor, rows: usize) -> Result<Vec<usize>, String> {
    let lengths: Vec<usize> =
        output.shape.iter().map(|length| usize::try_from(*length).unwrap_or(0)).collect();
    match lengths.split_first() {
        Some((first, inner)) if *first == rows => Ok(inner.to_vec()),
        // The prediction may be missing a batch axis.
        _ if rows == 1 => Ok(lengths),
        _ => Err(format!(
            "output '{}' has the shape {:?}, which does not fit {rows} rows",
            output.name, output.shape
        )),
    }
}

fn listed(values: ArrayRef, length: usize, count: usize) -> ArrayRef {
    let field = Arc::new(Field::new_list_field(values.data_type().clone(), true));
    Arc::new(ListArray::new(field, OffsetBuffer::from_repeated_length(length, count), values, None))
}

/// The number of values that are NaN or infinite.
pub fn non_finite_values(output: &Tensor) -> usize {
    starling_tensors::non_finite::count(output.element, &output.raw)
}

/// The elements of a tensor as a flat array.
pub fn elements(output: &Tensor) -> Result<ArrayRef, String> {
    let raw = &output.raw;
    Ok(match output.element {
        Element::Bool => Arc::new(BooleanArray::from_iter(raw.iter().map(|byte| Some(*byte != 0)))),
        Element::Uint8 => numbers::<UInt8Type>(raw),
        Element::Uint16 => numbers::<UInt16Type>(raw),
        Element::Uint32 => numbers::<UInt32Type>(raw),
        Element::Uint64 => numbers::<UInt64Type>(raw),
        Element::Int8 => numbers::<Int8Type>(raw),
        Element::Int16 => numbers::<Int16Type>(raw),
        Element::Int32 => numbers::<Int32Type>(raw),
        Element::Int64 => numbers::<Int64Type>(raw),
        Element::Fp16 => numbers::<Float16Type>(raw),
        Element::Bf16 => {
            let (elements, _) = raw.as_chunks::<2>();
            let values = elements.iter().map(|element| bf16::from_le_bytes(*element).to_f32());
            Arc::new(PrimitiveArray::<Float32Type>::from_iter_values(values))
        }
        Element::Fp32 => numbers::<Float32Type>(raw),
        Element::Fp64 => numbers::<Float64Type>(raw),
        Element::Bytes => {
            Arc::new(texts(raw).ok_or_else(|| format!("output '{}' is truncated", output.name))?)
        }
    })
}

/// Reinterprets the bytes as numbers, and copies them only if they are not aligned. Tensors are little-endian,
/// as are all supported machines.
fn numbers<T: ArrowPrimitiveType>(raw: &Bytes) -> ArrayRef {
    let is_aligned = raw.as_ptr().align_offset(align_of::<T::Native>()) == 0;
    let buffer = if is_aligned { Buffer::from(raw.clone()) } else { Buffer::from(&raw[..]) };
    Arc::new(PrimitiveArray::<T>::new(ScalarBuffer::from(buffer), None))
}

fn texts(raw: &[u8]) -> Option<StringArray> {
    Some(
        byte_strings(raw)?
            .into_iter()
            .map(|it| (it != MISSING_TEXT).then(|| String::from_utf8_lossy(it)))
            .collect(),
    )
}

/// Converts to strings, or to bytes if one of the values is not UTF-8, such as an image.
pub fn texts_or_bytes(raw: &[u8]) -> Option<ArrayRef> {
    let strings = byte_strings(raw)?;
    let texts: Result<Vec<&str>, _> = strings.iter().map(|bytes| str::from_utf8(bytes)).collect();
    Some(match texts {
        Ok(texts) => Arc::new(StringArray::from_iter_values(texts)),
        Err(_) => Arc::new(BinaryArray::from_iter_values(strings)),
    })
}

/// Returns `None` if the last value is truncated.
fn byte_strings(raw: &[u8]) -> Option<Vec<&[u8]>> {
    let strings: Vec<&[u8]> = bytes_elements::slices(raw).collect();
    bytes_elements::check(raw, strings.len()).is_ok().then_some(strings)
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::array::AsArray;
    use datafusion::arrow::datatypes::DataType;

    use super::*;

    fn singles(name: &str, shape: &[i64], values: &[f32]) -> Tensor {
        let raw = values.iter().flat_map(|value| value.to_le_bytes()).collect::<Vec<u8>>().into();
        Tensor {
            name: name.into(),
            element: Element::Fp32,
            shape: shape.into(),
            raw,
            classes: None,
            is_json: false,
        }
    }

    #[test]
    fn answers_are_called_after_outputs_and_classes() {
        let classes = Some(["stay".to_owned(), "leave".to_owned()].into());
        let label = Tensor {
            name: "label".into(),
            element: Element::Bytes,
            shape: vec![2],
            raw: b"\x04\0\0\0stay\x05\0\0\0leave".as_slice().into(),
            classes: None,
            is_json: false,
        };
        let probabilities = Tensor { classes, ..singles("probability", &[2, 2], &[0.75, 0.25, 0.5, 0.5]) };
        let embedding = singles("embedding", &[2, 1, 2], &[1.0, 2.0, 3.0, 4.0]);
        let columns = columns(&[label, probabilities, embedding], 2, &["label".to_owned()], &[]).unwrap();
        let names: Vec<_> = columns.iter().map(|(field, _)| field.name().as_str()).collect();
        assert_eq!(names, ["predicted_label", "probability_stay", "probability_leave", "embedding"]);
        assert_eq!(columns[0].1.as_string::<i32>().value(1), "leave");
        assert_eq!(columns[2].1.as_primitive::<Float32Type>().values(), &[0.25, 0.5]);
        let second = columns[3].1.as_list::<i32>().value(1);
        assert_eq!(second.as_list::<i32>().value(0).as_primitive::<Float32Type>().values(), &[3.0, 4.0]);
    }

    #[test]
    fn one_value_for_each_row_is_a_plain_column_and_others_are_refused() {
        let column = |shape: &[i64], rows| columns(&[singles("y", shape, &[1.0, 2.0])], rows, &[], &[]);
        assert_eq!(column(&[2, 1], 2).unwrap()[0].0.data_type(), &DataType::Float32);
        assert!(column(&[2], 1).unwrap()[0].0.data_type().is_nested());
        assert_eq!(column(&[2], 3).unwrap_err(), "output 'y' has the shape [2], which does not fit 3 rows");
    }
}
