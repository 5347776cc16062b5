//! Measures the cost of recording a request, compared with the same model without recording.

use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::{Context, Result};
use starling_bench::figures::{Figure, Goal, ratios};
use starling_bench::load::LoadProtocol;

use super::{Bench, ScenarioResult};
use crate::harness::contestants::{Starling, default_settings};

const NAME: &str = "capture";
const CLIENTS: usize = 16;
const MANIFEST: &str = "\
apiVersion: starling/v1
kind: Capture
metadata: { name: recorded }
spec: {}
";
const UNRECORDED_METRIC: &str = "starling_unrecorded_predictions_total{";

pub(super) fn run(bench: &Bench) -> Result<ScenarioResult> {
    let mut starling = Starling::start(bench, 1)?;
    starling.serve("plain", &bench.models.mlp, default_settings())?;
    starling.serve("recorded", &bench.models.mlp, default_settings())?;
    let manifest = bench.file("capture.yaml");
    std::fs::write(&manifest, MANIFEST)?;
    starling.apply(&manifest)?;
    let entries = [
        starling.entry(0, LoadProtocol::Grpc, "plain", CLIENTS)?,
        starling.entry(0, LoadProtocol::Grpc, "recorded", CLIENTS)?,
    ];
    let measurements = bench.alternate(NAME, &entries)?;
    let [plain, recorded] = &measurements;
    let rows = vec![
        Figure::new(
            NAME,
            "requests per second, recorded / not, mlp, 16 clients",
            Goal::AtLeast(0.9),
            ratios(&recorded.rates(), &plain.rates()),
        ),
        Figure::new(
            NAME,
            "of them, missing in the inference log",
            Goal::AtMost(0.0),
            vec![unrecorded_predictions(&starling.metrics(0)?)?],
        ),
    ];
    Ok(ScenarioResult { rows, measurements: measurements.into() })
}

fn unrecorded_predictions(metrics: &str) -> Result<f64> {
    let lines = metrics.lines().filter(|line| line.starts_with(UNRECORDED_METRIC));
    lines.map(|line| Ok(line.rsplit(' ').next().context("a line without a value")?.parse::<f64>()?)).sum()
}

impl Starling<'_> {
    fn metrics(&mut self, node: usize) -> Result<String> {
        let mut stream = TcpStream::connect(self.metrics_address(node))?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        Ok(text)
    }
}
