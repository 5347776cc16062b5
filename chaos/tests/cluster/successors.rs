//! Tests rewards for decisions of a node that has left the cluster for good. Another node takes over its
//! decisions, and when that one leaves too, a third one does.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use starling_chaos::cluster::{START_LIMIT, TestCluster};
use starling_chaos::{rollouts, wait};
use starling_proto::feedback::FeedbackVerdict;

use crate::feedback::{
    COUNT_LIMIT, counted, counts, decide, experiment, in_the_log, send_feedback, successes,
};

/// Kills a node, and removes it from the cluster.
async fn lose(cluster: &mut TestCluster, node: usize) -> Result<()> {
    let id = cluster.node(node).node_id().context("a node without an id")?.to_string();
    cluster.node(node).kill().await?;
    rollouts::starling(cluster, &["node", "remove", &id, "--yes"]).await.map(drop)
}

/// Sends all rewards to each of these nodes twice, until all of them are counted.
async fn send_to_all(cluster: &TestCluster, nodes: &[usize], decisions: &[String]) -> Result<()> {
    for node in [nodes, nodes].concat() {
        send_feedback(cluster.nodes()[node].grpc(), successes(decisions), false).await?;
    }
    let all_known = BTreeMap::from([(FeedbackVerdict::Duplicate, decisions.len())]);
    for node in nodes {
        wait::until("every reward to be known", COUNT_LIMIT, || async {
            let results = send_feedback(cluster.nodes()[*node].grpc(), successes(decisions), true).await?;
            let found = counts(&results);
            ensure!(found == all_known, "{found:?}, such as {:?}", results.last());
            ensure!(results.iter().all(|result| result.counted), "not all are counted");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn rewards_of_a_removed_node_count_once_also_after_its_successor_was_removed() -> Result<()> {
    let mut cluster = experiment().await?;
    let fourth = cluster.add(&[]).await?;
    cluster.node(fourth).ready(START_LIMIT).await?;
    cluster.settled(COUNT_LIMIT).await?;
    // The nearest older member takes over the decisions of a removed node.
    let mut by_age: Vec<usize> = (0..4).collect();
    by_age.sort_by_key(|index| cluster.nodes()[*index].node_id());
    let [second, first, home, other] = by_age[..] else { unreachable!("there are four") };

    let decisions = decide(&cluster, home, 90).await?;
    let result = send_feedback(cluster.nodes()[other].grpc(), successes(&decisions[..30]), true).await?;
    assert_eq!(counts(&result), BTreeMap::from([(FeedbackVerdict::Recorded, 30)]));
    lose(&mut cluster, home).await?;
    send_to_all(&cluster, &[first, second, other], &decisions[..60]).await?;
    counted(&mut cluster, 60).await?;
    // The records of the successor survive its restart.
    cluster.node(first).kill().await?;
    cluster.restart(first).await?;
    cluster.settled(COUNT_LIMIT).await?;
    send_to_all(&cluster, &[first, other], &decisions[..60]).await?;

    lose(&mut cluster, first).await?;
    send_to_all(&cluster, &[second, other], &decisions).await?;
    counted(&mut cluster, 90).await?;
    assert_eq!(in_the_log(&cluster.admin()?).await?, (90, 90));
    assert!(cluster.admin()?.verify().await?.equal);
    Ok(())
}
