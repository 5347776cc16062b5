//! Divides texts into runs. A run takes as long as its longest text times their number, so texts of similar
//! length run together.

use crate::devices::DeviceLimits;

/// Returns the indexes of the texts in each run, given their `lengths` in tokens. From shortest to longest, a text
/// joins the current run if it fits, and the padding that it adds costs no more than a new run.
pub(super) fn plan(lengths: &[usize], limits: &DeviceLimits) -> Vec<Vec<usize>> {
    let mut indexes: Vec<usize> = (0..lengths.len()).collect();
    indexes.sort_by_key(|index| lengths[*index]);
    let mut runs: Vec<Vec<usize>> = Vec::new();
    for index in indexes {
        let length = lengths[index];
        let is_cheaper_in = |run: &[usize]| {
            let longer_by = run.last().map_or(0, |last| length - lengths[*last]);
            let padded_tokens = (run.len() + 1) * length;
            padded_tokens <= limits.tokens_per_run && run.len() * longer_by <= limits.run_cost_tokens
        };
        match runs.last_mut() {
            Some(run) if is_cheaper_in(run) => run.push(index),
            _ => runs.push(vec![index]),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_of_like_length_fill_a_run_up_to_its_tokens() {
        for (lengths, tokens_max, expected) in [
            (&[8, 200, 9, 8][..], 512, vec![vec![0, 3, 2], vec![1]]),
            (&[128, 128, 128, 128, 128], 512, vec![vec![0, 1, 2, 3], vec![4]]),
            // Padding two texts by ten tokens each would cost more than a run.
            (&[20, 36, 20, 30], 512, vec![vec![0, 2], vec![3, 1]]),
            (&[600, 5], 512, vec![vec![1], vec![0]]),
            // Quantised models get one text at a time.
            (&[5, 4], 0, vec![vec![1], vec![0]]),
            (&[], 512, vec![]),
        ] {
            assert_eq!(
                plan(lengths, &DeviceLimits { tokens_per_run: tokens_max, ..DeviceLimits::CPU }),
                expected,
                "{lengths:?}"
            );
        }
    }
}
