//! Decides when a waiting instance is woken to help the running ones. Pure.
//!
//! If an instance were woken for every request, it would take a row or two as fast as the cores read them.
//! Such runs leave the cores no time to read more, so the batches stay small. With 64 clients and a model
//! that takes 68 µs for one row and 230 µs for sixteen, this gave 21,000 answers per second; the present rule
//! gives 40,000. If an instance were woken only for as many requests as recent runs had, a core would stay
//! idle when there are few clients, because all of them wait for the same run.

use std::time::Duration;

/// If an instance is not woken at once, it is woken after this time unless the response has arrived.
pub(super) const DEFERRED_WAKE_DELAY: Duration = Duration::from_millis(1);
/// A run of its own is worthwhile for one in this many of the requests that wait or run.
const WORTH_A_RUN: usize = 3;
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
    /// The maximum, in 64ths of a request.
    most: usize,
}

impl RecentPeak {
    /// Records the number of requests that wait or run, including the new one.
    pub(super) fn record(&mut self, requests: usize) {
        self.most = (self.most - self.most.div_ceil(DECAY_DIVISOR)).max(requests * DECAY_DIVISOR);
    }

    /// Decides for a new request. `waiting` is the number of requests in the queue, including the new one.
    pub(super) fn call(&self, waiting: usize, idle: usize, instances: usize) -> Wakeup {
        match idle {
            0 => Wakeup::Nobody,
            idle if idle >= instances || waiting >= self.most / DECAY_DIVISOR / WORTH_A_RUN => Wakeup::Now,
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
        assert_eq!(present.call(3, 1, 2), Wakeup::Later);
        assert_eq!(present.call(5, 1, 2), Wakeup::Now);
        assert_eq!(present.call(5, 0, 2), Wakeup::Nobody);
    }

    #[test]
    fn the_first_is_called_for_a_single_request_and_so_are_all_where_few_are_there() {
        assert_eq!(present(&[64; 100]).call(1, 2, 2), Wakeup::Now);
        for clients in 1..=5 {
            assert_eq!(present(&[clients]).call(1, 1, 2), Wakeup::Now, "{clients}");
        }
    }

    #[test]
    fn clients_that_have_gone_are_forgotten_after_some_hundred_requests() {
        let requests = [&[64; 10][..], &[2; 300]].concat();
        assert_eq!(present(&requests).call(1, 1, 2), Wakeup::Now);
        assert_eq!(present(&requests[..60]).call(1, 1, 2), Wakeup::Later);
    }
}
