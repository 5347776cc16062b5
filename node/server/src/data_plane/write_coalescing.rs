//! Coalesces the writes of a core's connections, and sends them at the end of each turn (iteration) of its
//! event loop.
//!
//! If each response were sent at once, it would wake its client. A client on the same machine could then preempt
//! the server between two responses. With a slower model, that happens after every second response.

#![allow(unsafe_code)]

use std::cell::RefCell;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::net::{SendFlags, send};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// Number of bytes that a connection may buffer within a turn. Larger writes are sent at once.
const KEPT_BYTES_MAX: usize = 8 * 1024;
/// Buffer size that a connection keeps while it has nothing to send: enough for a few small responses.
const CAPACITY_AT_REST_BYTES: usize = 1_024;
/// A write to a full socket returns at once, and a closed socket causes no signal.
const SEND_FLAGS: SendFlags = SendFlags::DONTWAIT.union(SendFlags::NOSIGNAL);

thread_local! {
    /// The flush queue of the current turn. `None` outside the data plane's threads, where writes are sent at once.
    static TURN: RefCell<Option<FlushQueue>> = const { RefCell::new(None) };
}

/// Sends the writes of this core's connections at the end of each turn. Must be spawned on the core itself;
/// never ends.
pub(super) async fn flush_each_tick() {
    TURN.set(Some(FlushQueue { written: Vec::new(), waker: None }));
    poll_fn(|context| {
        TURN.with_borrow_mut(|turn| {
            if let Some(turn) = turn {
                turn.written.drain(..).for_each(|outbox| outbox.send());
                turn.waker = Some(context.waker().clone());
            }
        });
        Poll::Pending
    })
    .await
}

/// Connections that have written something since the last turn.
struct FlushQueue {
    written: Vec<Arc<Outbox>>,
    /// Wakes the task that ends the turn. The first write of a turn wakes it, so it runs after all other
    /// tasks that are ready.
    waker: Option<Waker>,
}

/// Bytes that a connection has written and the kernel has not accepted yet.
struct Outbox {
    /// The socket is open as long as there are unsent bytes.
    socket: RawFd,
    unsent: Mutex<Unsent>,
}

#[derive(Default)]
struct Unsent {
    bytes: Vec<u8>,
    /// Whether the end of this turn will send the bytes. Otherwise the connection has to.
    is_flush_queued: bool,
    error: Option<io::Error>,
    /// Wakes the connection's task.
    waker: Option<Waker>,
}

impl Outbox {
    /// Called at the end of a turn. If the socket does not accept all bytes, the connection sends the rest.
    fn send(&self) {
        let mut unsent = self.unsent.lock();
        unsent.is_flush_queued = false;
        if unsent.bytes.is_empty() {
            return;
        }
        // SAFETY: unsent bytes exist, so the socket is open.
        let socket = unsafe { BorrowedFd::borrow_raw(self.socket) };
        match send(socket, &unsent.bytes, SEND_FLAGS) {
            Ok(sent) => unsent.remove(sent),
            Err(Errno::WOULDBLOCK) => {}
            Err(error) => unsent.error = Some(error.into()),
        }
        if !unsent.bytes.is_empty()
            && let Some(waker) = unsent.waker.take()
        {
            waker.wake();
        }
    }
}

impl Unsent {
    fn remove(&mut self, sent: usize) {
        self.bytes.drain(..sent);
        if self.bytes.is_empty() {
            self.bytes.shrink_to(CAPACITY_AT_REST_BYTES);
        }
    }
}

/// A connection that sends its small writes together with those of the other connections on its core.
pub(super) struct CoalescedStream {
    stream: TcpStream,
    outbox: Arc<Outbox>,
}

impl CoalescedStream {
    pub(super) fn new(stream: TcpStream) -> Self {
        let outbox = Outbox { socket: stream.as_raw_fd(), unsent: Mutex::default() };
        Self { stream, outbox: Arc::new(outbox) }
    }

