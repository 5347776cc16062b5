//! Decides what a request for a run does: it creates a run, joins the one with the same id, or resumes it. Pure.
//! A run is one execution of a batch job. A detail is a named JSON record that the Raft log stores with a resource.

use jiff::Timestamp;
use starling_domain::resources::{ATOMIC_DETAILS_SINCE, DETAILS_FOR_STARTS_MAX, DetailUpdate};
use starling_domain::{FeatureLevel, LogIndex, Resource, ResourceCommand, State};

use super::run::{
    Partition, Run, RunStage, StoredRun, format_time, next_id, partition_name, run_name, runs_of, set_detail,
    time_of,
};
use super::scheduler::{DATED_RUNS_WAITING_MAX, SCHEDULE, has_only_bad_rows};
use super::{Job, PARTITIONS_SINCE, Write, cron};
use crate::resources::document::spec_of;

/// Every start changes this detail, so that only one of two simultaneous starts is written.
const RUNS: &str = ".runs";
/// The same limit as in Airflow.
const RUN_ID_CHARACTERS_MAX: usize = 250;

#[derive(Debug, Clone, Copy, Default)]
pub struct RunRequest<'a> {
    /// A date or an RFC 3339 time. Default: now.
    pub time: Option<&'a str>,
    pub run_id: Option<&'a str>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    #[error("{0}")]
    Invalid(String),
    /// The job or an earlier run does not allow the request.
    #[error("{0}")]
    Conflict(String),
    /// The same request may succeed later.
    #[error("{0}")]
    Full(String),
}

#[derive(Debug)]
pub struct Start {
    /// The run's own id.
    pub id: String,
    /// Empty if the request joins a run.
    pub updates: Vec<DetailUpdate>,
    pub warning: Option<String>,
}

/// `details` is the number of details of all resources, and `level` the cluster's feature level.
pub fn decide(
    resource: &Resource,
    job: &Job,
    request: RunRequest<'_>,
    (details, level): (usize, FeatureLevel),
    now: Timestamp,
) -> Result<Start, StartError> {
    let key = &resource.key;
    let runs = runs_of(resource);
    let wanted = wanted_run(job, request, now)?;
    let known = runs.iter().rfind(|known| request.run_id == Some(&known.run.run_id));
    let warning = request.time.and_then(|time| ignored_date(job).or_else(|| other_date(job, time, &wanted)));
    let warning = warning.map(|reason| format!("{key} {reason}"));
    let start = |id: &str, updates| Ok(Start { id: id.to_owned(), updates, warning: warning.clone() });
    if wanted.is_dated && job.only_new && known.is_none_or(|known| known.run.has_failed()) {
        let reason =
            "`for` cannot be used with `onlyNew`, which skips the files that any earlier run has scored";
        return Err(StartError::Conflict(reason.to_owned()));
    }
    let mut run = wanted;
    if let Some(known) = known {
        let earlier = &known.run;
        let name = &known.run.run_id;
        let is_same_time = earlier.at == run.at || (!run.day.is_empty() && earlier.day == run.day);
        if earlier.is_dated != run.is_dated || (run.is_dated && !is_same_time) {
            let time =
                if earlier.is_dated { format!("for {}", earlier.at) } else { "without a date".to_owned() };
            return Err(StartError::Conflict(format!(
                "run '{name}' of {key} was started {time}; ask for the same, or choose another run id"
            )));
        }
        // The input of a run without rows may have come since.
        let was_empty = earlier.state == RunStage::Done && earlier.rows == 0 && !job.only_new;
        if !earlier.has_failed() && !was_empty {
            return start(&known.id, Vec::new());
        }
        run.at.clone_from(&earlier.at);
        let can_resume = resumable(resource, &runs).is_ok_and(|last| last.id == known.id);
        if can_resume && earlier.plan.is_none() {
            // Nothing was scored, and the version may be the cause.
            return start(&known.id, vec![set_detail(resource, run_name(&known.id), known.index, &run)]);
        }
        // Input that has to be corrected needs a new plan.
        let would_fail_again = earlier.bad_rows > job.errors_max()
            || has_only_bad_rows(known)
            || known.parts.values().any(|part| part.part.is_permanent);
        // An earlier release would resume without checking the input.
        if can_resume && !would_fail_again && (level >= PARTITIONS_SINCE || earlier.has_started_commit) {
            let requested = StoredRun { run: Run { asked: run.asked, ..earlier.clone() }, ..known.clone() };
            return start(&known.id, resume(resource, &requested, level));
        }
        if earlier.has_started_commit
            && earlier.rows > 0
            && !matches!(job.write, Some(Write::Replace | Write::Fail))
        {
            return Err(StartError::Conflict(format!(
                "run '{name}' of {key} ended while it committed, so its rows may be in the output; look there, and use another run id to score them again"
            )));
        }
    }
    if runs.iter().filter(|run| !run.run.state.is_over()).count() >= DATED_RUNS_WAITING_MAX {
        return Err(StartError::Full(format!(
            "{key} has {DATED_RUNS_WAITING_MAX} runs that are not over; try again later"
        )));
    }
    if details >= DETAILS_FOR_STARTS_MAX {
        return Err(StartError::Full(format!(
            "the cluster keeps {details} runs, parts and other details; try again later, or delete jobs \
             that you no longer need"
        )));
    }
    let id = next_id(&runs, now);
    start(&id, vec![set_detail(resource, run_name(&id), LogIndex::default(), &run)])
}

