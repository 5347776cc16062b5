//! `ModelStreamInfer` handles the requests of a stream in their order. An error is sent as a message of the
//! stream, unless the client asks for it as the stream's status.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use futures::{Stream, StreamExt};
use http::HeaderMap;
use prost::Message;
use starling_api::protocol::STREAM_STATUS_CODE;
use starling_engine::InferError;
use starling_engine::batching::request_rows::RequestRows;
use starling_engine::error::bounded;
use starling_proto::inference::infer_parameter::ParameterChoice;
use starling_proto::inference::*;
use starling_proto::messages::InferRowsResponse;
use starling_serving::request::rows::{RowsOutcome, ServedRows, set_routing_key};
use starling_serving::scheduling::local::core::ReadRequest;
use starling_serving::spans::{OpenSpan, SpanWork};
use starling_serving::{Inference, Prediction, RequestContext, RequestTimer};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Status, Streaming};

use super::auth;
use super::in_order::in_order;
use crate::node::Node;
use crate::servers::auth::auth_context::AuthContext;
use crate::servers::entry::RequestId;
use crate::servers::errors::infer_status;
use crate::servers::transport::answer_backpressure::{UnreadResponse, UnsentResponses};
use crate::servers::wrong_input::Sender;
use crate::servers::{Peer, Security};

/// Maximum number of requests of one stream that run or wait for their turn.
pub(super) const STREAM_CONCURRENCY: usize = 64;
/// If a client sends this metadata, the first error ends the stream with its status.
const STREAM_STATUS_WANTED: &str = "triton_grpc_error";
const FINAL_RESPONSE: &str = "triton_final_response";

pub(super) type InferStream = Pin<Box<dyn Stream<Item = Result<ModelStreamInferResponse, Status>> + Send>>;

/// The caller of a stream, or of a call with many requests, with the parts of the node that answer it.
pub(super) struct StreamCaller {
    inference: Inference,
    security: Security,
    /// Whether the first message has arrived. The token check that opened the stream covers that message, and each
    /// later one is checked again.
    has_started: AtomicBool,
    /// Metadata of the stream, which applies to each of its requests.
    headers: HeaderMap,
    auth: AuthContext,
    peer: Option<Peer>,
    /// The span of the stream; `None` if it is not traced.
    traced: Option<Arc<OpenSpan>>,
    request_id: Option<RequestId>,
    /// Whether the requests are Kafka messages of a stream job. A ranking model does not reorder their rows.
    is_stream_job: bool,
}

/// Handles the requests of a stream, until it ends or the node stops.
pub(super) fn serve_stream(
    caller: StreamCaller,
    requests: Streaming<ModelInferRequest>,
    stopping: CancellationToken,
) -> InferStream {
    let error_as_status = caller.headers.get(STREAM_STATUS_WANTED).is_some_and(|value| value == "true");
    let answer_bytes_max = caller.peer.as_ref().map_or(u64::MAX, |peer| peer.unsent.max_bytes() / 2);
    let caller = Arc::new(caller);
    let answer = move |request| {
        // The request counts as in progress from the moment it is read, not from the first poll of its task.
        let read = ReadRequest::begin();
        let caller = Arc::clone(&caller);
        async move {
            let _read = read;
            caller.answer(request).await
        }
    };
    let requests = requests.take_until(stopping.clone().cancelled_owned());
    let responses = in_order(requests, answer, move |answer| answer.concurrency_for(answer_bytes_max))
        .map(move |answer| to_stream_message(answer, error_as_status));
    let shutdown_error = futures::stream::once(async move {
        stopping
            .is_cancelled()
            .then(|| Err(Status::unavailable("this node is stopping; open the stream on another one")))
    });
    let responses = responses.chain(shutdown_error.filter_map(std::future::ready));
    Box::pin(end_at_first_error(responses))
}

/// Outcome of one request of a stream. It is held until the earlier responses are sent and the client reads it.
pub(super) struct StreamResponse {
    outcome: Result<ModelInferResponse, Failed>,
    bytes: usize,
    _unread: Option<UnreadResponse>,
}

/// An error in a stream. Both fields are limited in length, whatever the client has sent.
struct Failed {
    /// Id that the client gave to the request.
    id: String,
    status: Status,
}

impl StreamResponse {
    /// Number of responses of this size that fit into `max_bytes`.
    fn concurrency_for(&self, max_bytes: u64) -> usize {
        usize::try_from(max_bytes / self.bytes.max(1) as u64)
            .map_or(STREAM_CONCURRENCY, |fit| fit.min(STREAM_CONCURRENCY))
    }
}

