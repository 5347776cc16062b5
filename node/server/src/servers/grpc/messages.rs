//! The gRPC service through which stream jobs score Kafka messages in bulk. `InferAll` takes each message as a request
//! of its own, but they share the call, its metadata and its task. `InferRows` takes them as the rows of one request.

use std::pin::Pin;
use std::sync::Arc;

use futures::{Stream, StreamExt};
use starling_api::protocol::{CALL_BYTES_MAX, CALL_REQUESTS_MAX};
use starling_engine::batching::request_rows::RequestRows;
use starling_proto::messages::messages_server::{Messages, MessagesServer};
use starling_proto::messages::{InferAllRequest, InferAllResponse, InferRowsRequest, InferRowsResponse};
use starling_serving::scheduling::local::core::ReadRequest;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};

use super::one_task::Outcomes;
use super::stream::{STREAM_CONCURRENCY, StreamCaller, StreamResponse, to_stream_message};
use crate::node::Node;
use crate::servers::grpc_calls::grpc_calls;

pub(super) fn server(node: &Arc<Node>) -> MessagesServer<MessagesService> {
    MessagesServer::new(MessagesService { node: Arc::clone(node) }).max_decoding_message_size(CALL_BYTES_MAX)
}

pub(super) struct MessagesService {
    node: Arc<Node>,
}

type MessageResponseStream = Pin<Box<dyn Stream<Item = Result<InferAllResponse, Status>> + Send>>;
type RowsStream = Pin<Box<dyn Stream<Item = Result<InferRowsResponse, Status>> + Send>>;

grpc_calls! {
    impl Messages for MessagesService {
        type InferAllStream = MessageResponseStream;
        type InferRowsStream = RowsStream;

        fn infer_all(InferAllRequest) -> MessageResponseStream;
        fn infer_rows(InferRowsRequest) -> RowsStream;
    }
}

impl MessagesService {
    async fn infer_all(
        &self,
        request: Request<InferAllRequest>,
    ) -> Result<Response<MessageResponseStream>, Status> {
        let (metadata, extensions, InferAllRequest { requests }) = request.into_parts();
        if requests.len() > CALL_REQUESTS_MAX {
            return Err(Status::invalid_argument(format!(
                "the call has {} requests; at most {CALL_REQUESTS_MAX} are allowed: send the others in another one",
                requests.len()
            )));
        }
        let caller = Arc::new(StreamCaller::new(&self.node, metadata, &extensions)?.for_stream_job());
        let answer = move |request| {
            // This guard counts the request as in progress from now until it is answered.
            let read = ReadRequest::begin();
            let caller = Arc::clone(&caller);
            async move {
                let _read = read;
                caller.answer(request).await
            }
        };
        let answers = Outcomes::new(requests, STREAM_CONCURRENCY, answer).map(combine_responses);
        let answers: MessageResponseStream = Box::pin(answers);
        Ok(Response::new(answers))
    }

    async fn infer_rows(&self, request: Request<InferRowsRequest>) -> Result<Response<RowsStream>, Status> {
        let (metadata, extensions, InferRowsRequest { request, keys }) = request.into_parts();
        let rows = if keys.len() <= CALL_REQUESTS_MAX {
            request.and_then(|it| RequestRows::new(it, keys.len()))
        } else {
            None
        };
        let rows = rows.ok_or_else(|| {
            Status::invalid_argument(format!(
                "each input needs raw contents with one row for each key, and a call may have at most {CALL_REQUESTS_MAX} keys"
            ))
        })?;
        let caller = StreamCaller::new(&self.node, metadata, &extensions)?.for_stream_job();

        // There is capacity for all responses, so that the task ends whether or not the client reads.
        let (sender, mut ready) = mpsc::channel(keys.len() + 1);
        let running = AbortOnDropHandle::new(tokio::spawn(async move {
            let send = |response, answer| drop(sender.try_send(Ok((response, answer))));
            if let Err(status) = caller.serve_rows(&rows, &keys, send).await {
                drop(sender.try_send(Err(status)));
            }
        }));
        let responses = futures::stream::poll_fn(move |context| {
            // Moves the task's handle into the stream, so that dropping the stream aborts the task.
            let _running = &running;
            ready.poll_recv(context)
        });

        let responses = responses.map(|ready| {
            let (response, answer) = ready?;
            Ok(InferRowsResponse { answer: Some(to_stream_message(Ok(answer), false)?), ..response })
        });
        Ok(Response::new(Box::pin(responses)))
    }
}

fn combine_responses(ready: Result<Vec<StreamResponse>, Status>) -> Result<InferAllResponse, Status> {
    let answers = ready?.into_iter().map(|answer| to_stream_message(Ok(answer), false));
    Ok(InferAllResponse { answers: answers.collect::<Result<_, _>>()? })
}
