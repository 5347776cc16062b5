//! Measures the contestants in turn. Each of them runs in every round, so that a temporarily slower machine affects
//! all of them. A contestant is a server under a given load, such as Starling or an echo server with 16 clients.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use starling_bench::figures::{Figure, LoadSeries, RoundFigures};
use starling_bench::generator;
use starling_bench::load::{LoadProtocol, LoadSpec};
use starling_bench::outcome::BenchResult;
use starling_bench::payload::{AxisLengths, Payload, random_request};
use starling_bench::server::{ModelInputs, ServedModel, ServerTimes};
use starling_chaos::site::TestPaths;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::machine;
use super::models::ModelPaths;
use super::raw::{DISABLE_TELEMETRY, RawReport};

/// Number of different requests. With a single one, a cache could distort the result.
const REQUESTS: u64 = 8;

#[derive(Debug, Clone, Copy)]
pub struct RoundConfig {
    /// Rounds in which the contestants alternate.
    pub rounds: usize,
    /// Duration of the load before each measurement, which is not counted.
    pub warm_up: Duration,
    /// Duration of each measurement.
    pub duration: Duration,
    /// gRPC connections of a closed loop; 0 for one per client.
    pub connections: usize,
    /// Time for which the data plane is saturated, to count lost elections.
    pub saturation: Duration,
    /// Duration of the load before and after a version switch.
    pub around_switch: Duration,
}

impl RoundConfig {
    /// Pace for results that are published.
    pub fn full(rounds: usize, seconds: f64) -> Self {
        Self {
            rounds,
            warm_up: Duration::from_millis(500),
            duration: Duration::from_secs_f64(seconds),
            connections: 0,
            saturation: Duration::from_secs(60),
            around_switch: Duration::from_secs(5),
        }
    }

    /// Short pace for a test of the comparison itself.
    pub fn quick() -> Self {
        Self {
            rounds: 2,
            warm_up: Duration::from_millis(200),
            duration: Duration::from_millis(500),
            connections: 0,
            saturation: Duration::from_secs(3),
            around_switch: Duration::from_secs(1),
        }
    }
}

#[derive(Debug, Default)]
pub struct ScenarioResult {
    /// Figures with their requirements.
    pub rows: Vec<Figure>,
    /// Measurements that the figures are computed from.
    pub measurements: Vec<LoadSeries>,
}

/// State that all scenarios share.
pub struct Bench {
    pub pace: RoundConfig,
    /// Paths of binaries and libraries.
    pub site: TestPaths,
    /// Another build to compare this one with.
    pub against: Option<PathBuf>,
    pub models: ModelPaths,
    /// Runs the requests to servers that are not measured. It is idle during measurements.
    pub runtime: Runtime,
    folder: TempDir,
}

/// A contestant: a server, and the load to send to it.
pub struct BenchEntry {
    /// Name of the contestant and its load in the table.
    pub name: String,
    /// Model and server that get the requests.
    pub served: ServedModel,
    /// Process of the server, whose processor time is measured.
    pub pid: Option<u32>,
    /// Requests to send.
    pub payload: Arc<Payload>,
    pub load: LoadSpec,
}

/// One measurement of one contestant.
pub struct RoundSample {
    /// Summary.
    pub sample: RoundFigures,
    pub outcome: BenchResult,
}

impl Bench {
    /// Finds the required files, and writes the generated models to a temporary folder.
    pub fn new(pace: RoundConfig, against: Option<PathBuf>) -> Result<Self> {
        let site = TestPaths::find()?;
        let folder = tempfile::Builder::new().prefix("starling-bench-").tempdir()?;
        let models = ModelPaths::make(&site.checkout, folder.path())?;
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        Ok(Self { pace, site, against, models, runtime, folder })
    }

    /// Path of a file in the run's temporary folder.
    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Load of this number of clients for the usual time.
    pub fn clients(&self, clients: usize) -> LoadSpec {
        let connections = self.pace.connections;
        LoadSpec { connections, ..LoadSpec::closed(clients, self.pace.warm_up, self.pace.duration) }
    }

    /// Signature of a served model, read over gRPC.
    pub fn signature(&self, served: &ServedModel) -> Result<ModelInputs> {
        let context = || format!("{} at {}", served.model, served.server);
        self.runtime.block_on(served.signature()).with_context(context)
    }

    /// Requests with one random row each. They are the same for all contestants.
    pub fn payload(
        &self,
        protocol: LoadProtocol,
        server: &str,
        signature: &ModelInputs,
    ) -> Result<Arc<Payload>> {
        let inputs = AxisLengths { batch: 1, ..AxisLengths::default() };
        let requests: Vec<_> =
            (0..REQUESTS).map(|seed| random_request(signature, &inputs, seed)).collect::<Result<_, _>>()?;
        Ok(Arc::new(Payload::new(protocol, server, &requests, None)?))
    }

    /// Measures an entry once. Failed requests are counted, and do not end the measurement.
    pub fn turn(&self, entry: &BenchEntry) -> Result<RoundSample> {
        let spent = || entry.pid.map_or(Ok(Duration::ZERO), machine::processor_time);
        // An echo server has no statistics.
        let before = self.runtime.block_on(entry.served.statistics());
        let spent_before = spent()?;
        let mut outcome = generator::measure(&entry.served.server, &entry.payload, &entry.load)?;
        let spent = spent()?.saturating_sub(spent_before);
        if let Some(before) = before
            && let Some(after) = self.runtime.block_on(entry.served.statistics())
        {
            outcome.server = ServerTimes::between(&before, &after);
        }
        let requests = outcome.answered_since_start.max(1) as f64;
        let server_cpu_us = spent.as_secs_f64() * 1e6 / requests;
        let sample = RoundFigures { server_cpu_us, ..RoundFigures::new(&outcome) };
        Ok(RoundSample { sample, outcome })
    }

