//! Finds the nodes on which a full table has left out counts.

use starling_proto::admin::Finding;
use starling_proto::peer::NodeReport;

use super::found;

/// The finding is shown for this long after the last drop.
const SHOWN_FOR_MS: u64 = 600_000;

pub(super) fn findings<'a>(reports: impl Iterator<Item = &'a NodeReport>) -> impl Iterator<Item = Finding> {
    reports.filter(|report| report.dropped.is_some_and(|dropped| dropped.ago_ms < SHOWN_FOR_MS)).map(|report| {
        let why = "a table of counts was full, so it has not counted all requests, and the rollouts that need them \
                   wait; delete versions or end A/B tests that are no longer needed";
        found("countsDropped", format!("node {}", report.node_id), why.to_owned(), "starling get rollouts".to_owned())
    })
}
