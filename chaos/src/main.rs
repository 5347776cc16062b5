//! `starling-chaos` has a command for each scenario. Each prints a table, and exits with 0 only if all its
//! checks have passed.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};
use starling_chaos::report::Report;
use starling_chaos::scenarios::demo::DemoOptions;
use starling_chaos::scenarios::{
    alerts, bootstrap_race, demo, jobs, join_snapshot, kill_all, kill_leader, locking, machines, partition,
    pause_leader, rolling_restart, rollouts, upgrade,
};
use starling_chaos::site::Site;

/// Breaks real Starling clusters on purpose and reports what happened.
///
/// The binary under test is STARLING_BIN or the one beside this program; ONNX
/// Runtime is ORT_DYLIB_PATH or what deploy/fetch-onnxruntime.sh has fetched.
#[derive(Debug, Parser)]
#[command(name = "starling-chaos", version)]
struct Arguments {
    #[command(subcommand)]
    scenario: Scenario,
}

#[derive(Debug, Subcommand)]
enum Scenario {
    /// Three nodes, two versions of a real model, and a bad day, under traffic.
    Demo {
        /// Let the cluster run on afterwards, and print what to try next.
        #[arg(long)]
        keep: bool,
    },
    /// All five strategies on real models with real labels, the leader killed in each.
    Rollouts,
    /// A model that fails, a leader that is killed meanwhile, and the list of what people were told.
    ///
    /// ALERTMANAGER names one, which is told as well.
    Alerts,
    /// A job scores files while processes, nodes and leaders die.
    Jobs {
        /// Chooses the faults and their times.
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    #[cfg(feature = "streams")]
    /// A stream answers messages of a real Kafka broker while that, processes, nodes and leaders die.
    Streams {
        /// Chooses the faults and their times.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// How many of the seven kinds of bad days.
        #[arg(long, default_value_t = 7)]
        faults: usize,
    },
    /// SIGKILL to the leader under traffic.
    KillLeader,
    /// SIGKILL to all three at once.
    KillAll,
    /// SIGSTOP to the leader.
    PauseLeader,
    /// The leader is cut off from the other two under traffic.
    Partition,
    /// SIGTERM and a new start, one node after the other, under traffic.
    RollingRestart,
    /// An open cluster gets its secret, and later another one, under traffic.
    Locking,
    /// Machines are replaced one by one, restored from older disks, copied and moved.
    Machines {
        /// Decides the order of the faults and the nodes that they hit.
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Three nodes of an older build are brought to the one under test, one by one, under traffic.
    Upgrade {
        /// The older binary.
        #[arg(long, value_name = "BINARY")]
        from: PathBuf,
    },
    /// A new node joins a cluster that has purged the beginning of its log.
    JoinSnapshot,
    /// Three nodes found one cluster while they are killed and started again.
    BootstrapRace {
        /// Chooses which nodes are killed, and when.
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
}

#[tokio::main]
async fn main() -> ExitCode {
    // This future is dropped on Ctrl-C too, so that no node keeps running.
    let outcome = tokio::select! {
        outcome = run(Arguments::parse().scenario) => outcome,
        _ = tokio::signal::ctrl_c() => {
            eprintln!("starling-chaos: interrupted; the nodes are stopped");
            return ExitCode::from(130);
        }
    };
    match outcome {
        Ok(report) => report.exit_code(),
        Err(error) => {
            eprintln!("starling-chaos: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(scenario: Scenario) -> Result<Report> {
    let site = Site::find()?;
    let report = match scenario {
        // The demo prints its own table before it suggests the next steps.
        Scenario::Demo { keep } => return demo::run(&site, DemoOptions { keep }).await,
        // This scenario prints its own tables while it runs.
        Scenario::Rollouts => return rollouts::run(&site).await,
        Scenario::Alerts => alerts::run(&site).await?,
        Scenario::Jobs { seed } => jobs::run(&site, seed).await?,
        #[cfg(feature = "streams")]
        Scenario::Streams { seed, faults } => {
            starling_chaos::scenarios::streams::run(&site, seed, faults).await?
        }
        Scenario::KillLeader => kill_leader::run(&site).await?,
        Scenario::KillAll => kill_all::run(&site).await?,
        Scenario::PauseLeader => pause_leader::run(&site).await?,
        Scenario::Partition => partition::run(&site).await?,
        Scenario::RollingRestart => rolling_restart::run(&site).await?,
        Scenario::Locking => locking::run(&site).await?,
        Scenario::Machines { seed } => machines::run(&site, seed).await?,
        Scenario::Upgrade { from } => upgrade::run(&site, &from).await?,
        Scenario::JoinSnapshot => join_snapshot::run(&site).await?,
        Scenario::BootstrapRace { seed } => bootstrap_race::run(&site, seed).await?,
    };
    println!("{}", report.table());
    Ok(report)
}
