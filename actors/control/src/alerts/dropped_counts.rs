//! Finds the nodes that cannot keep the counts on which gates and alerts decide.

use starling_proto::admin::Finding;
use starling_proto::peer::NodeReport;

use super::found;

/// A drop is shown for this long.
const SHOWN_FOR_MS: u64 = 600_000;

pub(super) fn findings<'a>(reports: impl Iterator<Item = &'a NodeReport>) -> impl Iterator<Item = Finding> {
    reports.flat_map(|report| {
        let about = format!("node {}", report.node_id);
        let dropped = report.dropped.filter(|dropped| dropped.ago_ms < SHOWN_FOR_MS).map(|_| {
            let why = "a table of counts was full, so it has not counted all requests, and the rollouts that need them \
                       wait; delete versions or end A/B tests that are no longer needed";
            found("countsDropped", about.clone(), why.to_owned(), "starling get rollouts".to_owned())
        });
        let unsaved = (!report.unsaved_counts.is_empty()).then(|| {
            let why = format!(
                "it cannot write the file `counts` in its data directory ({}), so a restart of all voters can lose \
                 what gates and alerts have counted",
                report.unsaved_counts
            );
            found("countsUnsaved", about.clone(), why, format!("starling describe {about}"))
        });
        dropped.into_iter().chain(unsaved)
    })
}
