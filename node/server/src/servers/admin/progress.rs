//! Adds live progress to the *parts* of a batch job: the shares of a run that single nodes score. Nodes report their
//! progress only to the leader, so the Raft log does not contain it.

use std::time::Duration;

use serde_json::{Value, json};
use starling_proto::admin::ResourceDetail;

use crate::node::RunningNode;

/// After this time, the response contains only what the log knows.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// Adds the current `rows` and `badRows` to the parts that are being scored.
/// `details` are the job's status entries: each has a name (`about`) and a JSON object. A part's object has the field
/// `on` while the part is assigned to a node.
pub(super) async fn add(
    running: &RunningNode,
    job_uid: u64,
    details: &mut [ResourceDetail],
    timeout: Duration,
) {
    let has_assignment =
        details.iter().any(|detail| detail.about.starts_with("part ") && detail.json.contains("\"on\""));
    if !has_assignment {
        return;
    }
    let reports = running.inference.reports().fetch_from_leader(LEADER_TIMEOUT.min(timeout / 2)).await;
    for progress in starling_jobs::progress(reports.iter().flatten()) {
        let is_match =
            |detail: &&mut ResourceDetail| progress.uid == job_uid && detail.about == progress.about;
        let Some(detail) = details.iter_mut().find(is_match) else { continue };
        let Ok(Value::Object(mut part)) = serde_json::from_str(&detail.json) else { continue };
        if part.contains_key("on") {
            part.insert("rows".to_owned(), json!(progress.rows));
            part.insert("badRows".to_owned(), json!(progress.bad_rows));
            if let Ok(stream) = serde_json::from_str::<Value>(&progress.stream) {
                part.insert("stream".to_owned(), stream);
            }
            detail.json = Value::Object(part).to_string();
        }
    }
}
