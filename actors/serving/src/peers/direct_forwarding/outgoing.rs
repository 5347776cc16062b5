//! The writing half of a connection. Any task may queue a frame, and the connection's own task writes them together.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use starling_raft::peers::peer_stream::PeerStream;
use tokio::io::{AsyncWrite, WriteHalf};
use tokio::sync::Notify;

/// Number of queued bytes above which the connection counts as congested.
const CONGESTED_BYTES: usize = 4 << 20;
const FRAMES_PER_WRITE: usize = 32;

#[derive(Default)]
pub(super) struct FrameQueue {
    queued: Mutex<Queued>,
    has_queued: Notify,
}

#[derive(Default)]
struct Queued {
    frames: VecDeque<Bytes>,
    bytes: usize,
}

impl FrameQueue {
    pub(super) fn send(&self, frame: Bytes) {
        let mut queued = self.queued.lock();
        queued.bytes += frame.len();
        queued.frames.push_back(frame);
        drop(queued);
        self.has_queued.notify_one();
    }

    /// Whether the peer reads more slowly than this node sends.
    pub(super) fn is_congested(&self) -> bool {
        self.queued.lock().bytes > CONGESTED_BYTES
    }
}

pub(super) struct FrameWriter {
    pub queue: Arc<FrameQueue>,
    half: WriteHalf<PeerStream>,
    /// Whether a flush is unfinished. It must be resumed even if the queue is empty, because TLS may still buffer data.
    is_flushing: bool,
}

impl FrameWriter {
    pub(super) fn new(half: WriteHalf<PeerStream>) -> Self {
        Self { queue: Arc::default(), half, is_flushing: false }
    }

    pub(super) async fn send_now(&mut self, frame: Bytes) -> io::Result<()> {
        self.queue.send(frame);
        self.flush().await
    }

    /// Writes the queued frames, after waiting for one if there is none. May be dropped at any time.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        while !self.is_flushing && self.queue.queued.lock().frames.is_empty() {
            self.queue.has_queued.notified().await;
        }
        self.is_flushing = true;
        poll_fn(|context| self.poll_flush(context)).await?;
        self.is_flushing = false;
        Ok(())
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Queued { frames, bytes } = &mut *self.queue.queued.lock();
        while !frames.is_empty() {
            let slices =
                Vec::from_iter(frames.iter().take(FRAMES_PER_WRITE).map(|frame| IoSlice::new(frame)));
            let mut written = ready!(Pin::new(&mut self.half).poll_write_vectored(context, &slices))?;
            if written == 0 {
                return Poll::Ready(Err(ErrorKind::WriteZero.into()));
            }
            *bytes -= written;
            while let Some(frame) = frames.pop_front_if(|frame| frame.len() <= written) {
                written -= frame.len();
            }
            if let Some(frame) = frames.front_mut() {
                frame.advance(written);
            }
        }
        Pin::new(&mut self.half).poll_flush(context)
    }
}
