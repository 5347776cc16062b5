//! Tests the old version after a blue-green rollout. It is kept for the configured time, then unloaded on
//! every node, and loaded again before it gets requests once more.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use starling_chaos::cluster::{ClusterConfig, START_LIMIT, TestCluster};
use starling_chaos::digits::{self, MODEL};
use starling_chaos::load::{ImageOrder, Load, LoadConfig};
use starling_chaos::rollouts::{apply, history, manifest, starling, wait_until_finished};
use starling_chaos::scenarios::SETTLE_LIMIT;
use starling_chaos::wait;

use crate::site;

const LOAD: LoadConfig =
    LoadConfig { workers_per_node: 2, pause: Duration::from_millis(4), draw: ImageOrder::WithReplacement };
const NODES: usize = 3;

#[tokio::test]
async fn blue_is_freed_everywhere_when_its_time_is_over_and_undo_brings_it_back_unnoticed() -> Result<()> {
    let site = site()?;
    let mut cluster = TestCluster::start(&site, ClusterConfig::patient(), NODES).await?;
    cluster.serve_digits("v1", &site.digits_v1()).await?;
    let admin = cluster.admin()?;
    admin.push(MODEL, "v2", &site.digits_v2()).await?;
    cluster.version_ready(MODEL, "v2", NODES, START_LIMIT).await?;
    let load = Load::start(&cluster.targets(), digits::read(&site.models)?, LOAD, "blue to green");

    let plan = "{ blueGreen: { steps: [50, 100], every: 1s, keepBlueWarm: 3s } }";
    let manifest =
        manifest(&cluster, "swap", &format!("to: v2, strategy: {plan}, gates: [], interval: 200ms"))?;
    apply(&mut cluster, &manifest).await?;
    wait_until_finished(&mut cluster, "swap", Duration::from_secs(60)).await?;
    wait::until("blue to be freed on every node", SETTLE_LIMIT, || async {
        let versions = admin.versions(MODEL).await?;
        let blue = versions.iter().find(|version| version.label == "v1").context("it is not listed")?;
        ensure!(
            blue.phase == "retired" && blue.loaded_on.is_empty(),
            "{} on {:?}",
            blue.phase,
            blue.loaded_on
        );
        Ok(())
    })
    .await?;

    load.phase("and back");
    let output = starling(&mut cluster, &["rollout", "undo", "swap"]).await?;
    assert!(output.contains("undone: the previous traffic split is restored"), "{output}");
    wait::until("blue to answer", SETTLE_LIMIT, || async {
        let answered = load.load_stats()?.served_in("and back", "v1").count;
        ensure!(answered > 100, "{answered} times so far");
        Ok(())
    })
    .await?;
    let load_stats = load.stop().await?;
    assert_eq!(
        (load_stats.failures(), load_stats.retried.len()),
        (0, 0),
        "{:?} {:?}",
        load_stats.failed,
        load_stats.retried
    );
    let last = history(&admin, "swap").await?.pop().context("an end")?;
    assert_eq!(last.fields.ending.as_deref(), Some("undone"));
    Ok(())
}
