//! Decides which rows of a partition a process scores next. If a process dies, the next ones search for the row
//! that has killed it, the poison row.
//!
//! After a crash, the range is scored again by a process that reports each batch. If that one dies in rows 40..60 of
//! 0..100, the range is split into 0..40, 40..50, 50..60 and 60..100. This repeats until the fatal batch has one row.

use serde::{Deserialize, Serialize};

/// Number of processes that may crash on one partition. Crashes split the output into more chunks, and the list of
/// those must fit into the Raft log.
const CRASHES_MAX: u32 = 50;
/// Number of processes in a row that may die before the model gets a row.
const STARTUP_CRASHES_MAX: u32 = 3;

/// Rows of a partition, by their index in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowRange {
    pub from: u64,
    /// Index after the last row; `None` for the end of the partition.
    pub to: Option<u64>,
    /// Whether the process reports each run of the model before it begins.
    pub reports_each_batch: bool,
    /// Whether the row is known to kill processes. It goes to quarantine, and the model never gets it.
    pub is_poison_row: bool,
}

/// The rows of a partition that are left, and the output chunks that are written.
#[derive(Debug, Default)]
pub(super) struct RowRanges {
    part: u32,
    /// A stack of the ranges that are still to be scored.
    left: Vec<RowRange>,
    /// The names of the finished output chunks.
    pub written: Vec<String>,
    pub rows: u64,
    pub bad_rows: u64,
    pub first_bad_rows: Vec<String>,
    pub unknown_categories: super::run::UnknownCategories,
    pub warning: String,
    crash_count: u32,
    /// Number of consecutive processes that died without reporting a batch.
    startup_crashes: u32,
}

impl RowRanges {
    pub(super) fn new(part: u32) -> Self {
        let all = RowRange { from: 0, to: None, reports_each_batch: false, is_poison_row: false };
        Self { part, left: vec![all], ..Self::default() }
    }

    /// Returns `None` if all rows are written.
    pub(super) fn next(&self) -> Option<RowRange> {
        self.left.last().copied()
    }

    /// Name of an output chunk. The same rows get the same name from every process.
    pub(super) fn name(&self, range: RowRange) -> String {
        let to = range.to.map_or_else(|| "end".to_owned(), |to| to.to_string());
        format!("{:04}-{}-{to}", self.part, range.from)
    }

    /// Marks the next range as written.
    pub(super) fn scored(&mut self, rows: u64, bad_rows: u64) {
        let Some(range) = self.left.pop() else { return };
        self.written.push(self.name(range));
        self.rows += rows;
        self.bad_rows += bad_rows;
        self.startup_crashes = 0;
    }

    /// Narrows the search after a process has died. `fatal_batch` is the start and end of the rows it was scoring.
    /// Returns an error if further tries are of no use. Its text completes "the process that scores dies".
    pub(super) fn crashed(&mut self, fatal_batch: Option<(u64, u64)>) -> Result<(), &'static str> {
        self.crash_count += 1;
        let Some(range) = self.left.pop() else { return Ok(()) };

        let Some((first, end)) = fatal_batch.filter(|(first, end)| range.reports_each_batch && first < end)
        else {
            // The process may have died for a reason other than its rows.
            self.startup_crashes += 1;
            self.left.push(RowRange { reports_each_batch: true, ..range });
            return if self.startup_crashes >= STARTUP_CRASHES_MAX {
                Err("before it has scored a row")
            } else {
                Ok(())
            };
        };

        self.startup_crashes = 0;

        // Bisects the fatal batch until one row is left. The rows before and after the batch are scored normally.
        let middle = first + (end - first) / 2;
        let mut subranges = Vec::new();
        let normal = RowRange { reports_each_batch: false, is_poison_row: false, ..range };
        let suspect = RowRange { reports_each_batch: true, ..normal };
        let poison = RowRange { is_poison_row: true, ..normal };
        let mut add = |from: u64, to: Option<u64>, template: RowRange| {
            if to.is_none_or(|to| from < to) {
                subranges.push(RowRange { from, to, ..template });
            }
        };
        add(range.from, Some(first), normal);

        if end - first == 1 {
            add(first, Some(end), poison);
        } else {
            add(first, Some(middle), suspect);
            add(middle, Some(end), suspect);
        }

        if range.to != Some(end) {
            add(end, range.to, normal);
        }
        self.left.extend(subranges.into_iter().rev());
        if self.crash_count >= CRASHES_MAX { Err("again and again") } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RUN_ROWS: u64 = 64;

    /// Scores a part of `rows` rows. The `poison` ones kill every process that gets them.
    fn score(rows: u64, poison: &[u64]) -> Result<(RowRanges, Vec<u64>, Vec<u64>), &'static str> {
        let mut ranges = RowRanges::new(7);
        let mut scored = Vec::new();
        let mut quarantined = Vec::new();
        'ranges: while let Some(range) = ranges.next() {
            let end = range.to.unwrap_or(rows).min(rows);
            if range.is_poison_row {
                quarantined.push(range.from);
                ranges.scored(0, 1);
                continue;
            }
            let mut at = range.from;
            while at < end {
                let run = (at, (at + RUN_ROWS).min(end));
                if poison.iter().any(|row| (run.0..run.1).contains(row)) {
                    ranges.crashed(range.reports_each_batch.then_some(run))?;
                    continue 'ranges;
                }
                at = run.1;
            }
            scored.extend(range.from..end);
            ranges.scored(end.saturating_sub(range.from), 0);
        }
        Ok((ranges, scored, quarantined))
    }

    #[test]
    fn a_row_that_kills_is_found_and_all_others_are_scored() {
        let (ranges, scored, quarantined) = score(1_000, &[130]).unwrap();
        assert_eq!(quarantined, [130]);
        assert_eq!((scored.len(), ranges.rows, ranges.bad_rows), (999, 999, 1));
        assert!(ranges.crash_count <= 9, "{} processes died", ranges.crash_count);
        assert_eq!(ranges.written.first().unwrap(), "0007-0-128");
        assert_eq!(score(10, &[]).unwrap().0.written, ["0007-0-end"]);
    }

    #[test]
    fn a_process_that_dies_before_the_first_row_is_not_retried_for_ever() {
        let mut ranges = RowRanges::new(0);
        assert_eq!((ranges.crashed(None), ranges.crashed(None)), (Ok(()), Ok(())));
        assert_eq!(ranges.crashed(None), Err("before it has scored a row"));
        assert_eq!(score(100_000, &(0..100_000).collect::<Vec<_>>()).unwrap_err(), "again and again");
    }

    proptest! {
        #[test]
        fn every_row_is_scored_or_quarantined(rows in 0..500_u64, poison in prop::collection::btree_set(0..500_u64, 0..4)) {
            let poison: Vec<u64> = poison.into_iter().filter(|row| *row < rows).collect();
            let (_, scored, quarantined) = score(rows, &poison).unwrap();
            let mut quarantined = quarantined;
            quarantined.sort_unstable();
            prop_assert_eq!(&quarantined, &poison);
            let mut all: Vec<u64> = scored.into_iter().chain(quarantined).collect();
            all.sort_unstable();
            prop_assert_eq!(all, (0..rows).collect::<Vec<_>>());
        }
    }
}
