//! The signals of jobs and streams, for alerts and `starling status`.
//! A probe computes a signal or a finding, and returns a `Reading` for each affected job: an amount, or a fact with its
//! reason.
//!
//! A backfill is a run that a caller has requested for a date of their choice.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use starling_domain::Resource;
use starling_proto::peer::node_report::bad_data::Kind;
use starling_raft::health::ClusterHealth;
use starling_resources::all_of;
use starling_resources::document::spec_of;
use starling_resources::signals::{ClusterView, Monitored, ObjectRef, Probe, Reading, Signal, bad_data};

use super::controller::{knows_locations, worker_nodes};
use super::protocol::StreamReport;
use super::run::{
    GUESSED_COLUMNS_WARNING, Partition, Run, RunStage, StoredRun, active_run, last_scored_run, runs_of,
};
use super::scheduler::{WorkerNode, access_problem, current_model};
use super::{Job, cron, periods, progress};

/// Number of failures after which a stream or a run is reported. The first failure is often caused by a lost node.
const FAILURES_MIN: u32 = 2;
const FAILED_DATE_VISIBLE_FOR: jiff::SignedDuration = jiff::SignedDuration::from_hours(24);

impl Monitored for Job {
    const SIGNALS: &'static [(Signal, Probe)] = &[
        (Signal::JobFailed, failed_jobs),
        (Signal::JobLate, late_jobs),
        (Signal::JobDatesMissing, missing_dates),
        (Signal::StreamLag, stream_lags),
        (Signal::StreamErrors, stream_errors),
    ];
    const FINDINGS: &'static [(&'static str, Probe)] = &[
        ("jobRetrying", retrying_jobs),
        ("jobNeedsMap", jobs_without_map),
        ("jobHasBadRows", jobs_with_bad_rows),
        ("invalidSchedule", invalid_schedules),
    ];
}

fn subject(job: &Resource) -> ObjectRef {
    ObjectRef::from(&job.key)
}

/// For findings that quote a run's reason, which may name the paths of the team that owns the run's model.
fn runs_of_current_model(job: &Resource) -> Vec<StoredRun> {
    let model = current_model(job);
    runs_of(job).into_iter().filter(|stored| stored.run.is_for_model(&model)).collect()
}

fn failed_jobs(cluster: &ClusterView<'_>) -> Vec<Reading> {
    let failed = |job: &Arc<Resource>| {
        let runs = runs_of_current_model(job);
        let ended = Vec::from_iter(
            runs.iter().map(|stored| &stored.run).filter(|run| run.state.is_over() && !run.is_skipped()),
        );
        // A failure counts until a later run ends. A failed backfill counts for a day, unless its own date runs
        // again.
        let still_counts = |run: &Run, later: &[&Run]| {
            let is_recent = run
                .ended
                .parse()
                .is_ok_and(|ended| cluster.now.duration_since(ended) < FAILED_DATE_VISIBLE_FOR);
            let is_backfill = run.is_dated && !run.asked.is_empty();
            later.is_empty() || (is_backfill && is_recent && later.iter().all(|later| later.at != run.at))
        };
        for (index, run) in ended.iter().enumerate().rev() {
            let later_runs = &ended[index + 1..];
            if run.state == RunStage::Failed && still_counts(run, later_runs) {
                let since = run.ended.parse().ok();
                return Some(Reading { since, ..Reading::fact(subject(job), run.reason.clone()) });
            }
        }
        None
    };
    all_of::<Job>(cluster.state).filter_map(failed).collect()
}

