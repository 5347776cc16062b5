//! Faults for a cluster of three nodes that runs batch jobs or scores Kafka streams.

use std::time::Duration;

use anyhow::Result;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::cluster::{START_LIMIT, TestCluster};
use crate::process::children;
use crate::scenarios::SETTLE_LIMIT;

/// Length of a pause or network partition. It is long enough for the node's job parts and Kafka partitions to be
/// reassigned.
const OUTAGE_DURATION: Duration = Duration::from_secs(25);
/// The test network identifies its hosts by index: 0 to 2 are the nodes, and this is an external system such as Kafka.
pub const EXTERNAL_INDEX: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobFault {
    /// Kills all processes that run jobs.
    KillWorker,
    KillNode,
    KillLeader,
    /// Kills all nodes at the same time.
    KillAll,
    /// Pauses a node for longer than the others wait for it.
    PauseNode,
    /// Partitions a node for `OUTAGE_DURATION`. The node continues to work, and its messages arrive afterwards.
    CutOff,
}

impl JobFault {
    pub const ALL: [Self; 6] =
        [Self::KillWorker, Self::KillNode, Self::KillLeader, Self::PauseNode, Self::CutOff, Self::KillAll];
}

/// Causes the fault, and waits until all nodes have the same Raft log again.
pub async fn inject(cluster: &mut TestCluster, fault: JobFault, random: &mut StdRng) -> Result<()> {
    let victim = random.random_range(0..3);
    match fault {
        JobFault::KillWorker => {
            for pid in (0..3).flat_map(|node| children(cluster.nodes()[node].pid())) {
                let pid = i32::try_from(pid).ok().and_then(rustix::process::Pid::from_raw);
                if let Some(pid) = pid {
                    // The process may have ended by itself.
                    let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
                }
            }
        }
        JobFault::KillNode => {
            cluster.node(victim).kill().await?;
            cluster.restart(victim).await?;
        }
        JobFault::KillLeader => {
            let leader = cluster.leader(SETTLE_LIMIT).await?;
            cluster.node(leader).kill().await?;
            cluster.restart(leader).await?;
        }
        JobFault::KillAll => {
            for node in 0..3 {
                cluster.node(node).kill().await?;
            }
            for node in 0..3 {
                let ports = cluster.node(node).ports();
                cluster.start_again(node, ports, None).await?;
            }
            for node in 0..3 {
                cluster.node(node).ready(START_LIMIT).await?;
            }
        }
        JobFault::PauseNode => {
            cluster.node(victim).pause()?;
            tokio::time::sleep(OUTAGE_DURATION).await;
            cluster.node(victim).resume()?;
        }
        JobFault::CutOff => {
            let others: Vec<usize> = (0..=EXTERNAL_INDEX).filter(|other| *other != victim).collect();
            cluster.network().partition(&[&[victim], &others]);
            tokio::time::sleep(OUTAGE_DURATION).await;
            cluster.network().heal();
        }
    }

    cluster.settled(SETTLE_LIMIT).await
}