    /// Measures an entry for which no request should fail. Failures are reported at once, and added to the
    /// table.
    pub fn measure_expecting_success(&self, entry: &BenchEntry) -> Result<RoundSample> {
        let turn = self.turn(entry)?;
        for (code, failures) in &turn.outcome.errors {
            let count = failures.count;
            eprintln!("  {}: {count} requests failed with {code}: {}", entry.name, failures.example);
        }
        if turn.outcome.answered == 0 {
            bail!("{}: nothing was answered", entry.name);
        }
        Ok(turn)
    }

    /// Measures all entries in each round. Returns a measurement for each entry, in the same order.
    pub fn alternate<const N: usize>(
        &self,
        scenario: &str,
        entries: &[BenchEntry; N],
    ) -> Result<[LoadSeries; N]> {
        self.alternate_with(scenario, entries, |_, _| Ok(()))
    }

    /// Does the same, and calls `on_outcome(entry, outcome)` for each outcome.
    pub fn alternate_with<const N: usize>(
        &self,
        scenario: &str,
        entries: &[BenchEntry; N],
        on_outcome: impl FnMut(usize, &BenchResult) -> Result<()>,
    ) -> Result<[LoadSeries; N]> {
        let mut measurements = entries.each_ref().map(|entry| LoadSeries::new(scenario, &entry.name));
        self.take_turns(entries, &mut measurements, on_outcome)?;
        Ok(measurements)
    }

    /// Does the same for any number of entries.
    pub fn alternate_all(&self, scenario: &str, entries: &[BenchEntry]) -> Result<Vec<LoadSeries>> {
        let mut measurements: Vec<_> =
            entries.iter().map(|entry| LoadSeries::new(scenario, &entry.name)).collect();
        self.take_turns(entries, &mut measurements, |_, _| Ok(()))?;
        Ok(measurements)
    }

    /// Measures all entries, and also a session that is called in a loop on all cores, with `batch` rows in
    /// each run. The session is measured after the first entry of each round.
    pub fn alternate_with_sessions<const N: usize>(
        &self,
        scenario: &str,
        entries: &[BenchEntry; N],
        model: &Path,
        batch: usize,
    ) -> Result<([LoadSeries; N], LoadSeries)> {
        let cores = self.cores();
        let name = format!("session loop of {scenario}, {cores} threads, batches of {batch}, rows");
        let mut sessions = LoadSeries::new(scenario, &name);
        let measurements = self.alternate_with(scenario, entries, |entry, _| {
            if entry == 0 {
                let report = self.raw(model, cores, batch, self.pace.duration)?;
                sessions.rounds.push(RoundFigures::from_rows(report.rows_per_second));
            }
            Ok(())
        })?;
        Ok((measurements, sessions))
    }

    fn take_turns(
        &self,
        entries: &[BenchEntry],
        measurements: &mut [LoadSeries],
        mut on_outcome: impl FnMut(usize, &BenchResult) -> Result<()>,
    ) -> Result<()> {
        for round in 1..=self.pace.rounds {
            eprintln!("  round {round} of {}", self.pace.rounds);
            for (index, (entry, measurement)) in entries.iter().zip(&mut *measurements).enumerate() {
                let turn = self.measure_expecting_success(entry)?;
                on_outcome(index, &turn.outcome)?;
                measurement.rounds.push(turn.sample);
            }
        }
        Ok(())
    }

    /// Calls the session of a model in a loop, and returns the rows per second.
    pub fn raw(&self, model: &Path, threads: usize, batch: usize, duration: Duration) -> Result<RawReport> {
        let mut command = std::process::Command::new(std::env::current_exe()?);
        command.arg("raw").arg("--model").arg(model);
        command.args(["--threads", &threads.to_string(), "--batch", &batch.to_string()]);
        command.args(["--seconds", &duration.as_secs_f64().to_string()]);
        command.envs([DISABLE_TELEMETRY]);
        if let Some(library) = &self.site.onnxruntime {
            command.env("ORT_DYLIB_PATH", library);
        }
        let output = command.output()?;
        if !output.status.success() {
            bail!("the raw session loop failed: {}", String::from_utf8_lossy(&output.stderr).trim());
        }
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Returns the batch size with which all cores together process the most rows per second.
    pub fn best_batch(&self, model: &Path) -> Result<usize> {
        /// The search ends after this many slower sizes in a row, since one may be slower by chance.
        const SLOWER_IN_A_ROW: usize = 2;
        const BATCH_MAX: usize = 4_096;
        let probe = self.pace.duration / 4;
        let mut best_rate = 0.0;
        let mut best_batch = 1;
        let mut slower = 0;
        let mut batch = 1;
        while slower < SLOWER_IN_A_ROW && batch <= BATCH_MAX {
            let rows_per_second = self.raw(model, self.cores(), batch, probe)?.rows_per_second;
            slower += 1;
            if rows_per_second > best_rate {
                best_rate = rows_per_second;
                best_batch = batch;
                slower = 0;
            }
            batch *= 2;
        }
        Ok(best_batch)
    }

    /// Number of cores that this process, and so every contestant, may use.
    pub fn cores(&self) -> usize {
        std::thread::available_parallelism().map_or(1, usize::from)
    }
}
