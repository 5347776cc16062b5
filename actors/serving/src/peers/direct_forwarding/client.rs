//! The client side of a direct connection: sends requests and passes each response to its caller. A direct connection
//! carries forwarded requests between data-plane threads (cores) of two nodes, without gRPC.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use parking_lot::Mutex;
use prost::Message;
use starling_domain::NodeId;
use starling_engine::InferError;
use starling_proto::peer::{ForwardHello, ForwardRefusal, ForwardRequest, ForwardResponse};
use starling_raft::cluster_node::FORWARDING_MARK;
use starling_raft::peers::PeerIdentity;
use starling_raft::peers::tls::{FORWARDING, PeerTls};
use tokio::sync::oneshot;

use super::frame::{DirectFrame, FrameKind, HEAD_BYTES, bare, framed, start_frame};
use super::incoming::{FrameReader, set_options};
use super::outgoing::{FrameQueue, FrameWriter};
use super::{CloseReason, HANDSHAKE_TIMEOUT, REQUEST_BYTES_MAX, REQUESTS_MAX};
use crate::peers::forward::{FORWARD_BYTES_MAX, Forwarded, envelope};
use crate::peers::forward_status::from_refusal;

/// The period of a timer that does nothing. Tokio has to wake its driver whenever a new timer is the earliest one.
/// Because this timer is always pending, requests with a longer timeout avoid that cost.
const TIMER_ALWAYS_DUE_WITHIN: Duration = Duration::from_millis(250);
/// The protobuf key of `ForwardRequest::request`: field number 1, and wire type 2 (length-delimited).
const REQUEST_KEY: u8 = 1 << 3 | 2;

/// An open connection. Belongs to one core.
pub(super) struct DirectClient {
    outgoing: Arc<FrameQueue>,
    state: Mutex<State>,
}

/// Both halves of the stream, which belong to the task that calls [`DirectClient::run`].
pub(super) struct Connection {
    reader: FrameReader,
    writer: FrameWriter,
}

#[derive(Default)]
struct State {
    last_id: u64,
    waiting: HashMap<u64, oneshot::Sender<DirectFrame>>,
    /// Reason why the connection has ended and takes no more requests.
    close_reason: Option<String>,
    /// The peer accepts no new requests.
    is_leaving: bool,
}

impl DirectClient {
    /// Connects to a peer and performs the handshake.
    pub(super) async fn open(
        address: &str,
        tls: &PeerTls,
        own: PeerIdentity,
        to: NodeId,
    ) -> Result<(Arc<Self>, Connection), CloseReason> {
        let greeted = tokio::time::timeout(HANDSHAKE_TIMEOUT, greet(address, tls, own, to));
        let connection = greeted.await.map_err(|_| CloseReason::Silent)??;
        Ok((
            Arc::new(Self { outgoing: Arc::clone(&connection.writer.queue), state: Mutex::default() }),
            connection,
        ))
    }

    /// Distributes responses until the connection ends, and returns the reason.
    pub(super) async fn run(&self, connection: &mut Connection) -> CloseReason {
        let mut timer = tokio::time::interval(TIMER_ALWAYS_DUE_WITHIN);
        timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let frame = tokio::select! {
                biased;
                flushed = connection.writer.flush() => match flushed {
                    Ok(()) => continue,
                    Err(error) => return error.into(),
                },
                frame = connection.reader.next() => frame,
                _ = timer.tick() => continue,
            };
            match frame {
                Ok(frame) => {
                    if let Some(reason) = self.receive(frame) {
                        return reason;
                    }
                }
                Err(reason) => return reason,
            }
        }
    }

    /// Fails all waiting requests, because no more responses will arrive.
    pub(super) fn end(&self, reason: &CloseReason) {
        let mut state = self.state.lock();
        state.close_reason.get_or_insert_with(|| reason.to_string());
        state.waiting.clear();
    }

    /// Whether the connection takes no more requests, now or later.
    pub(super) fn is_closed(&self) -> bool {
        let state = self.state.lock();
        state.is_leaving || state.close_reason.is_some()
    }

    /// Sends a request. `None` if it is too large, or if the connection is closed, congested or has too many in flight.
    pub(super) fn request(
        self: &Arc<Self>,
        forwarded: Forwarded<'_>,
        remaining: Option<Duration>,
    ) -> Option<PendingCall> {
        let request = forwarded.request;
        let envelope = envelope(forwarded, remaining);
        let request_bytes = request.encoded_len();
        // The request follows the envelope as a protobuf field: one byte for `REQUEST_KEY`, the length, the message.
        let body_bytes =
            envelope.encoded_len() + 1 + prost::length_delimiter_len(request_bytes) + request_bytes;
        if body_bytes > REQUEST_BYTES_MAX || self.outgoing.is_congested() {
            return None;
        }
        let (sender, reply) = oneshot::channel();
        let id = self.register_call(sender)?;
        let pending = PendingCall { connection: Arc::clone(self), id, reply, is_settled: false };
        self.outgoing.send(request_frame(id, &envelope, request, body_bytes));
        Some(pending)
    }

    fn register_call(&self, sender: oneshot::Sender<DirectFrame>) -> Option<u64> {
        let mut state = self.state.lock();
        if state.is_leaving || state.close_reason.is_some() || state.waiting.len() >= REQUESTS_MAX {
            return None;
        }
        state.last_id += 1;
        let id = state.last_id;
        state.waiting.insert(id, sender);
        Some(id)
    }

    /// Handles a frame. Returns the reason if the connection has to end.
    fn receive(&self, frame: DirectFrame) -> Option<CloseReason> {
        let mut state = self.state.lock();
        match frame.kind {
            FrameKind::Answer | FrameKind::Refusal => {
                if let Some(waiting) = state.waiting.remove(&frame.id) {
                    // If the request has just been cancelled, no caller waits for the response.
                    let _ = waiting.send(frame);
                }
            }
            FrameKind::Leaving => state.is_leaving = true,
            FrameKind::Hello | FrameKind::Welcome | FrameKind::Request | FrameKind::Cancel => {
                return Some(CloseReason::Frame(format!("a client does not accept {:?} frames", frame.kind)));
            }
        }
        (state.is_leaving && state.waiting.is_empty()).then_some(CloseReason::Closed)
    }

    fn cancel(&self, id: u64) {
        if self.state.lock().waiting.remove(&id).is_some() {
            self.outgoing.send(bare(FrameKind::Cancel, id));
        }
    }

    fn close_reason(&self) -> String {
        self.state.lock().close_reason.clone().unwrap_or_else(|| CloseReason::Closed.to_string())
    }
}

