//! Runs batches, either one after another on the thread of an instance, or one at a time for a caller that has a
//! session. The slot holds the requests of the current run, and is closed to stop the instance.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use starling_engine::error::{Overload, RunFault};
use starling_engine::remote::CallMetadata;
use starling_engine::runs::run_error::RunError;
use starling_engine::sessions::session::{ModelSession, RunOutput};
use starling_engine::tensor::check::CheckedRequest;
use starling_engine::tensor::respond::respond;
use starling_engine::{InferError, input_lengths};
use starling_proto::inference::ModelInferResponse;

use super::served_version::ServedVersion;
use crate::scheduling::local::reply_queues::RunReplies;
use crate::scheduling::queue::{ArrivalKind, QueuedRequest, TakeResult};
use crate::scheduling::run_cost::TimingScope;
use crate::scheduling::run_slot::RunSlot;
use crate::timed_response::TimedResponse;
use crate::traffic::run_statistics::Phases;

/// Time without a request after which an instance gives up its thread.
const IDLE_MAX: Duration = Duration::from_secs(1);

/// In tests, a request with this id makes its worker panic.
#[cfg(test)]
pub(crate) const PANICKING_ID: &str = "panic, please";

/// Runs the batches of a version with one session.
pub(crate) struct BatchWorker<'a> {
    pub version: &'a ServedVersion,
    pub slot: &'a RunSlot,
    pub session: &'a mut ModelSession,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// No request has come for a while.
    Idle,
    /// The queue is drained, or the slot is closed.
    ForGood,
    /// The instance has to take a step in the replacement of its process.
    Replacement,
}

pub(crate) enum BatchOutcome {
    /// The requests are answered.
    Answered(TimingScope),
    /// The slot was closed before the run began.
    NotStarted(Vec<QueuedRequest>),
    /// The slot was closed during the run, or is closed by the end of the instance. Whoever closes the slot takes
    /// over the requests.
    Closed,
}

/// Requests that ran together, and the outcome.
struct Group {
    jobs: Range<usize>,
    input_started: Instant,
    outcome: Result<RunOutput, RunError>,
}

