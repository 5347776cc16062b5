//! Splits and joins the raw contents of a matrix. All contents must already fit their type and shape.

use bytes::{Bytes, BytesMut};
use starling_domain::models::DataType;
use starling_tensors::bytes_elements;
use starling_tensors::data_type::element_bytes;

use crate::tensor::input_rules::{read_number, write_number};

/// Returns the contents of each column.
pub(super) fn split(data_type: DataType, matrix: &Bytes, width: usize) -> Vec<Bytes> {
    let Some(size) = element_bytes(data_type) else {
        let elements: Vec<Bytes> = bytes_elements::split(matrix).collect();
        let column = |first| elements.iter().skip(first).step_by(width).map(|element| &element[..]);
        return (0..width).map(|first| bytes_elements::join(column(first)).0).collect();
    };
    let mut columns = BytesMut::with_capacity(matrix.len());
    let mut column = |first: usize| {
        for row in matrix.chunks_exact(size * width) {
            columns.extend_from_slice(&row[first * size..][..size]);
        }
        columns.split().freeze()
    };
    (0..width).map(&mut column).collect()
}

/// The columns must have the same number of rows.
pub(super) fn join(data_type: DataType, columns: &[Bytes]) -> Bytes {
    match element_bytes(data_type) {
        Some(1) => interleave::<1>(columns),
        Some(2) => interleave::<2>(columns),
        Some(4) => interleave::<4>(columns),
        Some(_) => interleave::<8>(columns),
        None => {
            let columns: Vec<Vec<Bytes>> =
                columns.iter().map(|column| bytes_elements::split(column).collect()).collect();
            let rows = 0..columns.first().map_or(0, Vec::len);
            let row = |row: usize| columns.iter().filter_map(move |column| Some(&column.get(row)?[..]));
            bytes_elements::join(rows.flat_map(row)).0
        }
    }
}

fn interleave<const SIZE: usize>(columns: &[Bytes]) -> Bytes {
    let rows = columns.first().map_or(0, |column| column.len() / SIZE);
    let mut matrix = vec![[0; SIZE]; rows * columns.len()];
    for (place, column) in columns.iter().enumerate() {
        for (row, element) in matrix.chunks_exact_mut(columns.len()).zip(column.as_chunks::<SIZE>().0) {
            row[place] = *element;
        }
    }
    matrix.into_flattened().into()
}

/// Converts numbers to another type. Returns `None` if a value would change, apart from rounding to FP32.
pub(super) fn cast(from: DataType, raw: Bytes, to: DataType) -> Option<Bytes> {
    if from == to {
        return Some(raw);
    }
    let size = element_bytes(from)?;
    let mut converted = BytesMut::with_capacity(raw.len() / size * element_bytes(to)?);
    for element in raw.chunks_exact(size) {
        write_number(to, read_number(from, element)?, &mut converted)?;
    }
    Some(converted.freeze())
}
