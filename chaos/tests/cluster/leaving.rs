//! Tests that a node hands over its responsibilities when it stops, and that non-voting nodes come and go
//! without a trace.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use starling_chaos::cluster::{ClusterConfig, START_LIMIT, TestCluster};
use starling_chaos::rollouts::starling;
use starling_chaos::scenarios::{FAILOVER_LIMIT, SETTLE_LIMIT, STOP_LIMIT};
use starling_chaos::wait;
use starling_proto::feedback::FeedbackVerdict;

use crate::feedback::{counted, counts, decide, experiment, send_feedback, successes};
use crate::site;

/// Adds a node and waits until it is ready.
async fn add(cluster: &mut TestCluster, flags: &[&str]) -> Result<usize> {
    let node = cluster.add(flags).await?;
    cluster.node(node).ready(START_LIMIT).await?;
    Ok(node)
}

fn id_of(cluster: &TestCluster, node: usize) -> Result<u64> {
    cluster.nodes()[node].node_id().context("a node without an id")
}

async fn members(cluster: &TestCluster) -> Result<Vec<u64>> {
    Ok(cluster.admin_of(0)?.nodes().await?.iter().map(|node| node.node_id).collect())
}

async fn stop(cluster: &mut TestCluster, node: usize) -> Result<()> {
    let ended = cluster.node(node).terminate(STOP_LIMIT).await?;
    ensure!(ended.success(), "{ended}:\n{}", cluster.node(node).log_tail());
    Ok(())
}

#[tokio::test]
async fn the_newer_half_takes_writes_after_the_older_half_was_stopped_at_once() -> Result<()> {
    let mut cluster = TestCluster::start(&site()?, ClusterConfig::patient(), 6).await?;
    for node in 0..3 {
        cluster.node(node).send_sigterm()?;
    }
    for node in 0..3 {
        assert!(cluster.node(node).ended(STOP_LIMIT).await?.success());
    }
    assert!(cluster.admin()?.remove(id_of(&cluster, 0)?).await?.changed);
    let newer = [id_of(&cluster, 3)?, id_of(&cluster, 4)?, id_of(&cluster, 5)?];
    wait::until("the newer half to have all votes", SETTLE_LIMIT, || async {
        let voters = cluster.status_of(3).await?.voters;
        ensure!(voters == newer, "{voters:?} vote");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_non_voting_node_leaves_when_it_stops_and_returns_as_a_new_member() -> Result<()> {
    let mut cluster = TestCluster::start(&site()?, ClusterConfig::patient(), 1).await?;
    // Two ordinary nodes would both get a vote.
    let stopped = add(&mut cluster, &["--non-voting"]).await?;
    let killed = add(&mut cluster, &["--non-voting"]).await?;
    let [voter, stopped_id, killed_id] =
        [id_of(&cluster, 0)?, id_of(&cluster, stopped)?, id_of(&cluster, killed)?];
    let listed = cluster.admin_of(0)?.nodes().await?;
    let roles: Vec<_> = listed.iter().map(|node| (node.role.as_str(), node.non_voting)).collect();
    assert_eq!(roles, [("voter", false), ("learner", true), ("learner", true)]);
    assert_eq!(starling(&mut cluster, &["get", "nodes"]).await?.matches("non-voting").count(), 2);

    stop(&mut cluster, stopped).await?;
    assert_eq!(members(&cluster).await?, [voter, killed_id]);
    cluster.restart(stopped).await?;
    assert!(id_of(&cluster, stopped)? > stopped_id);

    cluster.node(killed).kill().await?;
    cluster.admin_of(0)?.remove(killed_id).await?;
    wait::until("the leader to stop replicating", SETTLE_LIMIT, || async {
        ensure!(!cluster.status_of(0).await?.learners.contains(&killed_id), "it is still a learner");
        Ok(())
    })
    .await?;
    cluster.restart(killed).await?;
    assert_eq!(members(&cluster).await?, [voter, id_of(&cluster, stopped)?, id_of(&cluster, killed)?]);
    assert_eq!(cluster.status_of(0).await?.voters, [voter]);

    cluster.node(0).kill().await?;
    stop(&mut cluster, stopped).await?;
    assert!(cluster.node(stopped).log().contains("could not leave the cluster"));
    Ok(())
}

#[tokio::test]
async fn feedback_that_a_non_voting_node_has_acknowledged_counts_once_after_it_has_left() -> Result<()> {
    let mut cluster = experiment().await?;
    let leader = cluster.leader(FAILOVER_LIMIT).await?;
    let down = (leader + 1) % 3;
    // With this interval, the rewards reach the log only when the node leaves.
    let leaving = add(&mut cluster, &["--non-voting", "--feedback-flush-interval", "1min"]).await?;
    let own = decide(&cluster, leaving, 40).await?;
    let of_down = decide(&cluster, down, 10).await?;
    cluster.node(down).kill().await?;
    let address = cluster.nodes()[leaving].grpc();
    let result = send_feedback(address, successes(&[&own[..20], &of_down[..]].concat()), false).await?;
    assert_eq!(
        counts(&result),
        BTreeMap::from([(FeedbackVerdict::Recorded, 20), (FeedbackVerdict::Stored, 10)])
    );

    stop(&mut cluster, leaving).await?;
    assert_eq!(cluster.admin()?.nodes().await?.len(), 3, "{}", cluster.node(leaving).log_tail());
    counted(&mut cluster, 20).await?;
    // Half of these are repeated, and half are late.
    send_feedback(cluster.nodes()[leader].grpc(), successes(&own), false).await?;
    cluster.restart(down).await?;
    counted(&mut cluster, 50).await
}
