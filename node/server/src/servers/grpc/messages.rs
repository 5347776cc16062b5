//! `InferAll` answers many messages of a topic in one call. Each is a request of its own, as in a stream, but
//! they share the call, its metadata and its task.

use std::pin::Pin;
use std::sync::Arc;

use futures::{Stream, StreamExt};
use starling_api::protocol::{CALL_BYTES_MAX, CALL_REQUESTS_MAX};
use starling_proto::messages::messages_server::{Messages, MessagesServer};
use starling_proto::messages::{InferAllRequest, InferAllResponse};
use starling_serving::scheduling::local::core::ReadRequest;
use tonic::{Request, Response, Status};

use super::one_task::Outcomes;
use super::stream::{STREAM_CONCURRENCY, StreamCaller, StreamResponse, in_stream_form};
use crate::servers::Node;
use crate::servers::grpc_calls::grpc_calls;

pub(super) fn server(node: &Arc<Node>) -> MessagesServer<MessagesService> {
    MessagesServer::new(MessagesService { node: Arc::clone(node) }).max_decoding_message_size(CALL_BYTES_MAX)
}

pub(super) struct MessagesService {
    node: Arc<Node>,
}

type AnswerStream = Pin<Box<dyn Stream<Item = Result<InferAllResponse, Status>> + Send>>;

grpc_calls! {
    impl Messages for MessagesService {
        type InferAllStream = AnswerStream;

        fn infer_all(InferAllRequest) -> AnswerStream;
    }
}

impl MessagesService {
    async fn infer_all(&self, request: Request<InferAllRequest>) -> Result<Response<AnswerStream>, Status> {
        let (metadata, extensions, InferAllRequest { requests }) = request.into_parts();
        if requests.len() > CALL_REQUESTS_MAX {
            return Err(Status::invalid_argument(format!(
                "the call has {} requests; at most {CALL_REQUESTS_MAX} are allowed: send the others in another one",
                requests.len()
            )));
        }
        let caller = Arc::new(StreamCaller::new(&self.node, metadata, &extensions)?);
        let answer = move |request| {
            let read = ReadRequest::begin();
            let caller = Arc::clone(&caller);
            async move {
                let _read = read;
                caller.answer(request).await
            }
        };
        let answers = Outcomes::of(requests, STREAM_CONCURRENCY, answer).map(in_one_message);
        let answers: AnswerStream = Box::pin(answers);
        Ok(Response::new(answers))
    }
}

fn in_one_message(ready: Result<Vec<StreamResponse>, Status>) -> Result<InferAllResponse, Status> {
    let answers = ready?.into_iter().map(|answer| in_stream_form(Ok(answer), false));
    Ok(InferAllResponse { answers: answers.collect::<Result<_, _>>()? })
}
