//! Measures the time of one answered request. The request is counted when it is over, because the time
//! between the run and the encoder belongs to it as well.

use std::sync::Arc;
use std::time::Instant;

use starling_engine::InferError;

use crate::timed_response::TimedResponse;
use crate::traffic::run_statistics::Phases;
use crate::versions::served_version::ServedVersion;

/// Counts an answered request when it is closed or dropped. The time of the request ends then, or when the
/// encoding of its response began, if `stop_clock` was called.
pub struct RequestTimer {
    version: Arc<ServedVersion>,
    phases: Phases,
    /// Number of requests that are counted, and of the rows of each.
    requests: usize,
    rows: usize,
    arrived: Instant,
    answered_at: Instant,
    encoded_from: Option<Instant>,
    refused: Option<InferError>,
}

impl RequestTimer {
    /// Starts the timer of a request that was received at `arrived`.
    /// With `is_shared`, its rows are messages of a stream, and each counts as a request.
    pub(crate) fn open(
        version: Arc<ServedVersion>,
        arrived: Instant,
        answer: &TimedResponse,
        is_shared: bool,
    ) -> Self {
        let phases = Phases {
            queue: answer.queue,
            compute_input: answer.compute_input,
            compute_infer: answer.compute_infer,
            compute_output: answer.compute_output,
        };
        let (requests, rows) = if is_shared { (answer.request_rows, 1) } else { (1, answer.request_rows) };
        let answered_at = answer.answered_at;
        Self { version, phases, requests, rows, arrived, answered_at, encoded_from: None, refused: None }
    }

    /// Drops the timer without counting anything.
    pub(crate) fn discard(mut self) {
        self.requests = 0;
    }

    /// Stops the clock when the encoder takes over, because its time does not belong to the request.
    pub fn stop_clock(timer: &mut Option<Self>) {
        if let Some(timer) = timer {
            timer.encoded_from = Some(Instant::now());
        }
    }

    /// Counts the request. If it has run, but the caller cannot get the response, it counts as a failure.
    pub fn close<T>(timer: Option<Self>, result: Result<T, InferError>) -> Result<T, InferError> {
        if let (Some(mut timer), Err(error)) = (timer, &result) {
            timer.refused = Some(error.clone());
        }
        result
    }
}

impl Drop for RequestTimer {
    fn drop(&mut self) {
        let ended = self.encoded_from.unwrap_or_else(Instant::now);
        let took = ended.saturating_duration_since(self.arrived);
        if let Some(error) = &self.refused {
            return self.version.statistics.failure(took, error);
        }
        self.phases.compute_output += ended.saturating_duration_since(self.answered_at);
        (0..self.requests).for_each(|_| self.version.statistics.success(took, &self.phases, self.rows));
    }
}
