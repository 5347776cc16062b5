//! The writing half of a connection. The sender of a frame writes it at once, without waking another task.
//! Only bytes that the kernel does not accept are queued.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::Notify;

/// Number of queued bytes above which the connection counts as clogged.
const CLOGGED_BYTES: usize = 4 << 20;

pub(super) struct FrameWriter {
    half: OwnedWriteHalf,
    queued: Mutex<Queued>,
    has_queued: Notify,
}

#[derive(Default)]
struct Queued {
    frames: VecDeque<Bytes>,
    bytes: usize,
}

impl FrameWriter {
    pub(super) fn new(half: OwnedWriteHalf) -> Self {
        Self { half, queued: Mutex::default(), has_queued: Notify::new() }
    }

    /// Sends a frame. Bytes that cannot be written now are written by [`Self::flush`]. An error means that
    /// the connection has ended; its reader also sees it.
    pub(super) fn send(&self, mut frame: Bytes) -> io::Result<()> {
        let mut queued = self.queued.lock();
        if queued.frames.is_empty() {
            let written = self.write_now(&frame)?;
            if written == frame.len() {
                return Ok(());
            }
            frame = frame.slice(written..);
        }
        queued.bytes += frame.len();
        queued.frames.push_back(frame);
        drop(queued);
        self.has_queued.notify_one();
        Ok(())
    }

    /// Writes the queued frames, after waiting for one if there is none. May be dropped at any time.
    pub(super) async fn flush(&self) -> io::Result<()> {
        while self.queued.lock().frames.is_empty() {
            self.has_queued.notified().await;
        }
        loop {
            self.half.writable().await?;
            let mut queued = self.queued.lock();
            let Some(front) = queued.frames.front_mut() else { return Ok(()) };
            let written = self.write_now(front)?;
            let _ = front.split_to(written);
            if front.is_empty() {
                queued.frames.pop_front();
            }
            queued.bytes -= written;
        }
    }

    /// Whether the peer reads more slowly than this node sends.
    pub(super) fn is_clogged(&self) -> bool {
        self.queued.lock().bytes > CLOGGED_BYTES
    }

    fn write_now(&self, bytes: &[u8]) -> io::Result<usize> {
        match self.half.try_write(bytes) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(0),
            written => written,
        }
    }
}