impl StreamCaller {
    pub(super) fn new(
        node: &Node,
        metadata: MetadataMap,
        extensions: &http::Extensions,
    ) -> Result<Self, Status> {
        let mut headers = metadata.into_headers();
        // The deadline of a stream does not apply to its single requests.
        headers.remove("grpc-timeout");
        Ok(Self {
            inference: node.running()?.inference.clone(),
            security: node.security.clone(),
            has_started: AtomicBool::new(false),
            headers,
            auth: auth(extensions)?.clone(),
            peer: extensions.get::<Peer>().cloned(),
            traced: extensions.get::<Arc<OpenSpan>>().cloned(),
            request_id: extensions.get::<RequestId>().cloned(),
            is_stream_job: false,
        })
    }

    pub(super) fn for_stream_job(self) -> Self {
        Self { is_stream_job: true, ..self }
    }

    async fn context_of(&self, request: &ModelInferRequest) -> Result<RequestContext<'_>, InferError> {
        let Self { inference, headers, auth, .. } = self;
        let context =
            Sender { inference, headers, auth, request_id: self.request_id() }.context(request).await?;
        let wants_ranking = if self.is_stream_job { Some(false) } else { context.wants_ranking };
        Ok(RequestContext { wants_ranking, ..context })
    }

    pub(super) async fn answer(&self, request: ModelInferRequest) -> StreamResponse {
        let _running = self.unsent().map(|unsent| unsent.run());
        let id = bounded(request.id.clone());
        if self.has_started.swap(true, Relaxed)
            && let Err(refusal) = self.security.admit_again(&self.headers)
        {
            return self.refused(id, refusal.into());
        }
        self.infer(request).await.unwrap_or_else(|error| self.failed(id, &error))
    }

    async fn infer(&self, request: ModelInferRequest) -> Result<StreamResponse, InferError> {
        let span = self.traced.as_ref().map(|stream| stream.begin(SpanWork::Message));
        let answer = self.predict(request, span.as_deref()).await;
        if let Some(span) = &span {
            span.set_outcome(&answer);
        }
        answer
    }

    async fn predict(
        &self,
        request: ModelInferRequest,
        traced: Option<&OpenSpan>,
    ) -> Result<StreamResponse, InferError> {
        let context = RequestContext { traced, ..self.context_of(&request).await? };
        self.hold_until_sent(self.inference.predict(Box::new(request), &context).await?)
    }

    /// Handles the rows of `InferRows`, and passes each response to `send`. It ends early if the caller's
    /// token stops being valid.
    pub(super) async fn serve_rows(
        &self,
        request: &RequestRows,
        keys: &[String],
        send: impl Fn(InferRowsResponse, StreamResponse) + Sync,
    ) -> Result<(), Status> {
        let _running = self.unsent().map(|unsent| unsent.run());
        // Each row gets a context with its own routing key. The first row was admitted together with the call.
        // The frame is the request without its tensor data.
        let mut frame = request.frame().clone();
        let mut contexts = Vec::with_capacity(keys.len());
        for key in keys {
            if !contexts.is_empty() && self.security.admit_again(&self.headers).is_err() {
                break;
            }
            set_routing_key(&mut frame.parameters, key);
            contexts.push(self.context_of(&frame).await.map_err(|error| infer_status(&error))?);
        }

        // For rows that ran together, `decisions` has their prediction ids, and `defaults` the names of the features
        // that got a default value.
        let emit = |outcome| {
            let (rows, answer, decisions, defaults) = match outcome {
                RowsOutcome::Alone(row, answer) => (vec![row], answer, Vec::new(), Vec::new()),
                RowsOutcome::Together(ServedRows { rows, response, decisions, defaults }) => {
                    (rows, Ok(Prediction { response, ..Prediction::default() }), decisions, defaults)
                }
            };
            let answer = answer.and_then(|answer| self.hold_until_sent(answer));
            let answer = answer.unwrap_or_else(|error| self.failed(String::new(), &error));
            let rows = rows.into_iter().map(|row| row as u32).collect();
            send(InferRowsResponse { rows, answer: None, decisions, defaults }, answer);
        };
        self.inference.predict_rows(request, &contexts, &emit).await;
        Ok(())
    }

    /// Counts a response against the budget for unsent responses, and closes the request's timer (`account`).
    fn hold_until_sent(&self, mut answer: Prediction) -> Result<StreamResponse, InferError> {
        let bytes = answer.response.encoded_len();
        let unread = self.unsent().map_or(Ok(None), |unsent| unsent.leave_unread(bytes));
        let unread = RequestTimer::close(answer.account.take(), unread)?;
        Ok(StreamResponse { outcome: Ok(answer.into_response()), bytes, _unread: unread })
    }

    fn failed(&self, id: String, error: &InferError) -> StreamResponse {
        self.refused(id, infer_status(error))
    }

    fn request_id(&self) -> &str {
        self.request_id.as_ref().map_or("", RequestId::as_str)
    }

    fn refused(&self, id: String, status: Status) -> StreamResponse {
        let bytes = id.len() + status.message().len();
        let unread = self.unsent().and_then(|unsent| unsent.count_unread(bytes));
        StreamResponse { outcome: Err(Failed { id, status }), bytes, _unread: unread }
    }

    fn unsent(&self) -> Option<&Arc<UnsentResponses>> {
        self.peer.as_ref().map(|peer| &peer.unsent)
    }
}

