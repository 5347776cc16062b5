//! `make bench` compares Starling with its theoretical limits, in one run on the same cores.
//!
//! The contestants take turns in each round: `echo`, a minimal tonic server that answers the same messages
//! without a model; `raw`, a session that is called in a loop; and `starling` itself. Each of them runs in a
//! separate process, and this one generates the load.

mod harness;

use std::path::PathBuf;

use anyhow::Context;
use clap::{Parser, Subcommand};
use starling_bench::figures;

// The same allocator as in a node, so that the echo server and the load generator are at no disadvantage.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Debug, Parser)]
#[command(version, about = "Measure Starling against a bare gRPC echo and a bare session loop")]
enum Arguments {
    /// Run the comparison and print its table
    Run(harness::HarnessArgs),
    /// Print the figures of an earlier run as Markdown
    Report {
        /// The file that `run --json` wrote
        figures: PathBuf,
    },
    #[command(flatten)]
    Process(Process),
}

/// The processes that `run` starts.
#[derive(Debug, Subcommand)]
enum Process {
    /// The bare echo server; prints its address and serves until it is killed
    #[command(hide = true)]
    Echo(harness::echo::EchoArgs),
    /// The bare session loop; prints one JSON report
    #[command(hide = true)]
    Raw(harness::raw::RawArgs),
}

fn main() -> anyhow::Result<()> {
    match Arguments::parse() {
        Arguments::Run(args) => harness::run(&args),
        Arguments::Report { figures } => report(&figures),
        Arguments::Process(Process::Echo(args)) => harness::echo::serve(&args),
        Arguments::Process(Process::Raw(args)) => harness::raw::run(&args),
    }
}

fn report(path: &PathBuf) -> anyhow::Result<()> {
    let text = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let figures: figures::Figures = serde_json::from_slice(&text)
        .with_context(|| format!("{} is not what `run --json` writes", path.display()))?;
    print!("{}", figures::markdown(&figures));
    Ok(())
}
