//! Replaces machines one after the other, restores one from an older disk, moves one to another address and
//! starts one twice. The cluster must continue, and keep every write.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use super::{SETTLE_LIMIT, STOP_LIMIT, check_digests_equal};
use crate::cluster::{ClusterConfig, START_LIMIT, TestCluster};
use crate::digits::MODEL;
use crate::report::ChaosReport;
use crate::site::TestPaths;
use crate::wait;

/// Pause between two replacements, like that of an operator or a tool.
const REPLACEMENT_PAUSE: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// Replaces all nodes in turn: an old node is stopped, and then a new one joins.
    ReplaceAll,
    /// Restores a node from an older snapshot of its disk.
    OlderDisk,
    /// Runs a copy of a node at the same time.
    Copied,
    /// Restarts a node with new addresses, but with the `--join` of its first start.
    OtherAddress,
}

/// Runs the scenario. `seed` determines the order of the faults and the nodes that they affect.
pub async fn run(paths: &TestPaths, seed: u64) -> Result<ChaosReport> {
    let mut random = StdRng::seed_from_u64(seed);
    // Replaced machines are forgotten while the scenario runs, not after days.
    let config = ClusterConfig::patient().env("STARLING_FORGET_AFTER", "20s");
    let mut cluster = TestCluster::start(paths, config, 3).await?;
    let mut report = ChaosReport::default();
    report.info("seed", seed.to_string());
    let mut writes = Writes { paths, labels: Vec::new() };
    writes.push_versions(&mut cluster, 2).await?;

    let mut faults = [Fault::ReplaceAll, Fault::OlderDisk, Fault::Copied, Fault::OtherAddress];
    faults.shuffle(&mut random);
    for fault in faults {
        let healed = inject_and_recover(&mut cluster, fault, &mut writes, &mut random).await;
        let output = healed
            .as_ref()
            .map_or_else(|error| format!("{error:#}"), |()| "the cluster has recovered".into());
        report.check(format!("{fault:?}"), output, healed.is_ok());
        if healed.is_err() {
            return Ok(report);
        }
    }
    let versions = cluster.admin()?.versions(MODEL).await?;
    let lost: Vec<&String> = writes
        .labels
        .iter()
        .filter(|label| !versions.iter().any(|version| version.label == **label))
        .collect();
    report.check("acknowledged writes", format!("{}, lost: {lost:?}", writes.labels.len()), lost.is_empty());
    check_digests_equal(&mut cluster, &mut report).await?;
    Ok(report)
}

/// The acknowledged versions of a model.
struct Writes<'a> {
    paths: &'a TestPaths,
    labels: Vec<String>,
}

impl Writes<'_> {
    async fn push_versions(&mut self, cluster: &mut TestCluster, count: usize) -> Result<()> {
        for _ in 0..count {
            let label = format!("w{}", self.labels.len());
            cluster.admin()?.push(MODEL, &label, &self.paths.digits_v1()).await?;
            self.labels.push(label);
        }
        Ok(())
    }
}

async fn inject_and_recover(
    cluster: &mut TestCluster,
    fault: Fault,
    writes: &mut Writes<'_>,
    random: &mut StdRng,
) -> Result<()> {
    let running = cluster.running();
    let victim = *running.choose(random).context("no node runs")?;
    match fault {
        Fault::ReplaceAll => {
            for old in running {
                if random.random_bool(0.5) {
                    cluster.node(old).kill().await?;
                } else {
                    cluster.node(old).terminate(STOP_LIMIT).await?;
                }
                let new = cluster.add(&[]).await?;
                cluster.node(new).ready(START_LIMIT).await?;
                writes.push_versions(cluster, 1).await.context("after a machine was replaced")?;
                tokio::time::sleep(REPLACEMENT_PAUSE).await;
            }
        }
        Fault::OlderDisk => {
            let data = cluster.node(victim).spec().home.join("data");
            let older = cluster.folder().join("older");
            cluster.node(victim).terminate(STOP_LIMIT).await?;
            copy_folder(&data, &older)?;
            cluster.restart(victim).await?;
            cluster.settled(SETTLE_LIMIT).await?;
            writes.push_versions(cluster, 3).await?;
            cluster.node(victim).kill().await?;
            fs::remove_dir_all(&data)?;
            fs::rename(&older, &data)?;
            cluster.restart(victim).await?;
        }
        Fault::Copied => {
            let mut spec = cluster.node(victim).spec().clone();
            cluster.node(victim).terminate(STOP_LIMIT).await?;
            spec.home = cluster.folder().join("copy");
            copy_folder(&cluster.node(victim).spec().home.join("data"), &spec.home.join("data"))?;
            cluster.restart(victim).await?;
            writes.push_versions(cluster, 3).await?;
            let others = cluster.running().into_iter().filter(|node| *node != victim);
            let join: Vec<String> = others.map(|node| cluster.nodes()[node].peer().to_string()).collect();
            let ports = cluster.free_ports(victim)?;
            let copy = cluster.add_copy(spec, ports, &join.join(",")).await?;
            let first_exit =
                wait::until("one of two nodes with the same identity to exit", SETTLE_LIMIT, || {
                    let ended = [victim, copy].into_iter().find(|node| !cluster.node(*node).is_running());
                    async move { ended.context("both run") }
                });
            let exited_node = first_exit.await?;
            let status = cluster.node(exited_node).ended(STOP_LIMIT).await?;
            ensure!(status.code() == Some(2), "it ended with {status}, and would be started again for ever");
        }
        Fault::OtherAddress => {
            cluster.node(victim).terminate(STOP_LIMIT).await?;
            let ports = cluster.free_ports(victim)?;
            cluster.start_again(victim, ports, /* join */ None).await?;
            cluster.node(victim).ready(START_LIMIT).await?;
        }
    }

    wait_until_all_alive(cluster).await?;
    writes.push_versions(cluster, 1).await
}

/// Waits until all running nodes are members, have the same Raft log and are reachable, and there are no other
/// members.
async fn wait_until_all_alive(cluster: &mut TestCluster) -> Result<()> {
    cluster.settled(SETTLE_LIMIT).await?;
    let running = cluster.running().len();
    let admin = cluster.admin()?;
    wait::until("all members to be alive", SETTLE_LIMIT, || async {
        let nodes = admin.nodes().await?;
        let silent: Vec<u64> = nodes.iter().filter(|node| !node.alive).map(|node| node.node_id).collect();
        if !silent.is_empty() || nodes.len() != running {
            bail!("{} members, {running} run; silent: {silent:?}", nodes.len());
        }
        Ok(())
    })
    .await
}

fn copy_folder(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        let kind = entry.file_type()?;
        if kind.is_dir() {
            copy_folder(&entry.path(), &to)?;
        } else if kind.is_file() {
            fs::copy(entry.path(), to)?;
        }
    }
    Ok(())
}
