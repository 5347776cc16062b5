//! Handles `ModelInfer` for messages that are complete and not compressed. Reading, predicting and writing
//! happen here, because tonic's machinery costs more than a small model. All other messages (compressed,
//! large or broken) go to tonic with every byte that was already read, so that each refusal is written in one
//! place only.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, Method, Request, Response, header};
use hyper::body::{Body as HttpBody, Frame};
use prost::Message;
use starling_engine::InferError;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse};
use starling_serving::context::SentDetails;
use starling_serving::{DecisionParameters, Inference, Prediction, RequestContext, RequestTimer};
use tonic::Status;

use super::{PREFIX_BYTES, is_compressed};
use crate::node::Node;
use crate::servers::RequestBody;
use crate::servers::entry::Caller;
use crate::servers::errors::infer_status;
use crate::servers::transport::answer_body::ResponseBody;
use crate::servers::transport::body_buffer::BodyBuffer;
use crate::servers::transport::large_messages::MESSAGE_BYTES_MAX;
use crate::servers::transport::read_timeouts::{ReadAbort, ReadLimits, ReadTimer};
use crate::servers::transport::starling_headers;

const CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/grpc");

/// A request that tonic has to read.
#[derive(Debug, Default)]
pub(in crate::servers) struct Fallback {
    /// Bytes that were already read from the body.
    pub(super) read: Bytes,
}

