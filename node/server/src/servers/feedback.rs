//! Receives *feedback* over gRPC: ground-truth labels and rewards for earlier predictions. Calls arrive on the data
//! plane and run on the control runtime, so that large amounts of feedback hardly slow down predictions.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::Stream;
use http::HeaderMap;
use starling_monitoring::feedback::FeedbackError;
use starling_monitoring::feedback::item::{Disposition, Receipt};
use starling_monitoring::feedback::label::ParsedFeedback;
use starling_monitoring::feedback::wire::receipt_to_wire;
use starling_monitoring::inference_log::FeedbackEntries;
use starling_proto::feedback::feedback_server::{Feedback as FeedbackCalls, FeedbackServer};
use starling_proto::feedback::{CountRequest, CountResponse, RecordRequest, RecordResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codec::CompressionEncoding;
use tonic::{Request, Response, Status, Streaming};

use super::auth::auth_context::ModelPatterns;
use super::auth::security::AuthError;
use super::errors::{feedback_status, infer_status};
use super::grpc::auth;
use super::grpc_calls::grpc_calls;
use super::transport::starling_headers;
use crate::node::Node;

/// Maximum size of a request. It is enough for about 100,000 feedback items.
const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// Maximum number of unread responses of one stream. Beyond it, the stream waits for its client.
const RESPONSES_QUEUED_MAX: usize = 4;

pub(super) fn server(node: &Arc<Node>) -> FeedbackServer<FeedbackService> {
    FeedbackServer::new(FeedbackService { node: node.clone() })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .accept_compressed(CompressionEncoding::Gzip)
}

pub(super) struct FeedbackService {
    node: Arc<Node>,
}

/// Records feedback on the control runtime, and responds once its labels are on disk too. If the inference log
/// fails, so does a request with a click, or with an item that is only a label. Rewards that count are also stored
/// elsewhere, so experiments continue.
/// If the caller disconnects, this call ends, but feedback that was already accepted stays recorded.
///
/// Returns a receipt (the outcome) for each item. An `Err` item could not be parsed, and already holds its receipt.
/// With `wait_counted`, the call also waits until the rewards count in their experiments.
pub(super) async fn record(
    node: &Arc<Node>,
    models: &ModelPatterns,
    items: Vec<Result<ParsedFeedback, Receipt>>,
    wait_counted: bool,
    timeout: Duration,
) -> Result<Vec<Receipt>, FeedbackError> {
    let running = node.running().map_err(|starting| FeedbackError::Unavailable(starting.to_string()))?;
    let feedback = running.feedback.clone();
    let deadline = Instant::now() + timeout;
    let needs_inference_log =
        items.iter().any(|item| matches!(item, Ok(ParsedFeedback::Label(_) | ParsedFeedback::Click(..))));

    let (entries, items) = {
        let is_allowed = |model: &str| models.have(model);
        // A token for all models needs no check.
        let is_allowed = (!models.are_all()).then_some(&is_allowed as &dyn Fn(&str) -> bool);
        FeedbackEntries::prepare(
            items,
            &running.consensus.applied().state,
            running.inference.inference_logger(),
            &running.inference_log.hasher(),
            is_allowed,
        )
    };

    let log = running.inference_log.clone();
    on_control(node, async move {
        let answers = feedback.record(items, wait_counted, deadline).await?;
        match tokio::time::timeout(timeout, log.store(entries.finish(&answers))).await {
            Ok(Ok(())) => Ok(answers),
            _ if !needs_inference_log && !answers.iter().any(is_only_label) => Ok(answers),
            Ok(Err(error)) => Err(FeedbackError::Unavailable(format!("{error}; send the feedback again"))),
            Err(_) => Err(FeedbackError::Unavailable(format!(
                "the disk has not stored the labels within {timeout:?}; send the feedback again"
            ))),
        }
    })
    .await
}

fn is_only_label(receipt: &Receipt) -> bool {
    matches!(receipt.verdict, Disposition::NotInExperiment | Disposition::Duplicate | Disposition::Late)
}

async fn on_control<T: Send + 'static>(
    node: &Node,
    call: impl Future<Output = Result<T, FeedbackError>> + Send + 'static,
) -> Result<T, FeedbackError> {
    use tracing::Instrument;
    let task = node.control.spawn(call.in_current_span());
    let ended = tokio_util::task::AbortOnDropHandle::new(task).await;
    ended.unwrap_or_else(|failed| {
        tracing::error!(%failed, "a call with feedback has panicked");
        Err(FeedbackError::Unavailable(
            "the call failed with an internal error; see the log of this node".to_owned(),
        ))
    })
}

