//! Finds the nodes that are still fetching the event history.

use starling_proto::admin::Finding;
use starling_proto::peer::NodeReport;

use super::found;

pub(super) fn findings<'a>(reports: impl Iterator<Item = &'a NodeReport>) -> impl Iterator<Item = Finding> {
    reports.filter(|report| !report.missing_history.is_empty()).map(|report| {
        let why = format!(
            "it is still fetching {} from the other nodes; it serves requests meanwhile",
            report.missing_history
        );
        let node = report.node_id;
        found("historyIncomplete", format!("node {node}"), why, format!("starling logs --node {node}"))
    })
}