#[derive(Debug, thiserror::Error)]
enum NoMessage {
    #[error("tonic reads this request")]
    NotTaken(Fallback),
    #[error(transparent)]
    GivenUp(#[from] ReadAbort),
}

/// Handles a prediction. If it returns `Fallback`, the caller must pass `request` to tonic instead.
pub(in crate::servers) async fn answer(
    node: &Node,
    request: &mut Request<RequestBody>,
    caller: &Caller<'_>,
) -> Result<Response<ResponseBody>, Fallback> {
    if !is_plain(request) {
        return Err(Fallback::default());
    }
    let inference = match node.running() {
        Ok(running) => &running.inference,
        Err(starting) => return Ok(Status::from(starting).into_http()),
    };
    let limit_bytes = usize::try_from(node.settings.max_request_bytes)
        .map_or(MESSAGE_BYTES_MAX, |limit| limit.min(MESSAGE_BYTES_MAX));
    let answer = match read_message(request.body_mut(), limit_bytes, ReadLimits::new(node, inference)).await {
        Ok(message) => predict(inference, message, request.headers(), caller).await,
        Err(NoMessage::NotTaken(not_taken)) => return Err(not_taken),
        Err(NoMessage::GivenUp(given_up)) => Err(given_up.into()),
    };
    Ok(answer.unwrap_or_else(|error| infer_status(&error).into_http()))
}

async fn predict(
    inference: &Inference,
    request: Box<ModelInferRequest>,
    headers: &HeaderMap,
    caller: &Caller<'_>,
) -> Result<Response<ResponseBody>, InferError> {
    let context = caller.sender(inference, headers).context(&request).await?;
    let context = RequestContext {
        traced: caller.traced.map(Arc::as_ref),
        as_sent: SentDetails::protocol_call(),
        ..context
    };

    let as_metadata = starling_headers::metadata_is_wanted(headers);

    // `decision_params` describe how the request was routed, and `account` is its timer. Dropping `copies` starts the
    // mirrored requests to shadow versions.
    let Prediction { response, decision_params, mut account, copies, memory, .. } =
        inference.predict(request, &context).await?;
    let mut answer = Response::new(ResponseBody::Nothing);
    answer.headers_mut().insert(header::CONTENT_TYPE, CONTENT_TYPE);

    if let Some(decision_params) = decision_params.as_ref()
        && as_metadata
    {
        let list = decision_params.list();
        starling_headers::response_headers(
            list.iter().map(|(name, choice)| (*name, choice)),
            answer.headers_mut(),
        );
    }

    RequestTimer::stop_clock(&mut account);
    let message = encode(&response, decision_params.as_ref());
    drop(memory);
    RequestTimer::close(account, caller.peer.unsent.check_budget(message.len()))?;
    *answer.body_mut() = ResponseBody::Message(message, copies.map(Box::new));
    Ok(answer)
}

fn is_plain(request: &Request<RequestBody>) -> bool {
    let headers = request.headers();
    request.method() == Method::POST
        && headers.get(header::CONTENT_TYPE).is_some_and(is_grpc)
        && !is_compressed(headers)
}

/// Whether the message is large, or may be large once it is decompressed.
pub(super) fn is_large_message(headers: &HeaderMap, read: &[u8]) -> bool {
    is_compressed(headers) || announced_bytes(read).is_none_or(|bytes| bytes > MESSAGE_BYTES_MAX)
}

fn is_grpc(content_type: &HeaderValue) -> bool {
    let bytes = content_type.as_bytes();
    bytes == b"application/grpc" || bytes == b"application/grpc+proto"
}

/// Reads a body that holds exactly one message.
async fn read_message<B>(
    body: &mut B,
    limit_bytes: usize,
    limits: ReadLimits<'_>,
) -> Result<Box<ModelInferRequest>, NoMessage>
where
    B: HttpBody<Data = Bytes> + Unpin,
{
    let mut chunks = BodyBuffer::default();
    let mut timer = ReadTimer::default();
    loop {
        let frame = match timer.next_frame(body, chunks.len(), limits).await? {
            Some(Ok(frame)) => frame,
            None => break,
            // Tonic gets the same error when it continues to read, and reports it.
            Some(Err(_)) => return Err(NoMessage::NotTaken(Fallback { read: chunks.into_bytes() })),
        };
        let Ok(data) = frame.into_data() else { continue };
        chunks.push(data);
        let is_too_long = |bytes| bytes > limit_bytes || chunks.len() > PREFIX_BYTES + bytes;
        if announced_bytes(chunks.as_slice()).is_some_and(is_too_long) {
            return Err(NoMessage::NotTaken(Fallback { read: chunks.into_bytes() }));
        }
    }

    let read = chunks.into_bytes();
    match decode(&read) {
        Some(message) => Ok(Box::new(message)),
        None => Err(NoMessage::NotTaken(Fallback { read })),
    }
}

/// Returns the message length in the gRPC prefix, which is a compression flag followed by four bytes of length.
fn announced_bytes(read: &[u8]) -> Option<usize> {
    let length = read.get(1..PREFIX_BYTES)?.first_chunk::<4>()?;
    Some(u32::from_be_bytes(*length) as usize)
}

/// `None` if the data is compressed, or is not exactly one message.
fn decode(read: &Bytes) -> Option<ModelInferRequest> {
    let plain = *read.first()? == 0 && announced_bytes(read)? == read.len() - PREFIX_BYTES;
    if !plain {
        return None;
    }
    ModelInferRequest::decode(read.slice(PREFIX_BYTES..)).ok()
}

fn encode(response: &ModelInferResponse, decision_params: Option<&DecisionParameters>) -> Bytes {
    let mut message =
        BytesMut::with_capacity(PREFIX_BYTES + response.encoded_len() + DecisionParameters::ENCODED_BYTES);
    message.put_bytes(0, PREFIX_BYTES);
    response.encode_raw(&mut message);
    if let Some(decision_params) = decision_params {
        decision_params.append_to_encoded(&mut message);
    }
    let length = u32::try_from(message.len() - PREFIX_BYTES).unwrap_or(u32::MAX);
    message[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
    message.freeze()
}

/// A body with the bytes that were already read put back in front.
#[derive(Debug)]
pub(super) struct ReplayedBody<B> {
    pub(super) read: Bytes,
    pub(super) rest: B,
}

impl<B: HttpBody<Data = Bytes> + Unpin> HttpBody for ReplayedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        if !self.read.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.read)))));
        }
        Pin::new(&mut self.rest).poll_frame(context)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::time::Duration;

    use http_body_util::{BodyExt, StreamBody};

    use super::*;

    const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

    fn message() -> ModelInferRequest {
        ModelInferRequest {
            model_name: "m".into(),
            raw_input_contents: vec![Bytes::from_static(&[7; 300])],
            ..ModelInferRequest::default()
        }
    }

    fn framed(flag: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap();
        [&[flag][..], &length.to_be_bytes(), payload].concat()
    }

    fn body(chunks: Vec<Vec<u8>>) -> impl HttpBody<Data = Bytes, Error = Infallible> + Unpin {
        let frames = chunks.into_iter().map(|chunk| Ok(Frame::data(Bytes::from(chunk))));
        StreamBody::new(tokio_stream::iter(frames.collect::<Vec<_>>()))
    }

    async fn read(chunks: Vec<Vec<u8>>, limit_bytes: usize) -> Result<ModelInferRequest, Bytes> {
        let mut body = body(chunks);
        match read_message(&mut body, limit_bytes, WAIT_TIMEOUT.into()).await {
            Ok(message) => Ok(*message),
            Err(NoMessage::NotTaken(Fallback { read })) => {
                Err(ReplayedBody { read, rest: body }.collect().await.unwrap().to_bytes())
            }
            Err(NoMessage::GivenUp(given_up)) => panic!("{given_up}"),
        }
    }

    /// Returns the bytes that were read until it was clear that tonic has to read the message.
    async fn not_taken(body: &mut (impl HttpBody<Data = Bytes> + Unpin), limit_bytes: usize) -> Bytes {
        match read_message(body, limit_bytes, WAIT_TIMEOUT.into()).await.unwrap_err() {
            NoMessage::NotTaken(Fallback { read }) => read,
            NoMessage::GivenUp(given_up) => panic!("{given_up}"),
        }
    }

    #[tokio::test]
    async fn a_message_is_read_from_one_chunk_or_many() {
        let complete = framed(0, &message().encode_to_vec());
        assert_eq!(read(vec![complete.clone()], 4096).await.unwrap(), message());
        for size in [1, 3, 7, 100] {
            let chunks = complete.chunks(size).map(<[u8]>::to_vec).collect();
            assert_eq!(read(chunks, 4096).await.unwrap(), message(), "in pieces of {size}");
        }
    }

    #[tokio::test]
    async fn what_is_not_one_plain_message_goes_on_with_every_byte() {
        let payload = message().encode_to_vec();
        let complete = framed(0, &payload);
        let two = [complete.clone(), complete.clone()].concat();
        for bytes in [
            framed(1, &payload),
            two,
            complete[..complete.len() - 1].to_vec(),
            framed(0, &[0xff; 9]),
            vec![0],
        ] {
            let chunks = bytes.chunks(50).map(<[u8]>::to_vec).collect();
            assert_eq!(read(chunks, 4096).await.unwrap_err(), bytes);
        }
        assert_eq!(read(vec![], 4096).await.unwrap_err(), Bytes::new());
    }

    #[tokio::test]
    async fn a_message_over_the_limit_is_not_gathered() {
        let complete = framed(0, &message().encode_to_vec());
        let chunks: Vec<Vec<u8>> = complete.chunks(10).map(<[u8]>::to_vec).collect();
        let mut body = body(chunks);
        let read = not_taken(&mut body, 100).await;
        assert_eq!(read.len(), 10);
        assert_eq!(ReplayedBody { read, rest: body }.collect().await.unwrap().to_bytes(), complete);
    }

    #[tokio::test]
    async fn what_follows_a_message_is_not_gathered() {
        let nothing_announced = [framed(0, &[]), vec![7; 100], vec![7; 100]];
        let read = not_taken(&mut body(nothing_announced.to_vec()), 4096).await;
        assert_eq!(read.len(), PREFIX_BYTES + 100);
    }

    #[tokio::test]
    async fn an_answer_is_a_message_and_trailers() {
        let response = ModelInferResponse { model_name: "m".into(), ..ModelInferResponse::default() };
        let collected = ResponseBody::Message(encode(&response, None), None).collect().await.unwrap();
        assert_eq!(collected.trailers().unwrap()[Status::GRPC_STATUS], "0");
        let bytes = collected.to_bytes();
        assert_eq!(bytes, framed(0, &response.encode_to_vec()));
    }
}
