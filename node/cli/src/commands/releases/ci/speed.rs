//! Measures single-row latency, alternating with the live version so that a busy machine slows both equally.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_resources::duration;
use starling_resources::percent::Percent;
use starling_rows::model::{RowModel, RunFailure, Tensor};

use super::report::{Check, Report};
use super::{CiArgs, CliError, LocalScorer};

/// Runs that do not count, because a session is slower at first.
const WARM_UP_RUNS: usize = 20;
const RUNS_MAX: usize = 2_000;
/// Time limit of the measurement, which a slow model reaches before `RUNS_MAX`.
const TIME_MAX: Duration = Duration::from_secs(20);
/// 100%, in the unit of [`Percent`].
const TOTAL_PPM: u128 = 1_000_000;

/// Times of the runs of one model, the shortest first. There is at least one.
struct Times(Vec<Duration>);

pub(super) async fn check(
    candidate: &Arc<LocalScorer>,
    live: Option<&Arc<LocalScorer>>,
    rows: Vec<Vec<Tensor>>,
    args: &CiArgs,
    report: &mut Report,
) -> Result<(), CliError> {
    let models: Vec<Arc<LocalScorer>> = [candidate].into_iter().chain(live).map(Arc::clone).collect();
    let rows_are_from_user = args.requests.is_some();
    let measured = tokio::task::spawn_blocking(move || measure(&models, &rows, rows_are_from_user)).await;
    let measured =
        measured.map_err(|error| CliError::Local(format!("the speed cannot be measured: {error}")))?;
    let times = match measured {
        Ok(times) => times,
        Err(reason) => {
            report.add(Check::failed("latency", reason));
            return Ok(());
        }
    };
    if let (Some(limit), Some(times)) = (args.max_latency, times.first()) {
        report.add(latency(times, limit));
    }
    if let (Some(allowed), [candidate, live]) = (args.slower_than_live, &times[..]) {
        report.add(compare_with_live(candidate, live, allowed));
    }
    Ok(())
}

/// Times each model on the rows, blocking the thread. The first model is the candidate. It is an error if the
/// candidate fails on a row from the user, unless it rejects the row as invalid or declines it on purpose.
fn measure(
    models: &[Arc<LocalScorer>],
    rows: &[Vec<Tensor>],
    rows_are_from_user: bool,
) -> Result<Vec<Times>, String> {
    let mut times = vec![Vec::new(); models.len()];
    let mut failure_reason =
        "there are no rows to measure with, and the inputs are too large to generate synthetic ones"
            .to_owned();

    // A row that fails is not sent to that model again, because each failure may print a traceback.
    let mut failures = HashSet::new();
    let started = Instant::now();
    for (round, row) in rows.iter().cycle().take(WARM_UP_RUNS + RUNS_MAX).enumerate() {
        for offset in 0..models.len() {
            // The order rotates, so that no model always runs in the same position.
            let index = (round + offset) % models.len();
            let model_and_row = (index, round % rows.len());
            if failures.contains(&model_and_row) {
                continue;
            }

            let inputs = row.clone();
            let run_started = Instant::now();
            match models[index].run(inputs) {
                Ok(_) => times[index].push(run_started.elapsed()),
                Err(RunFailure::Rows(reason) | RunFailure::Late(reason) | RunFailure::Model(reason)) => {
                    let is_candidate = index == 0;
                    if rows_are_from_user && is_candidate && !models[index].declines(row.clone()) {
                        return Err(format!("the model fails a row of --requests: {reason}"));
                    }
                    failures.insert(model_and_row);
                    failure_reason = reason;
                }
            }
        }

        if started.elapsed() > TIME_MAX {
            break;
        }
    }

    if times.iter().any(Vec::is_empty) {
        Err(failure_reason)
    } else {
        Ok(times.into_iter().map(Times::from_runs).collect())
    }
}

impl Times {
    /// Discards the warm-up runs, unless the model ran so few times that they make up half of all runs or more.
    fn from_runs(mut times: Vec<Duration>) -> Self {
        if times.len() > 2 * WARM_UP_RUNS {
            times.drain(..WARM_UP_RUNS);
        }
        times.sort_unstable();
        Self(times)
    }

    /// Returns the latency at this percentile, by the nearest-rank method.
    fn latency_at(&self, percentile: usize) -> Duration {
        let index = (self.0.len() * percentile).div_ceil(100).max(1) - 1;
        self.0.get(index).copied().unwrap_or_default()
    }
}

/// `limit` is in microseconds.
fn latency(times: &Times, limit: u64) -> Check {
    let p99 = times.latency_at(99);
    let median = format_time(times.latency_at(50));
    Check {
        value: Some(p99.as_secs_f64()),
        found: format_time(p99),
        wanted: format!("at most {}", duration::from_micros(limit)),
        description: format!("p99 latency of single rows; the median is {median}"),
        ..Check::new("latency", Some(p99 <= Duration::from_micros(limit)))
    }
}

fn compare_with_live(candidate: &Times, live: &Times, allowed: Percent) -> Check {
    let candidate_median = candidate.latency_at(50);
    let live_median = live.latency_at(50);
    let slowdown = candidate_median.as_secs_f64() / live_median.as_secs_f64().max(f64::MIN_POSITIVE) - 1.0;
    // This is `slowdown <= allowed`, computed in integers to avoid rounding.
    let is_allowed = candidate_median.as_nanos() * TOTAL_PPM
        <= live_median.as_nanos() * (TOTAL_PPM + u128::from(allowed.ppm()));
    let candidate_median = format_time(candidate_median);
    let live_median = format_time(live_median);
    Check {
        value: Some(slowdown),
        found: format!("{:+.1}%", slowdown * 100.0),
        wanted: format!("at most +{allowed}"),
        description: format!(
            "median latency of single rows: {candidate_median}, and {live_median} for the live version"
        ),
        ..Check::new("time beside live", Some(is_allowed))
    }
}

fn format_time(time: Duration) -> String {
    match time.as_micros() {
        micros @ ..1_000 => format!("{micros}us"),
        micros => format!("{:.1}ms", micros as f64 / 1_000.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(micros: impl Iterator<Item = u64>) -> Times {
        Times(micros.map(Duration::from_micros).collect())
    }

    #[test]
    fn the_slowest_hundredth_does_not_count() {
        let times = times((1..=200).map(|index| index * 50));
        for (limit, passes) in [(9_900, true), (9_899, false)] {
            let check = latency(&times, limit);
            assert_eq!((check.found.as_str(), check.passed), ("9.9ms", Some(passes)));
            assert!(check.description.ends_with("the median is 5.0ms"), "{}", check.description);
        }
    }

    #[test]
    fn a_candidate_may_be_slower_by_the_allowed_margin() {
        let candidate = times(120..=120);
        let live = times(100..=100);
        for (allowed, passes) in [("20%", true), ("19.9%", false)] {
            let check = compare_with_live(&candidate, &live, allowed.parse().unwrap());
            assert_eq!((check.found.as_str(), check.passed), ("+20.0%", Some(passes)));
        }
    }
}
