//! Passes the body of a gRPC call to its decoder, message by message. The time limits are those of REST
//! ([`crate::servers::transport::read_timeouts`]), except that the sender of a stream may pause between two messages for any
//! time. Messages that take long to read are read on separate threads, where they block no other request.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::BoxError;
use bytes::Bytes;
use http::request::Parts;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use starling_serving::scheduling::admission::Admission;
use tonic::Status;

use super::is_compressed;
use super::long_stream::OffloadSignal;
use crate::node::Node;
use crate::servers::auth::endpoints::Endpoint;
use crate::servers::errors::infer_status;
use crate::servers::transport::large_messages::MESSAGE_BYTES_MAX;
use crate::servers::transport::read_timeouts::{ReadLimits, ReadTimer};

/// Length of the prefix of each message: a byte that indicates whether it is compressed, and its length.
pub(super) const PREFIX_BYTES: usize = 5;

/// The body of one call. It is checked message by message.
#[derive(Debug)]
pub(super) struct CallBody<B> {
    body: B,
    takes_stream: bool,
    messages: Messages,
    /// Set for a stream whose responses can move to another thread.
    offload: Option<OffloadSignal>,
    /// Data that has arrived while the stream moves to another thread.
    held_back: Option<Bytes>,
    /// Number of bytes that the decoder holds.
    kept_bytes: usize,
    read_timer: ReadTimer,
    timeout: Duration,
    /// `None` for administration, which continues when there is no capacity for predictions.
    admission: Option<Arc<Admission>>,
}

impl<B> CallBody<B> {
    /// Wraps the body of a call with this head.
    pub(super) fn new(body: B, endpoint: &Endpoint, head: &mut Parts, node: &Node) -> Self {
        let counts_memory = !endpoint.is_administration;
        let takes_stream = endpoint.takes_stream;
        let offload = (takes_stream && counts_memory)
            .then(|| OffloadSignal::new(is_compressed(&head.headers), node.large_messages.clone()));
        if let Some(offload) = &offload {
            head.extensions.insert(offload.clone());
        }
        let running = if counts_memory { node.running().ok() } else { None };
        Self {
            body,
            takes_stream,
            // Administrative messages have limits of their own.
            messages: Messages::with_limit(if counts_memory {
                node.settings.max_request_bytes
            } else {
                u64::MAX
            }),
            offload,
            held_back: None,
            kept_bytes: 0,
            read_timer: ReadTimer::default(),
            timeout: node.settings.header_read_timeout,
            admission: running.map(|running| Arc::clone(running.inference.admission())),
        }
    }

    /// Refuses a message that is too long before the decoder sees it, since the decoder's error would not
    /// name the setting to change. If the message follows a good one in the same frame, the frame must reach
    /// the decoder, and the decoder refuses the message.
    fn too_long(&self, valid_count_before: u64) -> Option<Status> {
        let Messages { longest_bytes: longest, valid_count, max_bytes: max, .. } = self.messages;
        (longest > max && valid_count == valid_count_before).then(|| {
            Status::out_of_range(format!(
                "a message of {longest} bytes is larger than {max} bytes (config key `max_request_bytes`)"
            ))
        })
    }

    fn record(&mut self, data: &[u8]) {
        self.kept_bytes += data.len();
        if self.messages.read(data) && self.takes_stream {
            // The handler accounts for the memory of complete messages, so only the incomplete one counts here.
            self.read_timer = ReadTimer::default();
            self.kept_bytes = self.messages.partial_bytes;
        }
    }
}

