//! The files in which one worker process logs its predictions. They move into its attempt's folder only if the
//! process succeeds, because the rows of a failed process are scored again. An attempt is one node's try at scoring
//! one partition of a batch job.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use serde_json::Value;
use starling_domain::{Resource, State};
use starling_monitoring::inference_log::Capture;
use starling_monitoring::inference_log::batch_entries::BatchLogSettings;
use starling_monitoring::inference_log::hash_keys;
use starling_raft::consensus::Consensus;
use starling_resources::document::spec_of;
use starling_resources::pass_through::PassThrough;
use starling_resources::{Kind, all_of};
use tempfile::TempDir;

use super::assignment::Assignment;
use super::logged_attempts::{first_decision, folder_name};
use super::periods::period_of;
use super::protocol::{ScoreTask, WorkError};

pub(super) struct AttemptLog {
    /// Folder of the attempt.
    attempt: PathBuf,
    /// Folder of the process, within it.
    unfinished: TempDir,
    /// The name of the process's output chunk, which prefixes the names of its files.
    part: String,
}

impl AttemptLog {
    /// `batches` is the parent of the folders of all attempts.
    pub(super) fn begin(
        batches: &Path,
        consensus: &Consensus,
        assignment: &Assignment,
        model: &str,
        task: &ScoreTask,
    ) -> Result<(Self, BatchLogSettings), WorkError> {
        let state = consensus.applied().state;
        let capture = capture_of(&state, model)?;
        let model_id = state.models.get(model).map(|model| model.id).unwrap_or_default();
        let attempt = batches.join(folder_name(assignment, task.partition));
        fs::create_dir_all(&attempt).map_err(|error| cannot_log(&error))?;

        // An entry without an extension would count as a finished file.
        let unfinished =
            tempfile::Builder::new().prefix("process").suffix(".unfinished").tempdir_in(&attempt);
        let unfinished = unfinished.map_err(|error| cannot_log(&error))?;
        let pass_through = find_resource::<PassThrough>(&state, model).and_then(spec_of::<PassThrough>);
        let run = &assignment.run.run;
        let job = assignment.spec.as_ref();

        // A run is dated if a schedule or a caller chose its time, `at`. A later run for that time supersedes it,
        // unless each run scores only new files.
        let can_be_superseded = run.is_dated && job.is_some_and(|job| !job.only_new);

        // The period, such as a date, is left out if it only repeats the run's time.
        let period = job.map(|job| period_of(job, run)).filter(|period| *period != run.at);
        let settings = BatchLogSettings {
            folder: unfinished.path().to_owned(),
            model: model.to_owned(),
            version: assignment.run.run.version.clone(),
            job: assignment.job.key.name.to_string(),
            run: assignment.run.id.clone(),
            scheduled_for: can_be_superseded.then(|| run.at.clone()),
            period,
            event_time: job
                .and_then(|job| job.event_time)
                .and_then(|_| run.at.parse::<jiff::Timestamp>().ok()?.try_into().ok()),
            node: consensus.node_id().get(),
            first_decision: first_decision(assignment, task.partition, model_id).to_string(),
            capture,
            pass_through: pass_through.map(|spec| spec.fields).unwrap_or_default(),
            hash_keys: hash_keys(consensus),
        };
        Ok((Self { attempt, unfinished, part: task.piece.clone() }, settings))
    }

    /// Keeps the files of a process that has succeeded. Blocks until that would survive a power loss.
    pub(super) fn keep(self) -> Result<(), WorkError> {
        let keep = || {
            for file in fs::read_dir(self.unfinished.path())? {
                let file = file?;
                let name = format!("{}-{}", self.part, file.file_name().display());
                fs::rename(file.path(), self.attempt.join(name))?;
            }
            // Syncs the attempt's folder, `batches` and its parent, because both folders may be new.
            self.attempt.ancestors().take(3).try_for_each(|folder| File::open(folder)?.sync_all())
        };
        keep().map_err(|error| cannot_log(&error))
    }
}

/// Returns the `spec` of the model's `Capture`, the resource that turns on inference logging. Fails if there is none.
pub(super) fn capture_of(state: &State, model: &str) -> Result<Value, WorkError> {
    let document = find_resource::<Capture>(state, model)
        .and_then(|capture| serde_json::from_str(&capture.document).ok());
    document.map(|mut document: Value| document["spec"].take()).ok_or_else(|| {
        WorkError::Permanent(format!(
            "the job has `capture: true`, but model '{model}' has no inference log; `capture: {{}}` in the model's spec turns it on"
        ))
    })
}

fn find_resource<'a, K: Kind>(state: &'a State, name: &str) -> Option<&'a Resource> {
    all_of::<K>(state).find(|resource| resource.key.name.as_str() == name).map(AsRef::as_ref)
}

fn cannot_log(error: &io::Error) -> WorkError {
    WorkError::Transient(format!("the predictions cannot be written for the inference log: {error}"))
}
