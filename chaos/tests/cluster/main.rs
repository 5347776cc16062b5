//! Tests clusters of real processes. `make check P=chaos` builds the binary first, and runs one test per core.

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

fn site() -> Result<TestPaths> {
    TestPaths::find()
}

fn assert_held(report: &ChaosReport) {
    assert!(report.passed(), "not everything held:\n{}", report.table());
}
