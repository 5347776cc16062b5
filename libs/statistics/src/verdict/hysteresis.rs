//! Requires several equal gate verdicts in a row before a rollout step passes or fails.
//!
//! The state is two small integers, which the caller keeps between evaluations. A new leader starts without
//! them, which only costs additional evaluations.

use std::num::NonZeroU32;

use super::Verdict;

/// Number of equal verdicts in a row that a step requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hysteresis {
    /// Passes in a row after which a step passes.
    pub passes: NonZeroU32,
    /// Failures in a row after which a step fails.
    pub failures: NonZeroU32,
}

impl Default for Hysteresis {
    /// Requires two passes, but only one failure. Always-valid verdicts need no confirmation, but promoting a
    /// version can wait a little, and rolling back cannot.
    fn default() -> Self {
        Self { passes: NonZeroU32::MIN.saturating_add(1), failures: NonZeroU32::MIN }
    }
}

/// Number of equal verdicts in a row so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Streak {
    /// Passes since the last verdict that was not a pass.
    pub passes: u32,
    /// Failures since the last pass.
    pub failures: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreakDecision {
    /// There are not enough equal verdicts in a row.
    NotYet,
    Pass,
    Fail,
}

impl Hysteresis {
    /// Returns the streak after one more verdict, and the decision that follows.
    ///
    /// An inconclusive verdict resets the passes, since missing evidence must not promote a version. It keeps
    /// the failures, since missing evidence does not refute them either.
    #[must_use]
    pub fn after(&self, streak: Streak, verdict: &Verdict) -> (Streak, StreakDecision) {
        let streak = match verdict {
            Verdict::Pass => Streak { passes: streak.passes.saturating_add(1), failures: 0 },
            Verdict::Fail => Streak { passes: 0, failures: streak.failures.saturating_add(1) },
            Verdict::Inconclusive(_) => Streak { passes: 0, failures: streak.failures },
        };
        let settled = if streak.failures >= self.failures.get() {
            StreakDecision::Fail
        } else if streak.passes >= self.passes.get() {
            StreakDecision::Pass
        } else {
            StreakDecision::NotYet
        };
        (streak, settled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verdict::Reason;

    /// Runs a series of verdicts (p, f, ?) and returns the decision after each (P, F, .).
    fn looks(passes: u32, failures: u32, verdicts: &str) -> String {
        let hysteresis = Hysteresis {
            passes: NonZeroU32::new(passes).unwrap(),
            failures: NonZeroU32::new(failures).unwrap(),
        };
        let mut streak = Streak::default();
        let mut message = String::new();
        for letter in verdicts.chars() {
            let verdict = match letter {
                'p' => Verdict::Pass,
                'f' => Verdict::Fail,
                _ => Verdict::Inconclusive(Reason::StillOpen),
            };
            let (next, settled) = hysteresis.after(streak, &verdict);
            streak = next;
            message.push(match settled {
                StreakDecision::Pass => 'P',
                StreakDecision::Fail => 'F',
                StreakDecision::NotYet => '.',
            });
        }
        message
    }

    #[test]
    fn verdicts_settle_a_step_only_in_a_row() {
        let table = [
            (1, 1, "p", "P"),
            (1, 1, "f", "F"),
            (1, 1, "???", "..."),
            (3, 1, "pp?ppp", ".....P"),
            (3, 2, "ppfppp", ".....P"),
            (2, 2, "fpfpf", "....."),
            (2, 2, "ff", ".F"),
            // Inconclusive verdicts between two failures do not reset them.
            (2, 2, "f??f", "...F"),
            (2, 3, "fpffpfff", ".......F"),
            (2, 2, "pppp", ".PPP"),
        ];
        for (passes, failures, verdicts, expected) in table {
            assert_eq!(looks(passes, failures, verdicts), expected, "{verdicts}");
        }
        assert_eq!(Hysteresis::default().passes.get(), 2);
        assert_eq!(Hysteresis::default().failures.get(), 1);
    }
}
