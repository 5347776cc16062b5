//! Sends a single request over pooled connections, and explains why a connection failed.

use std::time::Duration;

use hyper_util::client::proxy::matcher::Intercept;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Body;
use rustls::{AlertDescription, ClientConfig};

use super::client::ClientOptions;
use super::error::{ErrorKind, innermost};

/// Time limit for a TCP connection without TLS or a proxy. If the host has several IP addresses, the time is divided
/// among them.
const PLAIN_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for a connection with TLS or a proxy. It includes the handshake, and the proxy's connection to the
/// server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Default number of idle connections that are kept for each host.
const IDLE_CONNECTIONS: usize = 2;
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// A pool of connections that share a proxy and a TLS configuration. Cheap to clone.
#[derive(Clone)]
pub(super) struct Transport {
    client: reqwest::Client,
    /// Host and port of the proxy, without its password.
    proxy: Option<String>,
    connect_timeout: Duration,
}

impl Transport {
    /// `proxy` has the address and credentials of the proxy to use, if any.
    pub(super) fn new(
        proxy: Option<Intercept>,
        mut tls: ClientConfig,
        uses_tls: bool,
        options: &ClientOptions,
    ) -> Result<Self, ErrorKind> {
        if options.http2_only {
            tls.alpn_protocols = vec![b"h2".to_vec()];
        }
        let proxy_address = proxy.as_ref().and_then(|proxy| proxy.uri().authority()).map(ToString::to_string);

        let connect_timeout =
            if uses_tls || proxy.is_some() { CONNECT_TIMEOUT } else { PLAIN_CONNECT_TIMEOUT };
        let client = reqwest_client(proxy.as_ref(), tls, connect_timeout, options)
            .map_err(|error| ErrorKind::Configuration(innermost(&error.without_url()).to_string()))?;
        Ok(Self { client, proxy: proxy_address, connect_timeout })
    }

    /// Returns as soon as the head of the response has arrived.
    pub(super) async fn send(&self, request: reqwest::Request) -> Result<http::Response<Body>, ErrorKind> {
        self.client.execute(request).await.map(Into::into).map_err(|error| {
            let error = error.without_url();
            if error.is_builder() {
                ErrorKind::Configuration(innermost(&error).to_string())
            } else if error.is_connect() && error.is_timeout() && self.proxy.is_none() {
                ErrorKind::ConnectTimeout(self.connect_timeout)
            } else {
                self.classify_error(&error)
            }
        })
    }

    fn classify_error(&self, error: &reqwest::Error) -> ErrorKind {
        let cause = innermost(error);
        if let Some(rustls::Error::InvalidCertificate(reason)) = cause.downcast_ref() {
            return ErrorKind::ServerCertificate(reason.to_string());
        }

        let cause = cause.to_string();

        // A server rejects a client certificate with one of these TLS alerts. They are matched by text, because the
        // HTTP/2 layer drops the error's type. `is_connect` is ignored here, because with TLS 1.3 the alert arrives
        // only after the connection is established.
        let client_certificate_alerts = [
            AlertDescription::CertificateRequired,
            AlertDescription::BadCertificate,
            AlertDescription::CertificateExpired,
            AlertDescription::CertificateRevoked,
            AlertDescription::CertificateUnknown,
            AlertDescription::UnknownCA,
        ];

        if client_certificate_alerts
            .into_iter()
            .any(|alert| cause.contains(&rustls::Error::AlertReceived(alert).to_string()))
        {
            return ErrorKind::ClientCertificate(cause);
        }

        match &self.proxy {
            _ if !error.is_connect() => ErrorKind::Interrupted(cause),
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
    options: &ClientOptions,
) -> reqwest::Result<reqwest::Client> {
    let mut builder = reqwest::Client::builder()
        .use_preconfigured_tls(tls)
        .no_proxy()
        // Starling's own `Client` follows redirects, because each hop may need other credentials and another transport.
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(connect_timeout)
        .pool_max_idle_per_host(options.idle_connections.unwrap_or(IDLE_CONNECTIONS))
        .pool_idle_timeout(options.idle_timeout.unwrap_or(IDLE_TIMEOUT));
    if options.http2_only {
        builder = builder.http2_prior_knowledge();
    }
    if let Some(proxy) = proxy {
        let mut reqwest_proxy = reqwest::Proxy::all(proxy.uri().to_string())?;
        if let Some(authorization) = proxy.basic_auth() {
            reqwest_proxy = reqwest_proxy.custom_http_auth(authorization.clone());
        }
        if let Some((user, password)) = proxy.raw_auth() {
            // reqwest writes these into the SOCKS proxy's URL without escaping `%`, and later decodes them.
            let [user, password] =
                [user, password].map(|text| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string());
            reqwest_proxy = reqwest_proxy.basic_auth(&user, &password);
        }
        builder = builder.proxy(reqwest_proxy);
    }
    builder.build()
}
