//! Decides what a request for a run does: it creates a run, joins the one with the same id, or resumes it.
//! The functions only compute updates, which the caller writes.
//!
//! A run's plan divides its input into parts. A run has a generated id, and may also have a `run_id` from its caller.

use jiff::{SignedDuration, Timestamp};
use starling_domain::resources::{DETAILS_FOR_STARTS_MAX, DetailUpdate};
use starling_domain::{LogIndex, Resource, ResourceCommand};
use starling_resources::document::spec_of;

use super::run::{
    Partition, Run, RunStage, StoredRun, format_time, next_id, partition_name, run_name, runs_of, set_detail,
    time_of,
};
use super::schedule::SCHEDULE;
use super::scheduler::{DATED_RUNS_WAITING_MAX, has_only_bad_rows};
use super::{Job, Write, cron};

/// Every start changes this detail, so that only one of two simultaneous starts is written.
const START_GUARD: &str = ".runs";
/// The same limit as in Airflow.
const RUN_ID_CHARACTERS_MAX: usize = 250;
/// A run for a time within this period is not a backfill, because orchestrators often name the day that has ended.
const RECENT_PERIOD: SignedDuration = SignedDuration::from_hours(24);
const UNDATED_INPUT_REFUSAL: &str = "would write today's rows under an earlier date; put a placeholder such as {date} \
    in `from`, `query` or `where`, run it without `for`, or score that date's rows with `starling run`";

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

/// `details` is the number of details of all resources.
pub fn decide(
    resource: &Resource,
    job: &Job,
    request: RunRequest<'_>,
    details: usize,
    now: Timestamp,
) -> Result<Start, StartError> {
    let key = &resource.key;
    let runs = runs_of(resource);
    let wanted = wanted_run(job, request, now)?;
    let existing = runs.iter().rfind(|existing| request.run_id == Some(&existing.run.run_id));
    let warning = request
        .time
        .and_then(|time| ignored_date_warning(job).or_else(|| other_date_warning(job, time, &wanted)));
    let warning = warning.map(|reason| format!("{key} {reason}"));
    let start = |id: &str, updates| Ok(Start { id: id.to_owned(), updates, warning: warning.clone() });
    if wanted.is_dated && job.only_new && existing.is_none_or(|existing| existing.run.has_failed()) {
        let reason =
            "`for` cannot be used with `onlyNew`, which skips the files that any earlier run has scored";
        return Err(StartError::Conflict(reason.to_owned()));
    }

    if existing.is_none()
        && wanted.is_dated
        && let Some(reason) = backfill_refusal(resource, job, &runs, &wanted, now)
    {
        return Err(StartError::Conflict(format!("{key} {reason}")));
    }

    let mut run = wanted;

    // A run with the requested id is joined, restarted or resumed if possible. Otherwise a new run is created below.
    if let Some(existing) = existing {
        let earlier = &existing.run;
        let name = &existing.run.run_id;
        if !is_for_same_time(earlier, &run) {
            let time =
                if earlier.is_dated { format!("for {}", earlier.at) } else { "without a date".to_owned() };
            return Err(StartError::Conflict(format!(
                "run '{name}' of {key} was started {time}; ask for the same, or choose another run id"
            )));
        }

        // A run that found no rows is repeated instead of joined, because its input may have arrived since.
        let was_empty = earlier.state == RunStage::Done && earlier.rows == 0 && !job.only_new;
        if !earlier.has_failed() && !was_empty {
            return start(&existing.id, Vec::new());
        }

        run.at.clone_from(&earlier.at);
        let can_resume = resumable(resource, &runs).is_ok_and(|last| last.id == existing.id);
        if can_resume && earlier.plan.is_none() {
            // Nothing was scored, so the run starts afresh. It chooses its model version again, because the earlier
            // version may have caused the failure.
            return start(
                &existing.id,
                vec![set_detail(resource, run_name(&existing.id), existing.index, &run)],
            );
        }

        // These failures repeat until the input is corrected, and corrected input needs a new run with a new plan.
        let would_fail_again = earlier.bad_rows > job.errors_max()
            || has_only_bad_rows(existing)
            || existing.parts.values().any(|part| part.part.is_permanent);

        if can_resume && !would_fail_again {
            let requested =
                StoredRun { run: Run { asked: run.asked, ..earlier.clone() }, ..existing.clone() };
            return start(&existing.id, resume(resource, &requested));
        }

        // A new run could append the same rows a second time.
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

/// Whether two runs were requested for the same time or date, or both without one.
fn is_for_same_time(earlier: &Run, wanted: &Run) -> bool {
    if !wanted.is_dated {
        return !earlier.is_dated;
    }
    let is_same_day = !wanted.day.is_empty() && earlier.day == wanted.day;
    earlier.is_dated && (earlier.at == wanted.at || is_same_day)
}

/// Validates the request and builds its run. `at` is the time that the run is for, and `asked` that of the request.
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
    // `day` is set only if the caller gave a plain date, without a time.
    let day = time.filter(|time| time.len() == "2026-12-26".len()).unwrap_or_default().to_owned();
    let model = job.model.clone();
    Ok(Run { model, at: format_time(at), day, is_dated, run_id, asked: format_time(now), ..Run::default() })
}

/// The texts that select the rows that a job reads.
fn input_texts(job: &Job) -> impl Iterator<Item = &String> {
    job.from.as_slice().iter().chain(job.sql_with_placeholders().map(|(_, sql)| sql))
}

fn has_placeholder(job: &Job, text: &str) -> bool {
    job.fill(text, &Run::default()) != text
}

/// Refuses to go back in time if only the input or only the output follows the date. The job's name is put before
/// the text.
fn backfill_refusal(
    resource: &Resource,
    job: &Job,
    runs: &[StoredRun],
    wanted: &Run,
    now: Timestamp,
) -> Option<&'static str> {
    let is_input_undated = !input_texts(job).any(|text| has_placeholder(job, text));
    if is_input_undated && writes_past_date(job, wanted, now) {
        return Some(UNDATED_INPUT_REFUSAL);
    }

    // A run for a time in the future, such as a mistyped year, blocks nothing.
    let later = runs.iter().map(|stored| &stored.run).filter(|run| run.at <= wanted.asked).rfind(|run| {
        run.state == RunStage::Done && run.revision == resource.revision.get() && run.at > wanted.at
    })?;
    let differs = |text: &String| job.fill(text, later) != job.fill(text, wanted);
    if differs(&job.to) {
        is_input_undated.then_some(UNDATED_INPUT_REFUSAL)
    } else {
        (job.write == Some(Write::Replace) && input_texts(job).any(differs)).then_some(
            "would replace the output of a later date; put a partition such as dt={date} at the end of `to`, or score \
             the earlier date with `starling run`",
        )
    }
}

