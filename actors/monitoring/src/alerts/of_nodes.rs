//! Finds the problems that a node reports about its own data: its history, its inference log and its counts.

use starling_domain::NodeId;
use starling_proto::peer::NodeReport;
use starling_resources::signals::ObjectRef;

use super::Problem;

/// How long the warning about dropped request counts stays visible.
const VISIBLE_FOR_MS: u64 = 600_000;

pub(super) fn findings(report: &NodeReport) -> Vec<Problem> {
    let NodeReport { node_id, missing_history, failing_retention, dropped, unsaved_counts, .. } = report;
    let mut findings = Vec::new();
    let mut add = |name, reason, command| {
        findings.push(Problem::new(name, ObjectRef::Node(NodeId::new(*node_id)), reason, command))
    };
    let logs = || format!("starling logs --node {node_id}");
    if !missing_history.is_empty() {
        let reason = format!(
            "it is still fetching {missing_history} from the other nodes; it serves requests meanwhile"
        );
        add("historyIncomplete", reason, logs());
    }

    if !failing_retention.is_empty() {
        let reason = format!(
            "it fails to maintain the inference log, so rows may outlive their retention: {failing_retention}"
        );
        add("retentionFailing", reason, logs());
    }

    if !report.uncopied_log.is_empty() {
        let reason =
            format!("it may have the only copy of some logged rows, because {}", report.uncopied_log);
        add("logNotCopied", reason, "starling get nodes".to_owned());
    }

    if !report.feedback_failure.is_empty() {
        add("feedbackFailing", format!("it refuses all feedback: {}", report.feedback_failure), logs());
    }

    if dropped.is_some_and(|dropped| dropped.ago_ms < VISIBLE_FOR_MS) {
        let reason = "a table of counts was full, so it has not counted all requests, and the rollouts that need them \
                   wait; delete versions or end A/B tests that are no longer needed";
        add("countsDropped", reason.to_owned(), "starling get rollouts".to_owned());
    }

    if !unsaved_counts.is_empty() {
        let reason = format!(
            "it cannot write the file `counts` in its data directory ({unsaved_counts}), so a restart of all voters \
             can lose what gates and alerts have counted"
        );
        add("countsUnsaved", reason, format!("starling describe node {node_id}"));
    }

    findings
}
