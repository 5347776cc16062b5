//! Determines the period that a run of a batch job scores, such as a date, and finds the periods whose output is
//! missing.
//!
//! The job's placeholders decide the length of a period. For example, a job that reads `s3://bucket/{date}/` has one
//! period for each day, such as `2026-12-21`.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};

use super::run::{RUNS_KEPT, Run, StoredRun, format_time};
use super::{Job, Write, cron};

/// Maximum number of missing periods of a job that the Raft log keeps.
const MISSING_MAX: usize = 100;
/// Maximum number of scheduled times that are searched for skipped periods. More than the hours of a year.
const SEARCHED_MAX: usize = 10_000;
/// Each placeholder with the template for the name of its period, from the shortest period to the longest.
const PERIOD_FORMATS: [(&str, &str); 6] = [
    ("{hour}", "{date}T{hour}"),
    ("{date}", "{date}"),
    ("{yesterday}", "{date}"),
    ("{day}", "{date}"),
    ("{month}", "{year}-{month}"),
    ("{year}", "{year}"),
];

fn finest_format<'a>(texts: impl Iterator<Item = &'a String> + Clone) -> Option<&'static str> {
    PERIOD_FORMATS
        .into_iter()
        .find(|(placeholder, _)| texts.clone().any(|text| text.contains(placeholder)))
        .map(|(_, period_format)| period_format)
}

/// The addresses and SQL texts that select the job's input, and that may contain placeholders.
fn input_texts(job: &Job) -> Vec<&String> {
    job.from.as_slice().iter().chain(job.sql_with_placeholders().map(|(_, sql)| sql)).collect()
}

/// The template of the shortest period among all placeholders of the job.
fn period_format(job: &Job) -> Option<&'static str> {
    finest_format(input_texts(job).into_iter().chain([&job.to]))
}

/// Returns the name of the run's period: its time in the job's zone, truncated to the finest placeholder.
///
/// The time is truncated only if two runs in one period are interchangeable, because they read the same input or the
/// later one replaces the output. Otherwise each run is a period of its own, named by its exact time.
pub fn period_of(job: &Job, run: &Run) -> String {
    if !run.period.is_empty() {
        return run.period.clone();
    }
    let input_has_placeholder = finest_format(input_texts(job).into_iter()).is_some();
    let is_truncated = !job.only_new && (input_has_placeholder || job.write == Some(Write::Replace));
    match period_format(job) {
        Some(period_format) if is_truncated => job.fill(period_format, run),
        _ => run.at.clone(),
    }
}

/// Whether `run` reads an address that is also the input for another date's output. `runs` are those of the job.
pub(super) fn shares_input(job: &Job, run: &Run, runs: &[StoredRun]) -> bool {
    let inputs = |run: &Run| BTreeSet::from_iter(job.from.as_slice().iter().map(|it| job.fill(it, run)));
    let own_inputs = inputs(run);
    let has_undated_input = job.from.as_slice().iter().any(|address| own_inputs.contains(address));

    // Runs without rows count only if the one that scored the files may have been forgotten.
    let may_have_scored = |other: &Run| other.rows > 0 || runs.len() > RUNS_KEPT;
    let is_for_other_date = |other: &Run| job.fill(&job.to, other) != job.fill(&job.to, run);
    has_undated_input
        || runs.iter().map(|stored| &stored.run).any(|other| {
            may_have_scored(other) && is_for_other_date(other) && !inputs(other).is_disjoint(&own_inputs)
        })
}

/// A period whose newest run has failed or was cancelled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingPeriod<'a> {
    pub period: String,
    pub id: &'a str,
    pub run: &'a Run,
}

impl MissingPeriod<'_> {
    /// The command that scores the period again.
    pub fn command(&self, job: &str) -> String {
        let Run { day, at, run_id, is_dated, .. } = self.run;
        let time = if day.is_empty() { at } else { day };
        // The caller's own id is repeated only if the run was started for a chosen time (`is_dated`).
        let id = if run_id.is_empty() || !is_dated { String::new() } else { format!(" --run-id {run_id}") };
        format!("starling job run {job} --for {time}{id}")
    }
}

/// Whether each period needs a run of its own. If not, a later run makes up for one that has failed or was skipped.
fn has_periods(job: &Job) -> bool {
    !job.is_stream() && !job.only_new && period_format(job).is_some()
}

