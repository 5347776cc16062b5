//! `starling node remove`: asks the node to hand its data over to others, checks what would be lost, and removes it.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use starling_api::protocol::{REMOVAL, REMOVAL_IN_PROGRESS, REMOVAL_LOSES_DATA, REMOVAL_WITHOUT_FLAG};
use starling_domain::handover::HANDOVER_SINCE;
use starling_domain::members::check_removal;
use starling_domain::{NodeId, Rejection};
use starling_monitoring::inference_log::LogHoldings;
use starling_proto::admin::{RemoveNodeRequest, WriteResponse};
use starling_proto::peer::HandOverRequest;
use starling_raft::cluster_node::{ClusterNode, LastCopy};
use starling_raft::consensus::ProposeError;
use starling_raft::membership::{LoggedRows, removal};
use starling_resources::peer_health::{staying, unreachable_reason, while_healthy};
use starling_strings::list_first;
use tonic::Status;
use tonic::metadata::MetadataValue;

use super::events::pages::from_cluster;
use super::request_id;
use crate::caller::Caller;
use crate::node::{Node, RunningNode};
use crate::other_nodes::client;
use crate::proposals::{AdminWrite, answer, submit};
use crate::servers::errors::{propose_status, read_status};
use crate::servers::handover;
use crate::servers::removals::RemovalKey;

/// Maximum number of models or versions that a message lists.
const NAMED_MAX: usize = 5;
/// Longest wait for a change of the voters to appear in this node's Raft status.
const VOTERS_KNOWN_WITHIN: Duration = Duration::from_secs(1);

/// Data that may exist only on the member being removed.
#[derive(Debug, Clone, Default)]
struct UnreplicatedData {
    /// Whether the member has handed over its inference log, and which models are logged.
    log: LogHoldings,
    /// The versions whose files no other running member has, as `model label`.
    versions: Vec<String>,
    /// The range of events that no other voter has; empty if there is none.
    events: String,
}

pub(super) async fn remove(
    node: Arc<Node>,
    caller: Caller,
    request: RemoveNodeRequest,
) -> Result<WriteResponse, Status> {
    let member = NodeId::new(request.node_id);
    let request_id = request_id(&request.request_id)?;
    let key = (request_id, member);

    // Ends just before the call's own timeout, so that the caller learns that the removal continues.
    let deadline = tokio::time::Instant::now() + caller.timeout * 19 / 20;

    if !caller.models.are_all() {
        // Only a token for all models passes the check of an empty name.
        caller.models.check("")?;
    }

    if !node.removals.has(key) {
        // Validate a new removal first, because the handover makes the member stop serving.
        let applied = node.running()?.consensus.linearize(caller.timeout * 9 / 10).await;
        let state = applied.map_err(|error| read_status(&error))?.state;
        let needed = HANDOVER_SINCE;
        let current = state.cluster.feature_level;
        let refuse = |rejection| propose_status(&ProposeError::Rejected(rejection));
        if state.members.was_removed(member) {
            let command = removal(&state, member, LoggedRows::Kept);
            let write = AdminWrite { request_id, command, allows_unavailable: false, ignores_callers: false };
            return Ok(answer(&submit(&node, &caller, write).await?));
        }

        check_removal(&state, member).map_err(refuse)?;
        let running = node.running()?;
        let successors =
            staying(&state, &running.peers.health().borrow(), running.consensus.node_id(), member);
        if successors.is_empty() && running.consensus.status().voters == [member] {
            return Err(only_voter(member));
        }
        if request.if_safe && current < needed {
            return Err(refuse(Rejection::FeatureNotEnabled { needed, current }));
        }
    }

    // The removal runs in its own task, which outlives this call. A retry waits for the same task.
    let start = || tokio::spawn(execute_removal(node.clone(), caller, key, request.if_safe));
    tokio::time::timeout_at(deadline, node.removals.join(key, start)).await.unwrap_or_else(|_| {
        let text = format!(
            "node {member} is still handing over its data; its removal continues, and `starling get nodes` \
         shows when it is done"
        );
        Err(with_removal_metadata(Status::deadline_exceeded(text), REMOVAL_IN_PROGRESS))
    })
}

