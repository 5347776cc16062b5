//! A minimal tonic server that decodes each request, returns a recorded response of a model, and does nothing
//! else. It measures the cost of gRPC on this machine.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as Task, Poll};

use anyhow::Context;
use clap::Args;
use prost::Message;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use starling_proto::inference as oip;
use starling_proto::inference::grpc_inference_service_server::GrpcInferenceServiceServer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::{Connected, TcpIncoming};

use super::infer_only::InferOnly;

const WORKERS: usize = 2;

#[derive(Debug, Args)]
pub struct EchoArgs {
    /// An encoded ModelInferResponse
    #[arg(long)]
    answer: PathBuf,
    /// A PEM certificate, which enables TLS
    #[arg(long, requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The certificate's private key
    #[arg(long, requires = "tls_cert")]
    tls_key: Option<PathBuf>,
}

/// Accepts TLS connections. A slow handshake does not delay other connections.
fn accept_tls(
    listener: TcpListener,
    certificate: &Path,
    key: &Path,
) -> anyhow::Result<ReceiverStream<std::io::Result<TlsConnection>>> {
    let chain = CertificateDer::pem_file_iter(certificate)?.collect::<Result<Vec<_>, _>>()?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let mut config =
        builder.with_no_client_auth().with_single_cert(chain, PrivateKeyDer::from_pem_file(key)?)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let (sender, incoming) = mpsc::channel(WORKERS);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            let sender = sender.clone();
            tokio::spawn(async move {
                if stream.set_nodelay(true).is_ok()
                    && let Ok(stream) = acceptor.accept(stream).await
                {
                    drop(sender.send(Ok(TlsConnection(stream))).await);
                }
            });
        }
    });
    Ok(ReceiverStream::new(incoming))
}

/// Wraps a TLS stream to implement tonic's `Connected` for it.
struct TlsConnection(TlsStream<TcpStream>);

impl Connected for TlsConnection {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for TlsConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Task<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for TlsConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Task<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Task<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Task<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

/// Serves on a port that the system chooses, and prints `host:port`.
pub fn serve(args: &EchoArgs) -> anyhow::Result<()> {
    let answer = &args.answer;
    let bytes = std::fs::read(answer).with_context(|| format!("cannot read {}", answer.display()))?;
    let answer = oip::ModelInferResponse::decode(&bytes[..])?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(WORKERS).enable_all().build()?;
    runtime.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        println!("{}", listener.local_addr()?);
        std::io::stdout().flush()?;
        let service = GrpcInferenceServiceServer::new(InferOnly(answer));
        let server = tonic::transport::Server::builder().add_service(service);
        match args.tls_cert.as_deref().zip(args.tls_key.as_deref()) {
            None => server.serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true))).await?,
            Some((certificate, key)) => {
                server.serve_with_incoming(accept_tls(listener, certificate, key)?).await?;
            }
        }
        Ok(())
    })
}
