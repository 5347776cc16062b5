//! Streams the state of a rollout repeatedly, until the rollout ends, the client disconnects or the node
//! stops.

use std::sync::Arc;
use std::time::Duration;

use starling_proto::admin::{Rollout, WatchRolloutRequest};
use tonic::Status;

use super::{from_leader, to_wire};
use crate::caller::{Caller, find_rollout, unknown_rollout};
use crate::node::Node;
use crate::servers::admin::{ResponseStream, streams};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const WATCH_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// If the leader sends no report within this time, the client gets only what this node knows from the Raft log.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn stream(
    node: &Arc<Node>,
    request: WatchRolloutRequest,
    caller: Caller,
) -> Result<ResponseStream<Rollout>, Status> {
    let models = caller.models.clone();
    // Only one report waits for a slow client, so that it gets a recent one next.
    streams::followed(node, caller, 1, move |node, sender| async move {
        let running = node.running()?;
        let interval = match request.every_ms {
            0 => WATCH_INTERVAL,
            millis => Duration::from_millis(millis).max(WATCH_INTERVAL_MIN),
        };
        loop {
            let reported = from_leader::report(running, &request.name, LEADER_TIMEOUT).await;
            let state = running.consensus.applied().state;
            let known = state.rollouts.get(&request.name);
            if !models.are_all() {
                find_rollout(&state, &request.name, &models)?;
            }

            let (visible, is_finished) = match (reported, known) {
                (Ok(report), _) => {
                    let is_finished = report.finished_unix_us > 0;
                    (report, is_finished)
                }
                (Err(problem), Some(known)) => {
                    (Rollout { problem, ..to_wire::rollout(&state, known) }, known.is_over())
                }
                (Err(_), None) => return Err(unknown_rollout(&request.name).into()),
            };
            if sender.send(Ok(visible)).await.is_err() || is_finished {
                return Ok(());
            }

            tokio::time::sleep(interval).await;
        }
    })
}