impl<B> HttpBody for CallBody<B>
where
    B: HttpBody<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = &mut *self;
        if let Some(data) = this.held_back.take() {
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }

        if let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(context) {
            if let Some(data) = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()) {
                let valid_count_before = this.messages.valid_count;
                this.record(data);
                if let Some(too_long) = this.too_long(valid_count_before) {
                    return Poll::Ready(Some(Err(too_long.into())));
                }
                // A large message moves the stream to another thread. Its data is held back until the next poll.
                let is_long = this.messages.longest_bytes > MESSAGE_BYTES_MAX as u64;
                if is_long && this.offload.as_ref().is_some_and(OffloadSignal::request_move) {
                    this.held_back = Some(data.clone());
                    context.waker().wake_by_ref();
                    return Poll::Pending;
                }
            }
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }

        // No timeout applies between two messages of a stream.
        if this.takes_stream && this.messages.partial_bytes == 0 {
            return Poll::Pending;
        }

        let limits = ReadLimits { timeout: this.timeout, admission: this.admission.as_ref() };
        let given_up = ready!(this.read_timer.poll(this.kept_bytes, limits, context));
        Poll::Ready(Some(Err(infer_status(&given_up.into()).into())))
    }

    fn is_end_stream(&self) -> bool {
        self.held_back.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Position in the messages of a body.
#[derive(Debug, Default)]
struct Messages {
    /// Bytes received of the incomplete message, including its prefix; 0 if none has started.
    partial_bytes: usize,
    prefix: [u8; PREFIX_BYTES],
    /// Length of the longest message so far, according to its prefix.
    longest_bytes: u64,
    /// Largest allowed length of a message.
    max_bytes: u64,
    /// Number of complete messages of an allowed length.
    valid_count: u64,
}

impl Messages {
    fn with_limit(max_bytes: u64) -> Self {
        Self { max_bytes, ..Self::default() }
    }

    /// Reads a chunk of data. Returns true if it completes a message.
    fn read(&mut self, mut data: &[u8]) -> bool {
        let mut is_complete = false;
        while !data.is_empty() {
            // Each pass reads up to the end of the prefix or, once the prefix is complete, of the payload.
            let missing_bytes = self.expected_bytes() - self.partial_bytes;
            let (taken, rest) = data.split_at(missing_bytes.min(data.len()));
            if self.partial_bytes < PREFIX_BYTES {
                self.prefix[self.partial_bytes..][..taken.len()].copy_from_slice(taken);
            }
            self.partial_bytes += taken.len();
            if self.partial_bytes >= PREFIX_BYTES {
                let payload_bytes = (self.expected_bytes() - PREFIX_BYTES) as u64;
                self.longest_bytes = self.longest_bytes.max(payload_bytes);
                if self.partial_bytes == self.expected_bytes() {
                    self.partial_bytes = 0;
                    if payload_bytes <= self.max_bytes {
                        self.valid_count += 1;
                    }
                    is_complete = true;
                }
            }
            data = rest;
        }
        is_complete
    }

    /// Length of the message that is being read, as far as it is known.
    fn expected_bytes(&self) -> usize {
        if self.partial_bytes < PREFIX_BYTES {
            return PREFIX_BYTES;
        }
        let [_, length @ ..] = self.prefix;
        PREFIX_BYTES + u32::from_be_bytes(length) as usize
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, StreamExt};
    use http_body_util::{BodyExt, StreamBody};
    use prometheus::{IntCounter, IntGauge};
    use starling_proto::inference::ModelInferRequest;

    use super::*;
    use crate::servers::LargeMessageThreads;

    const LONG: Duration = Duration::from_secs(20);

    fn message(payload_bytes: u8) -> Vec<u8> {
        [&[0, 0, 0, 0, payload_bytes][..], &vec![7; usize::from(payload_bytes)]].concat()
    }

    /// A body that has delivered these chunks and is waiting for more.
    fn call(
        takes_stream: bool,
        timeout: Duration,
        admission: &Arc<Admission>,
        chunks: &[&[u8]],
    ) -> CallBody<impl HttpBody<Data = Bytes, Error = std::convert::Infallible> + Unpin + use<>> {
        let frames: Vec<_> =
            chunks.iter().map(|chunk| Ok(Frame::data(Bytes::copy_from_slice(chunk)))).collect();
        CallBody {
            body: StreamBody::new(futures::stream::iter(frames).chain(futures::stream::pending())),
            takes_stream,
            messages: Messages::with_limit(100),
            offload: None,
            held_back: None,
            kept_bytes: 0,
            read_timer: ReadTimer::default(),
            timeout,
            admission: Some(Arc::clone(admission)),
        }
    }

    fn admission() -> Arc<Admission> {
        let inside = IntGauge::new("inside", "for a test").unwrap();
        let refused = IntCounter::new("refused", "for a test").unwrap();
        Arc::new(Admission::new(inside, 100, refused))
    }

    fn has_capacity(admission: &Arc<Admission>, bytes: usize) -> bool {
        let raw_input_contents = vec![vec![0; bytes].into()];
        admission.enter(&ModelInferRequest { raw_input_contents, ..Default::default() }).is_ok()
    }

    /// Reads everything that has arrived, and polls once more.
    fn read_all<B>(body: &mut CallBody<B>) -> Option<tonic::Code>
    where
        B: HttpBody<Data = Bytes, Error = std::convert::Infallible> + Unpin,
    {
        // A task that was woken also polls twice.
        for _ in 0..2 {
            while let Some(frame) = body.frame().now_or_never() {
                if let Err(error) = frame.expect("it does not end") {
                    return Some(tonic::Status::from_error(error).code());
                }
            }
        }
        None
    }

    #[tokio::test]
    async fn a_partial_message_counts_until_complete_in_a_stream_and_until_other_calls_end() {
        let entire = message(45);
        for (takes_stream, left) in [(true, 100), (false, 50)] {
            let admission = admission();
            let mut half = call(takes_stream, LONG, &admission, &[&entire[..3], &entire[3..40]]);
            assert_eq!(read_all(&mut half), None);
            assert!(has_capacity(&admission, 60) && !has_capacity(&admission, 61));
            drop(half);
            let mut complete = call(takes_stream, LONG, &admission, &[&entire[..40], &entire[40..]]);
            assert_eq!(read_all(&mut complete), None);
            assert!(has_capacity(&admission, left));
            assert!(takes_stream || !has_capacity(&admission, left + 1));
        }
    }

    #[tokio::test]
    async fn who_sends_half_a_message_is_given_up_and_who_rests_between_two_is_not() {
        let timeout = Duration::from_millis(20);
        let complete = message(20);
        let stalled = |takes_stream, chunks: &[&[u8]]| {
            let mut body = call(takes_stream, timeout, &admission(), chunks);
            async move { while body.frame().await.expect("it does not end").is_ok() {} }
        };
        stalled(true, &[&complete, &complete[..9]]).await;
        stalled(true, &[&complete[..2]]).await;
        stalled(false, &[&complete]).await;
        stalled(false, &[]).await;
        for resting in [&[][..], &[&complete[..9], &complete[9..]], &[&complete, &complete]] {
            let rest = tokio::time::timeout(5 * timeout, stalled(true, resting)).await;
            assert!(rest.is_err(), "{resting:?}");
        }
    }

    #[tokio::test]
    async fn a_message_beyond_the_capacity_fails_with_resource_exhausted() {
        let admission = admission();
        let mut other = admission.begin();
        other.keep(50).unwrap();
        let mut body = call(false, LONG, &admission, &[&message(90)[..40]]);
        assert_eq!(read_all(&mut body), Some(tonic::Code::ResourceExhausted));
    }

    #[tokio::test]
    async fn a_message_whose_declared_length_is_too_large_is_refused_early_with_the_limit() {
        let large = message(101);
        for chunks in [&[&large[..]][..], &[&large[..3], &large[3..6]], &[&message(100), &large[..5]]] {
            let mut body = call(true, LONG, &admission(), chunks);
            let result = loop {
                if let Err(error) = body.frame().await.expect("it does not end") {
                    break Status::from_error(error);
                }
            };
            assert_eq!(result.code(), tonic::Code::OutOfRange);
            assert_eq!(
                result.message(),
                "a message of 101 bytes is larger than 100 bytes (config key `max_request_bytes`)"
            );
        }
    }

    #[tokio::test]
    async fn a_good_message_reaches_the_decoder_though_one_that_is_too_long_follows_it() {
        let both = [message(7), message(101)[..5].to_vec()].concat();
        let mut body = call(true, LONG, &admission(), &[&both]);
        let frame = body.frame().await.expect("it does not end").expect("a frame");
        assert_eq!(frame.into_data().unwrap(), both);
    }

    #[test]
    fn the_first_long_message_of_a_stream_is_held_back_once_so_that_it_is_read_elsewhere() {
        let threads = crate::servers::large_message_runtime(1).unwrap();
        let length = u32::try_from(MESSAGE_BYTES_MAX).unwrap() + 1;
        let partial = [&[0][..], &length.to_be_bytes(), b"abc"].concat();
        let mut body = call(true, LONG, &admission(), &[&message(3), &partial, b"def"]);
        body.messages.max_bytes = u64::MAX;
        let offload = OffloadSignal::new(false, LargeMessageThreads(threads.handle().clone()));
        body.offload = Some(offload.clone());
        let mut next = || {
            let frame = body.frame().now_or_never()?;
            frame.expect("it does not end").expect("a frame").into_data().ok()
        };
        assert_eq!(next().as_deref(), Some(&message(3)[..]));
        assert_eq!(next(), None);
        assert!(!offload.request_move(), "its answers know");
        assert_eq!([next(), next()].map(Option::unwrap), [&partial[..], b"def"]);
    }

    #[test]
    fn message_boundaries_are_found_in_chunks_of_any_size() {
        let sent = [message(0), message(3), message(200), message(0)].concat();
        for size in [1, 4, 5, 7, sent.len()] {
            let mut messages = Messages::default();
            let complete = sent.chunks(size).filter(|chunk| messages.read(chunk)).count();
            assert_eq!(messages.partial_bytes, 0, "in pieces of {size}");
            assert!(size > 1 || complete == 4);
        }
        let mut messages = Messages::default();
        assert!(messages.read(&[&message(3)[..], &[0, 0]].concat()));
        assert_eq!(messages.partial_bytes, 2);
    }
}
