//! Kills and restarts three nodes while they bootstrap a cluster together. In the end there must be a single
//! cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{SETTLE_LIMIT, check_digests_equal};
use crate::cluster::{ClusterConfig, START_LIMIT, TestCluster};
use crate::report::ChaosReport;
use crate::site::TestPaths;

const KILLS: u32 = 4;
/// Bootstrapping takes a few hundred milliseconds, so some kills occur during it.
const KILL_WITHIN: Duration = Duration::from_millis(700);

/// Runs the scenario. The same seed kills the same nodes after the same pauses.
pub async fn run(paths: &TestPaths, seed: u64) -> Result<ChaosReport> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut cluster = TestCluster::empty(paths, ClusterConfig::patient())?;
    let ports = [cluster.free_ports(0)?, cluster.free_ports(1)?, cluster.free_ports(2)?];
    let peer_addresses: Vec<String> = ports.iter().map(|ports| format!("127.0.0.1:{}", ports.peer)).collect();
    let args: Vec<String> = ["--bootstrap-expect", "3", "--join", &peer_addresses.join(",")]
        .iter()
        .map(|arg| (*arg).to_owned())
        .collect();
    for ports in ports {
        cluster.add_as(ports, &args).await?;
    }
    for _ in 0..KILLS {
        tokio::time::sleep(random.random_range(Duration::ZERO..KILL_WITHIN)).await;
        let victim = random.random_range(0..3);
        cluster.node(victim).kill().await?;
        tokio::time::sleep(random.random_range(Duration::ZERO..KILL_WITHIN)).await;
        let ports = cluster.node(victim).ports();
        cluster.start_again(victim, ports, None).await?;
    }
    for index in 0..3 {
        cluster.node(index).ready(START_LIMIT).await?;
    }
    cluster.settled(SETTLE_LIMIT).await?;

    let mut report = ChaosReport::default();
    let mut cluster_ids = BTreeSet::new();
    let mut node_ids = BTreeSet::new();
    for index in 0..3 {
        let status = cluster.status_of(index).await?;
        cluster_ids.insert(status.cluster_id);
        node_ids.insert(status.node_id);
    }
    report.info("seed", seed.to_string());
    report.check("cluster ids", format!("{cluster_ids:?}"), cluster_ids.len() == 1);
    report.check("node ids", format!("{node_ids:?}"), node_ids.len() == 3);
    check_digests_equal(&mut cluster, &mut report).await?;
    Ok(report)
}
