//! Waits for clients that are still sending a request. Data that has already arrived costs nothing. Once the
//! node has to wait, the received part of the request counts towards the memory limit, and each further chunk
//! must arrive within `header_read_timeout`. The more a client has sent, the larger the chunk must be, so
//! that single bytes do not keep megabytes of memory in use.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame};
use starling_engine::InferError;
use starling_serving::Inference;
use starling_serving::scheduling::admission::{Admission, ReceivePermit};
use tokio::time::{Instant, Sleep, sleep_until};

use crate::node::Node;

/// Smallest chunk that extends the time limit: 1 KiB, or a sixteenth of the received data if that is more.
const CHUNK_BYTES_MIN: usize = 1024;
const CHUNK_DIVISOR: usize = 16;

#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadLimits<'a> {
    /// Time limit for each chunk.
    pub(crate) timeout: Duration,
    /// Counts the memory of the received data; `None` if the data is too small to count.
    pub(crate) admission: Option<&'a Arc<Admission>>,
}

impl<'a> ReadLimits<'a> {
    /// Limits for requests that may be large, whose data therefore counts against the node's memory limit.
    pub(crate) fn new(node: &Node, inference: &'a Inference) -> Self {
        Self { timeout: node.settings.header_read_timeout, admission: Some(inference.admission()) }
    }
}