fn wanted_run(
    job: &Job,
    RunRequest { time, run_id }: RunRequest<'_>,
    now: Timestamp,
) -> Result<Run, StartError> {
    if job.is_stream() {
        let reason = "the job is a stream, which has no dates or run ids; `starling job run NAME` starts one that has ended";
        return Err(StartError::Conflict(reason.to_owned()));
    }
    if run_id.is_some_and(|id| !is_run_id(id)) {
        return Err(StartError::Invalid(format!(
            "a run id has 1 to {RUN_ID_CHARACTERS_MAX} letters, digits and `_.~:+-`, begins with a letter or digit, and does not look like 20261226T030000Z"
        )));
    }
    let at = time.map_or(Some(now), |time| cron::time_for(job, time)).ok_or_else(|| {
        let reason = "`for` must be a date such as 2026-12-26, or a time with its offset such as 2026-12-26T03:00:00Z, in the years 1970 to 9998";
        StartError::Invalid(reason.to_owned())
    })?;
    let is_dated = time.is_some();
    let run_id = run_id.unwrap_or_default().to_owned();
    let day = time.filter(|time| time.len() == "2026-12-26".len()).unwrap_or_default().to_owned();
    Ok(Run { at: format_time(at), day, is_dated, run_id, asked: format_time(now), ..Run::default() })
}

/// Warns if the date of a run matters less than its caller expects. The job's name is put before the text.
fn ignored_date(job: &Job) -> Option<String> {
    let has_placeholder = |text: &String| job.fill(text, &Run::default()) != *text;
    if job.placeholders.is_none() && job.query.iter().chain(&job.filter).any(has_placeholder) {
        Some("does not fill the placeholders of its `query` or `where`; set `placeholders: true`".to_owned())
    } else if !job
        .from
        .as_slice()
        .iter()
        .chain(job.sql_with_placeholders().map(|(_, sql)| sql))
        .any(has_placeholder)
    {
        Some("reads the same rows for every date, because it has no placeholder such as {date} in `from`, `query` or `where`".to_owned())
    } else if job.write == Some(Write::Replace) && !has_placeholder(&job.to) {
        Some(format!(
            "replaces {} in every run, whatever its date; a partition such as dt={{date}} at the end of `to` keeps each",
            job.to
        ))
    } else {
        None
    }
}

/// Warns if the job's zone puts a time on another date than the written one. The job's name is put before the text.
fn other_date(job: &Job, time: &str, run: &Run) -> Option<String> {
    let date = job.fill("{date}", run);
    (!time.replace('-', "").starts_with(&date.replace('-', ""))).then(|| {
        format!("runs for {date}, which is the date of {time} in its time zone; `for` also takes a date")
    })
}

