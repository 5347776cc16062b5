//! TLS settings for connections to a server: trusted authorities, and the HTTP version offered by ALPN.

use std::path::Path;
use std::sync::Arc;

use hyper_rustls::ConfigBuilderExt;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::BenchError;
use crate::load::LoadProtocol;

/// The configuration, which all connections share.
#[derive(Debug, Clone)]
pub struct ClientTls(Arc<ClientConfig>);

impl ClientTls {
    /// Trusts the certificates of a PEM file, which is given by its path and content. Without a file, trusts
    /// the authorities of this machine. Fails if the file is invalid, or if the machine trusts no authority.
    pub fn new(protocol: LoadProtocol, authorities: Option<(&Path, &[u8])>) -> Result<Self, BenchError> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let usage_error = |reason: String| BenchError::Usage(format!("TLS cannot be used: {reason}"));
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| usage_error(error.to_string()))?;
        let builder = match authorities {
            Some((file, pem)) => builder.with_root_certificates(read(file, pem)?),
            None => builder.with_native_roots().map_err(|error| usage_error(error.to_string()))?,
        };
        Ok(Self::from_config(protocol, builder.with_no_client_auth()))
    }

    /// Trusts the authorities of `config`.
    pub fn from_config(protocol: LoadProtocol, mut config: ClientConfig) -> Self {
        config.alpn_protocols = match protocol {
            LoadProtocol::Grpc => vec![b"h2".to_vec()],
            LoadProtocol::Rest | LoadProtocol::RestBinary => vec![b"http/1.1".to_vec()],
        };
        Self(Arc::new(config))
    }

    /// Performs the handshake. The server's certificate must be valid for its address.
    pub(crate) async fn over(
        &self,
        stream: TcpStream,
        server: &str,
    ) -> Result<TlsStream<TcpStream>, BenchError> {
        let host = server.rsplit_once(':').map_or(server, |(host, _)| host);
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
            .map_err(|_| BenchError::Address(server.to_owned()))?;
        let connecting = TlsConnector::from(self.0.clone()).connect(name, stream);
        connecting.await.map_err(|error| BenchError::Unreachable {
            server: server.to_owned(),
            reason: format!("no TLS with it: {error}"),
        })
    }
}

fn read(file: &Path, pem: &[u8]) -> Result<RootCertStore, BenchError> {
    let usage_error = |reason: String| {
        BenchError::Usage(format!("{} has no certificates to trust, as PEM: {reason}", file.display()))
    };
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem) {
        let certificate = certificate.map_err(|error| usage_error(error.to_string()))?;
        roots.add(certificate).map_err(|error| usage_error(error.to_string()))?;
    }
    if roots.is_empty() {
        return Err(usage_error("it is empty".to_owned()));
    }
    Ok(roots)
}
