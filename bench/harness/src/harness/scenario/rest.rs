//! Measures the tiny model over REST with binary tensors, and compares it with gRPC.

use anyhow::Result;
use starling_bench::figures::{Figure, Goal, ratios};
use starling_bench::load::LoadProtocol;

use super::{Bench, ScenarioResult};
use crate::harness::contestants::{Starling, default_settings};

const NAME: &str = "rest";
const MODEL: &str = "tiny";
const CLIENTS: usize = 16;

pub(super) fn run(bench: &Bench) -> Result<ScenarioResult> {
    let mut starling = Starling::start(bench, 1)?;
    starling.serve(MODEL, &bench.models.tiny, default_settings())?;
    let entries = [
        starling.entry(0, LoadProtocol::Grpc, MODEL, CLIENTS)?,
        starling.entry(0, LoadProtocol::RestBinary, MODEL, CLIENTS)?,
        starling.entry(0, LoadProtocol::Rest, MODEL, CLIENTS)?,
    ];
    let measurements = bench.alternate(NAME, &entries)?;
    let [grpc, binary, json] = &measurements;
    let rows = vec![
        Figure::new(
            NAME,
            "16 clients: REST binary's rate / gRPC's",
            Goal::AtLeast(0.6),
            ratios(&binary.rates(), &grpc.rates()),
        ),
        Figure::new(
            NAME,
            "16 clients: REST JSON's rate / gRPC's",
            Goal::Nothing,
            ratios(&json.rates(), &grpc.rates()),
        ),
    ];
    Ok(ScenarioResult { rows, measurements: measurements.into() })
}
