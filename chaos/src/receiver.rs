//! A server that receives webhooks, keeps their content, and can refuse them for a while.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;

use anyhow::{Result, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use crate::scenarios::SETTLE_LIMIT;
use crate::wait;

#[derive(Debug, Default)]
pub struct WebhookReceiver {
    inbox: Mutex<Inbox>,
}

#[derive(Debug, Default)]
struct Inbox {
    /// Whether webhooks are refused with status 503.
    is_refusing: bool,
    refused: usize,
    received: Vec<Value>,
}

impl WebhookReceiver {
    /// Starts to listen. Returns the port too.
    pub async fn start(tls: Option<TlsAcceptor>) -> Result<(Arc<Self>, u16)> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let port = listener.local_addr()?.port();
        let receiver = Arc::new(Self::default());
        let this = Arc::clone(&receiver);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let this = Arc::clone(&this);
                let tls = tls.clone();
                tokio::spawn(async move {
                    match tls {
                        None => this.serve(stream).await,
                        Some(tls) => this.serve(tls.accept(stream).await?).await,
                    }
                    anyhow::Ok(())
                });
            }
        });
        Ok((receiver, port))
    }

    async fn serve(&self, stream: impl AsyncRead + AsyncWrite + Unpin) {
        let answer = service_fn(async |request: Request<Incoming>| {
            let body = request.into_body().collect().await.map(|body| body.to_bytes());
            let mut response = Response::new(Empty::<Bytes>::new());
            *response.status_mut() = self.take(&body.unwrap_or_default());
            Ok::<_, Infallible>(response)
        });
        // An error only means that the client has disconnected.
        let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), answer).await;
    }

    fn take(&self, body: &[u8]) -> StatusCode {
        let mut inbox = self.inbox.lock();
        let Ok(message) = serde_json::from_slice(body) else { return StatusCode::BAD_REQUEST };
        if inbox.is_refusing {
            inbox.refused += 1;
            return StatusCode::SERVICE_UNAVAILABLE;
        }
        inbox.received.push(message);
        StatusCode::OK
    }

    pub fn set_refusing(&self, is_refusing: bool) {
        self.inbox.lock().is_refusing = is_refusing;
    }

    /// Waits until a notification was refused.
    pub async fn has_refused(&self) -> Result<()> {
        wait::until("a notification to be refused", SETTLE_LIMIT, || async {
            ensure!(self.inbox.lock().refused > 0, "none was");
            Ok(())
        })
        .await
    }

    pub fn received(&self) -> Vec<Value> {
        self.inbox.lock().received.clone()
    }
}
