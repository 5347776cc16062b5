//! Tests nodes that are neither healthy nor dead: broken links, a firewall, a hanging disk and a frozen process.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Result, ensure};
use starling_chaos::cluster::{ClusterConfig, START_LIMIT, TestCluster};
use starling_chaos::digits::MODEL;
use starling_chaos::network::links_between;
use starling_chaos::preload::Preload;
use starling_chaos::process::run_to_end;
use starling_chaos::wait;
use starling_proto::admin::OverviewRequest;
use starling_proto::admin::admin_client::AdminClient;

use crate::site;

fn id(cluster: &TestCluster, index: usize) -> u64 {
    cluster.nodes()[index].node_id().unwrap_or_default()
}

/// Waits until `status` at a node has a line that starts with the signal and its subject, and gives the reason.
async fn reports(cluster: &TestCluster, index: usize, finding: &str, reason: &str) -> Result<()> {
    let client = AdminClient::new(starling_chaos::admin::channel(&cluster.nodes()[index].grpc())?);
    wait::until(&format!("status to report {finding}: {reason}"), START_LIMIT, || async {
        let found = client.clone().overview(OverviewRequest::default()).await?.into_inner().findings;
        let mut matching = found.iter().filter(|one| format!("{} {}", one.signal, one.about) == finding);
        ensure!(matching.any(|one| one.why.contains(reason)), "{found:?}");
        Ok(())
    })
    .await
}

/// Pushes a version through one node, and waits until it is ready.
async fn deploy(cluster: &TestCluster, index: usize, label: &str) -> Result<()> {
    let admin = cluster.admin_of(index)?;
    admin.push(MODEL, label, &cluster.site().digits_v1()).await?;
    wait::until("the version to be ready", START_LIMIT, || async {
        let versions = admin.versions(MODEL).await?;
        ensure!(versions.iter().any(|one| one.label == label && one.phase == "ready"), "{versions:?}");
        Ok(())
    })
    .await
}

async fn another_leader(cluster: &TestCluster, entry_node: usize, former: usize) -> Result<()> {
    wait::until("another node to lead", START_LIMIT, || async {
        let status = cluster.status_of(entry_node).await?;
        ensure!(status.quorum && status.leader_id != id(cluster, former), "node {} leads", status.leader_id);
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_broken_link_is_named_and_a_leader_behind_a_firewall_hands_over() -> Result<()> {
    let mut cluster = TestCluster::start(&site()?, ClusterConfig::patient().with_partitions(), 3).await?;
    let leader = cluster.leader(START_LIMIT).await?;
    let second = (leader + 1) % 3;
    let third = (leader + 2) % 3;

    cluster.network().cut(&links_between(&[&[second], &[third]]));
    let unreachable = format!("cannot connect to node {}", id(&cluster, third));
    reports(&cluster, leader, &format!("linkDown node {}", id(&cluster, second)), &unreachable).await?;
    deploy(&cluster, second, "v1").await?;

    cluster.network().heal();
    cluster.network().block_dialling(&[(second, leader), (third, leader)]);
    another_leader(&cluster, second, leader).await?;
    deploy(&cluster, second, "v2").await?;
    reports(&cluster, third, &format!("nodeDown node {}", id(&cluster, leader)), "unreachable").await?;
    reports(&cluster, leader, "quorumLost cluster", "predictions are still served").await
}

#[tokio::test]
async fn a_leader_whose_disk_hangs_is_named_and_hands_over() -> Result<()> {
    let mut cluster = TestCluster::empty(&site()?, ClusterConfig::patient())?;
    let preload = Preload::build(cluster.folder()).await?;
    for index in 0..3 {
        let environment = preload.environment(index, Ipv4Addr::LOCALHOST)?;
        let environment: Vec<_> = environment.iter().map(|(name, value)| (*name, value)).collect();
        cluster.add_with(&[], &environment).await?;
        cluster.node(index).ready(START_LIMIT).await?;
    }
    cluster.settled(START_LIMIT).await?;
    let leader = cluster.leader(START_LIMIT).await?;
    let follower = (leader + 1) % 3;

    preload.delay_syncs(leader, Duration::from_secs(3_600))?;
    another_leader(&cluster, follower, leader).await?;
    reports(&cluster, follower, &format!("nodeDown node {}", id(&cluster, leader)), "disk hangs").await?;
    deploy(&cluster, follower, "v1").await?;

    preload.reset(leader)?;
    cluster.version_ready(MODEL, "v1", 3, START_LIMIT).await
}

#[tokio::test]
async fn the_command_line_moves_on_from_a_frozen_node() -> Result<()> {
    let mut cluster = TestCluster::start(&site()?, ClusterConfig::patient(), 2).await?;
    cluster.node(1).pause()?;
    let frozen = cluster.nodes()[1].grpc();
    let working = cluster.nodes()[0].grpc();
    let servers = format!("{frozen},{working}");
    let (code, text) =
        run_to_end(cluster.site(), &["--server", &servers, "get", "nodes"], START_LIMIT).await?;
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains(&format!("{frozen} does not respond; using {working}")), "{text}");
    Ok(())
}
