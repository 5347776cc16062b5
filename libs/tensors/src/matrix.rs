//! Splits the raw contents of a matrix into columns, and joins them. All contents must fit their type and shape.

use bytes::{Bytes, BytesMut};

use crate::{DataType, bytes_elements};

/// Size of the part of a matrix that is filled at once. It stays in the cache from the first column to the
/// last.
const BLOCK_BYTES: usize = 16 << 10;

/// Returns the contents of each column.
pub fn split(data_type: DataType, matrix: &Bytes, width: usize) -> Vec<Bytes> {
    let Some(size) = data_type.element_bytes() else {
        let elements: Vec<&[u8]> = bytes_elements::slices(matrix).collect();
        let column = |first| elements.iter().copied().skip(first).step_by(width);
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

/// Interleaves columns of the same length, row by row.
pub fn join(data_type: DataType, columns: &[Bytes]) -> Bytes {
    match data_type.element_bytes() {
        Some(1) => interleave::<1>(columns),
        Some(2) => interleave::<2>(columns),
        Some(4) => interleave::<4>(columns),
        Some(_) => interleave::<8>(columns),
        None => {
            let mut raw = Vec::with_capacity(columns.iter().map(Bytes::len).sum());
            let mut columns: Vec<_> = columns.iter().map(|column| bytes_elements::slices(column)).collect();
            for _ in 0..columns.first().cloned().map_or(0, Iterator::count) {
                columns
                    .iter_mut()
                    .filter_map(Iterator::next)
                    .for_each(|text| bytes_elements::push(&mut raw, text));
            }
            raw.into()
        }
    }
}

fn interleave<const SIZE: usize>(columns: &[Bytes]) -> Bytes {
    let Some(first) = columns.first() else { return Bytes::new() };
    let width = columns.len();
    let mut matrix = vec![[0; SIZE]; first.len() / SIZE * width];
    let block_rows = (BLOCK_BYTES / (width * SIZE)).max(1);
    for (number, block) in matrix.chunks_mut(width * block_rows).enumerate() {
        for (index, column) in columns.iter().enumerate() {
            let elements = &column.as_chunks::<SIZE>().0[number * block_rows..];
            for (row, element) in block.chunks_exact_mut(width).zip(elements) {
                row[index] = *element;
            }
        }
    }
    matrix.into_flattened().into()
}
