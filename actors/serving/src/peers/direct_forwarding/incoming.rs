//! The reading half of a connection.

use std::time::Duration;

use bytes::BytesMut;
use rustix::net::sockopt;
use starling_raft::peers::peer_stream::PeerStream;
use tokio::io::{AsyncReadExt, ReadHalf};
use tokio::net::TcpStream;

use super::CloseReason;
use super::frame::{DirectFrame, take};

/// Minimum free space in the buffer for a read.
const READ_BYTES: usize = 16 * 1024;
/// Idle time after which a connection is probed, and interval between probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// If a peer has not acknowledged data for this long, the connection is closed.
const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) struct FrameReader {
    half: ReadHalf<PeerStream>,
    read: BytesMut,
    body_bytes_max: usize,
}

impl FrameReader {
    /// Refuses frames with longer bodies.
    pub(super) fn new(half: ReadHalf<PeerStream>, body_bytes_max: usize) -> Self {
        Self { half, read: BytesMut::new(), body_bytes_max }
    }

    /// Reads the bytes that every connection begins with.
    pub(super) async fn expect(&mut self, mark: &[u8]) -> Result<(), CloseReason> {
        while self.read.len() < mark.len() {
            self.read_more().await?;
        }
        if self.read.split_to(mark.len()) != mark {
            return Err(CloseReason::Frame(
                "the connection does not start with the expected prefix".to_owned(),
            ));
        }
        Ok(())
    }

    /// The next frame. No data is lost if the future is dropped.
    pub(super) async fn next(&mut self) -> Result<DirectFrame, CloseReason> {
        loop {
            if let Some(frame) = take(&mut self.read, self.body_bytes_max)? {
                return Ok(frame);
            }
            self.read_more().await?;
        }
    }

    async fn read_more(&mut self) -> Result<(), CloseReason> {
        self.read.reserve(READ_BYTES);
        match self.half.read_buf(&mut self.read).await? {
            0 => Err(CloseReason::Closed),
            _ => Ok(()),
        }
    }
}

/// Sends small frames without delay, and detects a peer whose machine is gone.
pub(super) fn set_options(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, PROBE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(stream, PROBE_INTERVAL)?;
    sockopt::set_tcp_user_timeout(stream, UNACKNOWLEDGED_TIMEOUT.as_millis() as u32)?;
    Ok(())
}
