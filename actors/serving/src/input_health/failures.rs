//! Counts one caller's failures of the last five minutes. They need no baseline.

use starling_proto::peer::node_report::bad_data::{Kind, Problem};

const MINUTES: usize = 5;
/// Failures are a finding from this number plus a twentieth of all requests.
const FAILURES_MIN: u64 = 10;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Failure<'a> {
    /// With the input that the refusal names.
    Refused(Option<&'a str>),
    /// With the label of the version that returned NaN or infinity.
    NonFinite(&'a str),
    /// A stream has committed `messages`, of which `dead` were dead letters.
    DeadLetters { messages: u64, dead: u64, input: Option<&'a str> },
}

/// Counts by minute, as a ring.
#[derive(Debug, Default)]
struct Recent {
    counts: [u64; MINUTES],
    minute: u32,
}

impl Recent {
    /// Returns the sum of the last five minutes.
    fn add(&mut self, now_s: u32, count: u64) -> u64 {
        let minute = self.minute.max(now_s / 60);
        (self.minute + 1..=minute)
            .take(MINUTES)
            .for_each(|passed| self.counts[passed as usize % MINUTES] = 0);
        self.minute = minute;
        self.counts[minute as usize % MINUTES] += count;
        self.counts.iter().sum()
    }
}

#[derive(Debug, Default)]
struct Tally {
    failures: Recent,
    /// The input or the version of the last failure.
    name: String,
    since_s: Option<u32>,
}

impl Tally {
    fn add(&mut self, now_s: u32, count: u64, name: Option<&str>) {
        if count > 0 {
            self.failures.add(now_s, count);
            name.unwrap_or_default().clone_into(&mut self.name);
        }
    }

    fn problem(
        &mut self,
        now_s: u32,
        kind: Kind,
        total: u64,
        to_unix_s: &dyn Fn(u32) -> u64,
    ) -> Option<Problem> {
        let affected = self.failures.add(now_s, 0);
        let is_finding = affected >= FAILURES_MIN + total / 20;
        self.since_s = is_finding.then_some(self.since_s.unwrap_or(now_s));
        Some(Problem {
            since_unix_s: to_unix_s(self.since_s?),
            kind: kind.into(),
            name: self.name.clone(),
            affected,
            // A request may have arrived in an earlier minute than it failed in.
            total: total.max(affected),
            is_withheld: false,
        })
    }
}

#[derive(Debug, Default)]
pub(super) struct Failures {
    requests: Recent,
    /// A stream's messages, including those that never became a request.
    messages: Recent,
    refused: Tally,
    non_finite: Tally,
    dead_letters: Tally,
}

impl Failures {
    pub(super) fn add_requests(&mut self, now_s: u32, count: u64) {
        self.requests.add(now_s, count);
    }

    pub(super) fn add(&mut self, now_s: u32, failure: Failure<'_>) {
        match failure {
            Failure::Refused(input) => self.refused.add(now_s, 1, input),
            Failure::NonFinite(version) => self.non_finite.add(now_s, 1, Some(version)),
            Failure::DeadLetters { messages, dead, input } => {
                self.messages.add(now_s, messages);
                self.dead_letters.add(now_s, dead, input);
            }
        }
    }

    pub(super) fn problems(&mut self, now_s: u32, to_unix_s: &dyn Fn(u32) -> u64) -> Vec<Problem> {
        let requests = self.requests.add(now_s, 0);
        let problems = [
            self.refused.problem(now_s, Kind::Refused, requests, to_unix_s),
            self.dead_letters.problem(now_s, Kind::DeadLetters, self.messages.add(now_s, 0), to_unix_s),
            self.non_finite.problem(now_s, Kind::NonFinite, requests, to_unix_s),
        ];
        problems.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn a_finding_needs_ten_failures_beyond_five_percent_and_ends_after_five_minutes() {
        let mut failures = Failures::default();
        failures.add_requests(0, 200);
        (0..19).for_each(|_| failures.add(0, Failure::Refused(None)));
        assert_eq!(failures.problems(5, &u64::from), []);
        failures.add(10, Failure::Refused(Some("amount")));
        for now_s in [15, 299] {
            let [Problem { name, affected, total, since_unix_s, .. }] =
                &failures.problems(now_s, &u64::from)[..]
            else {
                panic!("one problem");
            };
            assert_eq!((name.as_str(), *affected, *total, *since_unix_s), ("amount", 20, 200, 15));
        }
        assert_eq!(failures.problems(300, &u64::from), []);
    }

    #[test]
    fn two_percent_of_refusals_are_no_finding_in_a_week() {
        let mut rng = StdRng::seed_from_u64(1);
        for per_minute in [4, 20, 100] {
            let mut failures = Failures::default();
            for now_s in (0..7 * 86_400).step_by(60) {
                failures.add_requests(now_s, per_minute);
                let refused = (0..per_minute).filter(|_request| rng.random_bool(0.02));
                refused.for_each(|_| failures.add(now_s, Failure::Refused(None)));
                assert_eq!(failures.problems(now_s, &u64::from), []);
            }
        }
    }
}
