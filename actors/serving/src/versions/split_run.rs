//! Handles a request with more rows than a run may have. It is refused, or run in parts through the ordinary
//! queue.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt, stream};
use starling_domain::models::Oversize as OversizePolicy;
use starling_engine::InferError;
use starling_engine::batching::oversize::{SplitRequest, join, part_rows};
use starling_engine::tensor::check::CheckedRequest;

use super::served_version::ServedVersion;
use crate::response_budget::ResponseSize;
use crate::scheduling::queue::{Arrival, ArrivalKind};
use crate::timed_response::TimedResponse;

/// Number of parts of one request that wait or run at once, per instance. The next part is ready when one
/// ends, yet a single request does not fill the queue.
const PARTS_PER_INSTANCE: usize = 2;
/// Maximum number of parts of one request. All their responses are kept until the last one arrives.
const PARTS_MAX: usize = 65_536;

impl ServedVersion {
    /// Whether the request has more than `max_rows`, and can be split by rows.
    pub(crate) fn is_oversize(&self, request: &CheckedRequest, max_rows: usize) -> bool {
        request.rows > max_rows
            && request.concatenable
            && self.effective.batchable
            && !self.concatenation_off.load(Relaxed)
    }

    /// Refuses the request or answers it in parts, as the settings specify. Only the first part is subject to
    /// admission. If a part fails, the request fails. Then, or if the caller goes away, all parts leave the
    /// queue.
    pub(crate) async fn serve_oversize(
        &self,
        arrival: &Arrival,
        max_rows: usize,
    ) -> Result<TimedResponse, InferError> {
        if self.plan.settings.oversize == OversizePolicy::Refuse {
            return Err(InferError::InvalidArgument(format!(
                "inference request batch-size must be <= {} for '{}'",
                max_rows,
                self.model()
            )));
        }

        let Arrival { ref request, check, terms, deadline, kind, .. } = *arrival;
        let started = Instant::now();
        let part_rows = part_rows(request.rows, max_rows);
        if part_rows.len() > PARTS_MAX {
            return Err(InferError::InvalidArgument(format!(
                "a request to model '{}' may have {} rows, {PARTS_MAX} runs of {}; this one has {}: send it in several",
                self.model(),
                PARTS_MAX * max_rows,
                max_rows,
                request.rows
            )));
        }

        let part_rows: Vec<usize> = part_rows.map(|rows| rows.len()).collect();
        let oversize = SplitRequest::new(request, &self.effective);

        let answer_part = |(index, part): (usize, CheckedRequest)| {
            // Only the first part carries `check`, the time spent validating the request. Shadow copies stay copies.
            let (check, kind) = match kind {
                _ if index == 0 => (check, kind),
                ArrivalKind::Copy => (Duration::ZERO, kind),
                _ => (Duration::ZERO, ArrivalKind::Part),
            };
            let for_service = arrival.for_service.clone();
            let arrival = Arrival { request: Arc::new(part), check, terms, deadline, for_service, kind };
            async move { self.serve_unsplit(&arrival).await }
        };
        // Strings and outputs of unknown width can exceed the estimate, so each part's real size is added up.
        let budget_bytes =
            if self.plan.remote.is_some() { u64::MAX } else { self.plan.runtime.response_bytes_max };
        let request_rows = request.rows as u64;
        let mut size = ResponseSize::default();
        let answers: Vec<TimedResponse> = stream::iter(oversize.parts(max_rows).enumerate())
            .map(answer_part)
            .buffered(PARTS_PER_INSTANCE * self.plan.instances())
            .and_then(move |answer: TimedResponse| {
                size = size.with_response(&answer.response);
                std::future::ready(size.check_any_encoding(request_rows, budget_bytes).map(|()| answer))
            })
            .try_collect()
            .await?;

        let answer = self.merge_parts(answers, &part_rows)?;

        // Time after the last response counts towards the request.
        Ok(scale_phases(answer.answered_at.saturating_duration_since(started), answer))
    }

    fn merge_parts(
        &self,
        answers: Vec<TimedResponse>,
        part_rows: &[usize],
    ) -> Result<TimedResponse, InferError> {
        let no_parts_error =
            || InferError::Internal(format!("the request to model '{}' had no parts", self.model()));
        let sum = |phase: fn(&TimedResponse) -> Duration| answers.iter().map(phase).sum::<Duration>();
        let compute_input = sum(|part| part.compute_input);
        let compute_infer = sum(|part| part.compute_infer);
        let compute_output = sum(|part| part.compute_output);
        let batch_rows = answers.iter().map(|part| part.batch_rows).max().unwrap_or(0);
        let queue = answers.first().map(|first| first.queue).ok_or_else(no_parts_error)?;
        let mut responses = Vec::with_capacity(answers.len());
        let mut last = None;
        for answer in answers {
            let TimedResponse { response, .. } = answer;
            responses.push(response);
            last = Some(TimedResponse { response: Default::default(), ..answer });
        }
        let response = join(responses, part_rows).map_err(|reason| {
            InferError::Internal(format!("model '{}' was run in parts: {reason}", self.model()))
        })?;
        let last = last.ok_or_else(no_parts_error)?;
        let request_rows = part_rows.iter().sum();
        let answer = TimedResponse { response, queue, compute_input, compute_infer, compute_output, ..last };
        Ok(TimedResponse { batch_rows, request_rows, ..answer })
    }
}

/// Scales the time of each phase to the time that has passed. Parts run at the same time, so the sum of their
/// times is larger.
fn scale_phases(passed: Duration, answer: TimedResponse) -> TimedResponse {
    let phases = [answer.queue, answer.compute_input, answer.compute_infer, answer.compute_output];
    let sum: Duration = phases.iter().sum();
    if sum <= passed {
        return answer;
    }
    let share = passed.as_secs_f64() / sum.as_secs_f64();
    let [queue, compute_input, compute_infer, compute_output] = phases.map(|phase| phase.mul_f64(share));
    TimedResponse { queue, compute_input, compute_infer, compute_output, ..answer }
}
