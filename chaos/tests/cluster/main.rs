//! Tests clusters of real processes, two at a time. `make test` builds the binary first.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod alerts;
mod bench_command;
mod blue_green;
mod clocks;
mod counted;
mod crashes;
mod decisions;
mod failures;
mod features;
mod feedback;
mod fences;
mod formation;
mod gates;
mod harness;
mod histories;
mod hot_changes;
mod imports;
mod jobs;
mod lasting_counts;
mod leaving;
mod membership;
mod moving_models;
mod partial_failures;
mod placement;
mod refusals;
mod rejections;
mod resources;
mod restarts;
mod rewards;
mod rollout_command;
mod rollouts;
mod routes;
mod sample_ratio;
mod serving;
mod shadows;
mod shared_library;
mod status;
mod streams;
mod successors;
mod waiting;
mod webhooks;

use anyhow::Result;
use starling_chaos::report::ChaosReport;
use starling_chaos::site::TestPaths;
use tokio::sync::{Semaphore, SemaphorePermit};

/// With more clusters at the same time, two cores would not be enough to meet the time limits.
static TURNS: Semaphore = Semaphore::const_new(2);

/// Waits for permission to start, whatever the number of test threads.
async fn my_turn() -> SemaphorePermit<'static> {
    TURNS.acquire().await.expect("it is never closed")
}

fn site() -> Result<TestPaths> {
    TestPaths::find()
}

fn assert_held(report: &ChaosReport) {
    assert!(report.passed(), "not everything held:\n{}", report.table());
}
