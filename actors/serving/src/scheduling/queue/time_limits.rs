//! Limits on the time that a request may wait, and the error for a request that exceeds them.

use std::time::{Duration, Instant};

use starling_engine::InferError;

#[derive(Debug, Clone, Copy)]
pub(crate) struct TimeLimits {
    /// Time by which the request must be answered.
    pub(crate) deadline: Option<Instant>,
    /// Time after which the request must have begun to run.
    pub(crate) timeout: Option<Duration>,
    pub(crate) queued_at: Instant,
}

/// Time that a request would need, and the time that it has left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DeadlineTooShort {
    pub needed: Duration,
    pub left: Duration,
}

impl TimeLimits {
    /// Latest time at which the request may begin to run.
    pub(super) fn start_by(&self) -> Option<Instant> {
        let timeout = self.timeout.and_then(|timeout| self.queued_at.checked_add(timeout));
        [self.deadline, timeout].into_iter().flatten().min()
    }

    /// Latest time until which the request may wait for others to share its run of length `run`. This is half
    /// of the time to spare, because the response also needs time to travel.
    pub(super) fn join_by(&self, run: Duration) -> Option<Instant> {
        let time = self.start_by()?.saturating_duration_since(self.queued_at);
        self.queued_at.checked_add(time.saturating_sub(run) / 2)
    }

    /// Whether there is time for a new request that waits for `wait` and whose run takes `run`. A request
    /// that need not wait is always accepted; otherwise a wrong estimate would never be corrected.
    pub(crate) fn allow(&self, wait: Duration, run: Duration) -> Result<(), DeadlineTooShort> {
        if wait.is_zero() {
            return Ok(());
        }
        let to_answer = self.deadline.map(|deadline| deadline.saturating_duration_since(self.queued_at));
        let needs = [(self.timeout, wait), (to_answer, with_margin(wait.saturating_add(run)))];
        for (left, needed) in needs {
            if let Some(left) = left.filter(|left| needed > *left) {
                return Err(DeadlineTooShort { needed, left });
            }
        }
        Ok(())
    }

    /// The error for a request that has waited for too long.
    pub(super) fn exceeded(&self, model: &str, now: Instant) -> InferError {
        let waited = now.saturating_duration_since(self.queued_at);
        let by_timeout = self.timeout.filter(|timeout| {
            self.deadline.is_none_or(|deadline| self.queued_at.checked_add(*timeout) <= Some(deadline))
        });
        InferError::DeadlineExceeded(match by_timeout {
            Some(timeout) => format!(
                "the request to model '{model}' has waited {waited:.1?}, its timeout is {timeout:?}; it was not run"
            ),
            None => format!(
                "the deadline of the request to model '{model}' has passed, it has waited {waited:.1?}; it was not run"
            ),
        })
    }
}

/// Some runs take half as long again as estimated. Without this margin, requests that are accepted at the
/// last moment would be answered too late and take the time that the next ones needed, so that under overload
/// hardly any request would be in time.
fn with_margin(estimate: Duration) -> Duration {
    estimate.saturating_add(estimate / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_waits_for_others_for_half_of_the_time_that_its_run_leaves() {
        let now = Instant::now();
        let ms = Duration::from_millis;
        let of = |deadline, timeout: Option<u64>| TimeLimits {
            deadline: Some(now + ms(deadline)),
            timeout: timeout.map(ms),
            queued_at: now,
        };
        for (limits, run, waits) in [
            (of(100, None), 0, 50),
            (of(100, None), 40, 30),
            (of(100, Some(20)), 0, 10),
            (of(100, None), 300, 0),
        ] {
            assert_eq!(limits.join_by(ms(run)), Some(now + ms(waits)), "{limits:?}");
        }
    }
}
