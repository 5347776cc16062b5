//! Renders a checked history as one HTML page, without scripts or other files.

mod timeline;

use maud::{DOCTYPE, Html, html};

use crate::checks::healing::healed_ns;
use crate::checks::{CheckOutcome, CheckReport, CheckResult, Conclusion, DISPLAYED_MAX};
use crate::duration::seconds;
use crate::fault::FaultEvent;
use crate::history::RunHistory;

pub fn render(history: &RunHistory, check_report: &CheckReport) -> String {
    let colour = match check_report.conclusion() {
        Conclusion::Passed => "good",
        Conclusion::PassedInPart | Conclusion::Inconclusive => "warn",
        Conclusion::Failed => "bad",
    };
    let title = match &history.run {
        Some(run) => format!("Starling fault test, seed {}", run.seed),
        None => "Starling fault test".to_owned(),
    };
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) }
                style { (Html::from_already_escaped_const(include_str!("style.css"))) }
            }
            body {
                h1 { (title) }
                p class={ "outcome " (colour) } { (check_report.headline()) }
                @if let Some(run) = &history.run { p.muted { (run.description) } }
                h2 { "Verdicts" }
                table { @for verdict in check_report.verdicts() { (verdict_row(verdict)) } }
                h2 { "Timeline" }
                (timeline::render(history, check_report))
                @if !history.faults.is_empty() {
                    h2 { "Faults" }
                    table {
                        tr { th { "Began" } th { "Fault" } th { "What happened" } th { "Lasted" } th { "Healed after" } }
                        @for fault in &history.faults { (fault_row(history, fault)) }
                    }
                }
            }
        }
    };
    page.into_string()
}

fn verdict_row(verdict: &CheckResult) -> Html {
    let colour = match verdict.outcome {
        CheckOutcome::Passed => "good",
        CheckOutcome::NotJudged => "warn",
        CheckOutcome::Failed => "bad",
    };
    let more = verdict.violations.len().saturating_sub(DISPLAYED_MAX);
    html! {
        tr {
            td class={ "outcome " (colour) } { (verdict.outcome.to_string()) }
            td.number { (verdict.title) }
            td {
                span.muted { (verdict.summary) }
                @for violation in verdict.violations.iter().take(DISPLAYED_MAX) { p.bad { (violation.to_string()) } }
                @if more > 0 { p.bad { "and " (more) " more" } }
            }
        }
    }
}

fn fault_row(history: &RunHistory, fault: &FaultEvent) -> Html {
    let between = |from_ns: Option<u64>, until_ns: Option<u64>| match from_ns.zip(until_ns) {
        Some((from_ns, until_ns)) => format!("{:.1} s", seconds(until_ns.saturating_sub(from_ns))),
        None => "–".to_owned(),
    };
    html! {
        tr {
            td.number { (between(Some(0), Some(fault.started_ns))) }
            td.number { (fault.kind) }
            td { (fault.description) }
            td.number { (between(Some(fault.started_ns), fault.ended_ns)) }
            td.number { (between(fault.ended_ns, healed_ns(history, fault))) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::examples::good;
    use crate::checks::judge;

    #[test]
    fn the_page_shows_faults_and_verdicts_and_escapes_the_errors_of_nodes() {
        let mut history = good();
        history.predictions[1].served = None;
        history.predictions[1].error = "<script>".to_owned();
        let page = render(&history, &judge(&history));
        for part in ["FAILED: (b)", "node 1 is isolated", "&lt;script&gt;", "<svg"] {
            assert!(page.contains(part), "{part}");
        }
        assert!(!page.contains("<script>") && !page.contains("NaN"));
    }

    #[test]
    fn an_empty_history_has_a_page() {
        let history = RunHistory::default();
        assert!(!render(&history, &judge(&history)).contains("NaN"));
    }
}
