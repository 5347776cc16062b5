//! Finds the nodes that keep expired rows of the inference log.

use starling_proto::admin::Finding;
use starling_proto::peer::NodeReport;

use super::found;

pub(super) fn findings<'a>(reports: impl Iterator<Item = &'a NodeReport>) -> impl Iterator<Item = Finding> {
    reports.filter(|report| !report.failing_retention.is_empty()).map(|report| {
        let why = format!(
            "it fails to maintain the inference log, so rows may outlive their retention: {}",
            report.failing_retention
        );
        let node = report.node_id;
        found("retentionFailing", format!("node {node}"), why, format!("starling logs --node {node}"))
    })
}
