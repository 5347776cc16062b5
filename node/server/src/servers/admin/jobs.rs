//! `SteerJob` starts, cancels or resumes a run of a job.

use jiff::Timestamp;
use starling_control::jobs::run::{
    Partition, Run, RunStage, StoredRun, next_id, partition_name, run_name, runs_of, set_detail,
};
use starling_control::jobs::{Job, cancel_run, new_run};
use starling_control::resources::document::spec_of;
use starling_domain::resources::DetailUpdate;
use starling_domain::{Command, Resource, ResourceCommand, ResourceKey};
use starling_proto::admin::{SteerJobRequest, SteerJobResponse, steer_job_request::Action};
use tonic::Status;

use super::writes::{self, AdminWrite};
use super::{Caller, lists, resource_permissions};
use crate::servers::Node;

pub(super) async fn steer(
    node: &Node,
    caller: Caller,
    key: &ResourceKey,
    request: SteerJobRequest,
) -> Result<SteerJobResponse, Status> {
    let applied = lists::state(node.running()?, false, caller.timeout / 2).await?;
    let job = super::resources::find(&applied.state, key)?;
    resource_permissions::check_job(&caller, job)?;
    if job.is_terminating {
        return Err(Status::failed_precondition(format!("{key} is being deleted")));
    }
    let runs = runs_of(job);
    let refused = |why: String| Status::failed_precondition(format!("{key} {why}"));
    let (run, details) = match request.action() {
        Action::Run if is_stream(job) && runs.iter().any(|run| !run.run.state.is_over()) => {
            return Err(refused("is a stream, and goes on already".to_owned()));
        }
        Action::Run => start(job, &runs),
        Action::Cancel => {
            let going = runs.iter().find(|run| !run.run.state.is_over());
            let going = going.ok_or_else(|| refused("has no run that goes on".to_owned()))?;
            let why = format!("{} cancelled it", caller.principal.as_str());
            (going.id.clone(), vec![cancel_run(job, going, &why)])
        }
        Action::Resume => {
            let last =
                runs.last().filter(|run| matches!(run.run.state, RunStage::Failed | RunStage::Cancelled));
            let why = "has no run to take up again: the last one must have failed or been cancelled";
            let last = last.ok_or_else(|| refused(why.to_owned()))?;
            if !last.run.began.is_empty() && last.run.revision != job.revision.get() {
                let why = "was changed since that run began; `starling job run` starts another";
                return Err(refused(why.to_owned()));
            }
            (last.id.clone(), resume(job, last))
        }
    };
    let command = Command::Resource(ResourceCommand::SetDetails { details });
    let accepted = writes::submit(node, &caller, AdminWrite::new(&request.request_id, command)?).await?;
    if !accepted.changed {
        return Err(Status::aborted(format!("{key} has changed meanwhile; try again")));
    }
    Ok(SteerJobResponse { run, log_index: accepted.log_index.get() })
}

fn is_stream(job: &Resource) -> bool {
    spec_of::<Job>(job).is_some_and(|job| job.is_stream())
}

fn start(job: &Resource, runs: &[StoredRun]) -> (String, Vec<DetailUpdate>) {
    let at = Timestamp::now();
    let id = next_id(runs, at);
    let begun = new_run(job, &id, at);
    (id, vec![begun])
}

/// Resumes a run. Parts that are written stay written, and all others start with their full number of
/// attempts.
fn resume(job: &Resource, known: &StoredRun) -> Vec<DetailUpdate> {
    let state = match (known.run.plan, known.run.began.is_empty()) {
        (Some(_), _) => RunStage::Scoring,
        (None, _) => RunStage::Waiting,
    };
    // The parts keep their own node seconds, so only the rest is kept here.
    let of_parts: u64 = known.parts.values().map(|part| part.part.node_seconds).sum();
    let node_seconds = known.run.node_seconds.saturating_sub(of_parts);
    let (ended, why) = (String::new(), String::new());
    let run = Run { state, on: None, tries: 0, node_seconds, ended, why, ..known.run.clone() };
    let mut news = vec![set_detail(job, run_name(&known.id), known.index, &run)];
    for (number, part) in known.parts.iter().filter(|(_, part)| !part.part.is_done()) {
        let again = Partition { node_seconds: part.part.node_seconds, ..Partition::default() };
        news.push(set_detail(job, partition_name(&known.id, *number), part.index, &again));
    }
    news
}
