//! Sends a single request over pooled connections, and explains why a connection failed.

use std::error::Error;
use std::time::Duration;

use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy;
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::TokioExecutor;
use reqwest::Body;
use rustls::{AlertDescription, ClientConfig};

use super::client::ClientOptions;
use super::error::{ErrorKind, innermost};
use super::socks::SocksConnector;

/// Time limit for a TCP connection without TLS or a proxy. If a name has several addresses, they share it.
const PLAIN_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit that includes the TLS handshake, and the time in which a proxy connects to the server.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Default number of idle connections that are kept for each host.
const IDLE_CONNECTIONS: usize = 2;
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// A pool of connections that share a proxy and a TLS configuration. Cheap to clone.
#[derive(Clone)]
pub(super) struct Transport {
    pool: Pool,
    /// Host and port of the proxy, without its password.
    proxy: Option<String>,
    connect_timeout: Duration,
}

#[derive(Clone)]
enum Pool {
    Reqwest(reqwest::Client),
    Socks(Box<legacy::Client<HttpsConnector<SocksConnector>, Body>>),
}

impl Transport {
    pub(super) fn new(
        proxy: Option<Intercept>,
        mut tls: ClientConfig,
        uses_tls: bool,
        options: &ClientOptions,
    ) -> Result<Self, ErrorKind> {
        let http2_only = options.http2_only;
        let idle = options.idle_connections.unwrap_or(IDLE_CONNECTIONS);
        let idle_timeout = options.idle_timeout.unwrap_or(IDLE_TIMEOUT);
        if http2_only {
            tls.alpn_protocols = vec![b"h2".to_vec()];
        }
        let name = proxy.as_ref().and_then(|proxy| proxy.uri().authority()).map(ToString::to_string);
        let connect_timeout =
            if uses_tls || proxy.is_some() { CONNECT_TIMEOUT } else { PLAIN_CONNECT_TIMEOUT };
        let pool = match proxy {
            Some(proxy) if proxy.uri().scheme_str().is_some_and(|scheme| scheme.starts_with("socks")) => {
                let connector = HttpsConnector::from((SocksConnector(proxy), tls));
                let mut builder = legacy::Client::builder(TokioExecutor::new());
                builder.http2_only(http2_only).pool_max_idle_per_host(idle).pool_idle_timeout(idle_timeout);
                Pool::Socks(Box::new(builder.build(connector)))
            }
            proxy => Pool::Reqwest(
                reqwest_client(proxy.as_ref(), tls, connect_timeout, http2_only, idle, idle_timeout)
                    .map_err(|error| ErrorKind::Configuration(innermost(&error.without_url()).to_string()))?,
            ),
        };
        Ok(Self { pool, proxy: name, connect_timeout })
    }

    /// Returns as soon as the head of the response has arrived.
    pub(super) async fn send(&self, request: reqwest::Request) -> Result<http::Response<Body>, ErrorKind> {
        match &self.pool {
            Pool::Reqwest(client) => client.execute(request).await.map(Into::into).map_err(|error| {
                let error = error.without_url();
                if error.is_builder() {
                    ErrorKind::Configuration(innermost(&error).to_string())
                } else if error.is_connect() && error.is_timeout() && self.proxy.is_none() {
                    ErrorKind::ConnectTimeout(self.connect_timeout)
                } else {
                    self.explain(&error, error.is_connect())
                }
            }),
            Pool::Socks(client) => {
                let request = http::Request::<Body>::try_from(request);
                let request =
                    request.map_err(|error| ErrorKind::Configuration(error.without_url().to_string()))?;
                let response = client.request(request).await;
                Ok(response.map_err(|error| self.explain(&error, error.is_connect()))?.map(Body::wrap))
            }
        }
    }

    fn explain(&self, error: &(dyn Error + 'static), is_connect: bool) -> ErrorKind {
        let cause = innermost(error);
        if let Some(rustls::Error::InvalidCertificate(reason)) = cause.downcast_ref() {
            return ErrorKind::ServerCertificate(reason.to_string());
        }
        let cause = cause.to_string();
        // HTTP/2 passes on only the text of a TLS error. With TLS 1.3, the alert arrives after the handshake.
        let alerts = [
            AlertDescription::CertificateRequired,
            AlertDescription::BadCertificate,
            AlertDescription::CertificateExpired,
            AlertDescription::CertificateRevoked,
            AlertDescription::CertificateUnknown,
            AlertDescription::UnknownCA,
        ];
        if alerts.into_iter().any(|alert| cause.contains(&rustls::Error::AlertReceived(alert).to_string())) {
            return ErrorKind::ClientCertificate(cause);
        }
        match &self.proxy {
            _ if !is_connect => ErrorKind::Interrupted(cause),
            Some(proxy) => ErrorKind::Connect(format!(
                "no connection through the proxy {proxy}, which this node's environment names: {cause}"
            )),
            None => ErrorKind::Connect(cause),
        }
    }
}

fn reqwest_client(
    proxy: Option<&Intercept>,
    tls: ClientConfig,
    connect_timeout: Duration,
    http2_only: bool,
    idle: usize,
    idle_timeout: Duration,
) -> reqwest::Result<reqwest::Client> {
    let mut builder = reqwest::Client::builder()
        .use_preconfigured_tls(tls)
        .no_proxy()
        // `Client` follows redirects, because each hop may need other credentials and another transport.
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(connect_timeout)
        .pool_max_idle_per_host(idle)
        .pool_idle_timeout(idle_timeout);
    if http2_only {
        builder = builder.http2_prior_knowledge();
    }
    if let Some(proxy) = proxy {
        let mut through = reqwest::Proxy::all(proxy.uri().to_string())?;
        if let Some(authorization) = proxy.basic_auth() {
            through = through.custom_http_auth(authorization.clone());
        }
        builder = builder.proxy(through);
    }
    builder.build()
}
