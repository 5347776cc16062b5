//! Measures the same overload with the generator on a core that the node does not use. Any loss compared with
//! the peak is then caused by the node, not by the generator's threads.

use anyhow::{Result, ensure};
use starling_bench::figures::{Figure, Goal, LoadSeries, median, ratios};
use starling_bench::load::{LoadProtocol, LoadSpec};

use super::overload::{LONGER, MODEL, answered, clients_at_peak, make_slow_enough};
use super::{Bench, ScenarioResult};
use crate::harness::contestants::{Starling, by_default};
use crate::harness::machine;

const NAME: &str = "overload-apart";

pub(super) fn run(bench: &Bench) -> Result<ScenarioResult> {
    make_slow_enough(bench)?;
    let cores = machine::cores()?;
    ensure!(cores.len() > 1, "the node and the generator need a core each");
    let (of_generator, of_node) = cores.split_at(1);
    let mut starling = machine::on_cores(of_node, || Starling::start(bench, 1))?;
    starling.serve(MODEL, &bench.models.slow, by_default())?;
    machine::on_cores(of_generator, || measure(bench, &mut starling))
}

fn measure(bench: &Bench, starling: &mut Starling<'_>) -> Result<ScenarioResult> {
    let clients = clients_at_peak(bench, starling)?;
    let measurement =
        |contestant: String| LoadSeries { scenario: NAME.to_owned(), contestant, rounds: Vec::new() };
    let mut peak = measurement(format!("slow, peak: {clients} clients"));
    let mut near = measurement("slow at 0.9 of the peak".to_owned());
    let mut twice = measurement("slow at twice the peak".to_owned());
    for _ in 0..bench.pace.rounds {
        let mut entry = starling.entry(0, LoadProtocol::Grpc, MODEL, clients)?;
        peak.rounds.push(answered(bench.turn(&entry)?)?);
        let peak_rate = median(&peak.rates());
        for (share, measurement) in [(0.9, &mut near), (2.0, &mut twice)] {
            let (warm_up, duration) = (bench.pace.warm_up * LONGER, bench.pace.duration * LONGER);
            entry.load = LoadSpec::open(share * peak_rate, warm_up, duration);
            measurement.rounds.push(answered(bench.turn(&entry)?)?);
        }
    }
    let row = |figure, asked, rounds| Figure::new(NAME, figure, asked, rounds);
    let rows = vec![
        row("2 × peak: goodput / peak", Goal::AtLeast(0.9), ratios(&twice.rates(), &peak.rates())),
        row("2 × peak: p99 of admitted / p99 at 0.9", Goal::AtMost(2.0), ratios(&twice.p99s(), &near.p99s())),
    ];
    Ok(ScenarioResult { rows, measurements: vec![peak, near, twice] })
}
