//! The byte stream of a client's connection, with or without TLS.

use std::io;

use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use super::certificates::Certificates;
use super::write_coalescing::CoalescedStream;

/// First byte of a TLS connection. No request begins with it.
const TLS_MARK: u8 = 0x16;

/// Plain connections are on the left, TLS connections on the right. Both collect small writes.
pub(super) type ClientStream = Either<CoalescedStream, Box<TlsStream<CoalescedStream>>>;

/// Detects TLS by the first byte. Call it once the client has sent something.
pub(super) async fn open(stream: TcpStream, certificates: Option<&Certificates>) -> io::Result<ClientStream> {
    let Some(certificates) = certificates else { return Ok(Either::Left(CoalescedStream::new(stream))) };
    let mut first = [0];
    let is_tls = stream.peek(&mut first).await? == 1 && first[0] == TLS_MARK;
    let stream = CoalescedStream::new(stream);
    if !is_tls {
        return Ok(Either::Left(stream));
    }
    let accepted = TlsAcceptor::from(certificates.current()).accept(stream).await?;
    Ok(Either::Right(Box::new(accepted)))
}