/// Reports batch runs that keep retrying. They count as failed only after their last try, which is minutes later.
fn retrying_jobs(cluster: &ClusterView<'_>) -> Vec<Reading> {
    let retrying = |job: &Arc<Resource>| {
        let runs = runs_of_current_model(job);
        let stored = active_run(&runs)?;
        if spec_of::<Job>(job)?.is_stream() {
            return None;
        }
        let unfinished = stored.parts.values().map(|it| &it.part).filter(|part| !part.is_done());
        let mut failures = [(stored.run.tries, &stored.run.reason)]
            .into_iter()
            .chain(unfinished.map(|it| (it.tries, &it.reason)));
        let (tries, reason) =
            failures.find(|(tries, reason)| *tries >= FAILURES_MIN && !reason.is_empty())?;
        Some(Reading::fact(subject(job), format!("its run is tried again after {tries} failures: {reason}")))
    };
    all_of::<Job>(cluster.state).filter_map(retrying).collect()
}

/// Reports jobs that work only while their table keeps its order of columns, until their manifest changes.
fn jobs_without_map(cluster: &ClusterView<'_>) -> Vec<Reading> {
    let relies_on_order = |job: &Arc<Resource>| {
        let run = last_scored_run(job).filter(|run| run.revision == job.revision.get())?;
        run.warning.contains(GUESSED_COLUMNS_WARNING).then(|| Reading::fact(subject(job), run.warning))
    };
    all_of::<Job>(cluster.state).filter_map(relies_on_order).collect()
}

/// Reports recurring jobs whose last run has succeeded with more bad rows than the next may have.
fn jobs_with_bad_rows(cluster: &ClusterView<'_>) -> Vec<Reading> {
    let would_fail = |resource: &Arc<Resource>| {
        let runs = runs_of(resource);
        let run =
            runs.iter().map(|stored| &stored.run).rfind(|run| run.state.is_over() && !run.is_skipped())?;
        let job = spec_of::<Job>(resource)?;
        let recurs = !job.is_stream() && (job.schedule.is_some() || !run.asked.is_empty() || runs.len() > 1);
        (recurs && run.state == RunStage::Done && run.bad_rows > job.errors_max()).then(|| {
            let reason = format!(
                "its last run skipped {} bad {}, which would now fail it; correct them, or set `maxErrors: {}`",
                run.bad_rows,
 if run.bad_rows == 1 { "row" } else { "rows" },
                run.bad_rows.max(1_000)
            );
            Reading::fact(subject(resource), reason)
        })
    };
    all_of::<Job>(cluster.state).filter_map(would_fail).collect()
}

fn invalid_schedules(cluster: &ClusterView<'_>) -> Vec<Reading> {
    let invalid = |it: &Arc<Resource>| {
        spec_of::<Job>(it).filter(|job| !job.is_stream())?.cron()?.finding(it, cluster.now)
    };
    all_of::<Job>(cluster.state).filter_map(invalid).collect()
}

fn missing_dates(cluster: &ClusterView<'_>) -> Vec<Reading> {
    let missing = |resource: &Arc<Resource>| {
        let runs = runs_of(resource);
        if !runs.iter().any(|it| it.run.has_failed()) {
            return None;
        }
        let mut missing =
            periods::missing(&spec_of(resource)?, runs.iter().map(|it| (it.id.as_str(), &it.run)));
        missing.retain(|it| !it.run.is_cancelled_by_user());
        let since = missing.iter().map(|it| &it.run.ended).min()?.parse().ok();
        let dates = Vec::from_iter(missing.iter().map(|it| it.period.as_str())).join(", ");
        let count = if missing.len() == 1 {
            "1 date lacks its".to_owned()
        } else {
            format!("{} dates lack their", missing.len())
        };
        let reason = format!(
            "{count} output: {dates}; `starling describe job {}` shows what to run",
            resource.key.name
        );
        Some(Reading { since, ..Reading::fact(subject(resource), reason) })
    };
    all_of::<Job>(cluster.state).filter_map(missing).collect()
}

