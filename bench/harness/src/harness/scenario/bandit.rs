//! Measures the cost for a request if a bandit with four arms chooses its version, compared with a model that
//! has a single version.

use anyhow::Result;
use starling_bench::figures::{Figure, Goal, ratios};
use starling_bench::load::LoadProtocol;

use super::{Bench, ScenarioResult};
use crate::harness::contestants::{FIRST_VERSION, Starling, default_settings};

const NAME: &str = "bandit";
const CLIENTS: usize = 16;
const ARMS: [&str; 4] = [FIRST_VERSION, "v2", "v3", "v4"];
/// The bandit gets no rewards, so its weights do not change.
const MANIFEST: &str = "\
apiVersion: starling/v1
kind: Rollout
metadata: { name: arms }
spec:
  model: arms
  from: v1
  strategy:
    bandit:
      arms:
        - { name: a, version: v1, weight: 25% }
        - { name: b, version: v2, weight: 25% }
        - { name: c, version: v3, weight: 25% }
        - { name: d, version: v4, weight: 25% }
      policy: { thompson: {} }
      reward: { conversion: {} }
      publishEvery: 1s
";

pub(super) fn run(bench: &Bench) -> Result<ScenarioResult> {
    let mut starling = Starling::start(bench, 1)?;
    starling.serve("plain", &bench.models.tiny, default_settings())?;
    for arm in ARMS {
        starling.push("arms", arm, &bench.models.tiny, default_settings(), 1)?;
    }
    let manifest = bench.file("bandit.yaml");
    std::fs::write(&manifest, MANIFEST)?;
    starling.apply(&manifest)?;
    let entries = [
        starling.entry(0, LoadProtocol::Grpc, "plain", CLIENTS)?,
        starling.entry(0, LoadProtocol::Grpc, "arms", CLIENTS)?,
    ];
    let measurements = bench.alternate(NAME, &entries)?;
    let [plain, arms] = &measurements;
    let rows = vec![Figure::new(
        NAME,
        "requests per second, a bandit of 4 arms / a plain route, 16 clients",
        Goal::AtLeast(0.95),
        ratios(&arms.rates(), &plain.rates()),
    )];
    Ok(ScenarioResult { rows, measurements: measurements.into() })
}