impl From<Duration> for ReadLimits<'_> {
    fn from(timeout: Duration) -> Self {
        Self { timeout, admission: None }
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadAbort {
    /// The client has stopped sending.
    #[error("the request body stalled: too little data arrived for {waited:?}")]
    Stalled {
        /// Time that the node has waited.
        waited: Duration,
    },
    /// There is no memory for more of the request.
    #[error(transparent)]
    NoCapacity(InferError),
}

impl From<ReadAbort> for InferError {
    fn from(given_up: ReadAbort) -> Self {
        match given_up {
            ReadAbort::Stalled { .. } => Self::DeadlineExceeded(given_up.to_string()),
            ReadAbort::NoCapacity(error) => error,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct ReadTimer {
    was_polled: bool,
    /// Time at which the wait for the next chunk started, and the number of bytes received by then.
    since: Option<(Instant, usize)>,
    /// The timer is not reset for each chunk. When it fires, the current time limit is checked.
    timer: Option<Pin<Box<Sleep>>>,
    permit: Option<ReceivePermit>,
}

impl ReadTimer {
    /// Returns the next frame of a body. `kept_bytes` of the body are in memory.
    pub(crate) async fn next_frame<B>(
        &mut self,
        body: &mut B,
        kept_bytes: usize,
        limits: ReadLimits<'_>,
    ) -> Result<Option<Result<Frame<Bytes>, B::Error>>, ReadAbort>
    where
        B: HttpBody<Data = Bytes> + Unpin,
    {
        poll_fn(|context| {
            if let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(context) {
                return Poll::Ready(Ok(frame));
            }
            self.poll(kept_bytes, limits, context).map(Err)
        })
        .await
    }

    /// Call this when the body has no data ready. `kept_bytes` is the amount already buffered. Returns `Ready` if the
    /// read must be aborted.
    pub(crate) fn poll(
        &mut self,
        kept_bytes: usize,
        limits: ReadLimits<'_>,
        context: &mut Context<'_>,
    ) -> Poll<ReadAbort> {
        // hyper delivers data that came with the head only at the second poll, so the wait begins after that.
        if !self.was_polled {
            self.was_polled = true;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        if let Err(error) = self.keep(kept_bytes, limits) {
            return Poll::Ready(ReadAbort::NoCapacity(error));
        }
        let give_up_at = self.waits_since(kept_bytes, Instant::now()) + limits.timeout;
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(give_up_at)));
        loop {
            ready!(timer.as_mut().poll(context));
            if timer.deadline() >= give_up_at {
                return Poll::Ready(ReadAbort::Stalled { waited: limits.timeout });
            }
            timer.as_mut().reset(give_up_at);
        }
    }

    /// Returns the start of the current wait, which restarts whenever a large enough chunk has arrived.
    fn waits_since(&mut self, kept_bytes: usize, now: Instant) -> Instant {
        if let Some((since, bytes_at_start)) = self.since {
            let required_progress = (bytes_at_start / CHUNK_DIVISOR).max(CHUNK_BYTES_MIN);
            if kept_bytes < bytes_at_start + required_progress {
                return since;
            }
        }
        self.since = Some((now, kept_bytes));
        now
    }

    /// Counts the received bytes against the node's memory limit.
    fn keep(&mut self, bytes: usize, limits: ReadLimits<'_>) -> Result<(), InferError> {
        if bytes == 0 {
            return Ok(());
        }
        let Some(admission) = limits.admission else { return Ok(()) };
        self.permit.get_or_insert_with(|| admission.begin()).keep(bytes as u64)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures::{FutureExt, StreamExt};
    use http_body_util::StreamBody;
    use prometheus::{IntCounter, IntGauge};
    use starling_proto::inference::ModelInferRequest;

    use super::*;

    const LONG: Duration = Duration::from_secs(20);

    fn admission(max_bytes: u64) -> Arc<Admission> {
        let inside = IntGauge::new("inside", "for a test").unwrap();
        let refused = IntCounter::new("refused", "for a test").unwrap();
        Arc::new(Admission::new(inside, max_bytes, refused))
    }

    /// A body of this number of one-byte chunks that never ends.
    fn unfinished(chunks: usize) -> impl HttpBody<Data = Bytes, Error = Infallible> + Unpin {
        let chunks = (0..chunks).map(|_| Ok(Frame::data(Bytes::from_static(b"x"))));
        StreamBody::new(futures::stream::iter(chunks).chain(futures::stream::pending()))
    }

    fn has_capacity(admission: &Arc<Admission>, bytes: usize) -> bool {
        let request =
            ModelInferRequest { raw_input_contents: vec![vec![0; bytes].into()], ..Default::default() };
        admission.enter(&request).is_ok()
    }

    #[tokio::test]
    async fn what_has_come_counts_while_its_client_is_waited_for_and_no_longer() {
        let admission = admission(100);
        let terms = ReadLimits { timeout: LONG, admission: Some(&admission) };
        let mut waiting = ReadTimer::default();
        let mut body = unfinished(1);
        waiting.next_frame(&mut body, 0, terms).await.unwrap();
        assert!(has_capacity(&admission, 100), "what is there when it is read is not counted");
        assert!(waiting.next_frame(&mut body, 60, terms).now_or_never().is_none());
        assert!(waiting.next_frame(&mut body, 60, terms).now_or_never().is_none());
        assert!(has_capacity(&admission, 40) && !has_capacity(&admission, 41));
        drop(waiting);
        assert!(has_capacity(&admission, 100));
    }

    #[tokio::test]
    async fn a_request_that_outgrows_the_capacity_is_aborted_as_overloaded() {
        let admission = admission(100);
        let mut other = admission.begin();
        other.keep(50).unwrap();
        let terms = ReadLimits { timeout: LONG, admission: Some(&admission) };
        let outcome = ReadTimer::default().next_frame(&mut unfinished(0), 60, terms).await;
        let error = InferError::from(outcome.unwrap_err());
        assert!(matches!(error, InferError::Overloaded { .. }), "{error}");
    }

    #[test]
    fn trickled_bytes_do_not_reset_the_timer_and_a_larger_body_needs_more_progress() {
        let started = Instant::now();
        let later = |seconds| started + Duration::from_secs(seconds);
        let mut waiting = ReadTimer::default();
        let sent = [(0, 0), (1, 10), (1_023, 20), (1_024, 30), (160_000, 40), (165_000, 50), (170_000, 60)];
        let since = sent.map(|(bytes, seconds)| waiting.waits_since(bytes, later(seconds)));
        assert_eq!(since, [0, 0, 0, 30, 40, 40, 60].map(later));
    }

    #[tokio::test]
    async fn each_chunk_has_its_own_timeout() {
        let terms = ReadLimits::from(Duration::from_millis(20));
        let mut waiting = ReadTimer::default();
        let mut body = unfinished(3);
        for _ in 0..3 {
            waiting.next_frame(&mut body, 0, terms).await.expect("it is there");
        }
        let started = Instant::now();
        let outcome = waiting.next_frame(&mut body, 3, terms).await;
        assert!(matches!(outcome, Err(ReadAbort::Stalled { .. })));
        assert!(started.elapsed() >= terms.timeout);
    }
}