    /// Buffers the bytes for the end of the turn. Returns `false` if they have to be sent at once.
    fn try_buffer(&self, context: &Context<'_>, slices: &[IoSlice<'_>], length: usize) -> bool {
        let mut unsent = self.outbox.unsent.lock();
        let is_behind = !unsent.bytes.is_empty() && !unsent.is_flush_queued;
        if is_behind || unsent.error.is_some() || unsent.bytes.len() + length > KEPT_BYTES_MAX {
            return false;
        }
        TURN.with_borrow_mut(|turn| {
            let Some(turn) = turn else { return false };
            if turn.written.is_empty()
                && let Some(waker) = &turn.waker
            {
                waker.wake_by_ref();
            }
            if !unsent.is_flush_queued {
                unsent.is_flush_queued = true;
                turn.written.push(Arc::clone(&self.outbox));
            }
            slices.iter().for_each(|slice| unsent.bytes.extend_from_slice(slice));
            if unsent.waker.as_ref().is_none_or(|waker| !waker.will_wake(context.waker())) {
                unsent.waker = Some(context.waker().clone());
            }
            true
        })
    }

    /// Sends the buffered bytes without waiting for the end of the turn.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut unsent = self.outbox.unsent.lock();
        if let Some(error) = unsent.error.take() {
            return Poll::Ready(Err(error));
        }
        while !unsent.bytes.is_empty() {
            let sent = ready!(Pin::new(&mut self.stream).poll_write(context, &unsent.bytes))?;
            unsent.remove(sent);
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for CoalescedStream {
    fn drop(&mut self) {
        let mut unsent = self.outbox.unsent.lock();
        if !unsent.bytes.is_empty() {
            // A connection that is shut down cleanly has no unsent bytes here.
            let _ = self.stream.try_write(&unsent.bytes);
            unsent.bytes = Vec::new();
        }
    }
}

impl AsyncRead for CoalescedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for CoalescedStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length = slices.iter().map(|slice| slice.len()).sum();
        if self.try_buffer(context, slices, length) {
            return Poll::Ready(Ok(length));
        }
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Bytes that the end of the turn will send count as sent.
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.outbox.unsent.lock().is_flush_queued {
            return Poll::Ready(Ok(()));
        }
        self.poll_send(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::task::{JoinHandle, yield_now};

    use super::*;

    async fn connections(count: usize) -> Vec<(CoalescedStream, TcpStream)> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut pairs = Vec::new();
        for _ in 0..count {
            let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let (server, _) = listener.accept().await.unwrap();
            pairs.push((CoalescedStream::new(server), client));
        }
        pairs
    }

    async fn send_from_now_on_when_turns_end() -> JoinHandle<()> {
        let sends = tokio::spawn(flush_each_tick());
        yield_now().await;
        sends
    }

    #[tokio::test]
    async fn what_is_written_in_one_turn_leaves_together_when_it_is_over() {
        let ends = send_from_now_on_when_turns_end().await;
        let mut pairs = connections(5).await;
        for (server, _) in &mut pairs {
            server.write_all(b"one, ").await.unwrap();
            server.write_all(b"two").await.unwrap();
            server.flush().await.unwrap();
        }
        for (_, client) in &pairs {
            let nothing = client.try_read(&mut [0; 1]).unwrap_err();
            assert_eq!(nothing.kind(), ErrorKind::WouldBlock);
        }
        for (_, client) in &mut pairs {
            let mut buffer = [0; 64];
            let read = client.read(&mut buffer).await.unwrap();
            assert_eq!(&buffer[..read], b"one, two");
        }
        ends.abort();
    }

    /// The test sends more bytes than the socket buffers of both sides hold.
    #[tokio::test]
    async fn a_client_that_reads_late_gets_everything_in_order_and_nothing_is_hoarded_for_it() {
        const CHUNKS: u128 = 1_000_000;
        let ends = send_from_now_on_when_turns_end().await;
        let mut pairs = connections(3).await;
        let (mut server, mut client) = pairs.pop().unwrap();
        let writes = tokio::spawn(async move {
            for chunk in 0..CHUNKS {
                server.write_all(&chunk.to_le_bytes()).await.unwrap();
                if chunk % 100 == 0 {
                    yield_now().await;
                }
            }
            server.shutdown().await.unwrap();
        });
        // The slow client must not delay the other connections.
        for (other, reader) in &mut pairs {
            for _ in 0..1_000 {
                other.write_all(b"on").await.unwrap();
                reader.read_exact(&mut [0; 2]).await.unwrap();
            }
        }
        assert!(!writes.is_finished(), "all of it went somewhere");
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        let expected = (0..CHUNKS).flat_map(u128::to_le_bytes);
        assert!(received.into_iter().eq(expected));
        writes.await.unwrap();
        ends.abort();
    }

    #[tokio::test]
    async fn what_was_kept_is_sent_before_a_connection_ends_and_before_what_is_too_large_to_keep() {
        let ends = send_from_now_on_when_turns_end().await;
        let mut pairs = connections(3).await;
        let large = vec![7; KEPT_BYTES_MAX];
        for (index, (mut server, mut client)) in pairs.drain(..).enumerate() {
            server.write_all(b"small").await.unwrap();
            match index {
                0 => server.shutdown().await.unwrap(),
                1 => drop(server),
                _ => {
                    server.write_all(&large).await.unwrap();
                    server.shutdown().await.unwrap();
                }
            }
            let mut received = Vec::new();
            client.read_to_end(&mut received).await.unwrap();
            let rest = if index == 2 { &large[..] } else { &[] };
            assert!(received == [b"small", rest].concat(), "{index}: {} bytes", received.len());
        }
        ends.abort();
    }

    #[tokio::test]
    async fn a_client_that_is_gone_is_an_error_of_its_connection_alone() {
        let ends = send_from_now_on_when_turns_end().await;
        let mut pairs = connections(3).await;
        let (mut gone, client) = pairs.pop().unwrap();
        drop(client);
        let error = loop {
            for (server, _) in &mut pairs {
                server.write_all(b"on").await.unwrap();
            }
            if let Err(error) = gone.write_all(b"lost").await {
                break error;
            }
            yield_now().await;
        };
        assert!(matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset), "{error}");
        for (_, client) in &mut pairs {
            let mut buffer = [0; 4];
            client.read_exact(&mut buffer).await.unwrap();
            assert_eq!(&buffer, b"onon");
        }
        ends.abort();
    }
}
