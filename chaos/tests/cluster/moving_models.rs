//! Tests that models move when their nodes stop or freeze, and that idle versions are unloaded and loaded again.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use starling_chaos::cluster::{ClusterConfig, START_LIMIT, TestCluster};
use starling_chaos::wait::{self, HANG_LIMIT};
use starling_proto::admin as wire;

use crate::serving::{HEALTHY, InferClient, get, healthy_request, serve};
use crate::site;

/// The only version of the model, as one node sees it.
async fn version_at(cluster: &TestCluster, node: usize) -> Result<wire::Version> {
    cluster.admin_of(node)?.versions(HEALTHY).await?.pop().context("the model has no version")
}

/// Waits until a node sees exactly one holder, and returns the index of that holder.
async fn only_holder(cluster: &TestCluster, entry_node: usize) -> Result<usize> {
    wait::until("one node to hold the version", HANG_LIMIT, || async {
        let loaded_on = version_at(cluster, entry_node).await?.loaded_on;
        ensure!(loaded_on.len() == 1, "it is on {loaded_on:?}");
        cluster.nodes().iter().position(|node| node.node_id() == Some(loaded_on[0])).context("it is no node")
    })
    .await
}

/// Number of loads that all nodes have finished since they were first started.
fn loads(cluster: &TestCluster) -> usize {
    cluster.nodes().iter().map(|node| node.log().matches("version is loaded").count()).sum()
}

async fn wait_until_idle(cluster: &TestCluster) -> Result<()> {
    for node in 0..cluster.nodes().len() {
        let rest = cluster.nodes()[node].rest();
        wait::until("the version to be unloaded", HANG_LIMIT, || async {
            // These calls must not keep it loaded.
            for path in ["ready", "config", "versions/1"] {
                assert_eq!(get(rest, &format!("/v2/models/{HEALTHY}/{path}"))?, 200, "{path}");
            }
            let version = version_at(cluster, node).await?;
            ensure!(
                version.idle && version.loaded_on.is_empty() && version.missing_on.is_empty(),
                "{version:?}"
            );
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn an_idle_version_stays_ready_and_a_burst_at_both_nodes_loads_it_once() -> Result<()> {
    let mut cluster = TestCluster::start(&site()?, ClusterConfig::patient(), 2).await?;
    serve(&mut cluster, HEALTHY, "matmul", wire::VersionSettings::default()).await?;
    cluster.admin()?.set_placement_with(HEALTHY, 1, Some(1_000)).await?;
    wait_until_idle(&cluster).await?;
    let before = loads(&cluster);

    let clients =
        [InferClient::new(cluster.nodes()[0].grpc())?, InferClient::new(cluster.nodes()[1].grpc())?];
    try_join_all((0..16).map(|number| clients[number % 2].infer(healthy_request()))).await?;
    assert_eq!(loads(&cluster), before + 1);
    wait_until_idle(&cluster).await?;

    for node in [1, 0] {
        cluster.node(node).kill().await?;
        cluster.restart(node).await?;
        cluster.node(node).ready(START_LIMIT).await?;
    }
    // When both nodes have loaded a new model, both have planned the old one.
    serve(&mut cluster, "marker", "matmul", wire::VersionSettings::default()).await?;
    assert_eq!(loads(&cluster), before + 3, "a node that starts loads no idle version");
    Ok(())
}

#[tokio::test]
async fn a_model_with_one_replica_answers_while_its_node_stops_returns_and_freezes() -> Result<()> {
    let mut cluster = TestCluster::start(&site()?, ClusterConfig::patient(), 3).await?;
    serve(&mut cluster, HEALTHY, "matmul", wire::VersionSettings::default()).await?;
    cluster.admin()?.set_placement(HEALTHY, 1).await?;
    let holder = only_holder(&cluster, 0).await?;
    let entry_node = (holder + 1) % 3;
    let client = InferClient::new(cluster.nodes()[entry_node].grpc())?;

    // No request is sent during the stop, so only the hand-over can have had the version loaded.
    let before = loads(&cluster);
    cluster.node(holder).terminate(Duration::from_secs(30)).await?;
    assert!(loads(&cluster) > before, "another node has taken the version");

    cluster.restart(holder).await?;
    cluster.node(holder).ready(START_LIMIT).await?;
    let requests = async {
        loop {
            if let Err(status) = client.infer(healthy_request()).await {
                return status;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let is_back = wait::until("the node to have its version back", START_LIMIT, || async {
        ensure!(only_holder(&cluster, entry_node).await? == holder, "another node still holds it");
        Ok(())
    });
    tokio::select! {
        status = requests => anyhow::bail!("a request failed while the version moved back: {status}"),
        is_back = is_back => is_back?,
    }

    cluster.node(holder).pause()?;
    client.infer(healthy_request()).await.context("a request that was sent to a frozen holder")?;
    cluster.node(holder).resume()
}