/// Whether the output or the logged rows would get a date that is neither recent nor the last one of the schedule.
fn writes_past_date(job: &Job, wanted: &Run, now: Timestamp) -> bool {
    let recent = now.checked_sub(RECENT_PERIOD).unwrap_or(now);
    if wanted.at >= format_time(recent) {
        return false;
    }

    let logged_date = if job.event_time.is_some() { "{date}" } else { "" };
    let dated_texts = |run: &Run| [job.fill(&job.to, run), job.fill(logged_date, run)];
    let scheduled = cron::due(job, Timestamp::default(), now).latest;
    let mut current = [recent].into_iter().chain(scheduled);
    current.all(|at| dated_texts(&Run { at: format_time(at), ..Run::default() }) != dated_texts(wanted))
}

/// Warns if the requested date has no effect on what the job reads, or on which output it replaces.
/// The job's name is put before the text.
fn ignored_date_warning(job: &Job) -> Option<String> {
    if !input_texts(job).any(|text| has_placeholder(job, text)) {
        Some("reads the same rows for every date, because it has no placeholder such as {date} in `from`, `query` or `where`".to_owned())
    } else if job.write == Some(Write::Replace) && !has_placeholder(job, &job.to) {
        Some(format!(
            "replaces {} in every run, whatever its date; a partition such as dt={{date}} at the end of `to` keeps each",
            job.to
        ))
    } else {
        None
    }
}

/// Warns if the requested time falls on a different date in the job's time zone than the date that the caller wrote.
/// The job's name is put before the text.
fn other_date_warning(job: &Job, time: &str, run: &Run) -> Option<String> {
    let date = job.local_time(run).date().to_string();
    // Dashes are ignored, because the caller may have written the date as 20261226.
    let is_same_date = time.replace('-', "").starts_with(&date.replace('-', ""));
    (!is_same_date).then(|| {
        format!("runs for {date}, which is the date of {time} in its time zone; `for` also takes a date")
    })
}