fn is_run_id(id: &str) -> bool {
    id.len() <= RUN_ID_CHARACTERS_MAX
        && id.starts_with(|first: char| first.is_ascii_alphanumeric())
        && id.chars().all(|it| it.is_ascii_alphanumeric() || "_.~:+-".contains(it))
        && time_of(id).is_none()
}

/// Only the newest run can be resumed: an older one has lost its parts, and a table would take it for committed. The
/// text of an error follows the name of the job.
pub fn resumable<'a>(job: &Resource, runs: &'a [StoredRun]) -> Result<&'a StoredRun, &'static str> {
    let last = runs.last().filter(|run| run.run.has_failed());
    let last = last.ok_or("has no run to resume: the last one must have failed or been cancelled")?;
    if last.run.started.is_empty() || last.run.revision == job.revision.get() {
        Ok(last)
    } else {
        Err("was changed since that run began; `starling job run` starts another")
    }
}

/// Resumes a run, after its input was compared with its plan. Parts that are written stay written, and all others start
/// with their full number of attempts.
pub fn resume(job: &Resource, known: &StoredRun, level: FeatureLevel) -> Vec<DetailUpdate> {
    let replaces = spec_of::<Job>(job).is_some_and(|job| job.write == Some(Write::Replace));
    let must_finish = known.run.has_started_commit && !replaces;
    let state = match known.run.plan {
        None => RunStage::Waiting,
        Some(_) if must_finish || level < PARTITIONS_SINCE => RunStage::Scoring,
        Some(_) => RunStage::Planning,
    };
    let warning = if must_finish {
        "it had begun to commit, so it keeps the input of its first try".to_owned()
    } else {
        known.run.warning.clone()
    };
    // The parts keep their own node seconds, so only the rest is kept here.
    let partition_seconds: u64 = known.parts.values().map(|part| part.part.node_seconds).sum();
    let node_seconds = known.run.node_seconds.saturating_sub(partition_seconds);
    let ended = String::new();
    let reason = String::new();
    let run = Run { state, on: None, tries: 0, node_seconds, ended, reason, warning, ..known.run.clone() };
    let mut updates = vec![set_detail(job, run_name(&known.id), known.index, &run)];
    for (number, part) in known.parts.iter().filter(|(_, part)| !part.part.is_done()) {
        let again = Partition { node_seconds: part.part.node_seconds, ..Partition::default() };
        updates.push(set_detail(job, partition_name(&known.id, *number), part.index, &again));
    }
    updates
}

/// Writes updates that create or resume a run. From its feature level on, the command changes nothing if another run of
/// the job has started since `state`.
pub fn command(mut details: Vec<DetailUpdate>, job: &Resource, state: &State) -> ResourceCommand {
    if state.cluster.feature_level < ATOMIC_DETAILS_SINCE {
        return ResourceCommand::SetDetails { details };
    }
    let after = job.details.get(RUNS).map(|detail| detail.index).unwrap_or_default();
    details.push(set_detail(job, RUNS.to_owned(), after, &after.get()));
    ResourceCommand::SetDetailsTogether { details }
}

/// Takes a new run of the job out of the scheduler's updates. The schedule advances, and a predecessor ends, only together
/// with it.
pub(super) fn take_from(
    updates: &mut Vec<DetailUpdate>,
    job: &Resource,
    state: &State,
) -> Option<ResourceCommand> {
    // An update that is based on no log entry creates its detail, and one with `is_last` deletes it.
    let is_new = |it: &DetailUpdate| {
        it.uid == job.uid && it.about.starts_with("run ") && it.after == LogIndex::default()
    };
    updates.iter().any(is_new).then(|| {
        let is_replaced = |it: &DetailUpdate| {
            !it.is_last && serde_json::from_str::<Run>(&it.text).is_ok_and(|run| !run.replaced_by.is_empty())
        };
        let is_bound = |it: &DetailUpdate| it.uid == job.uid && (&*it.about == SCHEDULE || is_replaced(it));
        let taken = updates.extract_if(.., |it| is_new(it) || is_bound(it));
        command(taken.collect(), job, state)
    })
}
