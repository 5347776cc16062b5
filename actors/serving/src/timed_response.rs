//! The outcome of a run for one request, on its way from the instance to the caller.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_proto::inference::ModelInferResponse;
use starling_proto::peer::{RawReply, RunNotes};

#[derive(Debug)]
pub struct TimedResponse {
    /// `model_name`, `id`, `outputs` and contents are set; parameters are not.
    pub response: ModelInferResponse,
    /// How the inputs were adjusted for the run; `None` if there is nothing to note.
    pub(crate) notes: Option<Arc<RunNotes>>,
    /// The response of a remote service, if the caller gets it as it is.
    pub(crate) reply: Option<Box<RawReply>>,
    /// Time in the queue.
    pub queue: Duration,
    /// Time for checking, decoding and concatenating.
    pub compute_input: Duration,
    /// Time of the run.
    pub compute_infer: Duration,
    /// Time for splitting and encoding.
    pub compute_output: Duration,
    /// Number of rows in the run that this request was part of.
    pub batch_rows: usize,
    pub(crate) request_rows: usize,
    /// End of the period that the four durations cover.
    pub(crate) answered_at: Instant,
}
