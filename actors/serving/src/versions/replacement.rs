//! Decides how and when an instance replaces its broken Python process. The cause may be an outage elsewhere, so the
//! old process serves until a new one has loaded. Pure: events and times are passed in.

use std::time::{Duration, Instant};

use starling_engine::Evidence;

/// The pause after an attempt doubles from the first of these to the second.
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_mins(5);
/// After this time without a broken process, the pauses start again at their minimum.
const CALM_TIME: Duration = Duration::from_mins(10);

/// `S` is a session.
pub(super) struct Replacement<S> {
    stage: Stage<S>,
    pause: Duration,
    next_attempt: Option<Instant>,
    last_broken: Option<Instant>,
}

enum Stage<S> {
    Idle,
    Loading,
    Loaded(S),
    /// The new process did not fit next to the old one.
    OutOfMemory,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step<S> {
    /// Loads a new process while the old one serves.
    Load(Evidence),
    Switch(S),
    /// Ends the old process, and then loads a new one.
    Restart(Evidence),
}

impl<S> Replacement<S> {
    pub(super) fn new() -> Self {
        Self { stage: Stage::Idle, pause: Duration::ZERO, next_attempt: None, last_broken: None }
    }

    /// Whether a load has ended with a result that the instance must act on.
    pub(super) fn has_result(&self) -> bool {
        matches!(self.stage, Stage::Loaded(_) | Stage::OutOfMemory)
    }

    /// Whether [`Self::next_step`] must be called. `evidence` is set while the serving process is broken.
    pub(super) fn is_due(&mut self, evidence: Option<Evidence>, now: Instant) -> bool {
        if evidence.is_some() && self.last_broken.replace(now).is_some_and(|last| now >= last + CALM_TIME) {
            self.pause = Duration::ZERO;
        }
        let may_start = matches!(self.stage, Stage::Idle) && self.next_attempt.is_none_or(|next| now >= next);
        self.has_result() || (may_start && evidence.is_some())
    }

    pub(super) fn next_step(&mut self, evidence: Option<Evidence>, now: Instant) -> Option<Step<S>> {
        if !self.is_due(evidence, now) {
            return None;
        }
        match (std::mem::replace(&mut self.stage, Stage::Idle), evidence) {
            (Stage::Loaded(session), _) => Some(Step::Switch(session)),
            (_, None) => None,
            (Stage::OutOfMemory, Some(evidence)) => Some(Step::Restart(evidence)),
            (_, Some(Evidence::Leak)) => {
                self.end_attempt(now);
                Some(Step::Restart(Evidence::Leak))
            }
            (_, Some(evidence)) => {
                self.stage = Stage::Loading;
                Some(Step::Load(evidence))
            }
        }
    }

    pub(super) fn note_loaded(&mut self, session: S, now: Instant) {
        self.stage = Stage::Loaded(session);
        self.end_attempt(now);
    }

    pub(super) fn note_failed_load(&mut self, error: &str, now: Instant) {
        self.stage = if starling_engine::is_memory_kill(error) { Stage::OutOfMemory } else { Stage::Idle };
        self.end_attempt(now);
    }

    fn end_attempt(&mut self, now: Instant) {
        self.pause = (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        self.next_attempt = Some(now + self.pause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GONE: Evidence = Evidence::ResourceGone;

    #[test]
    fn attempts_pause_longer_and_longer_until_ten_minutes_are_calm() {
        let start = Instant::now();
        let mut replacement = Replacement::<u8>::new();
        let mut attempts = Vec::new();
        for second in (0..1_000).chain(1_600..1_615) {
            let now = start + Duration::from_secs(second);
            if replacement.next_step(Some(GONE), now) == Some(Step::Load(GONE)) {
                replacement.note_failed_load("the database is down", now);
                attempts.push(second);
            }
        }
        assert_eq!(attempts, [0, 10, 30, 70, 150, 310, 610, 910, 1_600, 1_610]);
    }

    #[test]
    fn the_old_process_serves_until_the_new_one_has_loaded() {
        let now = Instant::now();
        let mut replacement = Replacement::new();
        assert_eq!(replacement.next_step(None, now), None);
        assert_eq!(replacement.next_step(Some(GONE), now), Some(Step::Load(GONE)));
        assert_eq!(replacement.next_step(Some(GONE), now), None);
        replacement.note_loaded(7, now);
        assert_eq!(replacement.next_step(Some(GONE), now), Some(Step::Switch(7)));
    }

    #[test]
    fn the_old_process_ends_first_only_for_its_memory() {
        let now = Instant::now();
        let after_leak = Replacement::<u8>::new().next_step(Some(Evidence::Leak), now);
        assert_eq!(after_leak, Some(Step::Restart(Evidence::Leak)));

        for evidence in [Some(GONE), None] {
            let mut replacement = Replacement::<u8>::new();
            replacement.note_failed_load("the node killed it at 900 MiB", now);
            assert_eq!(replacement.next_step(evidence, now), evidence.map(Step::Restart));
            assert!(!replacement.has_result());
        }
    }
}
