//! Sends JSON by a single POST, with limits for time and size. Over `https://`, the server must show a
//! certificate that this machine trusts. Redirects are not followed.

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, PROXY_AUTHORIZATION, RETRY_AFTER, USER_AGENT};
use hyper::{Method, Request, Uri};
use hyper_rustls::{ConfigBuilderExt, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{Connect, capture_connection};
use hyper_util::rt::TokioExecutor;
use rustls::ClientConfig;
use tokio::sync::OnceCell;

use super::message::shortened;
use super::not_told::NotTold;
use super::target::Target;
use crate::outward::{Outward, Proxies};

/// Standard Webhooks recommends 15 to 30 seconds, because a function may have to start first.
const TIMEOUT: Duration = Duration::from_secs(20);
const IDLE_CONNECTIONS_MAX: usize = 1;
/// Limits for the text of a refusal: the bytes that are read, and the characters that are shown.
const REFUSAL_BYTES_MAX: usize = 4 << 10;
const REFUSAL_CHARACTERS_MAX: usize = 200;
/// Time limit for reading the text of a refusal, which may never end.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(5);

type EncryptedClient = Client<HttpsConnector<Outward>, Full<Bytes>>;

/// Sends requests. Cheap to clone.
#[derive(Clone)]
pub struct Webhooks {
    proxies: Proxies,
    plain: Client<Outward, Full<Bytes>>,
    /// Created for the first address that needs TLS, because most nodes never need the certificates that
    /// their machine trusts.
    encrypted: Arc<OnceCell<EncryptedClient>>,
}

impl Default for Webhooks {
    fn default() -> Self {
        let proxies = Proxies::of_environment();
        Self { plain: client(Outward::new(proxies.clone(), None)), proxies, encrypted: Arc::default() }
    }
}

impl Webhooks {
    /// Posts a JSON body. Anything but an answer with a status from 200 to 299 in time is an error.
    pub async fn post(
        &self,
        url: &str,
        headers: &[(&'static str, String)],
        body: String,
    ) -> Result<(), NotTold> {
        let target = Target::read(url)?;
        let request = Request::builder()
            .method(Method::POST)
            .uri(target.uri.clone())
            .header(CONTENT_TYPE, "application/json")
            .header(USER_AGENT, "starling");
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, value));
        let request = request.body(Full::new(Bytes::from(body)));
        let mut request = request.map_err(|error| NotTold::Address(error.to_string()))?;
        let shown = [
            (AUTHORIZATION, target.authorization.clone()),
            (PROXY_AUTHORIZATION, self.proxies.authorization(&target.uri)),
        ];
        request.headers_mut().extend(shown.into_iter().filter_map(|(name, value)| Some((name, value?))));
        let connection = capture_connection(&mut request);
        let answering = match self.proxies.needs_tls(&target.uri) {
            true => self.encrypted().await?.request(request),
            false => self.plain.request(request),
        };
        let answer = tokio::time::timeout(TIMEOUT, answering).await;
        let answer = answer.map_err(|_| match connection.connection_metadata().is_some() {
            true => NotTold::Unanswered(TIMEOUT),
            false => NotTold::TimedOut(TIMEOUT),
        })?;
        let answer = answer.map_err(|error| NotTold::of(&error))?;
        if answer.status().is_success() {
            return Ok(());
        }
        let retry_after = answer.headers().get(RETRY_AFTER).and_then(|said| said.to_str().ok());
        let retry_after = retry_after.and_then(|said| wait_asked_for(said, SystemTime::now()));
        let status = answer.status();
        let said = Limited::new(answer, REFUSAL_BYTES_MAX).collect();
        let said = tokio::time::timeout(REFUSAL_TIMEOUT, said).await.ok().and_then(Result::ok);
        let said = said.map(|said| said.to_bytes()).unwrap_or_default();
        let said = target.without_secrets(&String::from_utf8_lossy(&said).replace(char::is_control, " "));
        Err(NotTold::Refused { status, said: shortened(said.trim(), REFUSAL_CHARACTERS_MAX), retry_after })
    }

    async fn encrypted(&self) -> Result<&EncryptedClient, NotTold> {
        let trusting_this_machine = async || {
            // The machine may have hundreds of certificate files, which must not be read on the threads of
            // Raft.
            let config = tokio::task::spawn_blocking(|| {
                tls()?.with_native_roots().map(|config| config.with_no_client_auth())
            });
            let config = config.await.map_err(io::Error::other).flatten();
            let config = config.map_err(|error| NotTold::NothingTrusted(error.to_string()))?;
            Ok(encrypted_client(config, &self.proxies))
        };
        self.encrypted.get_or_try_init(trusting_this_machine).await
    }
}

/// Reads the value of `Retry-After`, which is in seconds or a date.
pub fn wait_asked_for(said: &str, now: SystemTime) -> Option<Duration> {
    let said = said.trim();
    let until = || Some(httpdate::parse_http_date(said).ok()?.duration_since(now).unwrap_or_default());
    said.parse().ok().map(Duration::from_secs).or_else(until)
}

/// Shortens an address for logs. Its path may be a secret that lets anybody post there.
pub fn without_secrets(url: &str) -> String {
    let uri: Option<Uri> = url.parse().ok();
    let parts = uri.as_ref().and_then(|uri| Some((uri.scheme_str()?, uri.host()?, uri.port())));
    match parts {
        None => "an address that cannot be read".to_owned(),
        Some((scheme, host, None)) => format!("{scheme}://{host}"),
        Some((scheme, host, Some(port))) => format!("{scheme}://{host}:{port}"),
    }
}

fn tls() -> io::Result<rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier>> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)
}

