//! Evaluates a history. Each check is a pure function from the history to a verdict.

mod conservation;
mod exactly_once;
#[cfg(test)]
pub(crate) mod examples;
pub mod healing;
mod linearizable;
mod predictions;
pub mod progress;
mod status;

use std::fmt;
use std::process::ExitCode;

use crate::duration::seconds;
use crate::history::RunHistory;

/// Maximum number of violations of one check that are printed. The history has all of them.
pub const DISPLAYED_MAX: usize = 5;
const UNKNOWN_FAULTS: &str = "the history does not list the faults";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckOutcome {
    Passed,
    Failed,
    /// The history has nothing on which the check could have failed.
    NotJudged,
}

impl fmt::Display for CheckOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Passed => "passed",
            Self::Failed => "FAILED",
            Self::NotJudged => "not judged",
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub at_ns: u64,
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at {:.1} s: {}", seconds(self.at_ns), self.what)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckResult {
    /// The guarantee, after the letter that identifies it, as in "(a) Writes and reads are linearizable".
    pub title: &'static str,
    pub outcome: CheckOutcome,
    /// A summary of the check's coverage, or the reason why it was not evaluated.
    pub summary: String,
    /// In order of time.
    pub violations: Vec<Violation>,
}

impl CheckResult {
    /// A violation fails the check, even if the check was not complete enough to pass.
    fn new(title: &'static str, is_evaluated: bool, summary: String, mut violations: Vec<Violation>) -> Self {
        violations.sort_by_key(|violation| violation.at_ns);
        let outcome = match (violations.is_empty(), is_evaluated) {
            (false, _) => CheckOutcome::Failed,
            (true, true) => CheckOutcome::Passed,
            (true, false) => CheckOutcome::NotJudged,
        };
        Self { title, outcome, summary, violations }
    }
}

/// The result of all checks together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Conclusion {
    Passed,
    /// The routes were linearizable, and the checks that need to know the faults could not be evaluated.
    PassedInPart,
    /// No check failed, but the run was too short or too gentle for some of them.
    Inconclusive,
    Failed,
}

impl Conclusion {
    pub fn exit_code(self) -> ExitCode {
        match self {
            Self::Passed | Self::PassedInPart => ExitCode::SUCCESS,
            Self::Failed => ExitCode::FAILURE,
            Self::Inconclusive => ExitCode::from(3),
        }
    }
}

#[derive(Debug, Clone)]
pub struct CheckReport {
    /// The checks (a) to (e): linearizability, predictions, progress, status and healing.
    required: [CheckResult; 5],
    /// The checks (f) and (g), exactly-once processing and conservation, if the history has events for them.
    optional: Vec<CheckResult>,
    /// Whether the history lists the faults.
    has_schedule: bool,
    is_cut_short: bool,
}

pub fn judge(history: &RunHistory) -> CheckReport {
    let checks: [fn(&RunHistory) -> CheckResult; 5] =
        [linearizable::check, predictions::check, progress::check, status::check, healing::check];
    CheckReport {
        required: checks.map(|check| check(history)),
        optional: [exactly_once::check(history), conservation::check(history)]
            .into_iter()
            .filter(|verdict| verdict.outcome != CheckOutcome::NotJudged)
            .collect(),
        has_schedule: history.has_schedule(),
        is_cut_short: history.run.is_some() && history.ended_ns.is_none(),
    }
}

impl CheckReport {
    pub fn verdicts(&self) -> impl Iterator<Item = &CheckResult> {
        self.required.iter().chain(&self.optional)
    }

    pub fn conclusion(&self) -> Conclusion {
        let linearizability = &self.required[0];
        let has = |outcome| self.verdicts().any(|verdict| verdict.outcome == outcome);
        if has(CheckOutcome::Failed) {
            Conclusion::Failed
        } else if self.is_cut_short || (self.has_schedule && has(CheckOutcome::NotJudged)) {
            Conclusion::Inconclusive
        } else if self.has_schedule {
            Conclusion::Passed
        } else if linearizability.outcome == CheckOutcome::Passed {
            Conclusion::PassedInPart
        } else {
            Conclusion::Inconclusive
        }
    }

    /// The conclusion in one sentence.
    pub fn headline(&self) -> String {
        let letters = |outcome| {
            let verdicts = self.verdicts().filter(|verdict| verdict.outcome == outcome);
            verdicts.filter_map(|verdict| verdict.title.split(' ').next()).collect::<Vec<_>>().join(", ")
        };
        let unjudged = letters(CheckOutcome::NotJudged);
        match (self.conclusion(), self.is_cut_short) {
            (Conclusion::Passed, _) => "passed: every check was judged, and none failed".to_owned(),
            (Conclusion::PassedInPart, _) => format!("no check failed; not judged: {unjudged}"),
            (Conclusion::Inconclusive, false) => {
                format!("inconclusive: this run proves nothing about {unjudged}")
            }
            (Conclusion::Inconclusive, true) => {
                "inconclusive: the history ends before the run did".to_owned()
            }
            (Conclusion::Failed, false) => format!("FAILED: {}", letters(CheckOutcome::Failed)),
            (Conclusion::Failed, true) => format!(
                "FAILED: {}; the history ends before the run did, so calls in progress are missing",
                letters(CheckOutcome::Failed)
            ),
        }
    }
}

impl fmt::Display for CheckReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for CheckResult { title, outcome, summary, violations } in self.verdicts() {
            writeln!(f, "{outcome:<11}{title}\n{:<15}{summary}", "")?;
            for violation in violations.iter().take(DISPLAYED_MAX) {
                writeln!(f, "{:<15}{violation}", "")?;
            }
            if violations.len() > DISPLAYED_MAX {
                writeln!(f, "{:<15}and {} more", "", violations.len() - DISPLAYED_MAX)?;
            }
        }
        write!(f, "{}", self.headline())
    }
}

#[cfg(test)]
mod tests {
    use super::examples::{at, good};
    use super::*;

    #[test]
    fn a_good_history_passes_every_check() {
        let check_report = judge(&good());
        assert_eq!(check_report.conclusion(), Conclusion::Passed, "{check_report}");
    }

    #[test]
    fn a_run_with_only_short_faults_is_no_proof() {
        let mut history = good();
        history.faults[0].applied_ns = Some(at(45));
        assert_eq!(judge(&history).headline(), "inconclusive: this run proves nothing about (c), (d)");
    }

    #[test]
    fn checks_that_need_the_faults_do_not_pass_without_them() {
        let history = RunHistory { run: None, faults: Vec::new(), ..good() };
        assert_eq!(judge(&history).headline(), "no check failed; not judged: (b), (c), (d), (e)");
    }

    #[test]
    fn an_empty_or_unfinished_history_is_no_proof() {
        assert_eq!(judge(&RunHistory::default()).conclusion(), Conclusion::Inconclusive);
        assert_eq!(judge(&RunHistory { ended_ns: None, ..good() }).conclusion(), Conclusion::Inconclusive);
    }
}
