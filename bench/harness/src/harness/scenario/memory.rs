//! Measures the memory of an idle node with three models, without the models themselves.

use std::time::{Duration, Instant};

use anyhow::Result;
use starling_bench::figures::{Figure, Goal};

use super::{Bench, ScenarioResult};
use crate::harness::contestants::{Starling, default_settings};
use crate::harness::machine;

const NAME: &str = "memory";
/// The node counts as idle once its memory has not changed for this long.
const STEADY_FOR: Duration = Duration::from_secs(2);
const STEADY_LIMIT: Duration = Duration::from_secs(30);
const POLL_EVERY: Duration = Duration::from_millis(200);
const MIB: f64 = 1_048_576.0;

pub(super) fn run(bench: &Bench) -> Result<ScenarioResult> {
    let mut starling = Starling::start(bench, 1)?;
    let empty = steady_resident_bytes(starling.pid(0))?;
    let models = [("tiny", &bench.models.tiny), ("mlp", &bench.models.mlp), ("trees", &bench.models.trees)];
    let mut file_bytes = 0;
    for (model, file) in models {
        starling.serve(model, file, default_settings())?;
        file_bytes += std::fs::metadata(file)?.len();
    }
    let with_models = steady_resident_bytes(starling.pid(0))?;
    let mib = |bytes: u64| vec![bytes as f64 / MIB];
    // A model takes at least the size of its file, so the result is too large rather than too small.
    let overhead_bytes = with_models.saturating_sub(file_bytes);
    let rows = vec![
        Figure::new(
            NAME,
            "idle, three models, besides their files, MiB",
            Goal::AtMost(120.0),
            mib(overhead_bytes),
        ),
        Figure::new(NAME, "idle, three models, all of it, MiB", Goal::Nothing, mib(with_models)),
        Figure::new(NAME, "idle, no model, MiB", Goal::Nothing, mib(empty)),
    ];
    Ok(ScenarioResult { rows, measurements: Vec::new() })
}

/// Returns the resident memory once it has changed by less than 1 % for a while, or when the time limit is
/// reached.
fn steady_resident_bytes(pid: u32) -> Result<u64> {
    let begin = Instant::now();
    let mut since = Instant::now();
    let mut reference = machine::resident_bytes(pid)?;
    loop {
        std::thread::sleep(POLL_EVERY);
        let resident = machine::resident_bytes(pid)?;
        if resident.abs_diff(reference) > reference / 100 {
            reference = resident;
            since = Instant::now();
        }
        if since.elapsed() >= STEADY_FOR || begin.elapsed() >= STEADY_LIMIT {
            return Ok(resident);
        }
    }
}