fn encrypted_client(config: ClientConfig, proxies: &Proxies) -> EncryptedClient {
    let outward = Outward::new(proxies.clone(), Some(Arc::new(config.clone())));
    let connector = HttpsConnectorBuilder::new().with_tls_config(config).https_or_http().enable_http1();
    client(connector.wrap_connector(outward))
}

fn client<C: Connect + Clone>(connector: C) -> Client<C, Full<Bytes>> {
    Client::builder(TokioExecutor::new()).pool_max_idle_per_host(IDLE_CONNECTIONS_MAX).build(connector)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use rcgen::{CertifiedKey, generate_simple_self_signed};
    use rustls::pki_types::PrivateKeyDer;
    use rustls::{RootCertStore, ServerConfig};
    use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    /// Answers one request with this status line. Returns the request.
    async fn answer(mut stream: impl AsyncRead + AsyncWrite + Unpin, status: &str) -> String {
        let mut received = String::new();
        let mut buffer = [0; 4_096];
        while !received.contains("{\"id\":7}") {
            let read = stream.read(&mut buffer).await.unwrap();
            received.push_str(std::str::from_utf8(&buffer[..read]).unwrap());
        }
        let answer = format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n");
        stream.write_all(answer.as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
        received
    }

    async fn receiver(status: &'static str) -> (String, tokio::task::JoinHandle<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/hook", listener.local_addr().unwrap());
        let task = tokio::spawn(async move { answer(listener.accept().await.unwrap().0, status).await });
        (url, task)
    }

    /// Starts a server with a certificate for `name`. Returns its port, a client that trusts it, and the
    /// request, if one arrives.
    async fn encrypted_receiver(name: &str) -> (u16, Webhooks, tokio::task::JoinHandle<Option<String>>) {
        receiver_behind(name, None).await
    }

    /// Does the same behind a proxy, which is asked for `tunnel`.
    async fn receiver_behind(
        name: &str,
        tunnel: Option<&'static str>,
    ) -> (u16, Webhooks, tokio::task::JoinHandle<Option<String>>) {
        let CertifiedKey { cert, signing_key } = generate_simple_self_signed([name.to_owned()]).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let key = PrivateKeyDer::try_from(signing_key.serialize_der()).unwrap();
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![cert.der().clone()], key)
            .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let task = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            if let Some(tunnel) = tunnel {
                let mut asked = vec![0; tunnel.len()];
                stream.read_exact(&mut asked).await.unwrap();
                assert_eq!(String::from_utf8(asked).unwrap(), tunnel);
                stream.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n").await.unwrap();
            }
            let stream = TlsAcceptor::from(Arc::new(config)).accept(stream).await.ok()?;
            Some(answer(stream, "200 OK").await)
        });

        let mut roots = RootCertStore::empty();
        roots.add(cert.der().clone()).unwrap();
        let trusting = tls().unwrap().with_root_certificates(roots).with_no_client_auth();
        let proxies = match tunnel {
            Some(_) => Proxies::at(&format!("http://127.0.0.1:{port}"), ""),
            None => Proxies::of_environment(),
        };
        let encrypted = Arc::new(OnceCell::new_with(Some(encrypted_client(trusting, &proxies))));
        (port, Webhooks { encrypted, proxies, ..Webhooks::default() }, task)
    }

    #[tokio::test]
    async fn the_body_arrives_as_json_by_post() {
        let (url, task) = receiver("204 No Content").await;
        Webhooks::default().post(&url, &[], "{\"id\":7}".to_owned()).await.unwrap();
        let received = task.await.unwrap();
        assert!(received.starts_with("POST /hook HTTP/1.1"), "{received}");
        assert!(received.contains("content-type: application/json"), "{received}");
    }

    #[tokio::test]
    async fn whoever_shows_a_trusted_certificate_is_told_over_tls() {
        let (port, trusting, task) = encrypted_receiver("localhost").await;
        trusting.post(&format!("https://localhost:{port}/hook"), &[], "{\"id\":7}".to_owned()).await.unwrap();
        let received = task.await.unwrap().unwrap();
        assert!(received.starts_with("POST /hook HTTP/1.1"), "{received}");
    }

    #[tokio::test]
    async fn what_is_encrypted_goes_through_a_tunnel_of_the_proxy() {
        let tunnel = "CONNECT hooks.invalid:443 HTTP/1.1\r\nHost: hooks.invalid:443\r\n\r\n";
        let (_, trusting, task) = receiver_behind("hooks.invalid", Some(tunnel)).await;
        trusting.post("https://hooks.invalid/hook", &[], "{\"id\":7}".to_owned()).await.unwrap();
        let received = task.await.unwrap().unwrap();
        assert!(received.starts_with("POST /hook HTTP/1.1"), "{received}");
    }

    #[tokio::test]
    async fn a_proxy_that_refuses_is_named_without_its_password() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let refusing = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n").await.unwrap();
            // Waits until the client has read the answer.
            let _ = stream.read_to_end(&mut Vec::new()).await;
        });
        let proxies = Proxies::at(&format!("http://me:secret@{at}"), "");
        let outward = Outward::new(proxies, None);
        let refused = tower::ServiceExt::oneshot(outward, "https://hooks.invalid/".parse().unwrap()).await;
        let said = refused.err().unwrap().to_string();
        let expected = "which this node's environment names: tunnel error: proxy authorization required";
        assert_eq!(said, format!("no connection through the proxy {at}, {expected}"));
        refusing.await.unwrap();
    }

    #[tokio::test]
    async fn nothing_is_told_to_who_shows_a_bad_certificate_and_the_error_says_what_is_wrong() {
        let (port, _, task) = encrypted_receiver("localhost").await;
        let url = format!("https://localhost:{port}/hook");
        let stranger = Webhooks::default().post(&url, &[], "{\"id\":7}".to_owned()).await.unwrap_err();
        assert_eq!(stranger.to_string(), "its certificate is refused: UnknownIssuer");
        assert_eq!((stranger.reason(), stranger.is_worth_another_try()), ("certificate", false));
        assert_eq!(task.await.unwrap(), None);

        let (port, trusting, task) = encrypted_receiver("example.org").await;
        let url = format!("https://localhost:{port}/hook");
        let other_name = trusting.post(&url, &[], "{\"id\":7}".to_owned()).await.unwrap_err();
        assert!(other_name.to_string().contains("not valid for name \"localhost\""), "{other_name}");
        assert_eq!(task.await.unwrap(), None);
    }

    #[tokio::test]
    async fn what_says_no_is_asked_again_only_if_that_could_help() {
        for (status, again) in [("500 Internal Server Error", true), ("404 Not Found", false)] {
            let (url, task) = receiver(status).await;
            let error = Webhooks::default().post(&url, &[], "{\"id\":7}".to_owned()).await.unwrap_err();
            assert_eq!(error.is_worth_another_try(), again, "{status}");
            task.await.unwrap();
        }
        let error =
            Webhooks::default().post("ftp://example.invalid/", &[], "{}".to_owned()).await.unwrap_err();
        assert_eq!(
            error.to_string(),
            "it is not an http:// or https:// URL: other protocols are not supported"
        );
    }

    #[tokio::test]
    async fn who_is_busy_says_when_to_come_again() {
        let (url, task) = receiver("429 Too Many Requests\r\nretry-after: 20").await;
        let error = Webhooks::default().post(&url, &[], "{\"id\":7}".to_owned()).await.unwrap_err();
        assert_eq!(error.retry_after(), Some(Duration::from_secs(20)));
        task.await.unwrap();

        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(784_111_777);
        for (said, seconds) in [
            ("120", Some(120)),
            ("Sun, 06 Nov 1994 08:50:07 GMT", Some(30)),
            ("Sun, 06 Nov 1994 08:00:00 GMT", Some(0)),
            ("soon", None),
        ] {
            assert_eq!(wait_asked_for(said, now), seconds.map(Duration::from_secs), "{said}");
        }
    }

    #[test]
    fn what_is_logged_of_an_address_lets_nobody_post_there() {
        for (url, logged) in [
            ("https://hooks.slack.example/services/T0/B0/secret?token=1", "https://hooks.slack.example"),
            ("http://user:secret@[::1]:8065/hooks/secret", "http://[::1]:8065"),
            ("secret", "an address that cannot be read"),
            ("http:// secret", "an address that cannot be read"),
        ] {
            assert_eq!(without_secrets(url), logged);
        }
    }

    #[tokio::test]
    async fn where_nobody_listens_the_error_says_so() {
        let free = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let error =
            Webhooks::default().post(&format!("http://{free}/"), &[], "{}".to_owned()).await.unwrap_err();
        assert!(error.to_string().starts_with("Connection refused"), "{error}");
        assert!(error.is_worth_another_try());
    }
}