/// A run is late if it takes longer than `finishWithin` or, without that, if the next one is due.
fn late_jobs(cluster: &ClusterView<'_>) -> Vec<Reading> {
    let late = |resource: &Arc<Resource>| {
        let job = spec_of::<Job>(resource)?;
        let run = active_run(&runs_of(resource))?.run.clone();
        let at: Timestamp = run.due_since().parse().ok()?;
        let stage = run.state.name();
        let (since, reason) = match job.finish_within {
            Some(within) if cluster.now.duration_since(at).unsigned_abs() <= within.0 => return None,
            Some(within) => (at.checked_add(within.0).ok(), format!("; it may take {within}")),
            None => {
                let next = cron::due(&job, at, at).next.filter(|next| cluster.now > *next)?;
                (Some(next), ", and the next one is due".to_owned())
            }
        };
        let reason = format!("the run of {} is still {stage}{reason}", run.at);
        Some(Reading { since, ..Reading::fact(subject(resource), reason) })
    };
    all_of::<Job>(cluster.state).filter_map(late).collect()
}

/// For each stream by its uid, the lag of all consumers together, and the first reason why one of them waits.
fn consumer_reports(cluster: &ClusterView<'_>) -> BTreeMap<u64, (u64, String)> {
    let mut streams: BTreeMap<u64, (u64, String)> = BTreeMap::new();
    for progress in progress(cluster.live_reports()) {
        let Ok(report) = serde_json::from_str::<StreamReport>(&progress.stream) else { continue };
        let (lag, reason) = streams.entry(progress.uid).or_default();
        *lag += report.lag;
        if reason.is_empty() {
            *reason = report.reason;
        }
    }
    streams
}

fn stream_lags(cluster: &ClusterView<'_>) -> Vec<Reading> {
    let reported = consumer_reports(cluster);
    let lag = |job: &Arc<Resource>| {
        let (messages, _) = reported.get(&job.uid.get())?;
        Some(Reading::amount(subject(job), Some(*messages as f64)))
    };
    all_of::<Job>(cluster.state).filter_map(lag).collect()
}

fn stream_errors(cluster: &ClusterView<'_>) -> Vec<Reading> {
    let knows_all_nodes = knows_locations(cluster.live.iter().copied(), cluster.reports);
    // The default health treats all nodes as healthy. An unhealthy node is reported by a signal of its own, and should
    // not also appear as an error of the stream.
    let workers = worker_nodes(cluster.state, cluster.reports, &ClusterHealth::default());
    let reported = consumer_reports(cluster);
    let dead_letters = bad_data::readings(cluster, |kind| kind == Kind::DeadLetters);
    let with_dead_letters = |job: &Arc<Resource>| {
        if dead_letters.is_empty() {
            return None;
        }
        let caller = format!("{} job:{}", current_model(job), job.key.name);
        let found = dead_letters.iter().find(|reading| reading.name() == caller)?;
        Some(Reading { since: found.since, ..Reading::fact(subject(job), found.reason.clone()) })
    };
    let error = |job: &Arc<Resource>| {
        // The report of a running process replaces the reason that an earlier process has left in the Raft log.
        let reason = match reported.get(&job.uid.get()) {
            Some((_, reason)) => reason.clone(),
            None if knows_all_nodes => blocker(job, &spec_of(job).filter(Job::is_stream)?, &workers)?,
            None => return None,
        };
        (!reason.is_empty()).then(|| Reading::fact(subject(job), reason))
    };
    all_of::<Job>(cluster.state).filter_map(|job| error(job).or_else(|| with_dead_letters(job))).collect()
}

/// Returns a reason if no node may work for a stream, or if a consumer has failed more than once.
pub(super) fn blocker(stream: &Resource, job: &Job, workers: &[WorkerNode]) -> Option<String> {
    let runs = runs_of(stream);
    let consumers = active_run(&runs)?.parts.values().map(|stored| &stored.part);
    // Ignore the earlier failures of a consumer whose node has sent no report, because it may be working again.
    let is_known =
        |part: &&Partition| part.on.is_none_or(|on| workers.iter().any(|worker| worker.assignee == on));
    let mut failed = consumers.filter(|part| part.tries >= FAILURES_MIN && !part.reason.is_empty());
    access_problem(workers, job).or_else(|| failed.find(is_known).map(|part| part.reason.clone()))
}
