//! Selects the waiting requests that run together. Pure: uses only shapes and counts, no clock and no lock.

use std::collections::VecDeque;

/// Number of requests behind the first that are searched for matches. A longer search costs more than a
/// fuller batch gains.
const SCANNED_REQUESTS_MAX: usize = 256;

/// Properties of a waiting request that decide its batch.
pub(crate) trait Batchable {
    /// Number of rows that the request adds to a run.
    fn rows(&self) -> usize;
    /// Size of its contents.
    fn bytes(&self) -> usize;
    /// Whether both can share a run.
    fn fits_with(&self, other: &Self) -> bool;
}

/// Takes the first request and later ones that fit with it, up to `max_rows` and, if given, `max_bytes`
/// together. The others keep their order. The first request always goes, so that none starves; if it has more
/// than `max_rows`, it goes alone.
pub(crate) fn take_batch<R: Batchable>(
    waiting: &mut VecDeque<R>,
    max_rows: usize,
    max_bytes: Option<usize>,
) -> Vec<R> {
    let Some(first) = waiting.pop_front() else { return Vec::new() };
    let mut rows = first.rows();
    let mut batch = vec![first];
    let too_large = |batch: &[R], candidate: &R| {
        max_bytes.is_some_and(|max| batch.iter().map(R::bytes).sum::<usize>() + candidate.bytes() > max)
    };
    let mut index = 0;
    let mut scanned = 0;
    while rows < max_rows && index < waiting.len() && scanned < SCANNED_REQUESTS_MAX {
        scanned += 1;
        let candidate = &waiting[index];
        if rows + candidate.rows() > max_rows
            || !batch[0].fits_with(candidate)
            || too_large(&batch, candidate)
        {
            index += 1;
            continue;
        }
        rows += candidate.rows();
        batch.extend(waiting.remove(index));
    }
    batch
}

/// Number of rows in the next batch, counted up to `max_rows`.
pub(crate) fn rows_ready<R: Batchable>(waiting: &VecDeque<R>, max_rows: usize) -> usize {
    let Some(first) = waiting.front() else { return 0 };
    let mut rows = first.rows();
    for candidate in waiting.iter().skip(1).take(SCANNED_REQUESTS_MAX) {
        if rows >= max_rows {
            break;
        }
        if rows + candidate.rows() <= max_rows && first.fits_with(candidate) {
            rows += candidate.rows();
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, Clone, PartialEq)]
    struct Waiting {
        name: usize,
        rows: usize,
        shape: u8,
    }

    impl Batchable for Waiting {
        fn rows(&self) -> usize {
            self.rows
        }
        fn bytes(&self) -> usize {
            10 * self.rows
        }
        fn fits_with(&self, other: &Self) -> bool {
            self.shape == other.shape && self.shape != 0
        }
    }

    fn queue(of: &[(usize, u8)]) -> VecDeque<Waiting> {
        of.iter()
            .enumerate()
            .map(|(name, (rows, shape))| Waiting { name, rows: *rows, shape: *shape })
            .collect()
    }

    fn names(requests: impl IntoIterator<Item = Waiting>) -> Vec<usize> {
        requests.into_iter().map(|request| request.name).collect()
    }

    #[test]
    fn takes_what_fits_and_leaves_the_rest_in_order() {
        let mut waiting = queue(&[(1, 1), (1, 2), (2, 1), (4, 1), (1, 1), (1, 2)]);
        assert_eq!(rows_ready(&waiting, 4), 4);
        assert_eq!(names(take_batch(&mut waiting, 4, None)), [0, 2, 4]);
        assert_eq!(names(waiting), [1, 3, 5]);
    }

    #[test]
    fn a_request_larger_than_a_batch_runs_alone() {
        let mut waiting = queue(&[(9, 1), (1, 1)]);
        assert_eq!(names(take_batch(&mut waiting, 4, None)), [0]);
        assert_eq!(names(waiting), [1]);
    }

    #[test]
    fn requests_share_a_run_up_to_its_bytes_and_a_larger_one_runs_alone() {
        let mut waiting = queue(&[(2, 1), (2, 1), (1, 1), (4, 1)]);
        assert_eq!(names(take_batch(&mut waiting, 8, Some(30))), [0, 2]);
        assert_eq!(names(take_batch(&mut waiting, 8, Some(30))), [1]);
        assert_eq!(names(take_batch(&mut waiting, 8, Some(30))), [3]);
    }

    #[test]
    fn what_must_not_be_concatenated_runs_alone() {
        let mut waiting = queue(&[(1, 0), (1, 0)]);
        assert_eq!(names(take_batch(&mut waiting, 8, None)), [0]);
    }

    #[test]
    fn an_empty_queue_gives_an_empty_batch() {
        assert_eq!(names(take_batch(&mut queue(&[]), 8, None)), Vec::<usize>::new());
        assert_eq!(rows_ready(&queue(&[]), 8), 0);
    }

    proptest! {
        #[test]
        fn every_request_leaves_exactly_once_in_batches_within_the_bound(
            requests in proptest::collection::vec((1_usize..6, 0_u8..3), 0..60),
            max_rows in 1_usize..10,
        ) {
            let mut waiting = queue(&requests);
            let mut seen = Vec::new();
            while !waiting.is_empty() {
                let head = waiting[0].name;
                let expected_rows = rows_ready(&waiting, max_rows);
                let batch = take_batch(&mut waiting, max_rows, None);
                let rows: usize = batch.iter().map(|request| request.rows).sum();
                prop_assert_eq!(rows, expected_rows);
                prop_assert_eq!(batch[0].name, head);
                prop_assert!(rows <= max_rows || batch.len() == 1);
                prop_assert!(batch.iter().all(|request| request.shape == batch[0].shape));
                seen.extend(names(batch));
            }
            seen.sort_unstable();
            prop_assert_eq!(seen, (0..requests.len()).collect::<Vec<_>>());
        }
    }
}
