//! Decides which attempt at each partition goes into the inference log, for jobs with `capture: true`.
//!
//! A partition may be scored more than once, but its predictions must be logged only once. So each attempt leaves them
//! in a folder on its node, named with the attempt's fencing token. When the run commits, it stores the token of each
//! partition's successful attempt. Nodes then log the folders with those tokens, and discard the others.
//!
//! The tokens get records of their own, because those of the partitions may be deleted while a node is still down.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use starling_domain::decision::Decision;
use starling_domain::resources::{Detail, DetailUpdate};
use starling_domain::{Epoch, LogIndex, Resource, State};
use starling_monitoring::feedback::label::BATCH_NODE;
use starling_monitoring::inference_log::batch_logs::AttemptOutcome;
use starling_raft::consensus::AppliedState;
use starling_resources::all_of;
use starling_resources::document::spec_of;

use super::Job;
use super::assignment::Assignment;
use super::run::{Partition, Run, RunStage, StoredRun, partition_name, run_name, runs_of, set_detail};

/// Name prefix of the job's details (its JSON records in the Raft log) that hold tokens. The dot hides them from users.
pub(super) const TOKENS: &str = ".logged";
/// This many tokens fit into one detail.
const TOKENS_PER_DETAIL: u32 = 150;

/// The attempt that has finished a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedAttempt {
    /// The node that holds the predictions.
    pub node: u64,
    /// The fencing token: the index of the Raft log entry that assigned the attempt.
    pub token: u64,
}

#[derive(Serialize, Deserialize)]
struct Tokens {
    tokens: Vec<u64>,
}

/// The name of the detail with this partition's token. It includes `commit`, the fencing token of the run's commit, so
/// that a node whose commit was reassigned writes to other details, which are never read.
fn tokens_name(run: &str, commit: u64, partition: u32) -> String {
    format!("{TOKENS} {run}/{commit}/{}", partition / TOKENS_PER_DETAIL)
}

/// Returns the details with the tokens of a run that is being committed.
pub(super) fn store_tokens(job: &Resource, run: &StoredRun) -> Vec<DetailUpdate> {
    let token = |number: u32| Some(run.parts.get(&u64::from(number))?.part.logged?.token);
    let detail = |first: u32| {
        let partition_count = run.run.parts;
        let numbers = first..partition_count.min(first + TOKENS_PER_DETAIL);
        let tokens = Tokens { tokens: numbers.map(|number| token(number).unwrap_or_default()).collect() };
        set_detail(job, tokens_name(&run.id, run.index.get(), first), LogIndex::default(), &tokens)
    };
    (0..run.run.parts).step_by(TOKENS_PER_DETAIL as usize).map(detail).collect()
}

/// Name of the folder with the predictions of this attempt at a partition.
pub(super) fn folder_name(assignment: &Assignment, partition: u32) -> String {
    format!(
        "{}-{}-{partition}-{}",
        assignment.job.uid.get(),
        assignment.run.id,
        assignment.id().fencing_token.get()
    )
}

/// The prediction id of a partition's first row. It is the same in every attempt, so all attempts sample the same rows.
pub(super) fn first_decision(assignment: &Assignment, partition: u32, model_id: u64) -> Decision {
    let plan_token = assignment.run.run.plan.map_or(0, |plan| plan.fencing_token);
    // The fields of an id are named for live requests. A batch job fills them with whatever makes the id unique.
    Decision {
        node: BATCH_NODE,
        boot: partition,
        // The lower 32 bits are left for the row number.
        sequence: plan_token << 32,
        model_id,
        // Runs of different jobs may be planned by the same entry of the Raft log.
        epoch: Epoch::new(assignment.job.uid.get()),
        rule: None,
        enrolment: None,
        arm: None,
        drawn: None,
    }
}

/// Names the active runs that will add rows to the model's inference log, as in `run 20261221T030000Z of job nightly`.
/// A run that still waits has read no row yet.
pub fn logging_runs(state: &State, model: &str) -> Vec<String> {
    let mut names = Vec::new();
    for job in all_of::<Job>(state) {
        if spec_of::<Job>(job).is_some_and(|spec| spec.model == model && spec.is_captured()) {
            let mut runs = runs_of(job);
            runs.retain(|stored| stored.run.state != RunStage::Waiting && !stored.run.state.is_over());
            names.extend(runs.iter().map(|stored| format!("run {} of job {}", stored.id, job.key.name)));
        }
    }
    names
}

/// Decides whether the predictions in the folder with this name are logged.
pub fn batch_outcome(applied: &AppliedState, folder: &str) -> AttemptOutcome {
    let [uid, run, partition, token] = folder.split('-').collect::<Vec<_>>()[..] else {
        return AttemptOutcome::Discard;
    };
    let (Ok(uid), Ok(partition), Ok(token)) =
        (uid.parse::<u64>(), partition.parse::<u32>(), token.parse::<u64>())
    else {
        return AttemptOutcome::Discard;
    };
    // After a restart, the node may not have applied the assignment yet.
    if applied.index.get() < token {
        return AttemptOutcome::Wait;
    }
    let job = all_of::<Job>(&applied.state).find(|job| job.uid.get() == uid);
    job.and_then(|job| attempt_outcome(job, run, partition, token)).unwrap_or(AttemptOutcome::Discard)
}

/// Returns `None` if the attempt can never count.
pub(super) fn attempt_outcome(
    job: &Resource,
    run_id: &str,
    partition: u32,
    token: u64,
) -> Option<AttemptOutcome> {
    let (run, _) = read::<Run>(job, &run_name(run_id))?;
    if run.state == RunStage::Done {
        let (Tokens { tokens }, _) = read(job, &tokens_name(run_id, run.logged?, partition))?;
        let successful_token = *tokens.get((partition % TOKENS_PER_DETAIL) as usize)?;
        return (successful_token == token).then_some(AttemptOutcome::Log);
    }
    // The run is not done. The attempt may still count if it holds the partition now, or has finished it.
    let (part, detail) = read::<Partition>(job, &partition_name(run_id, partition.into()))?;
    let is_current = detail.index.get() == token || part.logged.is_some_and(|logged| logged.token == token);
    is_current.then_some(AttemptOutcome::Wait)
}

fn read<'a, T: DeserializeOwned>(job: &'a Resource, name: &str) -> Option<(T, &'a Detail)> {
    let detail = job.details.get(name)?;
    Some((serde_json::from_str(&detail.text).ok()?, detail))
}
