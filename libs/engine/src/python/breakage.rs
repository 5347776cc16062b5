//! Decides when the process of a model is broken. Only failures with evidence that the rows are not at fault count.
//! Pure: events and times are passed in.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// A process is broken after this many failures with evidence, if they span [`FAILING_TIME_MIN`] without a success.
const FAILURES_MIN: u32 = 3;
const FAILING_TIME_MIN: Duration = Duration::from_secs(5);
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_secs(1);
const KEPT_HASHES_MAX: usize = 256;
/// Larger inputs are not hashed.
pub(super) const HASHED_BYTES_MAX: usize = 64 << 10;

/// Shows that a run has failed because of its process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Evidence {
    #[error("it fails on inputs that have succeeded before")]
    SucceededBefore,
    #[error("it fails on its own sample")]
    SampleFails,
    #[error("it has lost a connection, a file descriptor or a pool of workers")]
    ResourceGone,
    #[error("it has leaked more than half of the memory that its load left free")]
    Leak,
}

/// The party that a failed run points to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Blame {
    /// The exception is one by which models refuse rows.
    Request,
    Process(Evidence),
}

/// The recent runs of one process.
#[derive(Debug, Default)]
pub(super) struct Breakage {
    pub sample_hash: Option<u64>,
    /// Hashes of the inputs of the latest successful runs.
    successes: VecDeque<u64>,
    failures: u32,
    first_failure: Option<Instant>,
    sample_run_at: Option<Instant>,
    verdict: Option<Evidence>,
}

impl Breakage {
    /// The latest evidence, if the process is broken.
    pub(super) fn verdict(&self) -> Option<Evidence> {
        self.verdict
    }

    pub(super) fn note_success(&mut self, hash: Option<u64>) {
        self.failures = 0;
        self.first_failure = None;
        self.verdict = None;
        self.successes.extend(hash);
        if self.successes.len() > KEPT_HASHES_MAX {
            self.successes.pop_front();
        }
    }

    pub(super) fn note_failure(&mut self, evidence: Evidence, now: Instant) {
        self.failures = self.failures.saturating_add(1);
        let first = *self.first_failure.get_or_insert(now);
        if self.failures >= FAILURES_MIN && now >= first + FAILING_TIME_MIN {
            self.verdict = Some(evidence);
        }
    }

    /// The evidence that a failed run gives by itself. `hash` is that of its inputs.
    pub(super) fn evidence(&self, hash: Option<u64>, blame: Option<Blame>) -> Option<Evidence> {
        match blame {
            Some(Blame::Process(evidence)) => Some(evidence),
            Some(Blame::Request) => None,
            None => hash
                .is_some_and(|hash| self.sample_hash == Some(hash) || self.successes.contains(&hash))
                .then_some(Evidence::SucceededBefore),
        }
    }

    /// Returns true if the sample may run now, and then counts that run.
    pub(super) fn claim_sample_run(&mut self, now: Instant) -> bool {
        let is_due = self.sample_run_at.is_none_or(|last| now >= last + SAMPLE_INTERVAL_MIN);
        if is_due {
            self.sample_run_at = Some(now);
        }
        is_due
    }
}

/// Whether the error of a load reports that the memory guard has killed the process.
pub fn is_memory_kill(error: &str) -> bool {
    error.contains("the node killed it at")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::memory_guard::MemoryKill;

    fn after_failures(seconds: &[u64]) -> Breakage {
        let start = Instant::now();
        let mut breakage = Breakage::default();
        for second in seconds {
            breakage.note_failure(Evidence::Leak, start + Duration::from_secs(*second));
        }
        breakage
    }

    #[test]
    fn it_takes_three_failures_over_five_seconds_without_a_success() {
        assert_eq!(after_failures(&[0, 60]).verdict(), None);
        assert_eq!(after_failures(&[0, 1, 2, 3, 4]).verdict(), None);
        let mut breakage = after_failures(&[0, 1, 5]);
        assert_eq!(breakage.verdict(), Some(Evidence::Leak));
        breakage.note_success(None);
        breakage.note_failure(Evidence::Leak, Instant::now() + Duration::from_secs(60));
        assert_eq!(breakage.verdict(), None);
    }

    #[test]
    fn only_the_sample_and_recent_successes_are_evidence() {
        let mut breakage = Breakage { sample_hash: Some(1_000), ..Breakage::default() };
        for hash in 0..=256 {
            breakage.note_success(Some(hash));
        }
        let is_evidence = |hash| breakage.evidence(hash, None).is_some();
        assert_eq!([Some(0), Some(1), Some(1_000), None].map(is_evidence), [false, true, true, false]);
        assert_eq!(breakage.evidence(Some(1), Some(Blame::Request)), None);
    }

    #[test]
    fn the_sample_runs_at_most_once_a_second() {
        let start = Instant::now();
        let mut breakage = Breakage::default();
        let runs = [0, 999, 1_000].map(|ms| breakage.claim_sample_run(start + Duration::from_millis(ms)));
        assert_eq!(runs, [true, false, true]);
    }

    #[test]
    fn the_reason_of_the_memory_guard_is_recognized() {
        assert!(is_memory_kill(&MemoryKill::Limit { bytes: 1, limit: 2 }.to_string()));
    }
}
