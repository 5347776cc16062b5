//! Replaces a run that needs a new plan with a new run. The old run cannot be reused, because output chunks are named
//! after their run, and a paused worker may still write chunks of the old plan.
//! Starling gives each run an `id`, which grows from run to run. `run_id` is an optional name that the caller chose.

use jiff::Timestamp;
use starling_domain::LogIndex;
use starling_domain::resources::DetailUpdate;

use super::run::{Run, RunStage, StoredRun, next_id, run_name, set_detail};
use super::scheduler::{ParsedJob, current_model, end_run};
use super::{Job, Write};

/// Whether somebody still waits for the output of a run whose job or input has changed.
pub(super) fn is_needed(parsed: &ParsedJob, job: &Job, stored: &StoredRun) -> bool {
    let run = &stored.run;
    let replaces = job.write == Some(Write::Replace);
    // `job.to` may have date placeholders, which are filled with the time of the run.
    let output_address = |run: &Run| job.fill(&job.to, run);
    let has_same_output = |later: &StoredRun| {
        later.id > stored.id && !later.run.has_failed() && output_address(&later.run) == output_address(run)
    };
    // Only a retry marks a run as stale (its input has changed), and a retry means that the output is still wanted.
    let was_retried = run.is_stale;
    let is_for_specific_time = run.is_dated;
    let is_awaited = was_retried || is_for_specific_time || !run.run_id.is_empty();
    if parsed.resource.is_terminating || !is_awaited {
        return false;
    }
    if replaces {
        !parsed.runs.iter().any(has_same_output)
    } else {
        // Once the commit has started, the rows may be in the output already, and a new run would add them again.
        !run.has_started_commit && run.state != RunStage::Committing
    }
}

/// Cancels the run, and creates one with the same date and `run_id`. They must be written together.
pub(super) fn replace(
    parsed: &ParsedJob,
    stored: &StoredRun,
    reason: &str,
    now: Timestamp,
) -> [DetailUpdate; 2] {
    let id = next_id(&parsed.runs, now);
    let Run { at, is_dated, run_id, day, asked: requested, .. } = stored.run.clone();
    let model = current_model(&parsed.resource);
    let successor = Run { model, at, is_dated, run_id, day, asked: requested, ..Run::default() };
    let replaced = StoredRun { run: Run { replaced_by: id.clone(), ..stored.run.clone() }, ..stored.clone() };
    [
        end_run(
            &parsed.resource,
            &replaced,
            RunStage::Cancelled,
            &format!("{reason}, so run {id} takes its place"),
            now,
        ),
        set_detail(&parsed.resource, run_name(&id), LogIndex::default(), &successor),
    ]
}
