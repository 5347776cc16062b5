//! Decides when an idle instance is woken to help the running ones: once the queue has a third of the recent peak of
//! concurrent requests.
//!
//! Waking one for every request keeps batches at a row or two. With 64 clients and a model that takes 68 µs for one row
//! and 230 µs for sixteen, that gives 21,000 responses per second, and this rule gives 40,000. Waiting for a batch of
//! the usual size leaves a core idle if there are few clients, because all of them wait for the same run.

use std::time::Duration;

/// If an instance is not woken at once, it is woken after this time unless the response has arrived.
pub(super) const DEFERRED_WAKE_DELAY: Duration = Duration::from_millis(1);
/// Another instance is woken once the queue has the recent peak of requests divided by this.
const WAKE_DIVISOR: usize = 3;
/// With each request, the remembered maximum decreases by one part in this many.
const DECAY_DIVISOR: usize = 64;

/// Whether a request wakes an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wakeup {
    /// All instances are busy. The next free one takes the request.
    Nobody,
    Now,
    /// Woken after [`DEFERRED_WAKE_DELAY`], unless the request is answered by then.
    Later,
}

/// Recent maximum of the requests that wait or run at once, which is about the number of clients.
#[derive(Debug, Default)]
pub(super) struct RecentPeak {
    /// The maximum times [`DECAY_DIVISOR`], so that it can decay by fractions of a request.
    scaled_peak: usize,
}

impl RecentPeak {
    /// Records the number of requests that wait or run, including the new one.
    pub(super) fn record(&mut self, requests: usize) {
        self.scaled_peak =
            (self.scaled_peak - self.scaled_peak.div_ceil(DECAY_DIVISOR)).max(requests * DECAY_DIVISOR);
    }

    /// Decides for a new request. `waiting` is the number of requests in the queue, including the new one.
    pub(super) fn decide(&self, waiting: usize, idle: usize, instances: usize) -> Wakeup {
        match idle {
            0 => Wakeup::Nobody,
            idle if idle >= instances || waiting >= self.scaled_peak / DECAY_DIVISOR / WAKE_DIVISOR => {
                Wakeup::Now
            }
            _ => Wakeup::Later,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn present(requests: &[usize]) -> RecentPeak {
        let mut present = RecentPeak::default();
        requests.iter().for_each(|requests| present.record(*requests));
        present
    }

    #[test]
    fn a_second_instance_helps_once_a_third_of_all_that_are_there_wait() {
        let present = present(&[1, 5, 16, 9, 12]);
        assert_eq!(present.decide(3, 1, 2), Wakeup::Later);
        assert_eq!(present.decide(5, 1, 2), Wakeup::Now);
        assert_eq!(present.decide(5, 0, 2), Wakeup::Nobody);
    }

    #[test]
    fn the_first_is_called_for_a_single_request_and_so_are_all_where_few_are_there() {
        assert_eq!(present(&[64; 100]).decide(1, 2, 2), Wakeup::Now);
        for clients in 1..=5 {
            assert_eq!(present(&[clients]).decide(1, 1, 2), Wakeup::Now, "{clients}");
        }
    }

    #[test]
    fn clients_that_have_gone_are_forgotten_after_some_hundred_requests() {
        let requests = [&[64; 10][..], &[2; 300]].concat();
        assert_eq!(present(&requests).decide(1, 1, 2), Wakeup::Now);
        assert_eq!(present(&requests[..60]).decide(1, 1, 2), Wakeup::Later);
    }
}
