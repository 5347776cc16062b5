//! Tests with real models: answers in every type, batches, faults and unloading.

mod admission;
mod answers;
mod batches;
mod copies;
mod counts;
mod ends;
mod explaining;
mod faults;
mod golden;
mod health;
mod local;
mod oversize;
mod processes;
mod shapes;
mod threads;

use super::*;
use crate::timed_response::TimedResponse;
use crate::versions::testing::{eventually, fp32_values, int64_bytes, raw_request};

/// Creates a request to `slow_loop`, which takes about 4 µs per trip.
fn slow(trips: i64) -> ModelInferRequest {
    raw_request("trips", "INT64", &[1, 1], int64_bytes(&[trips]))
}

/// Returns the number of trips that `slow_loop` has made, which is its answer.
fn trips_made(answer: &TimedResponse) -> i64 {
    fp32_values(&answer.response.raw_output_contents[0])[0] as i64
}

fn spawn_infer(
    version: &Arc<LoadedVersion>,
    request: ModelInferRequest,
) -> tokio::task::JoinHandle<Result<TimedResponse, InferError>> {
    let version = Arc::clone(version);
    tokio::spawn(async move { version.infer(request, None).await })
}

/// Waits until the instances have taken all requests but `waiting` from the queue.
async fn until_waiting(version: &LoadedVersion, in_flight: usize, waiting: usize) {
    eventually("requests are taken from the queue", || {
        version.in_flight() == in_flight && version.version.queue.len() == waiting
    })
    .await;
}