fn is_run_id(id: &str) -> bool {
    id.len() <= RUN_ID_CHARACTERS_MAX
        && id.starts_with(|first: char| first.is_ascii_alphanumeric())
        && id.chars().all(|it| it.is_ascii_alphanumeric() || "_.~:+-".contains(it))
        && time_of(id).is_none()
}

/// Returns the run that can be resumed, which is always the newest one. The parts of older runs have been deleted, and
/// an output table treats all runs before its latest one as committed. The job's name is put before an error's text.
pub fn resumable<'a>(job: &Resource, runs: &'a [StoredRun]) -> Result<&'a StoredRun, &'static str> {
    let last = runs.last().filter(|run| run.run.has_failed());
    let last = last.ok_or("has no run to resume: the last one must have failed or been cancelled")?;
    if last.run.started.is_empty() || last.run.revision == job.revision.get() {
        Ok(last)
    } else {
        Err("was changed since that run began; `starling job run` starts another")
    }
}

/// Returns the updates that resume a run. It normally goes back to planning, where its input is compared with its plan.
/// Finished parts are kept, and the failure counts of all others are reset.
pub fn resume(job: &Resource, existing: &StoredRun) -> Vec<DetailUpdate> {
    let replaces_output = spec_of::<Job>(job).is_some_and(|job| job.write == Some(Write::Replace));
    // An interrupted commit may have written rows already. Unless they get replaced, the run must finish that output.
    let must_keep_input = existing.run.has_started_commit && !replaces_output;
    let state = match existing.run.plan {
        None => RunStage::Waiting,
        Some(_) if must_keep_input => RunStage::Scoring,
        Some(_) => RunStage::Planning,
    };
    let warning = if must_keep_input {
        "it had begun to commit, so it keeps the input of its first try".to_owned()
    } else {
        existing.run.warning.clone()
    };
    // Ending the run added the working time of its parts to its own. Subtract it, so that it is not counted twice.
    let partition_seconds: u64 = existing.parts.values().map(|part| part.part.node_seconds).sum();
    let node_seconds = existing.run.node_seconds.saturating_sub(partition_seconds);
    let ended = String::new();
    let reason = String::new();
    let run = Run { state, on: None, tries: 0, node_seconds, ended, reason, warning, ..existing.run.clone() };
    let mut updates = vec![set_detail(job, run_name(&existing.id), existing.index, &run)];
    for (number, part) in existing.parts.iter().filter(|(_, part)| !part.part.is_done()) {
        let again = Partition { node_seconds: part.part.node_seconds, ..Partition::default() };
        updates.push(set_detail(job, partition_name(&existing.id, *number), part.index, &again));
    }
    updates
}

/// Builds the command for updates that create or resume a run. It changes nothing if another run of the
/// job has started since `job` was read.
pub fn command(mut details: Vec<DetailUpdate>, job: &Resource) -> ResourceCommand {
    let after = job.details.get(START_GUARD).map(|detail| detail.index).unwrap_or_default();
    // The update applies only if the guard was last changed at the log index `after`.
    details.push(set_detail(job, START_GUARD.to_owned(), after, &after.get()));
    ResourceCommand::SetDetailsTogether { details }
}

/// If the scheduler's `updates` create a run of this job, moves that update into a command of its own. The updates that
/// advance the schedule or end the replaced run move with it, so that they apply only if the new run is created.
pub(super) fn take_from(updates: &mut Vec<DetailUpdate>, job: &Resource) -> Option<ResourceCommand> {
    // An update that is based on no log entry creates its detail, and one with `is_last` deletes it.
    let is_new = |it: &DetailUpdate| {
        it.uid == job.uid && it.about.starts_with("run ") && it.after == LogIndex::default()
    };
    if !updates.iter().any(is_new) {
        return None;
    }
    let is_replaced = |it: &DetailUpdate| {
        !it.is_last && serde_json::from_str::<Run>(&it.text).is_ok_and(|run| !run.replaced_by.is_empty())
    };
    let belongs_to_start =
        |it: &DetailUpdate| it.uid == job.uid && (&*it.about == SCHEDULE || is_replaced(it));
    let taken = updates.extract_if(.., |it| is_new(it) || belongs_to_start(it));
    Some(command(taken.collect(), job))
}
