//! A gRPC connection to one node, with or without TLS. Every call has a time limit, and none is repeated.

use std::error::Error;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Request, Response, Status};

use crate::credentials::ClientCredentials;

const CONNECT_LIMIT: Duration = Duration::from_secs(5);

/// The gRPC port of a node, written as for `starling --server`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAddress {
    pub is_tls: bool,
    /// An IPv6 address includes its brackets, as in `[::1]`.
    host: String,
    port: u16,
}

impl NodeAddress {
    pub fn host_and_port(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    fn bare_host(&self) -> &str {
        self.host.trim_matches(['[', ']'])
    }

    fn is_on_this_machine(&self) -> bool {
        self.host == "localhost" || self.bare_host().parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }
}

impl FromStr for NodeAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("'{text}' is neither HOST:GRPC_PORT nor https://HOST:GRPC_PORT");
        let (is_tls, rest, default_port) = match text.split_once("://") {
            Some(("https", rest)) => (true, rest, 443),
            Some(("http", rest)) => (false, rest, 80),
            Some(_) => return Err(invalid()),
            None => (false, text, 8001),
        };
        let rest = rest.trim_end_matches('/');
        let uri: Uri = format!("http://{rest}").parse().map_err(|_| invalid())?;
        let host = uri.host().filter(|host| !host.is_empty()).ok_or_else(invalid)?;
        let port = match rest.strip_prefix(host).ok_or_else(invalid)? {
            "" => default_port,
            port => port.strip_prefix(':').and_then(|port| port.parse().ok()).ok_or_else(invalid)?,
        };
        Ok(Self { is_tls, host: host.to_owned(), port })
    }
}

impl fmt::Display for NodeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", if self.is_tls { "https://" } else { "" }, self.host_and_port())
    }
}

/// The channel for the generated gRPC clients.
pub type Service = InterceptedService<Channel, Headers>;

/// Adds the token and the deadline to a request.
#[derive(Clone)]
pub struct Headers {
    authorization: Option<MetadataValue<Ascii>>,
    limit: Duration,
}

impl Interceptor for Headers {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(authorization) = &self.authorization {
            request.metadata_mut().insert("authorization", authorization.clone());
        }
        request.set_timeout(self.limit);
        Ok(request)
    }
}

/// Connects at the first call, and again after the connection broke.
#[derive(Clone)]
pub struct NodeClient {
    channel: Channel,
    authorization: Option<MetadataValue<Ascii>>,
}

impl NodeClient {
    pub fn new(address: &NodeAddress, credentials: &ClientCredentials) -> Result<Self> {
        ensure!(
            credentials.token.is_none() || address.is_tls || address.is_on_this_machine(),
            "a token is sent only over TLS: give the server as https://{address}"
        );
        let authorization = credentials.token.as_ref().map(|token| format!("Bearer {token}").parse());
        let authorization = authorization.transpose().context("the token has invalid characters")?;
        let target = address.host_and_port();
        let endpoint = Endpoint::from_shared(format!("http://{target}"))?.connect_timeout(CONNECT_LIMIT);
        if !address.is_tls {
            return Ok(Self { channel: endpoint.connect_lazy(), authorization });
        }
        let connector = tls_connector(credentials)?;
        let name = ServerName::try_from(address.bare_host().to_owned())?;
        let connect = move |_: Uri| {
            let connector = connector.clone();
            let name = name.clone();
            let target = target.clone();
            async move {
                let stream = TcpStream::connect(target).await?;
                stream.set_nodelay(true)?;
                connector.connect(name, stream).await.map(TokioIo::new)
            }
        };
        Ok(Self { channel: endpoint.connect_with_connector_lazy(tower::service_fn(connect)), authorization })
    }

    pub async fn call<T, F>(&self, limit: Duration, call: impl FnOnce(Service) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let headers = Headers { authorization: self.authorization.clone(), limit };
        let call = Box::pin(call(InterceptedService::new(self.channel.clone(), headers)));
        match tokio::time::timeout(limit, call).await {
            Ok(answer) => answer.map(Response::into_inner),
            Err(_) => Err(Status::deadline_exceeded(format!("no answer within {limit:?}"))),
        }
    }
}

fn tls_connector(credentials: &ClientCredentials) -> Result<TlsConnector> {
    let mut trusted = RootCertStore::empty();
    trusted.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    trusted.add_parsable_certificates(credentials.authorities.iter().cloned());
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let mut config = builder.with_root_certificates(trusted).with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config).into())
}

/// The code and message of a failed call, in one line.
pub fn describe(status: &Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

/// Whether nothing listened at the address, so that the request was never sent.
pub fn was_never_sent(status: &Status) -> bool {
    let mut sources = std::iter::successors(status.source(), |error| (*error).source());
    sources.any(|error| {
        let error = error.downcast_ref::<std::io::Error>();
        error.is_some_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_written_as_for_the_command_line() {
        for (typed, expected) in
            [("a", "a:8001"), ("https://a/", "https://a:443"), ("http://[::1]:9001", "[::1]:9001")]
        {
            assert_eq!(typed.parse::<NodeAddress>().unwrap().to_string(), expected);
        }
        for invalid in ["", ":1", "a:99999", "a/v2", "me@a", "ftp://a"] {
            assert!(invalid.parse::<NodeAddress>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn a_token_is_not_sent_to_another_machine_without_tls() {
        let credentials = ClientCredentials { token: Some("t".to_owned()), ..ClientCredentials::default() };
        let refusal = NodeClient::new(&"node.invalid:8001".parse().unwrap(), &credentials).err().unwrap();
        assert!(refusal.to_string().contains("only over TLS"));
    }
}
