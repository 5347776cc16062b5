//! Does the two steps of a batch run that need a single node: it plans the partitions, or commits their output.
//!
//! A worker process does the step. Its result becomes `DetailUpdate`s, which change the run's record in the Raft log.

use ractor::{Actor, ActorProcessingErr, ActorRef};
use starling_domain::resources::DetailUpdate;

use super::assignment::{Assignment, AssignmentKind};
use super::attempt::Attempt;
use super::protocol::{EncodedPlan, PlanTask, TaskOutput, WorkError, WorkerEvent, WorkerTask};
use super::run::{Run, RunStage};
use super::scheduler::OUTPUT_ADDRESS_BYTES_MAX;

pub(super) struct RunActor;

impl Actor for RunActor {
    type Msg = WorkerEvent;
    type State = Attempt;
    type Arguments = Attempt;

    async fn pre_start(
        &self,
        myself: ActorRef<WorkerEvent>,
        mut attempt: Attempt,
    ) -> Result<Attempt, ActorProcessingErr> {
        let Assignment { job, run, kind, .. } = &*attempt.assignment;
        let task = match (kind, EncodedPlan::load(job, run)) {
            (AssignmentKind::Commit, plan) => {
                let parts = || run.parts.values().map(|stored| &stored.part);
                let is_empty = parts().all(|part| part.rows == 0);
                let part_names = parts().flat_map(|part| part.pieces.clone()).collect();
                WorkerTask::Commit { pieces: part_names, plan, is_empty }
            }
            // A retried run already has a plan, and can continue it only if the input is still the same.
            (_, Some(plan)) => WorkerTask::Compare(plan),
            (_, None) => {
                WorkerTask::Plan(PlanTask { nodes: run.run.nodes, skips_calibration: run.run.has_died })
            }
        };
        attempt.start_worker(task, myself);
        Ok(attempt)
    }

    async fn handle(
        &self,
        myself: ActorRef<WorkerEvent>,
        event: WorkerEvent,
        attempt: &mut Attempt,
    ) -> Result<(), ActorProcessingErr> {
        let WorkerEvent::Finished(result) = event else { return Ok(()) };
        attempt.finish(result.and_then(|output| updates(attempt, output)), &myself).await
    }
}

fn updates(attempt: &Attempt, output: TaskOutput) -> Result<Vec<DetailUpdate>, WorkError> {
    let Assignment { job, run, .. } = &*attempt.assignment;
    match output {
        TaskOutput::NothingNew => Ok(attempt.run_done("there was nothing new")),
        TaskOutput::Planned { plan, parts, rows: expected_rows, fed, has_target, bad_rows_at, warning } => {
            tracing::info!(job = %job.key.name, run = run.id, parts, inputs = fed, "a job's run is planned");
            let (plan, mut updates) = plan.store(job, run)?;
            let state = RunStage::Scoring;
            let plan = Some(plan);
            updates.push(attempt.update(&Run {
                state,
                tries: 0,
                plan,
                parts,
                expected_rows,
                fed,
                has_target,
                bad_rows_at: if bad_rows_at.len() <= OUTPUT_ADDRESS_BYTES_MAX {
                    bad_rows_at
                } else {
                    String::new()
                },
                warning,
                ..attempt.run()
            }));

            Ok(updates)
        }
        TaskOutput::Compared { has_changed: is_stale } => {
            // The leader's scheduler replaces or cancels a run that is marked as stale.
            let state = if is_stale { RunStage::Planning } else { RunStage::Scoring };
            Ok(vec![attempt.update(&Run { state, is_stale, tries: 0, ..attempt.run() })])
        }
        TaskOutput::Committed | TaskOutput::Outdated | TaskOutput::Scored { .. } => Ok(attempt.run_done("")),
    }
}