/// Finds the periods that were scheduled in `(after, until]` but have no run among `runs`. Returns one scheduled time
/// for each, the oldest first. If there are more than [`MISSING_MAX`], only the newest are returned.
pub(super) fn without_run<'a>(
    job: &Job,
    runs: impl Iterator<Item = &'a Run>,
    after: Timestamp,
    mut until: Timestamp,
) -> Vec<Timestamp> {
    if !has_periods(job) {
        return Vec::new();
    }
    let mut periods = BTreeSet::from_iter(runs.map(|run| period_of(job, run)));
    let mut times = Vec::new();
    for _ in 0..SEARCHED_MAX {
        let Some(at) = cron::due(job, after, until).latest else { break };
        let run = Run { at: format_time(at), ..Run::default() };
        let period = period_of(job, &run);
        // The search goes back in time, and continues one second before `at`. A truncated period lasts at least an
        // hour, so in that case it can continue before the start of this hour.
        let minutes = if period == run.at { 0 } else { at.to_zoned_datetime(job.zone()).minute() };
        let step_back = SignedDuration::from_secs(60 * i64::from(minutes) + 1);
        let Ok(earlier) = at.checked_sub(step_back) else { break };
        until = earlier;

        let is_new_period = periods.insert(period);
        if is_new_period {
            times.push(at);
        }
        if times.len() == MISSING_MAX {
            break;
        }
    }
    times.reverse();
    times
}

/// Returns the latest missing periods, the oldest first. `runs` has each run with its id, the oldest first.
pub fn missing<'a>(job: &Job, runs: impl Iterator<Item = (&'a str, &'a Run)>) -> Vec<MissingPeriod<'a>> {
    if !has_periods(job) {
        return Vec::new();
    }
    let newest = BTreeMap::from_iter(runs.map(|(id, run)| (period_of(job, run), (id, run))));
    let failed = newest.into_iter().rev().filter(|(_, (_, run))| run.has_failed()).take(MISSING_MAX);
    let mut missing = Vec::from_iter(failed.map(|(period, (id, run))| MissingPeriod { period, id, run }));
    missing.reverse();
    missing
}

/// Adjusts the ids of the old runs to delete. The run that shows a period to be missing is kept. If a run is deleted,
/// earlier failed runs of its period are deleted too, because they would otherwise make the period look missing.
pub(super) fn keep_missing<'a>(job: &Job, runs: &[(&'a str, &'a Run)], to_delete: &mut BTreeSet<&'a str>) {
    if to_delete.is_empty() {
        return;
    }
    for missing in missing(job, runs.iter().copied()) {
        to_delete.remove(missing.id);
    }
    let mut deleted_periods = BTreeSet::new();
    for (id, run) in runs.iter().rev().filter(|(_, run)| run.state.is_over()) {
        if to_delete.contains(id) {
            deleted_periods.insert(period_of(job, run));
        } else if run.has_failed()
            && !deleted_periods.is_empty()
            && deleted_periods.contains(&period_of(job, run))
        {
            to_delete.insert(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::run::RunStage;
    use super::super::tests::job;
    use super::*;

    #[test]
    fn a_period_is_as_fine_as_the_placeholders_that_choose_or_replace_the_rows() {
        let run = Run { at: "2026-12-26T23:30:00Z".to_owned(), ..Run::default() };
        for (from, to, more, expected) in [
            ("{date}", "all", "", "2026-12-26"),
            ("{yesterday}", "all", r#", "timeZone": "Asia/Tokyo""#, "2026-12-27"),
            ("{year}/{month}", "all", "", "2026-12"),
            ("{date}", "{date}/{hour}", "", "2026-12-26T23"),
            ("all", "{date}", r#", "write": "replace""#, "2026-12-26"),
            ("all", "{date}", r#", "write": "append""#, &run.at),
            ("{date}", "all", r#", "onlyNew": true"#, &run.at),
            ("all", "all", r#", "write": "replace""#, &run.at),
        ] {
            let job = job(&format!(r#"{{"model": "m", "from": "/{from}/", "to": "/{to}/"{more}}}"#));
            assert_eq!(period_of(&job, &run), expected, "{from} {to}{more}");
        }
    }

    #[test]
    fn a_missing_date_is_kept_and_a_repaired_one_never_comes_back() {
        let job = job(r#"{"model": "m", "from": "/in/{date}/", "to": "/out/"}"#);
        let run = |at: &str, state| Run { at: format!("2026-12-{at}:00:00Z"), state, ..Run::default() };
        let runs =
            [run("01T03", RunStage::Failed), run("02T03", RunStage::Failed), run("02T09", RunStage::Done)];
        let runs = Vec::from_iter(["a", "b", "c"].into_iter().zip(&runs));
        assert_eq!(Vec::from_iter(missing(&job, runs.iter().copied()).iter().map(|it| it.id)), ["a"]);
        let mut to_delete = BTreeSet::from(["a", "c"]);
        keep_missing(&job, &runs, &mut to_delete);
        assert_eq!(to_delete, ["b", "c"].into());
    }
}
