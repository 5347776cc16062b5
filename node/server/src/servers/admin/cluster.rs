//! Reports the state of the cluster as this node sees it, and checks whether all nodes hold the same state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::join_all;
use starling_domain::{Models, NodeId};
use starling_proto::admin::cluster_verify_response::{FileFault, NodeDigest};
use starling_proto::admin::{ClusterStatusResponse, ClusterVerifyResponse};
use starling_raft::artifacts::{ArtifactStore, FileToCheck};
use starling_raft::consensus::RaftStatus;
use tokio::time::Instant;
use tonic::Status;

use super::{DEEP_CHECK_MAX, lists};
use crate::caller::Caller;
use crate::node::Node;
use crate::other_nodes;
use crate::servers::errors::propose_status;
use crate::servers::health::not_ready_reason;

/// Reports this node's view of Raft and of the nodes. It works without a quorum, which is when it is needed most.
pub(super) async fn status(node: Arc<Node>) -> Result<ClusterStatusResponse, Status> {
    let running = node.running()?;
    let consensus = &running.consensus;
    let applied = consensus.applied();
    let raft = consensus.status();
    let numbers = |nodes: &[NodeId]| nodes.iter().map(|node_id| node_id.get()).collect();
    Ok(ClusterStatusResponse {
        cluster_id: consensus.cluster_id().to_string(),
        node_id: consensus.node_id().get(),
        leader_id: raft.leader.map_or(0, |leader| leader.get()),
        term: raft.term,
        last_log_index: raft.last_log_index,
        applied_index: raft.applied_index,
        snapshot_index: raft.snapshot_index,
        purged_index: raft.purged_index,
        feature_level: applied.state.cluster.feature_level.get(),
        voters: numbers(&raft.voters),
        learners: numbers(&raft.learners),
        quorum: raft.has_quorum,
        problem: problem(consensus.node_id(), &raft, &other_nodes::live(running), not_ready_reason(&node)),
        nodes: lists::all_nodes(running, &applied.state),
        snapshots_installed: raft.snapshots_installed,
        log_time_us: applied.state.cluster.log_time.as_micros(),
    })
}

/// Describes this node's most serious problem; empty if it has none.
fn problem(
    this_node: NodeId,
    raft: &RaftStatus,
    live: &BTreeSet<NodeId>,
    readiness_problem: Option<String>,
) -> String {
    if !raft.has_quorum {
        return format!(
            "this node cannot reach a quorum: it keeps serving predictions with the routes it knows, and refuses writes. {}. If they are permanently lost, create a new cluster from this node: run `starling cluster backup FILE` here, then `starling serve --restore FILE --restore-as replacement` with an empty data directory",
            missing_voters(this_node, raft, live)
        );
    }
    if raft.leader.is_none() {
        return "no leader is known; an election is under way".into();
    }
    readiness_problem.unwrap_or_default()
}

/// Returns advice on regaining the quorum, which names the voters that do not respond, if there are any.
pub(super) fn missing_voters(this_node: NodeId, raft: &RaftStatus, live: &BTreeSet<NodeId>) -> String {
    let silent: Vec<String> =
        raft.voters.iter().filter(|voter| !live.contains(voter)).map(NodeId::to_string).collect();
    match (silent.as_slice(), raft.leader.filter(|leader| *leader != this_node)) {
        ([], Some(leader)) => format!(
            "All voters are alive, but node {this_node} has no contact with the leader, node {leader}: \
             check the link between them"
        ),
        ([], None) => {
            "All voters are alive: an election is under way, or the network between them is down".to_owned()
        }
        ([one], _) => format!("Start node {one} again, or restore the network connection to it"),
        (many, _) => {
            format!("Start nodes {} again, or restore the network connection to them", many.join(", "))
        }
    }
}