async fn greet(
    address: &str,
    tls: &PeerTls,
    own: PeerIdentity,
    to: NodeId,
) -> Result<Connection, CloseReason> {
    let mut stream = tls.connect(address, FORWARDING).await?;
    set_options(stream.socket())?;
    let (read, write) = tokio::io::split(stream);
    let hello =
        ForwardHello { cluster_id: own.cluster_id.to_string(), from: own.node_id.get(), to: to.get() };
    let greeting = [&FORWARDING_MARK[..], &framed(FrameKind::Hello, 0, &hello)].concat();
    let mut writer = FrameWriter::new(write);
    writer.send_now(greeting.into()).await?;
    let mut reader = FrameReader::new(read, FORWARD_BYTES_MAX);
    let answer = reader.next().await?;
    match answer.kind {
        FrameKind::Welcome => Ok(Connection { reader, writer }),
        FrameKind::Refusal => Err(CloseReason::Refused(refusal(answer.body)?.text)),
        other => Err(CloseReason::Frame(format!("{other:?} is not a valid response to the handshake"))),
    }
}

/// Encodes the same bytes as `ForwardRequest`, but without copying the request first.
fn request_frame(id: u64, envelope: &ForwardRequest, request: &impl Message, body_bytes: usize) -> Bytes {
    let mut frame = start_frame(FrameKind::Request, id, body_bytes);
    envelope.encode_raw(&mut frame);
    frame.put_u8(REQUEST_KEY);
    let encoded = request.encode_length_delimited(&mut frame);
    debug_assert!(encoded.is_ok() && frame.len() == HEAD_BYTES + body_bytes);
    frame.freeze()
}

fn refusal(body: Bytes) -> Result<ForwardRefusal, CloseReason> {
    ForwardRefusal::decode(body).map_err(|error| CloseReason::Frame(error.to_string()))
}

/// A request that was sent. Dropping it cancels the request at the peer.
pub(crate) struct PendingCall {
    connection: Arc<DirectClient>,
    id: u64,
    reply: oneshot::Receiver<DirectFrame>,
    /// The call has ended, so there is nothing to cancel.
    is_settled: bool,
}

impl PendingCall {
    /// Returns the response without copying its contents. Fails with [`InferError::Unavailable`] if the peer
    /// or the connection is gone.
    pub(crate) async fn answer(mut self) -> Result<ForwardResponse, InferError> {
        let reply = (&mut self.reply).await;
        self.is_settled = true;
        let unreadable =
            |error: String| InferError::Unavailable(format!("its response cannot be read: {error}"));
        match reply {
            Ok(DirectFrame { kind: FrameKind::Answer, body, .. }) => {
                ForwardResponse::decode(body).map_err(|error| unreadable(error.to_string()))
            }
            Ok(DirectFrame { body, .. }) => match refusal(body) {
                Ok(refusal) => Err(from_refusal(refusal)),
                Err(error) => Err(unreadable(error.to_string())),
            },
            Err(_) => Err(InferError::Unavailable(self.connection.close_reason())),
        }
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        if !self.is_settled {
            self.connection.cancel(self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_proto::inference::ModelInferRequest;

    use super::*;

    #[test]
    fn a_request_is_encoded_as_one_message_although_it_is_written_in_two() {
        let request = ModelInferRequest {
            model_name: "m".repeat(200),
            raw_input_contents: vec![Bytes::from_static(&[7; 300])],
            ..ModelInferRequest::default()
        };
        let envelope = ForwardRequest { ordinal: 3, decision: "d".into(), ..ForwardRequest::default() };
        let complete = ForwardRequest { request: Some(request.clone()), ..envelope.clone() };
        let frame = request_frame(9, &envelope, &request, complete.encoded_len());
        assert_eq!(ForwardRequest::decode(frame.slice(HEAD_BYTES..)).unwrap(), complete);
    }
}