/// Converts an outcome to a message of the stream. With `error_as_status`, an error becomes the stream's status
/// instead.
pub(super) fn to_stream_message(
    answer: Result<StreamResponse, Status>,
    error_as_status: bool,
) -> Result<ModelStreamInferResponse, Status> {
    match answer?.outcome {
        Ok(mut response) => {
            response.parameters.insert(FINAL_RESPONSE.into(), InferParameter::TRUE);
            Ok(ModelStreamInferResponse { error_message: String::new(), infer_response: Some(response) })
        }
        Err(Failed { status, .. }) if error_as_status => Err(status),
        Err(Failed { id, status }) => {
            let code = ParameterChoice::Int64Param(i32::from(status.code()).into());
            let code = (STREAM_STATUS_CODE.to_owned(), InferParameter { parameter_choice: Some(code) });
            Ok(ModelStreamInferResponse {
                error_message: status.message().to_owned(),
                infer_response: Some(ModelInferResponse {
                    id,
                    parameters: [code].into(),
                    ..Default::default()
                }),
            })
        }
    }
}

/// Ends the stream after its first error.
fn end_at_first_error<T>(
    stream: impl Stream<Item = Result<T, Status>>,
) -> impl Stream<Item = Result<T, Status>> {
    stream.scan(false, |ended, item| {
        let pass = !*ended;
        *ended = item.is_err();
        std::future::ready(pass.then_some(item))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer_of(bytes: usize) -> StreamResponse {
        StreamResponse { outcome: Ok(ModelInferResponse::default()), bytes, _unread: None }
    }

    fn failed_answer() -> Result<StreamResponse, Status> {
        let failed = Failed { id: "7".into(), status: Status::not_found("no m") };
        Ok(StreamResponse { outcome: Err(failed), bytes: 5, _unread: None })
    }

    #[test]
    fn an_error_travels_inside_the_stream_with_the_id_of_its_request() {
        let response = to_stream_message(failed_answer(), false).unwrap();
        assert_eq!(response.error_message, "no m");
        assert_eq!(response.infer_response.unwrap().id, "7");
    }

    #[test]
    fn an_error_ends_the_stream_if_the_client_requests_that() {
        assert_eq!(to_stream_message(failed_answer(), true).unwrap_err().code(), tonic::Code::NotFound);
    }

    #[test]
    fn a_response_in_a_stream_is_marked_as_final() {
        let response = to_stream_message(Ok(answer_of(0)), false).unwrap().infer_response.unwrap();
        let last = response.parameters.get("triton_final_response").unwrap();
        assert_eq!(last.parameter_choice, Some(ParameterChoice::BoolParam(true)));
    }

    #[test]
    fn the_larger_the_answers_of_a_stream_the_fewer_requests_are_read_ahead() {
        for (bytes, expected) in [(0, 64), (100, 64), (10 << 20, 12), (1 << 30, 0)] {
            assert_eq!(answer_of(bytes).concurrency_for(128 << 20), expected, "{bytes} bytes");
        }
        assert_eq!(failed_answer().unwrap().concurrency_for(128 << 20), 64);
    }

    #[tokio::test]
    async fn nothing_follows_an_error() {
        let items = vec![Ok(1), Err(Status::internal("x")), Ok(2)];
        let seen: Vec<_> = end_at_first_error(futures::stream::iter(items)).collect().await;
        assert_eq!(seen.len(), 2);
    }
}
