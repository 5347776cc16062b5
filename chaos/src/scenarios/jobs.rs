//! Scores files with a job while its processes, nodes and leaders are killed, a node is paused and another
//! one is partitioned. Every row must be in the output exactly once.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use tempfile::TempDir;

use super::SETTLE_LIMIT;
use crate::cluster::{ClusterConfig, TestCluster};
use crate::faults::{JobFault, inject};
use crate::process::run_to_end;
use crate::report::ChaosReport;
use crate::rollouts::starling;
use crate::site::TestPaths;
use crate::wait;

const FILES: u64 = 24;
const ROWS_PER_FILE: u64 = 4_000;
/// Loop iterations for each row, which determine how long the model takes. The model runs the rows one by
/// one.
const TRIPS: u64 = 10;
/// The scenario fails if the job finishes no part of its input for this long.
const PROGRESS_WITHIN: Duration = Duration::from_secs(400);

/// Runs the scenario. `seed` determines the order of the faults.
pub async fn run(paths: &TestPaths, seed: u64) -> Result<ChaosReport> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut report = ChaosReport::default();
    let job = TestJob::prepare()?;
    let config = ClusterConfig::patient().with_partitions().arg("--job-places", job.location());
    let mut cluster = TestCluster::start(paths, config, 3).await?;
    // In append mode, an unwanted second run of the job would show up as duplicate rows.
    job.declare(&mut cluster, "append").await?;
    let mut runs = request_everywhere(&cluster).await?;
    let started = Instant::now();

    let mut faults = JobFault::ALL.to_vec();
    faults.shuffle(&mut random);
    let mut injected = Vec::new();
    for fault in faults {
        tokio::time::sleep(Duration::from_millis(random.random_range(2_000..6_000))).await;
        let (state, _) = progress(&mut cluster).await?;
        if state == "done" {
            break;
        }
        tracing::info!(?fault, "fault");
        inject(&mut cluster, fault, &mut random).await?;
        injected.push(format!("{fault:?}"));
        runs.extend(request_everywhere(&cluster).await?);
    }
    report.info("what happened", injected.join(", "));
    job.finish(&mut cluster, &mut report).await?;
    runs.extend(request_everywhere(&cluster).await?);
    report.check("runs that the repeated request has named", runs.len().to_string(), runs.len() == 1);
    report.info("from the start to the end", format!("{:.0} s", started.elapsed().as_secs_f64()));
    if !report.passed() {
        tracing::warn!(
            described = starling(&mut cluster, &["describe", "job", "lake"]).await?,
            "not as promised"
        );
    }
    Ok(report)
}

/// Asks all nodes at once to run the job with the same `--run-id`, as retried tasks of an orchestrator do. Returns the
/// distinct ids in their answers, of which there should be one.
async fn request_everywhere(cluster: &TestCluster) -> Result<BTreeSet<String>> {
    let request = async |server: &str| {
        let args = [
            "--server",
            server,
            "job",
            "run",
            "lake",
            "--for",
            "2026-12-26",
            "--run-id",
            "once",
            "-o",
            "json",
        ];
        let (code, text) = run_to_end(cluster.site(), &args, SETTLE_LIMIT).await?;
        ensure!(code == Some(0), "{text}");
        // Warnings on standard error follow the JSON.
        let run = serde_json::Deserializer::from_str(&text).into_iter::<Value>().next();
        Ok(run.context("nothing was printed")??["id"].to_string())
    };
    let servers = Vec::from_iter(cluster.nodes().iter().map(|node| node.grpc().to_string()));
    let requests =
        servers.iter().map(|server| wait::until("the run to be named", SETTLE_LIMIT, || request(server)));
    Ok(futures::future::try_join_all(requests).await?.into_iter().collect())
}

/// A batch job, with a folder for its input and output.
pub(crate) struct TestJob {
    /// Stands in for a data lake. The input is in `in/`, and the output in `out/`.
    lake: TempDir,
}

impl TestJob {
    pub(crate) fn prepare() -> Result<Self> {
        let lake = tempfile::tempdir().context("cannot create a temporary folder")?;
        write_files(lake.path())?;
        Ok(Self { lake })
    }

    /// The value of `--job-places` that allows the nodes to use the job's folder.
    pub(crate) fn location(&self) -> String {
        self.lake.path().display().to_string()
    }

    pub(crate) async fn start(&self, cluster: &mut TestCluster) -> Result<()> {
        self.declare(cluster, "replace").await?;
        starling(cluster, &["job", "run", "lake"]).await.map(drop)
    }

