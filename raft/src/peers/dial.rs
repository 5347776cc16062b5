//! Opens gRPC channels by address. Joining and gossip use them directly, because they know no node id.

use std::time::Duration;

use hyper_util::rt::TokioIo;
use tonic::transport::{Channel, Endpoint, Uri};

use super::tls::{HTTP2, PeerTls};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Large enough for the chunks of a snapshot in flight.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// The text is not a `host:port`.
#[derive(Debug, Clone, thiserror::Error)]
#[error("'{address}' is not a peer address; write it as host:port ({reason})")]
pub struct InvalidAddress {
    pub address: String,
    pub reason: String,
}

/// Returns a channel to `host:port`. It connects at the first call, and again whenever the connection is
/// lost. A call fails if connecting takes longer than two seconds. Callers must set a deadline for each call.
pub fn dial(address: &str, tls: &PeerTls) -> Result<Channel, InvalidAddress> {
    let invalid = |reason: String| InvalidAddress { address: address.to_owned(), reason };
    let has_port = address
        .rsplit_once(':')
        .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0));
    if !has_port {
        return Err(invalid("the port is missing or no number".to_owned()));
    }
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| invalid(error.to_string()))?
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .tcp_nodelay(true);
    if tls.is_off() {
        return Ok(endpoint.connect_lazy());
    }
    let address = address.to_owned();
    let tls = tls.clone();
    Ok(endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
        let address = address.clone();
        let tls = tls.clone();
        async move { tls.connect(&address, HTTP2).await.map(TokioIo::new) }
    })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_address_needs_a_host_and_a_port() {
        for good in ["localhost:8003", "10.0.0.1:1", "[::1]:8003", "starling-0.starling.svc:8003"] {
            dial(good, &PeerTls::default()).unwrap();
        }
        for bad in ["", "localhost", ":8003", "localhost:", "localhost:0", "localhost:70000", "a b:1"] {
            let error = dial(bad, &PeerTls::default()).unwrap_err();
            assert!(error.to_string().contains("host:port"), "{error}");
        }
    }
}
