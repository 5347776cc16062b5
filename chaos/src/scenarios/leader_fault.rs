//! Kills or pauses the leader of three nodes, as a run with a schedule of one fault.

use anyhow::{Context, Result};
use starling_jepsen::checks::Outcome;

use crate::report::Report;
use crate::run::{self, Kind, Options};
use crate::site::Site;

/// The report folder is kept only if a check does not pass.
pub async fn run(site: &Site, kind: Kind) -> Result<Report> {
    let folder = tempfile::Builder::new().prefix("starling-report-").tempdir();
    let folder = folder.context("cannot create a temporary folder")?;
    let options = Options::one_fault_at_the_leader(kind);
    let judgement = Box::pin(run::run(site, &options, 0, folder.path(), |_| ())).await?;
    let mut report = Report::default();
    for verdict in judgement.verdicts() {
        let value = verdict.violations.first().map_or_else(|| verdict.summary.clone(), ToString::to_string);
        report.check(verdict.title, value, verdict.outcome == Outcome::Passed);
    }
    if !report.held() {
        report.tell("report", folder.keep().display().to_string());
    }
    Ok(report)
}
