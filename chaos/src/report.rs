//! Result of a scenario: a table of findings, the checks among them, and the exit code.

use std::process::ExitCode;

use comfy_table::{Table, presets::UTF8_FULL_CONDENSED};

use crate::load::{LoadStats, MissKind, Misses};

/// A row of the report.
#[derive(Debug, Clone)]
struct Finding {
    what: String,
    value: String,
    /// Whether the check passed; `None` for a value without a check.
    has_passed: Option<bool>,
}

#[derive(Debug, Clone, Default)]
pub struct ChaosReport {
    findings: Vec<Finding>,
}

impl ChaosReport {
    /// Adds a value without a check.
    pub fn info(&mut self, what: impl Into<String>, value: impl Into<String>) {
        self.findings.push(Finding { what: what.into(), value: value.into(), has_passed: None });
    }

    pub fn check(&mut self, what: impl Into<String>, value: impl Into<String>, has_passed: bool) {
        self.findings.push(Finding { what: what.into(), value: value.into(), has_passed: Some(has_passed) });
    }

    /// Whether there was at least one check, and all have passed.
    pub fn passed(&self) -> bool {
        let mut results = self.findings.iter().filter_map(|finding| finding.has_passed).peekable();
        results.peek().is_some() && results.all(|has_passed| has_passed)
    }

    /// The description of each check, with its result.
    pub fn checks(&self) -> impl Iterator<Item = (String, bool)> {
        let checks = self.findings.iter();
        checks.filter_map(|Finding { what, value, has_passed }| {
            Some((format!("{what}: {value}"), (*has_passed)?))
        })
    }

    /// Returns 0 if all checks have passed.
    pub fn exit_code(&self) -> ExitCode {
        if self.passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    pub fn table(&self) -> String {
        let mut table = Table::new();
        table.load_style(UTF8_FULL_CONDENSED).set_header(["what", "value", "held"]);
        for finding in &self.findings {
            let has_passed = match finding.has_passed {
                None => "",
                Some(true) => "yes",
                Some(false) => "NO",
            };
            table.add_row([finding.what.as_str(), finding.value.as_str(), has_passed]);
        }
        table.to_string()
    }

    /// Adds the number of sent and failed requests, and every retry with its cause. `allowed` returns whether
    /// a client has to expect that retry.
    pub fn traffic(&mut self, stats: &LoadStats, names: &[String], allowed: impl Fn(&MissKind) -> bool) {
        let failures = stats.failures();
        self.check("requests sent", stats.sent.to_string(), stats.sent > 0);
        self.check("requests failed", failures.to_string(), failures == 0);
        self.check(
            "requests answered",
            stats.answered.to_string(),
            stats.answered + failures == stats.sent && stats.answered > 0,
        );
        for (kind, misses) in &stats.failed {
            self.check(format!("failed in {}", describe_miss(kind, names)), example(misses), false);
        }
        if stats.retried.is_empty() {
            self.info("retries", "none");
        }
        for (kind, misses) in &stats.retried {
            let has_passed = allowed(kind);
            let value = if has_passed { misses.count.to_string() } else { example(misses) };
            self.check(format!("retried in {}", describe_miss(kind, names)), value, has_passed);
        }
    }
}

fn describe_miss(kind: &MissKind, names: &[String]) -> String {
    let node = names.get(kind.node).map_or("a node", String::as_str);
    format!("{}: {}, {node}", kind.phase, kind.cause)
}

fn example(misses: &Misses) -> String {
    format!("{}, such as: {}", misses.count, misses.example)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_without_claims_has_not_held() {
        let mut report = ChaosReport::default();
        report.info("rate", "100/s");
        assert!(!report.passed());
    }

    #[test]
    fn one_claim_that_did_not_hold_is_enough() {
        let mut report = ChaosReport::default();
        report.check("digests equal", "yes", true);
        assert!(report.passed());
        report.check("requests failed", "1", false);
        assert!(!report.passed());
        assert!(report.table().contains("NO"));
    }
}
