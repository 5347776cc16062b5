//! Upgrades a cluster node by node from an older build, under predictions and writes, and then gives it a
//! secret. No request may fail, and all nodes must compute the same state from the log after each step.

use std::path::Path;

use anyhow::{Context, Result};

use super::locking::lock;
use super::{SETTLE_LIMIT, STOP_LIMIT, answers_more, digests_equal, only_refused, serving_three};
use crate::cluster::ClusterConfig;
use crate::digits::MODEL;
use crate::report::ChaosReport;
use crate::site::TestPaths;

/// Upgrades from the binary `older` to that of `site`.
pub async fn run(site: &TestPaths, older: &Path) -> Result<ChaosReport> {
    let older = std::path::absolute(older)?;
    let old_site = TestPaths { binary: older, ..site.clone() };
    let (mut cluster, load) = serving_three(&old_site, ClusterConfig::patient(), "steady").await?;
    let mut report = ChaosReport::default();
    load.phase("rolling upgrade");
    for index in 0..3 {
        let label = format!("during-{}", index + 1);
        let status = cluster.node(index).terminate(STOP_LIMIT).await?;
        report.check(format!("node {} ends well", index + 1), status.to_string(), status.success());
        // Nodes of both builds decide this write, and the restarted node reads it from the log.
        cluster.admin()?.push(MODEL, &label, &site.digits_v1()).await?;
        cluster.upgrade(site);
        cluster.restart(index).await?;
        cluster.settled(SETTLE_LIMIT).await?;
        cluster.version_ready(MODEL, &label, 3, SETTLE_LIMIT).await?;
        cluster.admin()?.set_route(MODEL, &[("v2", 900_000), (&label, 100_000)]).await?;
        answers_more(&load, 50).await?;
        digests_equal(&mut cluster, &mut report).await?;
    }
    let versions = cluster.admin()?.versions(MODEL).await?;
    let labels: Vec<&str> = versions.iter().map(|version| version.label.as_str()).collect();
    report.check("all versions are there", labels.join(", "), labels.len() == 4);
    let routes = cluster.admin()?.routes(MODEL).await?;
    let weights = &routes.first().context("the route is gone")?.weights;
    let shares: Vec<String> =
        weights.iter().map(|share| format!("{}={}", share.version, share.weight_ppm)).collect();
    report.check(
        "the newest route is in force",
        shares.join(" "),
        shares == ["v2=900000", "during-3=100000"],
    );
    load.phase("locking");
    lock(&mut cluster, &load).await?;
    digests_equal(&mut cluster, &mut report).await?;
    let ledger = load.stop().await?;
    report.traffic(&ledger, &cluster.names(), only_refused);
    Ok(report)
}
