//! Scores sparse rows, which differ from a constant baseline row in few columns. For each row, those columns are
//! written into a copy of the baseline's keys (values as ordered integers), which is scored and then reset.

use super::Kernels;
use super::keys::{FeatureBytes, Float};
use super::walk::both_keys;
use crate::groups::Groups;
use crate::heap::bytes_of;

#[derive(Debug)]
pub(super) struct Baseline<F: Float> {
    /// The key of each source twice: with a missing value as the smallest key, and as the largest.
    keys: Vec<[F::Key; 2]>,
    /// The key sources that read each column.
    sources: Groups<u32>,
}

impl<F: Float> Baseline<F> {
    pub(super) fn empty() -> Self {
        Self { keys: Vec::new(), sources: Groups::new() }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        bytes_of(&self.keys) + self.sources.heap_bytes()
    }
}

impl<F: Float> Kernels<F> {
    pub(super) fn set_baseline(&mut self, values: &[f64]) {
        let columns = self.sources.iter().map(|source| source.feature);
        self.baseline = Baseline {
            keys: columns
                .clone()
                .zip(0..)
                .map(|(column, source)| self.keys_of(source, values[column]))
                .collect(),
            sources: Groups::by_key(columns.map(|column| column as u32).zip(0..).collect()),
        };
    }

    fn keys_of(&self, source: u32, value: f64) -> [F::Key; 2] {
        let column = FeatureBytes::Double { values: &[value.to_le_bytes()], stride: 1 };
        let mut key = [F::Key::default()];
        self.sources[source as usize].read_column::<F>(column, 0, &mut key);
        both_keys::<F>(key[0])
    }

    pub(super) fn score_sparse(&self, rows: &Groups<(u32, f64)>, scores: &mut Vec<f64>) {
        let Baseline { keys: baseline_keys, sources } = &self.baseline;
        let mut keys = baseline_keys.clone();
        let mut sums = Vec::new();
        for row in (0..rows.len()).map(|row| rows.get(row)) {
            for (column, value) in row {
                for source in sources.get(*column as usize) {
                    keys[*source as usize] = self.keys_of(*source, *value);
                }
            }
            sums.clone_from(&self.initial_sums);
            self.walk.add_keys(&self.leaves, keys.as_flattened(), 1, &mut sums);
            self.push_scores(|sum| sums[sum], scores);
            for source in row.iter().flat_map(|(column, _)| sources.get(*column as usize)) {
                keys[*source as usize] = baseline_keys[*source as usize];
            }
        }
    }
}
