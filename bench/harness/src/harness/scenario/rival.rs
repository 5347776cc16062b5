//! Compares Triton with Starling, on the same cores and with the same requests. PyPI has only Triton's Python
//! backend, which is not its fastest.

use anyhow::{Context, Result};
use starling_bench::figures::{Figure, Goal, ratios};
use starling_bench::load::LoadProtocol;

use super::{Bench, ScenarioResult};
use crate::harness::contest::BenchEntry;
use crate::harness::contestants::{Starling, default_settings};
use crate::harness::triton::Triton;

const NAME: &str = "rival";
const CLIENTS: [usize; 3] = [1, 16, 64];
/// Required rate of Starling, as a multiple of Triton's.
const GOALS: [(&str, f64); 2] = [("tiny", 1.8), ("mlp", 1.5)];

pub(super) fn run(bench: &Bench) -> Result<ScenarioResult> {
    let mut starling = Starling::start(bench, 1)?;
    let files = [&bench.models.tiny, &bench.models.mlp];
    let mut described = Vec::new();
    for ((model, _), file) in GOALS.iter().zip(files) {
        starling.serve(model, file, default_settings())?;
        let signature = bench.signature(&starling.served(0, LoadProtocol::Grpc, model))?;
        let answer = starling.sample_response(model)?;
        let output = answer.outputs.first().context("an answer without outputs")?;
        let columns = *output.shape.last().context("an output without axes")?;
        described.push((signature, output.name.clone(), columns, file));
    }

    let models: Vec<_> = described
        .iter()
        .map(|(signature, output, columns, file)| (signature, output.as_str(), *columns, file.as_path()))
        .collect();
    let triton = Triton::start(bench, &models)?;
    let mut entries = Vec::new();
    for (signature, ..) in &described {
        for clients in CLIENTS {
            let served = triton.served(&signature.model);
            let payload = bench.payload(LoadProtocol::Grpc, &served.server, signature)?;
            entries.push(BenchEntry {
                name: format!("triton (Python backend), {}, clients: {clients}", signature.model),
                served,
                // The processor time of Triton's Python process would be missing, so none is measured.
                pid: None,
                payload,
                load: bench.clients(clients),
            });
            entries.push(starling.entry(0, LoadProtocol::Grpc, &signature.model, clients)?);
        }
    }

    let measurements = bench.alternate_all(NAME, &entries)?;
    let mut rows = Vec::new();

    // The measurements have the order of `entries`: for each model and number of clients, Triton and then Starling.
    let points = GOALS.iter().flat_map(|goal| CLIENTS.iter().map(move |clients| (goal, clients)));
    for (((model, speedup), clients), pair) in points.zip(measurements.as_chunks::<2>().0) {
        let [triton_series, starling_series] = pair;
        rows.push(Figure::new(
            NAME,
            format!("{model}, clients: {clients}: rate / Triton's"),
            Goal::AtLeast(*speedup),
            ratios(&starling_series.rates(), &triton_series.rates()),
        ));
        rows.push(Figure::new(
            NAME,
            format!("{model}, clients: {clients}: p99 / Triton's"),
            Goal::AtMost(1.0),
            ratios(&starling_series.p99s(), &triton_series.p99s()),
        ));
    }

    Ok(ScenarioResult { rows, measurements })
}
