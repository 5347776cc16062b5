//! Classifies the errors of a call, as far as the caller can distinguish them.

use std::error::Error;
use std::{fmt, io};

use tonic::{Code, Status};

/// Cause of a retry or failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// Nothing listens at the address, so the request was never sent.
    Refused,
    /// The connection was being closed before the request was written, or before the node read it. The node
    /// has not processed it, so it is sent again on a new connection to the same node.
    Unsent,
    /// The connection broke while the request was in progress.
    Broken,
    TimedOut,
    /// The node answered with an error. The number is its gRPC code.
    Answered(i32),
}

impl Cause {
    /// Cause of a failed attempt to connect.
    pub fn from_connect(error: &(dyn Error + 'static)) -> Self {
        for source in chain(error) {
            if let Some(error) = source.downcast_ref::<io::Error>() {
                return match error.kind() {
                    io::ErrorKind::TimedOut => Self::TimedOut,
                    io::ErrorKind::ConnectionRefused => Self::Refused,
                    _ => Self::Broken,
                };
            }
        }
        Self::TimedOut
    }

    /// Cause of a failed call on an existing connection.
    pub fn from_call(status: &Status) -> Self {
        let Some(source) = status.source() else {
            return Self::Answered(status.code() as i32);
        };
        for source in chain(source) {
            if let Some(error) = source.downcast_ref::<hyper::Error>()
                && (error.is_canceled() || error.is_closed())
            {
                return Self::Unsent;
            }
            if source.downcast_ref::<h2::Error>().is_some_and(is_node_stopping) {
                return Self::Unsent;
            }
            if let Some(error) = source.downcast_ref::<io::Error>()
                && error.kind() == io::ErrorKind::ConnectionRefused
            {
                return Self::Refused;
            }
        }
        match status.code() {
            Code::DeadlineExceeded => Self::TimedOut,
            _ => Self::Broken,
        }
    }

    /// Whether the same request may succeed on another node.
    pub fn is_transient(self) -> bool {
        match self {
            Self::Refused | Self::Unsent | Self::Broken | Self::TimedOut => true,
            Self::Answered(code) => matches!(Code::from(code), Code::Unavailable | Code::ResourceExhausted),
        }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused => out.write_str("connection refused"),
            Self::Unsent => out.write_str("connection closed before sending"),
            Self::Broken => out.write_str("connection broke in flight"),
            Self::TimedOut => out.write_str("no answer in time"),
            Self::Answered(code) => write!(out, "answered {:?}", Code::from(*code)),
        }
    }
}

/// Whether the server is stopping without an error, and the request came after the last one that it takes
/// (RFC 9113, 6.8). The request and the GOAWAY frame have crossed on their way.
fn is_node_stopping(error: &h2::Error) -> bool {
    error.is_go_away() && error.is_remote() && error.reason() == Some(h2::Reason::NO_ERROR)
}

fn chain<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |error: &&'a (dyn Error + 'static)| (*error).source())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use starling_proto::inference::ServerLiveRequest;
    use starling_proto::inference::grpc_inference_service_client::GrpcInferenceServiceClient;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Accepts a connection. After its first request, reports that the server is stopping and has processed
    /// none.
    async fn stops_at_once(listener: tokio::net::TcpListener) {
        // The frame has five bytes of data: an empty message.
        const MESSAGE: [u8; 4] = [0, 0, 5, 0];
        const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        const GO_AWAY: [u8; 17] = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        let (mut connection, _) = listener.accept().await.unwrap();
        connection.write_all(&SETTINGS).await.unwrap();
        let mut read = Vec::new();
        while !read.windows(4).any(|bytes| bytes == MESSAGE) {
            assert_ne!(connection.read_buf(&mut read).await.unwrap(), 0);
        }
        connection.write_all(&GO_AWAY).await.unwrap();
        let _ = connection.read_to_end(&mut read).await;
    }

    #[tokio::test]
    async fn a_request_that_a_stopping_node_did_not_read_was_not_in_flight() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(stops_at_once(listener));
        let mut client = GrpcInferenceServiceClient::connect(server).await.unwrap();
        let call = client.server_live(ServerLiveRequest {});
        let status = tokio::time::timeout(Duration::from_secs(20), call).await.unwrap().unwrap_err();
        assert_eq!(Cause::from_call(&status), Cause::Unsent, "{status:?}");
    }

    #[tokio::test]
    async fn nobody_listening_is_a_refused_connection() {
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{free}")).unwrap();
        let error = endpoint.connect().await.unwrap_err();
        assert_eq!(Cause::from_connect(&error), Cause::Refused);
    }

    #[test]
    fn an_error_that_the_server_sent_is_an_answer() {
        let status = Status::unavailable("draining");
        assert_eq!(Cause::from_call(&status).to_string(), "answered Unavailable");
        assert!(Cause::from_call(&status).is_transient());
        assert!(!Cause::from_call(&Status::invalid_argument("shape")).is_transient());
    }
}
