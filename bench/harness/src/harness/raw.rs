//! Calls ONNX Runtime sessions in a loop on several threads, which measures the cost of the model alone.

use std::path::{Path, PathBuf};
use std::sync::Barrier;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use ort::environment::Environment;
use ort::session::Session;
use ort::value::TensorRef;
use serde::{Deserialize, Serialize};

const WARM_UP: Duration = Duration::from_millis(200);
/// The clock is read only this often, so that the cost of reading it is negligible even for a small model.
const CLOCK_EVERY: Duration = Duration::from_micros(200);

#[derive(Debug, Args)]
pub struct RawArgs {
    /// The ONNX file: one FP32 input [-1, columns]
    #[arg(long)]
    model: PathBuf,
    /// Threads, each with a session of its own
    #[arg(long)]
    threads: usize,
    /// Rows per run
    #[arg(long)]
    batch: usize,
    /// How long to measure
    #[arg(long)]
    seconds: f64,
}

/// Result of a measurement.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct RawReport {
    /// Rows per second for all threads together.
    pub rows_per_second: f64,
    /// Mean duration of a run on one thread.
    pub run_us: f64,
}

/// Environment variable for every process that loads ONNX Runtime. It disables telemetry.
pub const DISABLE_TELEMETRY: (&str, &str) = ("ORT_DISABLE_TELEMETRY", "1");

/// Loads the ONNX Runtime that ORT_DYLIB_PATH names.
fn environment() -> anyhow::Result<Environment> {
    let (switch, value) = DISABLE_TELEMETRY;
    ensure!(
        std::env::var_os(switch).is_some(),
        "set {switch}={value}: ONNX Runtime sends telemetry otherwise"
    );
    let library = std::env::var("ORT_DYLIB_PATH").context("ORT_DYLIB_PATH must name libonnxruntime.so")?;
    ort::init_from(&library)
        .map_err(|error| anyhow!("{library} cannot be loaded: {error}"))?
        .build()
        .map_err(|error| anyhow!("{error}"))
}

/// Prints the report as JSON. Needs ORT_DYLIB_PATH and [`DISABLE_TELEMETRY`].
pub fn run(args: &RawArgs) -> anyhow::Result<()> {
    let environment = environment()?;
    let duration = Duration::from_secs_f64(args.seconds);
    let start_barrier = Barrier::new(args.threads);
    let runs_per_second = std::thread::scope(|scope| -> anyhow::Result<Vec<f64>> {
        let measure_thread = || {
            let session = SessionLoop::new(&environment, &args.model, args.batch);
            // Each thread arrives here even after an error, since the others would wait for ever.
            start_barrier.wait();
            session.and_then(|session| session.measure(duration)).map_err(|error| anyhow!("{error}"))
        };
        let threads: Vec<_> = (0..args.threads).map(|_| scope.spawn(measure_thread)).collect();
        let join = |thread: std::thread::ScopedJoinHandle<'_, anyhow::Result<f64>>| {
            thread.join().unwrap_or_else(|_| Err(anyhow!("a thread panicked")))
        };
        threads.into_iter().map(join).collect()
    })?;
    let total_runs_per_second: f64 = runs_per_second.iter().sum();
    let report = RawReport {
        rows_per_second: total_runs_per_second * args.batch as f64,
        run_us: 1e6 * args.threads as f64 / total_runs_per_second,
    };
    println!("{}", serde_json::to_string(&report)?);
    Ok(())
}

/// A session with the rows that it runs repeatedly.
struct SessionLoop {
    session: Session,
    shape: [usize; 2],
    rows: Vec<f32>,
}

impl SessionLoop {
    /// Creates a session with this number of rows in each run.
    fn new(environment: &Environment, model: &Path, batch: usize) -> ort::Result<Self> {
        let session = Session::builder(environment)?
            .with_intra_threads(1)?
            .with_config_entry("session.intra_op.allow_spinning", "0")?
            .commit_from_file(model)?;
        let columns = session
            .inputs()
            .first()
            .and_then(|input| input.dtype().tensor_shape().and_then(|shape| shape.last().copied()))
            .and_then(|columns| usize::try_from(columns).ok())
            .unwrap_or(1);
        // The inputs are arbitrary values from 0 to 1.
        let rows = (0..batch * columns).map(|index| (index % 97) as f32 / 97.0).collect();
        Ok(Self { session, shape: [batch, columns], rows })
    }

    /// Runs the model once with all rows.
    fn run_once(&mut self) -> ort::Result<()> {
        let input = TensorRef::from_array_view((self.shape, &self.rows[..]))?;
        self.session.run(ort::inputs![input])?;
        Ok(())
    }

    /// Number of runs per second.
    fn measure(mut self, duration: Duration) -> ort::Result<f64> {
        let begin = Instant::now();
        let mut runs = 0_u32;
        while begin.elapsed() < WARM_UP {
            self.run_once()?;
            runs += 1;
        }
        let per_run = begin.elapsed() / runs.max(1);
        let runs_per_clock_check = (CLOCK_EVERY.as_nanos() / per_run.as_nanos().max(1)).clamp(1, 1_000);
        let begin = Instant::now();
        let mut runs = 0_u64;
        while begin.elapsed() < duration {
            for _ in 0..runs_per_clock_check {
                self.run_once()?;
            }
            runs += runs_per_clock_check as u64;
        }
        Ok(runs as f64 / begin.elapsed().as_secs_f64())
    }
}
