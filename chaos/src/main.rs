//! `starling-chaos` runs random faults from a seed, or one of the fixed scenarios. It exits with 0 only if
//! all checks have passed.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};
use starling_chaos::report::ChaosReport;
use starling_chaos::run::prove::{parse_seeds, prove};
use starling_chaos::run::{self, FaultKind, Options};
use starling_chaos::scenarios::demo::DemoOptions;
use starling_chaos::scenarios::{
    alerts, bootstrap_race, demo, failover, jobs, join_snapshot, kill_all, leader_fault, locking, machines,
    partition, rolling_restart, rollouts, upgrade,
};
use starling_chaos::site::TestPaths;
use tokio::signal::unix::{SignalKind, signal};

/// Breaks real Starling clusters on purpose and reports what happened.
///
/// The binary under test is STARLING_BIN or the one next to this program; ONNX Runtime is ORT_DYLIB_PATH or
/// what deploy/fetch-onnxruntime.sh has fetched.
#[derive(Debug, Parser)]
#[command(name = "starling-chaos", version)]
struct Arguments {
    #[command(subcommand)]
    command: ChaosCommand,
}

#[derive(Debug, Subcommand)]
enum ChaosCommand {
    /// Start a cluster, send traffic, cause random faults, check the history and write a report.
    ///
    /// Exits with 0 if every check passed, 1 if one failed, 2 if the run could not be carried out, and 3 if
    /// its faults were too short or too mild for some check.
    Run {
        /// The same seed and options give the same faults
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Folder for the schedule, the history, the logs and report.html
        #[arg(long, value_name = "FOLDER", default_value = "chaos-report")]
        report: PathBuf,
        #[command(flatten)]
        options: Options,
    },
    /// Do the same as `run` for many seeds, and exit with 0 only if all of them pass.
    Prove {
        /// A range of seeds
        #[arg(long, default_value = "1-30", value_parser = parse_seeds)]
        seeds: RangeInclusive<u64>,
        /// Number of clusters that run at the same time
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..))]
        parallel: u8,
        /// Folder for the summary, and for the report of each seed
        #[arg(long, value_name = "FOLDER", default_value = "chaos-report")]
        report: PathBuf,
        #[command(flatten)]
        options: Options,
    },
    #[command(flatten)]
    Scenario(Scenario),
}

#[derive(Debug, Subcommand)]
enum Scenario {
    /// Run three nodes with two versions of a real model through several failures, under traffic.
    Demo {
        /// Let the cluster run on afterwards, and print what to try next.
        #[arg(long)]
        keep: bool,
    },
    /// All five strategies on real models with real labels, the leader killed in each.
    Rollouts,
    /// Let a model fail, kill the leader meanwhile, and list the notifications that were sent.
    ///
    /// If ALERTMANAGER names an Alertmanager binary, that is notified as well.
    Alerts,
    /// A job scores files while processes, nodes and leaders die.
    Jobs {
        /// Chooses the faults and their times.
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    #[cfg(feature = "streams")]
    /// A stream scores messages from a real Kafka broker while the broker, processes, nodes and leaders die.
    Streams {
        /// Chooses the faults and their times.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// How many of the seven kinds of faults to cause.
        #[arg(long, default_value_t = 7)]
        faults: usize,
    },
    /// Measure the time from SIGKILL of the leader to the next acknowledged write.
    Failover {
        /// Number of leaders to kill.
        #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=10_000))]
        kills: u32,
    },
    /// SIGKILL to the leader under traffic.
    KillLeader,
    /// SIGKILL to all three at once.
    KillAll,
    /// SIGSTOP to the leader.
    PauseLeader,
    /// The leader is partitioned from the other two under traffic.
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
    /// Upgrade three nodes from an older build to the one under test, one by one, under traffic.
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
    let command = Arguments::parse().command;
    let error_exit_code = if matches!(command, ChaosCommand::Scenario(_)) { 1 } else { 2 };
    // A signal drops the future of `execute`, which kills its nodes.
    let outcome = tokio::select! {
        outcome = Box::pin(execute(command)) => outcome,
        Ok(()) = interrupted() => {
            eprintln!("starling-chaos: interrupted; the nodes are stopped");
            return ExitCode::from(130);
        }
    };
    outcome.unwrap_or_else(|error| {
        eprintln!("starling-chaos: {error:#}");
        ExitCode::from(error_exit_code)
    })
}

async fn interrupted() -> std::io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        interrupt = tokio::signal::ctrl_c() => interrupt,
        _ = terminate.recv() => Ok(()),
    }
}

async fn execute(command: ChaosCommand) -> Result<ExitCode> {
    match command {
        ChaosCommand::Run { seed, report, options } => {
            let paths = TestPaths::find_binary()?;
            let check_report =
                Box::pin(run::run(&paths, &options, seed, &report, |line| println!("{line}"))).await?;
            println!("\n{check_report}\nreport: {}", report.join("report.html").display());
            Ok(check_report.conclusion().exit_code())
        }
        ChaosCommand::Prove { seeds, parallel, report, options } => {
            let has_passed =
                prove(&TestPaths::find_binary()?, &options, seeds, parallel.into(), &report).await?;
            Ok(if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        }
        ChaosCommand::Scenario(scenario) => Ok(Box::pin(run_scenario(scenario)).await?.exit_code()),
    }
}

async fn run_scenario(scenario: Scenario) -> Result<ChaosReport> {
    let paths = TestPaths::find()?;
    let report = match scenario {
        // The demo prints its own table before it suggests the next steps.
        Scenario::Demo { keep } => return demo::run(&paths, DemoOptions { keep }).await,
        // This scenario prints its own tables while it runs.
        Scenario::Rollouts => return rollouts::run(&paths).await,
        Scenario::Alerts => alerts::run(&paths).await?,
        Scenario::Jobs { seed } => jobs::run(&paths, seed).await?,
        #[cfg(feature = "streams")]
        Scenario::Streams { seed, faults } => {
            starling_chaos::scenarios::streams::run(&paths, seed, faults).await?
        }
        Scenario::Failover { kills } => failover::run(&paths, kills).await?,
        Scenario::KillLeader => leader_fault::run(&paths, FaultKind::Kill).await?,
        Scenario::KillAll => kill_all::run(&paths).await?,
        Scenario::PauseLeader => leader_fault::run(&paths, FaultKind::Pause).await?,
        Scenario::Partition => partition::run(&paths).await?,
        Scenario::RollingRestart => rolling_restart::run(&paths).await?,
        Scenario::Locking => locking::run(&paths).await?,
        Scenario::Machines { seed } => machines::run(&paths, seed).await?,
        Scenario::Upgrade { from } => upgrade::run(&paths, &from).await?,
        Scenario::JoinSnapshot => join_snapshot::run(&paths).await?,
        Scenario::BootstrapRace { seed } => bootstrap_race::run(&paths, seed).await?,
    };
    println!("{}", report.table());
    Ok(report)
}