/// With `if_safe`, refuses the removal if data may be lost. Otherwise the response has a notice about that data.
async fn execute_removal(
    node: Arc<Node>,
    caller: Caller,
    (request_id, member): RemovalKey,
    if_safe: bool,
) -> Result<WriteResponse, Status> {
    let running = node.running()?;
    let copies = from_cluster(running, ClusterNode::last_copies).await?;
    let LastCopy { events, is_confirmed } = copies.wait_for_copies(member, caller.timeout / 2).await;
    if is_confirmed && !events.is_empty() {
        return Err(Status::failed_precondition(format!(
            "node {member} has {events}, which no other voter has copied yet; try again when `starling status` no longer shows historyIncomplete"
        )));
    }

    let handed_over = hand_over(&node, member, if_safe).await;
    let state = running.consensus.linearize(caller.timeout).await.map_err(|error| read_status(&error))?.state;
    let mut unreplicated = UnreplicatedData {
        log: running.inference_log.holdings_of(member).await?,
        ..UnreplicatedData::default()
    };
    if !events.is_empty() {
        unreplicated.events = events.to_string();
    }

    if !matches!(handed_over, Some(Ok(()))) {
        let health = running.peers.health().borrow().clone();
        let missing_digests =
            copies.files_missing_from(&staying(&state, &health, running.consensus.node_id(), member)).await;
        let versions =
            state.models.iter().flat_map(|model| model.versions.values().map(move |it| (model, it)));
        let lacking = versions.filter(|(_, version)| missing_digests.contains(&version.digest));
        unreplicated.versions =
            lacking.map(|(model, version)| format!("{} {}", model.name, version.label)).collect();
    }

    let mut risks = at_risk(member, &unreplicated);
    if let Some(Err(reason)) = &handed_over {
        risks.push(format!("its handover has failed: {reason}"));
    }
    let notice = risks.join("; ");
    if if_safe && !risks.is_empty() {
        let remedy = if handed_over.is_some() { "mend that" } else { "start the node again" };
        let text =
            format!("{notice}. To keep the data, {remedy} and repeat the command{REMOVAL_WITHOUT_FLAG}");
        return Err(with_removal_metadata(Status::failed_precondition(text), REMOVAL_LOSES_DATA));
    }

    // A removed node shuts down. If it were the only Raft voter, no node would be left to promote another one.
    let mut status = running.consensus.watch_status();
    let has_other_voter = async { status.wait_for(|status| status.voters != [member]).await.is_ok() };
    if !tokio::time::timeout(VOTERS_KNOWN_WITHIN, has_other_voter).await.unwrap_or(false) {
        return Err(only_voter(member));
    }

    let rows = if loses_rows(&unreplicated.log) {
        LoggedRows::lost_with(&state, &running.peers, member)
    } else {
        LoggedRows::Kept
    };
    let command = removal(&state, member, rows);
    let write = AdminWrite { request_id, command, allows_unavailable: false, ignores_callers: false };
    let accepted = submit(&node, &caller, write).await?;
    Ok(WriteResponse { notice, ..answer(&accepted) })
}

/// Returns `None` if the member is not running, or the cluster is too old for a handover.
async fn hand_over(node: &Arc<Node>, member: NodeId, if_safe: bool) -> Option<Result<(), String>> {
    let running = node.running().ok()?;
    let is_reachable =
        unreachable_reason(&running.peers.health().borrow(), running.consensus.node_id(), member).is_none();
    if !is_reachable || running.consensus.applied().state.cluster.feature_level < HANDOVER_SINCE {
        return None;
    }
    let prepared = run_handover_phase(node, running, member, false).await?;
    if prepared.is_err() && if_safe {
        return Some(prepared);
    }
    Some(prepared.and(run_handover_phase(node, running, member, true).await?))
}

/// Runs one phase of the handover on the member: it first copies its data while serving, and stops serving in the
/// final phase. `None` if it is unreachable.
async fn run_handover_phase(
    node: &Arc<Node>,
    running: &RunningNode,
    member: NodeId,
    is_final: bool,
) -> Option<Result<(), String>> {
    if member == running.consensus.node_id() {
        return Some(handover::before_removal(node.clone(), is_final).await);
    }
    let mut client = client(running, member).ok()?;
    match while_healthy(&running.peers, member, client.hand_over(HandOverRequest { is_final })).await.ok()? {
        Ok(_) => Some(Ok(())),
        Err(status) if status.code() == tonic::Code::Aborted => Some(Err(status.message().to_owned())),
        // The node has just stopped, and still counts as healthy.
        Err(_) => None,
    }
}