impl BatchWorker<'_> {
    /// Runs batches for as long as there are any. Blocks.
    pub(crate) fn work(&mut self, is_replacement_due: impl Fn(&ModelSession) -> bool) -> StopReason {
        let queue = &self.version.queue;
        let mut idle_max = IDLE_MAX;
        let mut has_run_requests = false;
        loop {
            let limits = self.version.batch_limits();
            let is_stopped = || self.slot.is_closed() || is_replacement_due(self.session);
            let jobs = match queue.take_within(limits, idle_max, is_stopped) {
                TakeResult::Batch(jobs) => jobs,
                TakeResult::Nothing => return StopReason::Idle,
                TakeResult::End if !self.slot.is_closed() && is_replacement_due(self.session) => {
                    return StopReason::Replacement;
                }
                TakeResult::End => return StopReason::ForGood,
            };
            let started = Instant::now();
            match self.serve(jobs) {
                BatchOutcome::Answered(_) if self.session.has_lost_gpu() => return StopReason::ForGood,
                BatchOutcome::Answered(measured) => {
                    self.version.record_run(started.elapsed(), measured);
                    // A thread that has run only probes does not wait for more work. Otherwise, a node that loads
                    // many versions would pile up idle threads.
                    has_run_requests |= !matches!(measured, TimingScope::Nothing);
                    idle_max = if has_run_requests { IDLE_MAX } else { Duration::ZERO };
                }
                BatchOutcome::NotStarted(jobs) => {
                    queue.requeue(jobs);
                    return StopReason::ForGood;
                }
                BatchOutcome::Closed => return StopReason::ForGood,
            }
        }
    }

    /// Runs one batch and answers its requests. Blocks.
    pub(crate) fn serve(&mut self, jobs: Vec<QueuedRequest>) -> BatchOutcome {
        let taken_at = Instant::now();
        let requests: Vec<Arc<CheckedRequest>> = jobs.iter().map(|job| Arc::clone(&job.request)).collect();
        self.session.set_call_metadata(|| call_metadata(&jobs, taken_at, self.version.plan.max_run_time()));
        if let Err(jobs) = self.slot.begin(jobs) {
            return BatchOutcome::NotStarted(jobs);
        }

        let groups = self.run(&requests, taken_at);

        // A request that broke the GPU on its own is not retried, because it would break the next process too.
        let caused_gpu_loss = requests.len() == 1 && self.session.has_lost_gpu();
        if !caused_gpu_loss
            && groups.iter().any(|group| group.outcome.is_err())
            && self.session.loss().is_some()
        {
            // The instance ends as well, and passes the requests on.
            return BatchOutcome::Closed;
        }
        let Some(jobs) = self.slot.finish() else { return BatchOutcome::Closed };

        let rows = requests.iter().map(|request| request.rows).sum();

        // The large batches of a SHAP explanation must not raise the estimated waits by which requests are refused.
        let is_large_copy =
            |job: &QueuedRequest| job.kind == ArrivalKind::Copy && job.request.rows > self.version.max_batch;
        let mut timed_jobs = jobs.iter().filter(|job| job.kind != ArrivalKind::Probe && !is_large_copy(job));

        // If all callers have gone, the run may have been ended early, so its time is only a lower bound.
        let measured = if timed_jobs.clone().any(|job| !job.reply.is_closed()) {
            TimingScope::Rows(rows)
        } else if timed_jobs.next().is_some() {
            TimingScope::AtLeast(rows)
        } else {
            TimingScope::Nothing
        };

        self.send_responses(jobs, groups);
        BatchOutcome::Answered(measured)
    }

    /// Runs all requests together. If that fails, runs them one by one, so that a bad request does not fail
    /// the others.
    fn run(&mut self, requests: &[Arc<CheckedRequest>], taken_at: Instant) -> Vec<Group> {
        let outcome = match requests {
            [request] => self.run_alone(request),
            _ => self.run_together(requests),
        };
        let succeeded = outcome.is_ok();

        // A service that is overloaded or down must not get more calls.
        let is_final = matches!(
            outcome,
            Err(RunError::Overloaded(_) | RunError::Outage(_) | RunError::DeadlineExceeded)
        );
        let cannot_retry = requests.len() == 1 || is_final || self.session.loss().is_some();
        if cannot_retry || (succeeded && self.outputs_have_all_rows(requests, &outcome)) {
            return vec![Group { jobs: 0..requests.len(), input_started: taken_at, outcome }];
        }

        if succeeded && !self.version.concatenation_off.swap(true, Relaxed) {
            tracing::warn!(
                model = self.version.model(),
                version = %self.version.plan.key.ordinal,
                "outputs do not have the rows of their batch; requests are run one by one from now on"
            );
        }

        let mut groups = Vec::with_capacity(requests.len());
        for (index, request) in requests.iter().enumerate() {
            if self.slot.is_closed() {
                break;
            }
            self.slot.begin_again();
            let input_started = Instant::now();
            let outcome = self.run_alone(request);
            groups.push(Group { jobs: index..index + 1, input_started, outcome });
        }

        groups
    }

    fn run_alone(&mut self, request: &Arc<CheckedRequest>) -> Result<RunOutput, RunError> {
        self.run_together(std::slice::from_ref(request)).map_err(|error| {
            match self.mistake_of_caller(request, &error) {
                Some(mistake) => {
                    RunError::WrongInput(error.into_reason().map(|text| format!("{mistake}: {text}")))
                }
                None => error,
            }
        })
    }

    /// Describes the lengths of a request's inputs if they are the reason why its run has failed. That may take
    /// another run.
    fn mistake_of_caller(&mut self, request: &CheckedRequest, error: &RunError) -> Option<String> {
        let specs = &self.version.effective.inputs;
        let evident_mistake = match error {
            // A call of a service or of a class of MLServer is never repeated.
            _ if self.session.remote().is_some() || self.session.takes_messages() => return None,
            RunError::WrongInput(_) | RunError::Declined(..) => return None,
            RunError::Overloaded(_) | RunError::DeadlineExceeded => return None,
            RunError::Outage(_) | RunError::Relayed(..) => return None,
            RunError::Invalid(_) => {
                self.session.disagreement(request).or_else(|| input_lengths::empty_input(specs, request))
            }
            RunError::Failed(_) => None,
        };
        if evident_mistake.is_some() || self.slot.is_closed() || self.session.loss().is_some() {
            return evident_mistake;
        }
        // If the request works once its inputs have equal lengths, their difference was the cause.
        let (difference, equalized) = input_lengths::equalize_lengths(specs, request)?;
        self.slot.begin_again();
        self.run_together(&[Arc::new(equalized)]).is_ok().then_some(difference)
    }

    fn run_together(&mut self, requests: &[Arc<CheckedRequest>]) -> Result<RunOutput, RunError> {
        #[cfg(test)]
        assert!(requests.iter().all(|request| request.id != PANICKING_ID), "as asked for");
        self.session.fill(requests);
        let _crash_attribution = self.version.suspect.mark_thread();
        self.session.run(&self.slot.stop)
    }

    fn outputs_have_all_rows(
        &self,
        requests: &[Arc<CheckedRequest>],
        outcome: &Result<RunOutput, RunError>,
    ) -> bool {
        let rows: usize = requests.iter().map(|request| request.rows).sum();
        outcome.as_ref().is_ok_and(|output| output.columns.iter().all(|column| column.rows() == Some(rows)))
    }

    fn send_responses(&self, jobs: Vec<QueuedRequest>, groups: Vec<Group>) {
        let mut jobs = jobs.into_iter();
        for group in groups {
            let jobs: Vec<QueuedRequest> = jobs.by_ref().take(group.jobs.len()).collect();
            match group.outcome {
                Ok(output) => self.respond_to_group(jobs, group.input_started, &output),
                Err(error) => self.refuse_group(jobs, &error),
            }
        }
    }

    fn respond_to_group(&self, jobs: Vec<QueuedRequest>, input_started: Instant, output: &RunOutput) {
        let rows: usize = jobs.iter().map(|job| job.request.rows).sum();
        let responses = self.responses(&jobs, output);

        let answered_at = Instant::now();
        let run_phases = Phases {
            compute_input: output.started - input_started,
            compute_infer: output.ended - output.started,
            compute_output: answered_at - output.ended,
            ..Phases::default()
        };

        let mut metrics = None;
        if !jobs.iter().all(|job| job.kind.is_internal()) {
            self.version.statistics.run(&run_phases, rows);
            metrics = self.version.metrics.for_requests();
        }

        if let Some(metrics) = metrics {
            metrics.compute_seconds.observe(run_phases.compute_infer.as_secs_f64());
            metrics.batch_rows.observe(rows as f64);
        }

        let mut replies = RunReplies::default();
        for (job, response) in jobs.into_iter().zip(responses) {
            let phases = Phases {
                queue: input_started - job.queued_at,
                compute_input: run_phases.compute_input + job.check,
                ..run_phases
            };
            if let Some(metrics) = metrics
                && !job.kind.is_internal()
            {
                metrics.queue_seconds.observe(phases.queue.as_secs_f64());
            }

            let timed_response = TimedResponse {
                notes: None,
                reply: output.relayed.as_ref().and_then(|relayed| relayed.reply.clone()),
                response,
                queue: phases.queue,
                compute_input: phases.compute_input,
                compute_infer: phases.compute_infer,
                compute_output: phases.compute_output,
                batch_rows: rows,
                request_rows: job.request.rows,
                answered_at,
            };
            replies.add(job.home, job.reply, timed_response);
        }

        replies.send();
    }

    fn responses(&self, jobs: &[QueuedRequest], output: &RunOutput) -> Vec<ModelInferResponse> {
        let ranges =
            starling_engine::batching::single_row_models::row_ranges(jobs.iter().map(|job| job.request.rows));
        let alone = jobs.len() == 1;
        let respond_to = |(job, rows): (&QueuedRequest, &Range<usize>)| {
            let rows = (!alone).then_some(rows);
            let mut response = respond(&self.version.effective, &job.request, output, rows);
            response.model_name = self.version.model().to_owned();
            response.model_version.clone_from(&self.version.ordinal_text);
            response
        };
        jobs.iter().zip(&ranges).map(respond_to).collect()
    }

    fn refuse_group(&self, jobs: Vec<QueuedRequest>, error: &RunError) {
        let (error, reply) =
            if let RunError::Relayed(error, reply) = error { (&**error, Some(reply)) } else { (error, None) };
        let mut reason = error.clone().into_reason();

        // The message of a shared run may quote data from any of its requests. `to_string` leaves that data out.
        if jobs.len() > 1 {
            reason = reason.to_string().into();
        }

        let model = self.version.model();
        if self.session.remote().is_some()
            && matches!(error, RunError::Failed(_) | RunError::Outage(_) | RunError::Overloaded(_))
        {
            reason = reason.map(|text| format!("model '{model}': {text}"));
        } else if !matches!(error, RunError::Declined(..)) {
            reason = reason.map(|text| format!("model '{model}' cannot be run with this request: {text}"));
        }

        for job in jobs {
            let because = |fault: RunFault| fault.because(reason.clone());
            let refusal = match error {
                RunError::WrongInput(_) => because(RunFault::WrongInput),
                RunError::Invalid(_) => because(RunFault::Refused),
                RunError::Declined(status, _) => because(RunFault::Declined(*status)),
                // The generated input may be invalid in any way. The instance itself works.
                RunError::Failed(_) if job.kind == ArrivalKind::Probe => because(RunFault::Refused),
                RunError::Failed(_) | RunError::Relayed(..) => because(RunFault::Failed),
                RunError::Outage(_) => because(RunFault::Outage),
                RunError::Overloaded(retry_after) => InferError::Overloaded {
                    reason: Overload::QueueFull,
                    text: reason.to_string(),
                    retry_after: *retry_after,
                },
                RunError::DeadlineExceeded => InferError::DeadlineExceeded(reason.to_string()),
            };
            let refusal = match reply {
                Some(service_reply) => refusal.with_reply(service_reply.clone()),
                None => refusal,
            };

            let _ = job.reply.send(Err(refusal));
        }
    }
}

/// Describes the call of a remote service. A call for several requests gets their latest deadline, and no trace.
fn call_metadata(jobs: &[QueuedRequest], taken_at: Instant, max_run_time: Duration) -> CallMetadata {
    let deadlines: Option<Vec<Instant>> = jobs.iter().map(|job| job.limits.deadline).collect();
    let for_service = jobs.first().and_then(|job| job.for_service.as_deref());
    let trace = if jobs.len() == 1 { for_service.and_then(|it| it.trace.as_ref()) } else { None };
    CallMetadata {
        deadline: deadlines.and_then(|all| all.into_iter().max()),
        // The call should time out before the instance is stopped for exceeding `max_run_time`.
        run_deadline: Some(taken_at + max_run_time.mul_f64(0.9)),
        traceparent: trace.map(ToString::to_string),
        parts: for_service.map(|it| Arc::clone(&it.parts)).unwrap_or_default(),
    }
}
