//! Measures failover with the default timings: the time from SIGKILL of the leader of three nodes until
//! another node acknowledges a write.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::{SETTLE_LIMIT, check_digests_equal, milliseconds};
use crate::admin::Admin;
use crate::cluster::{ClusterConfig, TestCluster};
use crate::digits::MODEL;
use crate::report::ChaosReport;
use crate::site::TestPaths;

pub async fn run(paths: &TestPaths, kills: u32) -> Result<ChaosReport> {
    let mut cluster = TestCluster::start(paths, ClusterConfig::default_timings(), 3).await?;
    cluster.serve_digits("v1", &paths.digits_v1()).await?;
    cluster.add_version(MODEL, "v2", &paths.digits_v2(), 3).await?;
    let mut times = Vec::new();
    for kill in 1..=kills {
        // The kill must come at a random point between two heartbeats.
        tokio::time::sleep(Duration::from_millis(rand::random_range(1_000..1_500))).await;
        let leader = cluster.leader(SETTLE_LIMIT).await?;
        let others = (1..3).map(|offset| cluster.nodes()[(leader + offset) % 3].grpc());
        let admin = Admin::new(&others.collect::<Vec<_>>())?;
        // This opens the client's connection before the measurement.
        admin.status().await?;

        let killed_at = Instant::now();
        cluster.node(leader).kill().await?;
        let write = admin.set_route(MODEL, &[("v1", 1_000_000 - kill), ("v2", kill)]).await?;
        times.push(killed_at.elapsed());
        ensure!(write.changed, "the write after kill {kill} changed nothing");

        cluster.restart(leader).await?;
        cluster.settled(SETTLE_LIMIT).await?;
    }
    times.sort_unstable();
    let mut report = ChaosReport::default();
    report.info("leaders killed", kills.to_string());
    if let (Some(best), Some(worst)) = (times.first(), times.last()) {
        let median = (times[(times.len() - 1) / 2] + times[times.len() / 2]) / 2;
        for (what, time) in [("best", *best), ("median", median), ("worst", *worst)] {
            report.info(format!("time to the next acknowledged write, {what}"), milliseconds(time));
        }
    }
    check_digests_equal(&mut cluster, &mut report).await?;
    Ok(report)
}
