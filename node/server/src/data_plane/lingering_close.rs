//! Keeps the socket of a finished HTTP/2 connection open until the client has closed its side.
//!
//! A request can cross the GOAWAY frame of a node that stops. A closed socket would answer it with a reset.
//! The client's next write would then fail before it has read that the request is safe to send again.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

const LINGER_MAX: Duration = Duration::from_millis(500);

/// A second descriptor of a socket that hyper owns.
pub(super) struct LingeringSocket(OwnedFd);

impl LingeringSocket {
    /// # Safety
    ///
    /// `socket` must be open.
    pub(super) unsafe fn new(socket: RawFd) -> io::Result<Self> {
        // SAFETY: the caller guarantees it.
        unsafe { BorrowedFd::borrow_raw(socket) }.try_clone_to_owned().map(Self)
    }

    /// Discards the client's last bytes. An error means that the client is gone.
    pub(super) async fn close(self) {
        let discard = async {
            let mut stream = TcpStream::from_std(self.0.into())?;
            stream.shutdown().await?;
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
        };
        let _ = tokio::time::timeout(LINGER_MAX, discard).await;
    }
}
