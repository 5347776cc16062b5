//! Divides the rows of a batch run's input files into parts, which nodes score independently. Does no I/O.

use std::ops::Range;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Slice {
    /// Index of the file in the list of all files.
    pub file: usize,
    /// Rows from 0. A text file is always read whole, and this range is ignored.
    pub rows: Range<u64>,
}

/// One slice for each file, with all its rows.
pub(super) fn complete(rows: &[u64]) -> Vec<Slice> {
    rows.iter().enumerate().map(|(file, rows)| Slice { file, rows: 0..*rows }).collect()
}

/// The fewest parts that have at most `rows_max` rows each, all of about the same size.
pub(super) fn by_rows(rows: &[u64], rows_max: u64) -> Vec<Vec<Slice>> {
    let all: u64 = rows.iter().sum();
    let parts = all.div_ceil(rows_max.max(1)).max(1);
    let each = all.div_ceil(parts).max(1);
    let mut divided = Vec::new();
    let mut part = Vec::new();
    let mut remaining = each;
    for (file, rows) in rows.iter().copied().enumerate() {
        let mut from = 0;
        while from < rows {
            let count = remaining.min(rows - from);
            part.push(Slice { file, rows: from..from + count });
            from += count;
            remaining -= count;
            if remaining == 0 {
                divided.push(std::mem::take(&mut part));
                remaining = each;
            }
        }
    }
    if !part.is_empty() || divided.is_empty() {
        divided.push(part);
    }
    divided
}

/// Groups whole files into parts of at most `bytes_max` bytes. A larger file gets a part of its own.
pub(super) fn by_bytes(sizes: &[u64], bytes_max: u64) -> Vec<Vec<Slice>> {
    let mut parts: Vec<Vec<Slice>> = Vec::new();
    let mut bytes = 0;
    for (file, size) in sizes.iter().copied().enumerate() {
        bytes += size;
        let slice = Slice { file, rows: 0..0 };
        match parts.last_mut() {
            Some(part) if bytes <= bytes_max => part.push(slice),
            _ => {
                parts.push(vec![slice]);
                bytes = size;
            }
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn render(parts: &[Vec<Slice>]) -> Vec<Vec<(usize, u64, u64)>> {
        let slice = |slice: &Slice| (slice.file, slice.rows.start, slice.rows.end);
        parts.iter().map(|part| part.iter().map(slice).collect()).collect()
    }

    #[test]
    fn large_files_are_cut_and_small_ones_read_together() {
        assert_eq!(
            render(&by_rows(&[10, 0, 2, 3], 6)),
            [vec![(0, 0, 5)], vec![(0, 5, 10)], vec![(2, 0, 2), (3, 0, 3)]]
        );
        assert_eq!(render(&by_rows(&[], 6)), [vec![]]);
        let files = |parts: Vec<Vec<Slice>>| -> Vec<Vec<usize>> {
            parts.iter().map(|part| part.iter().map(|slice| slice.file).collect()).collect()
        };
        assert_eq!(files(by_bytes(&[4, 4, 9, 1, 2], 8)), [vec![0, 1], vec![2], vec![3, 4]]);
    }

    proptest! {
        #[test]
        fn every_row_is_in_one_part(rows in prop::collection::vec(0..50_u64, 0..8), rows_max in 0..30_u64) {
            let parts = by_rows(&rows, rows_max);
            let read = |slice: &Slice| slice.rows.clone().map(|row| (slice.file, row)).collect::<Vec<_>>();
            let read: Vec<(usize, u64)> = parts.iter().flatten().flat_map(read).collect();
            let all = rows.iter().enumerate().flat_map(|(file, rows)| (0..*rows).map(move |row| (file, row)));
            prop_assert_eq!(read, all.collect::<Vec<_>>());
            for part in &parts {
                let rows: u64 = part.iter().map(|slice| slice.rows.end - slice.rows.start).sum();
                prop_assert!(rows <= rows_max.max(1));
            }
        }
    }
}
