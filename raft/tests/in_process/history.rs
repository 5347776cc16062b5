//! Tests that the history follows a snapshot, outlives the nodes that wrote it, and names what is lost.

use std::path::{Path, PathBuf};
use std::time::Duration;

use starling_domain::{Command, EventClass, LogIndex, MemberCommand};
use starling_raft::cluster_node::ClusterNodeConfig;
use starling_raft::log::history::{HistoryError, HistoryRecord};

use crate::test_node::{TestNode, WAIT_TIMEOUT, eventually, propose};

fn often(config: &mut ClusterNodeConfig) {
    config.snapshot_every_entries = 5;
    config.log_entries_kept = 1;
}

/// A founder with many history files and a purged log, and its events.
async fn aged(dir: &Path, entries: u64) -> (TestNode, Vec<HistoryRecord>) {
    let founder = TestNode::start_with(&dir.join("founder"), &[], often).await;
    for _ in 0..entries {
        founder.checkpoint().await;
    }
    founder.status_where("a purged log", |status| status.purged_index > entries - 20).await;
    let events = founder.history().await.records;
    (founder, events)
}

/// Returns as soon as the node has the state. It is not ready, so it does not fetch the history at once.
async fn join(dir: &Path, member: &TestNode) -> TestNode {
    let node = TestNode::start_with(dir, &[&member.address], often).await;
    let written = member.checkpoint().await;
    node.consensus().wait_applied(written.log_index, WAIT_TIMEOUT).await.unwrap();
    // The status is published after the state.
    node.status_where("an installed snapshot", |status| status.snapshots_installed >= 1).await;
    node
}

fn files_of(node: &TestNode) -> Vec<PathBuf> {
    let files = std::fs::read_dir(node.data_dir.join("history")).unwrap();
    let mut files = Vec::from_iter(files.map(|file| file.unwrap().path()));
    files.sort();
    files
}

async fn assert_begins_with(node: &TestNode, events: &[HistoryRecord]) {
    let page = node.history().await;
    assert!(page.lost.is_empty(), "{}", page.lost);
    assert_eq!(page.records.get(..events.len()), Some(events));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_is_installed_without_the_history_which_follows_after_restarts_of_both_nodes() {
    let dir = tempfile::tempdir().unwrap();
    // More files than one listing has.
    let (founder, events) = aged(dir.path(), 500).await;
    // A file that the founder cannot open stops the transfer in the middle.
    let files = files_of(&founder);
    let middle = &files[files.len() / 2];
    let moved = dir.path().join("aside");
    std::fs::rename(middle, &moved).unwrap();

    let newcomer = join(&dir.path().join("new"), &founder).await;
    let gaps = newcomer.cluster.events().watch_gaps();
    let audit_end = || gaps.borrow().for_class(EventClass::Audit).iter().next().unwrap().indexes.end;
    eventually("the newer half", || audit_end() < 400).await;
    let read = newcomer.cluster.events().read(None, LogIndex::new(0), 10, Duration::ZERO).await;
    assert!(matches!(read, Err(HistoryError::Incomplete(gap)) if gap.indexes.start == 1));
    let last = founder.cluster.last_copies().wait_for_copies(founder.id(), Duration::ZERO).await;
    assert!(last.is_confirmed && !last.events.is_empty(), "{last:?}");
    let refusal = founder.cluster.leave(WAIT_TIMEOUT).await.unwrap_err().to_string();
    assert!(refusal.contains("the audit events from log index 1 to"), "{refusal}");

    newcomer.cluster.shutdown(Duration::ZERO).await;
    founder.cluster.shutdown(Duration::ZERO).await;
    std::fs::rename(&moved, middle).unwrap();
    let founder = TestNode::start_with(&dir.path().join("founder"), &[], often).await;
    let newcomer = TestNode::start_with(&dir.path().join("new"), &[&founder.address], often).await;
    newcomer.consensus().wait_applied(founder.checkpoint().await.log_index, WAIT_TIMEOUT).await.unwrap();
    assert_begins_with(&newcomer, &events).await;
    newcomer.cluster.shutdown(Duration::ZERO).await;
    founder.cluster.shutdown(Duration::ZERO).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_history_outlives_three_voters_that_are_replaced_as_fast_as_they_can_leave() {
    let dir = tempfile::tempdir().unwrap();
    let (founder, events) = aged(dir.path(), 60).await;
    let mut nodes = vec![founder];
    for number in 0..5 {
        let newcomer = join(&dir.path().join(number.to_string()), &nodes[nodes.len() - 1]).await;
        nodes.push(newcomer);
        if nodes.len() < 4 {
            continue;
        }
        let oldest = nodes.remove(0);
        oldest.status_where("three voters", |status| status.voters.len() == 3).await;
        oldest.cluster.hand_over(WAIT_TIMEOUT).await;
        let node_id = oldest.id();
        oldest.cluster.shutdown(WAIT_TIMEOUT).await;
        propose(nodes[0].consensus(), Command::Member(MemberCommand::Remove { node_id })).await;
        nodes[0].status_where("new voters", |status| !status.voters.contains(&node_id)).await;
    }
    for node in &nodes {
        assert_begins_with(node, &events).await;
    }
    for node in nodes {
        node.cluster.shutdown(Duration::ZERO).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_that_no_member_can_send_are_named_as_lost_and_the_others_arrive() {
    let dir = tempfile::tempdir().unwrap();
    let (founder, events) = aged(dir.path(), 60).await;
    let files = files_of(&founder);
    let mut bytes = std::fs::read(&files[3]).unwrap();
    bytes[40] ^= 1;
    std::fs::write(&files[3], bytes).unwrap();

    let newcomer = join(&dir.path().join("new"), &founder).await;
    let gaps = newcomer.cluster.events().watch_gaps();
    eventually("no open gap", || gaps.borrow().open().is_empty()).await;
    let page = newcomer.history().await;
    let [lost] = &Vec::from_iter(page.lost.iter())[..] else { panic!("{}", page.lost) };
    assert!(files[3].ends_with(format!("audit-v1-{:020}.seg", lost.indexes.start)), "{lost}");
    let others =
        Vec::from_iter(events.iter().filter(|event| !lost.indexes.contains(&event.log_index.get())).cloned());
    assert!(others.len() < events.len() && others.len() > events.len() / 2);
    assert_eq!(page.records[..others.len()], others);

    let backup = newcomer.cluster.backups().collect(WAIT_TIMEOUT).await.unwrap();
    assert_eq!((&backup.lost, backup.missing.len()), (&page.lost, 0));
    let backup = founder.cluster.backups().collect(WAIT_TIMEOUT).await.unwrap();
    assert!(matches!(&backup.missing[..], [missing] if missing.starts_with(&lost.to_string())), "{backup:?}");
    newcomer.cluster.shutdown(Duration::ZERO).await;
    founder.cluster.shutdown(Duration::ZERO).await;
}
