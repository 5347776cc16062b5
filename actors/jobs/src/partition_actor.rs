//! Scores one partition of a batch run. If the worker process crashes, further processes isolate the row that
//! causes the crash, and score all others.

use ractor::{Actor, ActorProcessingErr, ActorRef};

use super::attempt::Attempt;
use super::plan::EncodedPlan;
use super::protocol::{ScoreTask, TaskOutput, WorkError, WorkerEvent, WorkerTask};
use super::row_ranges::RowRanges;
use super::run::Partition;
use super::run::{FIRST_BAD_ROWS_MAX, UnknownCategories};

pub(super) struct PartitionActor;

pub(super) struct PartitionState {
    attempt: Attempt,
    number: u32,
    plan: EncodedPlan,
    ranges: RowRanges,
    /// The start and the exclusive end of the rows that the model is scoring, if the process reports them.
    batch: Option<(u64, u64)>,
}

impl Actor for PartitionActor {
    type Msg = WorkerEvent;
    type State = PartitionState;
    type Arguments = (Attempt, u32);

    async fn pre_start(
        &self,
        myself: ActorRef<WorkerEvent>,
        (attempt, number): Self::Arguments,
    ) -> Result<PartitionState, ActorProcessingErr> {
        // Without a plan, the worker process fails and the failure is recorded like any other.
        let plan = EncodedPlan::load(&attempt.assignment.job, &attempt.assignment.run).unwrap_or_default();
        let mut state = PartitionState { attempt, number, plan, ranges: RowRanges::new(number), batch: None };
        state.score_next_range(myself).await?;
        Ok(state)
    }

    async fn handle(
        &self,
        myself: ActorRef<WorkerEvent>,
        event: WorkerEvent,
        state: &mut PartitionState,
    ) -> Result<(), ActorProcessingErr> {
        match event {
            WorkerEvent::Progress { rows, bad_rows } => state.report(rows, bad_rows),
            WorkerEvent::BatchStarted { from, to } => state.batch = Some((from, to)),
            WorkerEvent::StreamProgress(_) | WorkerEvent::StreamBegun(_) => {}
            WorkerEvent::Finished(result) => match state.worker_finished(result) {
                Ok(()) => state.score_next_range(myself).await?,
                Err(error) => state.attempt.finish(Err(error), &myself).await?,
            },
        }
        Ok(())
    }
}

impl PartitionState {
    /// Starts a worker for the next range of rows. If none is left, records the partition as done.
    async fn score_next_range(&mut self, myself: ActorRef<WorkerEvent>) -> Result<(), ActorProcessingErr> {
        let Some(range) = self.ranges.next() else {
            let RowRanges { written, rows, bad_rows, .. } = &self.ranges;
            let chunk_names = written.clone();
            let rows = *rows;
            let bad_rows = *bad_rows;
            // Identifies this attempt, if its predictions go into the inference log.
            let logged = self.attempt.logged();
            let done = self.attempt.update(&Partition {
                pieces: chunk_names,
                logged,
                rows,
                bad_rows,
                first_bad_rows: self.ranges.first_bad_rows.clone(),
                unknown_categories: self.ranges.unknown_categories.clone(),
                warning: self.ranges.warning.clone(),
                ..self.attempt.partition()
            });
            return self.attempt.finish(Ok(vec![done]), &myself).await;
        };
        let chunk_name = self.ranges.name(range);
        let task = ScoreTask { plan: self.plan.clone(), partition: self.number, piece: chunk_name, range };
        self.attempt.start_worker(WorkerTask::Score(task), myself);
        Ok(())
    }

    /// Returns an error if this attempt cannot continue.
    fn worker_finished(&mut self, result: Result<TaskOutput, WorkError>) -> Result<(), WorkError> {
        match (result, self.batch.take()) {
            (Ok(TaskOutput::Scored { rows, bad_rows, first_bad_rows, unknown_categories, warning }), _) => {
                if !warning.is_empty() {
                    self.ranges.warning = warning;
                }
                self.ranges.unknown_categories =
                    UnknownCategories::sum([&self.ranges.unknown_categories, &unknown_categories]);
                self.ranges.first_bad_rows.extend(first_bad_rows);
                self.ranges.first_bad_rows.truncate(FIRST_BAD_ROWS_MAX);
                self.ranges.scored(rows, bad_rows);
                self.report(0, 0);
                Ok(())
            }
            (Ok(_), _) => Err(WorkError::Permanent("the worker process scored no rows".to_owned())),
            (Err(WorkError::Crashed(reason)), batch) => self.ranges.crashed(batch).map_err(|when| {
                WorkError::Transient(format!("the process that scores dies {when}: {reason}"))
            }),
            (Err(error), _) => Err(error),
        }
    }

    /// Reports the rows of the current process together with those of the finished ranges.
    fn report(&self, rows: u64, bad_rows: u64) {
        let Attempt { host, assignment, .. } = &self.attempt;
        host.report(assignment, self.ranges.rows + rows, self.ranges.bad_rows + bad_rows, None);
    }
}
