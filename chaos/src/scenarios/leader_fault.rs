//! Kills or pauses the leader of three nodes, as a run with a schedule of one fault.

use anyhow::{Context, Result};
use starling_jepsen::checks::CheckOutcome;

use crate::report::ChaosReport;
use crate::run::{self, FaultKind, Options};
use crate::site::TestPaths;

/// The report folder is kept only if a check does not pass.
pub async fn run(paths: &TestPaths, kind: FaultKind) -> Result<ChaosReport> {
    let folder = tempfile::Builder::new().prefix("starling-report-").tempdir();
    let folder = folder.context("cannot create a temporary folder")?;
    let options = Options::one_fault_at_the_leader(kind);
    let check_report = Box::pin(run::run(paths, &options, 0, folder.path(), |_| ())).await?;
    let mut report = ChaosReport::default();
    for verdict in check_report.verdicts() {
        let value = verdict.violations.first().map_or_else(|| verdict.summary.clone(), ToString::to_string);
        report.check(verdict.title, value, verdict.outcome == CheckOutcome::Passed);
    }
    if !report.passed() {
        report.info("report", folder.keep().display().to_string());
    }
    Ok(report)
}
