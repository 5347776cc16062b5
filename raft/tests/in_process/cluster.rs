//! Tests three nodes in one process: joining, writing from any node, losing the leader, returning at another
//! address, and catching up by a snapshot.

use std::time::Duration;

use starling_domain::codec::FEATURE_LEVEL_MIN;
use starling_domain::{ClusterCommand, Command, FeatureLevel, LogIndex, MemberCommand, Principal, RequestId};
use starling_raft::cluster_node::{ClusterNodeConfig, FatalKind};
use starling_raft::consensus::ProposeError;
use uuid::Uuid;

use crate::test_node::{TestNode, WAIT_TIMEOUT, assert_digests_equal, config, eventually, three_voters};

const STOP_TIMEOUT: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_join_write_from_anywhere_outlive_their_leader_and_come_back_on_new_ports() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = three_voters(dir.path()).await;
    for node in &nodes {
        let written = node.checkpoint().await;
        for reader in &nodes {
            let read = reader.consensus().linearize(WAIT_TIMEOUT).await.unwrap();
            assert!(read.index >= written.log_index, "a read misses an acknowledged write");
        }
    }
    assert_digests_equal(&nodes[1], 3).await;

    // The leader stops without handing over, and the other two nodes elect a new one.
    let [first, second, third] = nodes;
    assert!(first.consensus().status().is_leader, "the founder leads until it has a reason not to");
    let old_leader = first.id();
    first.cluster.shutdown(Duration::ZERO).await;
    let status = second
        .status_where("another leader", |status| {
            status.has_quorum && status.leader.is_some_and(|leader| leader != old_leader)
        })
        .await;
    assert_eq!(status.voters.len(), 3, "a stopped node keeps its seat");
    let written = second.checkpoint().await;

    // The old leader returns on another port and catches up.
    let first = TestNode::start(&dir.path().join("0"), &[&second.address]).await;
    assert_eq!(first.id(), old_leader);
    first.consensus().wait_applied(written.log_index, WAIT_TIMEOUT).await.unwrap();

    // All three nodes stop and return on new ports. They learn the new addresses only from --join.
    let before = first.consensus().linearize(WAIT_TIMEOUT).await.unwrap();
    for node in [first, second, third] {
        node.cluster.shutdown(Duration::ZERO).await;
    }
    let first = TestNode::start(&dir.path().join("0"), &[]).await;
    let second = TestNode::start(&dir.path().join("1"), &[&first.address]).await;
    let third = TestNode::start(&dir.path().join("2"), &[&first.address, &second.address]).await;
    let nodes = [first, second, third];
    for node in &nodes {
        let after = node.consensus().linearize(WAIT_TIMEOUT).await.unwrap();
        assert!(after.index > before.index);
        for member in &nodes {
            let consensus = node.consensus().clone();
            eventually("every new address in every node's state", || {
                let state = consensus.applied().state;
                state.members.get(member.id()).unwrap().addresses.peer == member.address
            })
            .await;
        }
    }
    assert_digests_equal(&nodes[2], 3).await;
    for node in nodes {
        node.cluster.shutdown(STOP_TIMEOUT).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_leader_hands_over_and_a_write_waits_for_its_successor() {
    let dir = tempfile::tempdir().unwrap();
    let [first, second, third] = three_voters(dir.path()).await;
    let old_leader = first.id();
    let term = second.consensus().status().term;
    first.cluster.shutdown(STOP_TIMEOUT).await;
    second.checkpoint().await;
    let status = third.status_where("another leader", |status| status.leader != Some(old_leader)).await;
    assert!(status.term > term);
    second.cluster.shutdown(STOP_TIMEOUT).await;
    third.cluster.shutdown(Duration::ZERO).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_leader_hands_over_its_vote_and_the_new_voter_gets_the_model_files() {
    let dir = tempfile::tempdir().unwrap();
    let [first, second, third] = three_voters(dir.path()).await;
    let spare = TestNode::start(&dir.path().join("3"), &[&first.address]).await;
    spare.status_where("the log", |status| status.has_quorum && status.learners == [spare.id()]).await;
    let health = first.cluster.peers.health();
    eventually("four healthy nodes", || health.borrow().is_confirmed && health.borrow().healthy.len() == 4)
        .await;
    let digest = first.register_file_held_only_here().await;
    first.cluster.hand_over(WAIT_TIMEOUT).await;
    first.cluster.shutdown(Duration::ZERO).await;
    second.cluster.shutdown(Duration::ZERO).await;
    // Two of the three former voters are gone.
    third.checkpoint().await;
    eventually("the file on the new voter", || spare.cluster.artifacts.path(digest).is_some()).await;
    third.cluster.shutdown(Duration::ZERO).await;
    spare.cluster.shutdown(Duration::ZERO).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_quorum_refuses_writes_with_the_reason_and_still_reads_what_it_knows() {
    let dir = tempfile::tempdir().unwrap();
    let [first, second, third] = three_voters(dir.path()).await;
    let known = third.consensus().applied();
    first.cluster.shutdown(Duration::ZERO).await;
    second.cluster.shutdown(Duration::ZERO).await;
    third.status_where("the loss of quorum", |status| !status.has_quorum).await;
    let refused = third
        .consensus()
        .propose(
            &Principal::local(),
            RequestId::new(Uuid::now_v7()),
            Command::Cluster(ClusterCommand::Checkpoint),
            WAIT_TIMEOUT,
        )
        .await
        .unwrap_err();
    assert!(matches!(refused, ProposeError::Unavailable(_)), "{refused}");
    assert!(refused.to_string().contains("1 of 3 voters can be reached"), "{refused}");
    let unread = third.consensus().linearize(WAIT_TIMEOUT).await.unwrap_err();
    assert!(unread.to_string().contains("1 of 3 voters can be reached"), "{unread}");
    assert!(third.consensus().applied().index >= known.index);
    third.cluster.shutdown(Duration::ZERO).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_catches_up_by_a_snapshot_and_has_the_complete_history() {
    let shorten = |config: &mut ClusterNodeConfig| {
        config.snapshot_every_entries = 100;
        config.log_entries_kept = 100;
    };
    let dir = tempfile::tempdir().unwrap();
    let first = TestNode::start_with(&dir.path().join("0"), &[], shorten).await;
    for _ in 0..450 {
        first.checkpoint().await;
    }
    first.status_where("a purged log", |status| status.purged_index > 100).await;

    let second = TestNode::start_with(&dir.path().join("1"), &[&first.address], shorten).await;
    let written = first.checkpoint().await;
    second.consensus().wait_applied(written.log_index, WAIT_TIMEOUT).await.unwrap();
    assert!(second.consensus().status().snapshots_installed >= 1, "it must have come by a snapshot");
    let purged = first.consensus().status().purged_index;
    assert!(purged > 100, "the entries it lacks are gone: {purged}");

    let complete = first.history().await.records;
    let fetched = second.history().await.records;
    let upto = |index: LogIndex| {
        move |record: &&starling_raft::log::history::HistoryRecord| record.log_index <= index
    };
    let complete: Vec<_> = complete.iter().filter(upto(written.log_index)).collect();
    let fetched: Vec<_> = fetched.iter().filter(upto(written.log_index)).collect();
    assert_eq!(fetched, complete);
    assert!(complete.len() > 450);
    assert_digests_equal(&second, 2).await;

    // The node restarts from the snapshot that it installed.
    second.cluster.shutdown(STOP_TIMEOUT).await;
    let second = TestNode::start_with(&dir.path().join("1"), &[&first.address], shorten).await;
    let written = first.checkpoint().await;
    second.consensus().wait_applied(written.log_index, WAIT_TIMEOUT).await.unwrap();
    assert_digests_equal(&first, 2).await;
    second.cluster.shutdown(STOP_TIMEOUT).await;
    first.cluster.shutdown(STOP_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_alone_starts_at_its_own_feature_level() {
    let dir = tempfile::tempdir().unwrap();
    for level in [2, 3].map(FeatureLevel::new) {
        let node = TestNode::start_with(dir.path(), &[], |config| config.max_feature_level = level).await;
        assert_eq!(node.consensus().applied().state.cluster.feature_level, level);
        node.cluster.shutdown(STOP_TIMEOUT).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_feature_level_rises_once_every_member_can_read_it_and_not_before() {
    let dir = tempfile::tempdir().unwrap();
    let older = |config: &mut ClusterNodeConfig| config.max_feature_level = FeatureLevel::new(1);
    let newer = |config: &mut ClusterNodeConfig| config.max_feature_level = FEATURE_LEVEL_MIN;
    let first = TestNode::start_with(&dir.path().join("0"), &[], older).await;
    let second = TestNode::start_with(&dir.path().join("1"), &[&first.address], newer).await;
    first
        .status_where("a second member in Raft", |status| status.voters.len() + status.learners.len() == 2)
        .await;
    let raise = Command::Cluster(ClusterCommand::RaiseFeatureLevel { level: FeatureLevel::new(2) });
    let refused = second
        .consensus()
        .propose(&Principal::local(), RequestId::new(Uuid::now_v7()), raise, WAIT_TIMEOUT)
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("node 1000 can read 1 at most"), "{refused}");
    assert_eq!(first.consensus().applied().state.cluster.feature_level, FeatureLevel::new(1));

    // Below the minimum, even a command that the old node could read is refused.
    let refused = second.try_register_version().await.unwrap_err();
    let expected = format!("needs feature level {FEATURE_LEVEL_MIN} and the cluster is at 1");
    assert!(refused.to_string().contains(&expected), "{refused}");

    // The old node is updated. The feature level then rises by itself, and an earlier request waits for it.
    first.cluster.shutdown(STOP_TIMEOUT).await;
    let first = TestNode::start_with(&dir.path().join("0"), &[&second.address], newer).await;
    eventually("both members to have announced the minimum level", || {
        let state = second.consensus().applied().state;
        state.members.iter().all(|member| member.max_feature_level == FEATURE_LEVEL_MIN)
    })
    .await;
    second.try_register_version().await.unwrap();
    for node in [&first, &second] {
        let consensus = node.consensus().clone();
        eventually("the minimum level", || {
            consensus.applied().state.cluster.feature_level == FEATURE_LEVEL_MIN
        })
        .await;
    }
    second.cluster.shutdown(STOP_TIMEOUT).await;
    first.cluster.shutdown(STOP_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_that_expect_each_other_found_one_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let mut prepared = ["0", "1", "2"].map(|name| config(&dir.path().join(name), &[]));
    let addresses: Vec<String> = prepared.iter().map(|(_, address)| address.clone()).collect();
    for (config, _) in &mut prepared {
        config.bootstrap_expect = Some(3);
        config.join = addresses.clone();
    }
    let starts = prepared.map(|(config, address)| tokio::spawn(TestNode::start_as(config, address)));
    let mut nodes = Vec::new();
    for start in starts {
        nodes.push(start.await.unwrap().unwrap());
    }
    let cluster_id = nodes[0].consensus().cluster_id();
    for node in &nodes {
        assert_eq!(node.consensus().cluster_id(), cluster_id);
        node.status_where("three voters", |status| status.voters.len() == 3).await;
    }
    assert_digests_equal(&nodes[0], 3).await;
    for node in nodes {
        node.cluster.shutdown(Duration::ZERO).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_stops_with_the_reason_and_the_others_continue() {
    let dir = tempfile::tempdir().unwrap();
    let [first, second, third] = three_voters(dir.path()).await;
    let remove = Command::Member(MemberCommand::Remove { node_id: third.id() });
    crate::test_node::propose(second.consensus(), remove).await;
    let fatal = tokio::time::timeout(WAIT_TIMEOUT, third.cluster.fatal()).await.unwrap();
    assert!(fatal.kind == FatalKind::Removed && fatal.reason.contains("was removed from cluster"), "{fatal}");
    let removed = third.id();
    third.cluster.shutdown(Duration::ZERO).await;
    first.status_where("a cluster without it", |status| !status.voters.contains(&removed)).await;
    second.checkpoint().await;

    // A removed node is refused with its old data directory.
    let back = TestNode::start(&dir.path().join("2"), &[&first.address]).await;
    let fatal = tokio::time::timeout(WAIT_TIMEOUT, back.cluster.fatal()).await.unwrap();
    assert!(fatal.kind == FatalKind::Removed && fatal.reason.contains("removed"), "{fatal}");
    for node in [back, second, first] {
        node.cluster.shutdown(Duration::ZERO).await;
    }
}