/// Compares the digests of all nodes' states at one log index. With `deep`, each node also verifies its model files.
pub(super) async fn verify(
    node: Arc<Node>,
    caller: Caller,
    deep: bool,
) -> Result<ClusterVerifyResponse, Status> {
    let running = node.running()?;
    let consensus = &running.consensus;
    let (index, digests) =
        consensus.verify(&caller.principal, caller.timeout).await.map_err(|error| propose_status(&error))?;
    let mut digests: Vec<NodeDigest> = digests
        .into_iter()
        .map(|(node_id, outcome)| {
            let (digest, error) = match outcome {
                Ok(digest) => (digest, String::new()),
                Err(error) => (String::new(), error),
            };
            NodeDigest { node_id: node_id.get(), digest, error, ..NodeDigest::default() }
        })
        .collect();
    if deep {
        let state = consensus.applied().state;
        let checks = digests.iter_mut().map(|node| check_files(&running.artifacts, &state.models, node));
        join_all(checks).await;
    }
    Ok(ClusterVerifyResponse { checkpoint_index: index.get(), equal: equal(&digests), digests })
}

/// Asks a node to verify its model files, and notes the versions with corrupt files.
async fn check_files(artifacts: &ArtifactStore, models: &Models, node: &mut NodeDigest) {
    let versions =
        || models.iter().flat_map(|model| model.versions.values().map(move |version| (model, version)));
    let sizes: BTreeMap<_, _> = versions().map(|(_, version)| (version.digest, version.size_bytes)).collect();
    let files: Vec<_> =
        sizes.into_iter().map(|(digest, size_bytes)| FileToCheck { digest, size_bytes }).collect();
    let deadline = Instant::now() + DEEP_CHECK_MAX;
    let checked = artifacts.check_on(NodeId::new(node.node_id), &files, deadline).await;
    node.files_checked = checked.files;
    node.files_error = checked.given_up.unwrap_or_default();
    for (digest, fault) in checked.faults {
        let affected_versions = versions().filter(|(_, version)| version.digest == digest);
        node.file_faults.extend(affected_versions.map(|(model, version)| FileFault {
            model: model.name.to_string(),
            version: version.label.to_string(),
            sha256: digest.to_string(),
            fault: fault.clone(),
        }));
    }
}

/// Whether every node has responded, with the same digest.
fn equal(digests: &[NodeDigest]) -> bool {
    let Some(first) = digests.first() else { return false };
    digests.iter().all(|node| node.error.is_empty() && node.digest == first.digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(digest: &str, error: &str) -> NodeDigest {
        NodeDigest { node_id: 1, digest: digest.into(), error: error.into(), ..NodeDigest::default() }
    }

    #[test]
    fn digests_are_equal_only_if_every_node_has_answered_the_same() {
        assert!(equal(&[digest("a", ""), digest("a", "")]));
        assert!(!equal(&[digest("a", ""), digest("b", "")]));
        assert!(!equal(&[digest("", "timed out"), digest("", "timed out")]));
        assert!(!equal(&[]));
    }

    #[test]
    fn a_node_without_quorum_reports_what_still_works_and_the_remedy() {
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId::new).collect::<Vec<_>>();
        let live = BTreeSet::from([NodeId::new(1)]);
        let cut_off =
            RaftStatus { leader: Some(NodeId::new(1)), voters: nodes(&[1, 2, 3]), ..RaftStatus::default() };
        let problem = |raft: &RaftStatus, live, shortcoming| problem(NodeId::new(1), raft, live, shortcoming);
        let message = problem(&cut_off, &live, None);
        for part in ["keeps serving predictions", "Start nodes 2, 3 again", "starling serve --restore"] {
            assert!(message.contains(part), "{message}");
        }
        let well = RaftStatus { has_quorum: true, ..cut_off };
        assert_eq!(problem(&well, &live, None), "");
        let missing = "version 'v1' of model 'digits': no live node has it loaded";
        assert_eq!(problem(&well, &live, Some(missing.to_owned())), missing);
    }
}