impl FeedbackService {
    #[allow(clippy::result_large_err, reason = "tonic's handlers answer with a Status by value")]
    fn authenticate_and_get_timeout<T>(&self, request: &Request<T>) -> Result<Duration, Status> {
        auth(request.extensions())?;
        let requested = starling_headers::grpc_timeout(request.metadata().as_ref())
            .map_err(|error| infer_status(&error))?;
        let admin_timeout = self.node.settings.admin_timeout;
        Ok(requested.map_or(admin_timeout, |requested| requested.min(admin_timeout)))
    }
}

/// Waits until the caller's rate limit admits one more request, so that a fast sender is read more slowly.
async fn wait_for_rate_limit(node: &Node, headers: &HeaderMap) -> Result<(), AuthError> {
    loop {
        match node.security.admit_again(headers) {
            Err(AuthError::TooFast { retry_after }) => tokio::time::sleep(retry_after).await,
            admitted => return admitted,
        }
    }
}

async fn answer(
    node: &Arc<Node>,
    models: &ModelPatterns,
    request: RecordRequest,
    timeout: Duration,
) -> Result<RecordResponse, Status> {
    let items = request.items.into_iter().map(ParsedFeedback::from_wire).collect();
    let answers = record(node, models, items, request.wait_counted, timeout).await;
    let answers = answers.map_err(|error| feedback_status(&error))?;
    Ok(RecordResponse { results: answers.into_iter().map(receipt_to_wire).collect() })
}

type FeedbackResponses = Pin<Box<dyn Stream<Item = Result<RecordResponse, Status>> + Send>>;

grpc_calls! {
    impl FeedbackCalls for FeedbackService {
        type RecordStreamStream = FeedbackResponses;

        fn record(RecordRequest) -> RecordResponse;
        fn count(CountRequest) -> CountResponse;
        fn record_stream(Streaming<RecordRequest>) -> FeedbackResponses;
    }
}

impl FeedbackService {
    async fn record(&self, request: Request<RecordRequest>) -> Result<Response<RecordResponse>, Status> {
        let timeout = self.authenticate_and_get_timeout(&request)?;
        let models = auth(request.extensions())?.models.clone();
        answer(&self.node, &models, request.into_inner(), timeout).await.map(Response::new)
    }

    /// Counts and logs the predictions of a Kafka transaction (`group`), which were held back until this call.
    async fn count(&self, request: Request<CountRequest>) -> Result<Response<CountResponse>, Status> {
        self.authenticate_and_get_timeout(&request)?;
        let running = self.node.running().map_err(|starting| Status::unavailable(starting.to_string()))?;
        let counted = running.inference.count_held(&request.into_inner().group).await;
        let requests = counted.map_err(|error| super::errors::infer_status(&error))? as u64;
        Ok(Response::new(CountResponse { requests }))
    }

    /// The call has no deadline, since a stream may have no end. Each of its requests has one.
    async fn record_stream(
        &self,
        request: Request<Streaming<RecordRequest>>,
    ) -> Result<Response<FeedbackResponses>, Status> {
        self.authenticate_and_get_timeout(&request)?;
        let models = auth(request.extensions())?.models.clone();
        let headers = request.metadata().as_ref().clone();
        let (sender, receiver) = mpsc::channel(RESPONSES_QUEUED_MAX);
        let node = self.node.clone();
        let mut requests = request.into_inner();
        tokio::spawn(async move {
            let timeout = node.settings.admin_timeout;
            let mut has_started = false;
            loop {
                let next = tokio::select! {
                    next = requests.message() => next,
                    () = sender.closed() => return,
                    () = node.stopping.cancelled() => Err(Status::unavailable("this node is stopping")),
                };
                let answer = match next {
                    Ok(Some(request)) => {
                        // The first request was admitted together with the stream.
                        let admitted = if std::mem::replace(&mut has_started, true) {
                            wait_for_rate_limit(&node, &headers).await
                        } else {
                            Ok(())
                        };
                        match admitted {
                            Ok(()) => answer(&node, &models, request, timeout).await,
                            Err(refusal) => Err(refusal.into()),
                        }
                    }
                    Ok(None) => return,
                    Err(status) => Err(status),
                };

                let is_last = answer.is_err();
                if sender.send(answer).await.is_err() || is_last {
                    return;
                }
            }
        });

        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}