    /// Pushes the model and applies the job's manifest. `write` is the write mode, such as `append` or `replace`.
    async fn declare(&self, cluster: &mut TestCluster, write: &str) -> Result<()> {
        let model = cluster.site().models.join("../testdata/slow_loop.onnx");
        let nodes = cluster.nodes().len();
        cluster.add_version("loop", "v1", &model, nodes).await?;
        let manifest = cluster.folder().join("job.yaml");
        let lake = self.location();
        let spec = format!(
            "{{ model: loop, from: {lake}/in, to: {lake}/out/, format: csv, write: {write}, keep: [id] }}"
        );
        std::fs::write(
            &manifest,
            format!("apiVersion: starling/v1\nkind: Job\nmetadata: {{ name: lake }}\nspec: {spec}\n"),
        )?;
        wait::until("jobs to be taken", SETTLE_LIMIT, || async {
            let level = cluster.status_of(0).await?.feature_level;
            ensure!(level >= super::RESOURCES_FEATURE_LEVEL, "the feature level is still rising");
            Ok(())
        })
        .await?;
        starling(cluster, &["apply", "-f", &manifest.display().to_string()]).await.map(drop)
    }

    /// Waits until the job has ended, and compares its output with its input.
    pub(crate) async fn finish(self, cluster: &mut TestCluster, report: &mut ChaosReport) -> Result<()> {
        let mut deadline = Instant::now() + PROGRESS_WITHIN;
        let mut done_before = 0;
        let ended = loop {
            let (state, done) = progress(cluster).await.unwrap_or_default();
            if done > done_before {
                deadline = Instant::now() + PROGRESS_WITHIN;
                done_before = done;
            }
            if ["done", "failed", "cancelled"].contains(&state.as_str()) {
                break state;
            }
            let described = starling(cluster, &["describe", "job", "lake"]).await;
            ensure!(Instant::now() < deadline, "the job is still {state}: {}", described.unwrap_or_default());
            tokio::time::sleep(Duration::from_millis(500)).await;
        };
        report.check("the run is done", ended.clone(), ended == "done");

        let to = self.lake.path().join("out");
        let rows = output_counts(&to)?;
        let all = FILES * ROWS_PER_FILE;
        let twice = rows.values().filter(|count| **count > 1).count();
        let missing = all - rows.keys().filter(|id| **id < all).count() as u64;
        report.check("rows that are missing", missing.to_string(), missing == 0);
        report.check("rows that are there twice", twice.to_string(), twice == 0);
        let leftovers = std::fs::read_dir(to.join("_starling"))?
            .filter_map(Result::ok)
            .filter(|entry| entry.path().is_dir());
        let leftovers = leftovers.count();
        report.check("folders left behind", leftovers.to_string(), leftovers == 0);
        Ok(())
    }
}

fn write_files(lake: &Path) -> Result<()> {
    std::fs::create_dir(lake.join("in"))?;
    for file in 0..FILES {
        let mut text = "id,trips\n".to_owned();
        for id in file * ROWS_PER_FILE..(file + 1) * ROWS_PER_FILE {
            writeln!(text, "{id},{TRIPS}")?;
        }
        std::fs::write(lake.join(format!("in/{file:02}.csv")), text)?;
    }
    Ok(())
}

/// Number of output rows for each id.
fn output_counts(folder: &Path) -> Result<BTreeMap<u64, u64>> {
    let mut rows = BTreeMap::new();
    for entry in std::fs::read_dir(folder)? {
        let path: PathBuf = entry?.path();
        if path.extension().is_none_or(|extension| extension != "csv") {
            continue;
        }
        for line in std::fs::read_to_string(&path)?.lines().skip(1) {
            let id = line.split(',').next().and_then(|id| id.parse().ok()).context("a row without an id")?;
            *rows.entry(id).or_insert(0) += 1;
        }
    }
    Ok(rows)
}

/// The state of the job, and the number of parts whose output is written.
async fn progress(cluster: &mut TestCluster) -> Result<(String, usize)> {
    let job = starling(cluster, &["get", "jobs", "lake", "-o", "json", "--stale"]).await?;
    let job: Value = serde_json::from_str(&job).context("the response is not JSON")?;
    let details = job["status"]["details"].as_array().into_iter().flatten();
    let done = details.filter(|detail| detail.get("pieces").is_some()).count();
    Ok((job["status"]["state"].as_str().unwrap_or_default().to_owned(), done))
}
