//! Tests a single node: founding, writing, reading and restarting.

use std::path::Path;
use std::time::Duration;

use starling_domain::members::FOUNDER_NODE_ID;
use starling_domain::{
    ClusterCommand, ClusterId, Command, MemberCommand, NodeId, Principal, Rejection, RequestId,
};
use starling_proto::peer::ReadIndexRequest;
use starling_proto::peer::raft_client::RaftClient;
use starling_raft::cluster_node::{ClusterNode, StartError};
use starling_raft::consensus::ProposeError;
use starling_raft::log::log_store::LogStoreOptions;
use starling_raft::peers::tls::PeerTls;
use starling_raft::peers::{PeerIdentity, Peers};
use tonic::Code;
use tonic::service::Routes;
use uuid::Uuid;

use crate::test_node::{TestNode, WAIT_TIMEOUT, config};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_alone_founds_a_cluster_and_finds_everything_again_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path(), &[]).await;
    assert_eq!(node.id(), FOUNDER_NODE_ID);
    let first_boot = node.consensus().boot();
    let cluster_id = node.consensus().cluster_id();
    let state = node.consensus().linearize(WAIT_TIMEOUT).await.unwrap().state;
    assert_eq!(state.cluster.id, Some(cluster_id));
    assert_eq!(state.members.get(FOUNDER_NODE_ID).unwrap().addresses.peer, node.address);

    let written = node.checkpoint().await;
    let before = node.consensus().linearize(WAIT_TIMEOUT).await.unwrap();
    assert!(before.index >= written.log_index);
    let events = node.history().await.records;
    let kinds: Vec<&str> = events.iter().map(|record| record.event.kind()).collect();
    assert_eq!(
        kinds,
        ["ClusterFounded", "FeatureLevelRaised", "NodeJoined", "FeatureLevelRaised", "CheckpointTaken"]
    );
    node.cluster.shutdown(Duration::from_secs(5)).await;

    let node = TestNode::start(dir.path(), &[]).await;
    assert_eq!(node.id(), FOUNDER_NODE_ID);
    assert!(node.consensus().boot() > first_boot);
    assert_eq!(node.consensus().cluster_id(), cluster_id);
    let after = node.consensus().linearize(WAIT_TIMEOUT).await.unwrap();
    assert!(after.index > before.index, "a new term opens with an entry");
    assert_eq!(after.state.models, before.state.models);
    let returned = node.consensus().clone();
    let address = node.address.clone();
    crate::test_node::eventually("the new address in the log", || {
        let state = returned.applied().state;
        state.members.get(FOUNDER_NODE_ID).unwrap().addresses.peer == address
    })
    .await;
    let events = node.history().await.records;
    let kinds: Vec<&str> = events.iter().map(|record| record.event.kind()).collect();
    assert_eq!(
        kinds[..5],
        ["ClusterFounded", "FeatureLevelRaised", "NodeJoined", "FeatureLevelRaised", "CheckpointTaken"]
    );
    node.cluster.shutdown(Duration::from_secs(5)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_with_the_same_request_id_gets_the_first_answer() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path(), &[]).await;
    let request_id = RequestId::new(Uuid::now_v7());
    let command = Command::Cluster(ClusterCommand::Checkpoint);
    let propose = || node.consensus().propose(&PRINCIPAL, request_id, command.clone(), WAIT_TIMEOUT);
    static PRINCIPAL: std::sync::LazyLock<Principal> = std::sync::LazyLock::new(Principal::local);
    let first = propose().await.unwrap();
    let again = propose().await.unwrap();
    assert_eq!(again, first);
    node.cluster.shutdown(Duration::from_secs(5)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_command_returns_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path(), &[]).await;
    let command = Command::Member(MemberCommand::Drain { node_id: NodeId::new(4711) });
    let request_id = RequestId::new(Uuid::now_v7());
    let refused = node.consensus().propose(&Principal::local(), request_id, command, WAIT_TIMEOUT).await;
    assert!(matches!(refused, Err(ProposeError::Rejected(Rejection::UnknownNode(id))) if id.get() == 4711));
    node.cluster.shutdown(Duration::from_secs(5)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_and_a_short_log_survive_a_restart_together() {
    let dir = tempfile::tempdir().unwrap();
    let shorten = |config: &mut starling_raft::cluster_node::ClusterNodeConfig| {
        config.snapshot_every_entries = 20;
        config.log_entries_kept = 5;
    };
    let node = TestNode::start_with(dir.path(), &[], shorten).await;
    for _ in 0..150 {
        node.checkpoint().await;
    }
    node.status_where("a purged log", |status| status.purged_index > 20).await;
    let before = node.consensus().linearize(WAIT_TIMEOUT).await.unwrap();
    node.cluster.shutdown(Duration::from_secs(5)).await;

    let node = TestNode::start_with(dir.path(), &[], shorten).await;
    let after = node.consensus().linearize(WAIT_TIMEOUT).await.unwrap();
    assert_eq!(after.state.cluster.id, before.state.cluster.id);
    let events = node.history().await.records;
    let checkpoints = events.iter().filter(|record| record.event.kind() == "CheckpointTaken").count();
    assert_eq!(checkpoints, 150);
    assert_eq!(node.consensus().status().snapshots_installed, 0, "none came from a leader");
    let files = std::fs::read_dir(dir.path().join("snapshots")).unwrap().count();
    assert!((1..=2).contains(&files), "{files} snapshot files are kept");
    node.cluster.shutdown(Duration::from_secs(5)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_process_on_one_data_directory_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path(), &[]).await;
    let refused = TestNode::try_start_with(dir.path(), &[], |_| ()).await;
    assert!(matches!(refused, Err(StartError::DataDirLocked { .. })));
    node.cluster.shutdown(Duration::from_secs(5)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_that_fails_ends_the_node_and_a_restart_recovers() {
    let dir = tempfile::tempdir().unwrap();
    let (config, _) = config(dir.path(), &[]);
    let failing = LogStoreOptions { fail_after_appends: Some(8), ..LogStoreOptions::default() };
    let cluster =
        ClusterNode::start_with_log(config, failing, Routes::default(), Box::new(|| ())).await.unwrap();
    let mut acknowledged = 0;
    let reason = loop {
        let command = Command::Cluster(ClusterCommand::Checkpoint);
        let request_id = RequestId::new(Uuid::now_v7());
        let principal = Principal::local();
        tokio::select! {
            fatal = cluster.fatal() => break fatal.reason,
            written = cluster.consensus.propose(&principal, request_id, command, WAIT_TIMEOUT) => {
                acknowledged += u64::from(written.is_ok());
                assert!(acknowledged < 100, "the log never failed");
            }
        }
    };
    assert!(reason.contains("log") || reason.contains("Raft core"), "{reason}");
    cluster.shutdown(Duration::from_secs(1)).await;

    let node = start_once_free(dir.path()).await;
    node.consensus().linearize(WAIT_TIMEOUT).await.unwrap();
    let events = node.history().await.records;
    let found = events.iter().filter(|record| record.event.kind() == "CheckpointTaken").count() as u64;
    assert!(found >= acknowledged, "{found} of {acknowledged} acknowledged writes are there");
    node.cluster.shutdown(Duration::from_secs(5)).await;
}

/// Starts the node once its directory is free. The remains of a failed node normally end with its process; in
/// this test they end a little later.
async fn start_once_free(data_dir: &Path) -> TestNode {
    let start = async {
        loop {
            match TestNode::try_start_with(data_dir, &[], |_| ()).await {
                Err(StartError::DataDirLocked { .. }) => tokio::time::sleep(Duration::from_millis(20)).await,
                started => return started.unwrap(),
            }
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, start).await.expect("the directory must become free")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_of_another_cluster_or_with_our_own_id_are_refused_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path(), &[]).await;
    let own = PeerIdentity { cluster_id: node.consensus().cluster_id(), node_id: NodeId::new(4711) };
    let stranger = PeerIdentity { cluster_id: ClusterId::new(Uuid::from_u128(7)), ..own };
    let double = PeerIdentity { node_id: FOUNDER_NODE_ID, ..own };
    let call = async |caller: PeerIdentity| {
        let peers = Peers::new(
            caller,
            PeerTls::default(),
            node.cluster.peers.live(),
            node.consensus().watch_applied(),
        );
        let mut client = RaftClient::new(peers.channel(FOUNDER_NODE_ID).unwrap());
        client.read_index(ReadIndexRequest {}).await
    };
    call(own).await.unwrap();
    let refused = call(stranger).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("00000000-0000-0000-0000-000000000007"), "{refused}");
    assert!(refused.message().contains(&node.consensus().cluster_id().to_string()), "{refused}");
    let refused = call(double).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().starts_with("two nodes have the id 1000"), "{refused}");
    node.cluster.shutdown(Duration::from_secs(5)).await;
}