/// Whether the member has rows in its inference log that were not handed over, or whose required copy is outdated.
fn loses_rows(log: &LogHoldings) -> bool {
    let is_safe = log.handed_over.is_some() && (!log.needs_copy || log.newest_copy >= log.handed_over);
    !log.models.is_empty() && !is_safe
}

/// Describes each kind of data that the removal of the member may lose.
fn at_risk(member: NodeId, UnreplicatedData { log, versions, events }: &UnreplicatedData) -> Vec<String> {
    let mut risks = Vec::new();
    if loses_rows(log) {
        let reason = match log.handed_over {
            None => format!("node {member} has not handed over its inference log"),
            Some(_) => format!("no running node has the inference log that node {member} has handed over"),
        };
        let copy = newest_copy_time(log).map(|time| format!(" (the newest complete copy is from {time})"));
        risks.push(format!(
            "{reason}, so logged predictions and labels of {} may be lost{}",
            list_first(&log.models, NAMED_MAX),
            copy.unwrap_or_default()
        ));
    }
    if !versions.is_empty() {
        risks.push(format!(
            "no other running node has the files of {}; they may be lost with node {member}",
            list_first(versions, NAMED_MAX)
        ));
    }
    if !events.is_empty() {
        risks.push(format!("no reachable voter has {events}; they may be lost with node {member}"));
    }
    risks
}

/// `None` if no copy has all tables, or its time is unknown.
fn newest_copy_time(log: &LogHoldings) -> Option<Timestamp> {
    let seconds = log.newest_copy?.at.as_unix_micros() / 1_000_000;
    if seconds == 0 { None } else { Timestamp::from_second(seconds.cast_signed()).ok() }
}

fn only_voter(member: NodeId) -> Status {
    Status::failed_precondition(format!(
        "node {member} has the only vote; make sure that another node without `non_voting` is running, and stop node {member} with SIGTERM before you remove it"
    ))
}

fn with_removal_metadata(mut status: Status, value: &'static str) -> Status {
    status.metadata_mut().insert(REMOVAL, MetadataValue::from_static(value));
    status
}

#[cfg(test)]
mod tests {
    use starling_domain::CopyStamp;

    use super::*;

    #[test]
    fn rows_are_safe_once_they_are_handed_over_to_a_running_node_or_a_bucket() {
        let stamp = |boot| Some(CopyStamp { boot, ..CopyStamp::default() });
        for (logs, handed_over, needs_copy, newest_copy, is_lost) in [
            (false, None, true, None, false),
            (true, None, true, stamp(9), true),
            (true, None, false, None, true),
            (true, stamp(2), false, None, false),
            (true, stamp(2), true, None, true),
            (true, stamp(2), true, stamp(1), true),
            (true, stamp(2), true, stamp(2), false),
        ] {
            let models = logs.then(|| "churn".to_owned()).into_iter().collect();
            let log = LogHoldings { models, handed_over, needs_copy, newest_copy };
            assert_eq!(loses_rows(&log), is_lost, "{log:?}");
        }
    }

    #[test]
    fn each_kind_of_loss_is_named() {
        assert!(at_risk(NodeId::new(7), &UnreplicatedData::default()).is_empty());
        let log = LogHoldings { models: ('a'..='g').map(String::from).collect(), ..LogHoldings::default() };
        let holdings = UnreplicatedData {
            log,
            versions: vec!["churn v1".to_owned()],
            events: "events 3 to 9".to_owned(),
        };
        assert_eq!(
            at_risk(NodeId::new(7), &holdings),
            [
                "node 7 has not handed over its inference log, so logged predictions and labels of a, b, c, d, e and 2 more may be lost",
                "no other running node has the files of churn v1; they may be lost with node 7",
                "no reachable voter has events 3 to 9; they may be lost with node 7",
            ]
        );
    }
}
