//! Saturates all of three nodes. Heartbeats must still arrive in time.

use anyhow::{Result, ensure};
use starling_bench::figures::{Figure, Goal, LoadSeries, RoundFigures};
use starling_bench::generator;
use starling_bench::load::{LoadProtocol, LoadSpec};

use super::{Bench, ScenarioResult};
use crate::harness::contestants::{Starling, default_settings};

const NAME: &str = "elections";
const MODEL: &str = "tiny";
const NODES: usize = 3;
const CLIENTS_PER_NODE: usize = 64;

pub(super) fn run(bench: &Bench) -> Result<ScenarioResult> {
    let mut starling = Starling::start(bench, NODES)?;
    starling.serve(MODEL, &bench.models.tiny, default_settings())?;
    let before = starling.term()?;
    let load = LoadSpec::closed(CLIENTS_PER_NODE, bench.pace.warm_up, bench.pace.saturation);
    let mut all_running = Vec::new();
    for node in 0..NODES {
        let entry = starling.entry(node, LoadProtocol::Grpc, MODEL, CLIENTS_PER_NODE)?;
        all_running.push(generator::start(&entry.served.server, &entry.payload, &load)?);
    }
    let mut measurements = Vec::new();
    for (node, running) in all_running.into_iter().enumerate() {
        let outcome = running.finish()?;
        ensure!(outcome.answered > 0, "node {} answered nothing", node + 1);
        let sample = RoundFigures::new(&outcome);
        measurements.push(LoadSeries {
            scenario: NAME.to_owned(),
            contestant: format!("tiny at node {} of 3, 64 clients", node + 1),
            rounds: vec![sample],
        });
    }
    // Each new term is an election. Because of the pre-vote, every one of them replaces a leader.
    let elections = starling.term()?.saturating_sub(before) as f64;
    let seconds = bench.pace.saturation.as_secs();
    let figure = format!("elections within {seconds} s of a saturated data plane");
    let rows = vec![Figure::new(NAME, figure, Goal::AtMost(0.0), vec![elections])];
    Ok(ScenarioResult { rows, measurements })
}
