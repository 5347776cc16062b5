//! Posts a notification as JSON, once. The outbox decides about retries.

use std::time::Duration;

use http::Uri;
use starling_resources::http::header::AUTHORIZATION;
use starling_resources::http::{Client, Credentials, ErrorKind, HeaderName, HeaderValue, Request, Url};
use starling_strings::shorten;

use super::delivery_error::DeliveryError;

/// Standard Webhooks recommends 15 to 30 seconds, because a function may have to start first.
const TIMEOUT: Duration = Duration::from_secs(20);
const REFUSAL_CHARACTERS_MAX: usize = 200;

/// Sends requests. Cheap to clone.
#[derive(Clone, Default)]
pub struct Webhooks {
    client: Client,
}

impl Webhooks {
    /// Posts a JSON body. Any status outside 200 to 299 is an error, including a redirect.
    pub async fn post(
        &self,
        url: &str,
        headers: &[(&'static str, String)],
        body: String,
    ) -> Result<(), DeliveryError> {
        self.send(&request(url, headers, body)?).await
    }

    /// Also follows redirects within the same origin, with which GitHub points to a renamed repository.
    pub async fn post_following_redirects(
        &self,
        url: &str,
        headers: &[(&'static str, String)],
        body: String,
    ) -> Result<(), DeliveryError> {
        self.send(&request(url, headers, body)?.follow_redirects(true)).await
    }

    /// The body of a successful response is not read. Errors leave out the address, whose path may be a secret.
    async fn send(&self, request: &Request) -> Result<(), DeliveryError> {
        let Err(error) = Box::pin(self.client.download(request)).await else { return Ok(()) };
        Err(match error.kind {
            ErrorKind::Configuration(reason) => DeliveryError::Address(reason),
            ErrorKind::NoTrustedCertificates => DeliveryError::NothingTrusted("none were found".to_owned()),
            ErrorKind::ServerCertificate(reason) => DeliveryError::Certificate(reason),
            ErrorKind::Timeout(after) => DeliveryError::Unanswered(after),
            ErrorKind::Rejected(rejection) => {
                let text = match &rejection.location {
                    Some(location) => format!("it leads to {}", without_secrets(location)),
                    None => rejection.body.replace(char::is_control, " "),
                };
                let message = shorten(text.trim(), REFUSAL_CHARACTERS_MAX).into_owned();
                DeliveryError::Refused {
                    status: rejection.status,
                    message,
                    retry_after: rejection.retry_after,
                }
            }
            other => DeliveryError::Unreachable(other.to_string()),
        })
    }
}

/// Errors contain no part of the address.
fn request(url: &str, headers: &[(&'static str, String)], body: String) -> Result<Request, DeliveryError> {
    let invalid = |error: &dyn std::fmt::Display| DeliveryError::Address(error.to_string());
    let url = Url::parse(url).map_err(|error| invalid(&error))?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(invalid(&"other protocols are not supported"));
    }
    let mut request = Request::post(&url, "application/json", body).timeout(TIMEOUT);
    // Some servers repeat the path in their responses. It may be a secret that lets anybody post there.
    if url.path().len() > 1 {
        request = request.secret(url.path());
    }
    for (name, value) in headers {
        let name = HeaderName::try_from(*name).map_err(|error| invalid(&error))?;
        let value = HeaderValue::try_from(value).map_err(|error| invalid(&error))?;
        request = if name == AUTHORIZATION {
            request.credentials(&Credentials::headers(&url, [(name, value)]))
        } else {
            request.header(name, value)
        };
    }
    Ok(request)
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

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::test_server::{TestServer, response};

    async fn post_to(status: &str, body: &str) -> (Result<(), DeliveryError>, Vec<String>) {
        let server = TestServer::start(vec![response(status, body)]).await;
        let url = server.url("/hook/hush");
        (Webhooks::default().post(url.as_str(), &[], "{\"id\":7}".to_owned()).await, server.requests())
    }

    #[tokio::test]
    async fn the_body_arrives_as_json_by_post() {
        let (outcome, requests) = post_to("204 No Content", "").await;
        outcome.unwrap();
        let received = &requests[0];
        assert!(received.starts_with("POST /hook/hush HTTP/1.1"), "{received}");
        assert!(received.contains("content-type: application/json"), "{received}");
        assert!(received.ends_with("{\"id\":7}"), "{received}");
    }

    #[tokio::test]
    async fn an_untrusted_certificate_is_a_final_error() {
        let server = TestServer::start_tls("localhost", None, vec![]).await;
        let url = server.url("/hook");
        let error = Webhooks::default().post(url.as_str(), &[], "{}".to_owned()).await.unwrap_err();
        assert_eq!(error.to_string(), "its certificate is refused: UnknownIssuer");
        assert_eq!((error.reason(), error.is_retryable()), ("certificate", false));
        assert_eq!(server.requests(), [""; 0]);
    }

    #[tokio::test]
    async fn a_refusal_is_retried_only_if_that_could_help_and_not_before_the_named_time() {
        for (status, body, is_retried, seconds) in [
            ("500 Internal Server Error", "", true, None),
            ("404 Not Found", "", false, None),
            ("429 Too Many Requests\r\nretry-after: 20", "", true, Some(20)),
            ("403 Forbidden\r\nretry-after: 12", "", true, Some(12)),
            ("403 Forbidden", r#"{"message": "You have exceeded a secondary rate limit"}"#, true, Some(60)),
            ("403 Forbidden", r#"{"message": "Resource not accessible"}"#, false, None),
        ] {
            let (outcome, requests) = post_to(status, body).await;
            let error = outcome.unwrap_err();
            let found = (error.is_retryable(), error.retry_after(), requests.len());
            assert_eq!(found, (is_retried, seconds.map(Duration::from_secs), 1), "{status} {body}");
        }
        let error =
            Webhooks::default().post("ftp://example.invalid/", &[], "{}".to_owned()).await.unwrap_err();
        assert_eq!(
            error.to_string(),
            "it is not an http:// or https:// URL: other protocols are not supported"
        );
    }

    #[tokio::test]
    async fn errors_show_no_path() {
        let error = post_to("404 Not Found", "no /hook/hush here").await.0.unwrap_err();
        assert_eq!(error.to_string(), "it answered with 404 Not Found: no … here");
        let moved = "307 Temporary Redirect\r\nlocation: https://new.invalid/other-secret";
        let error = post_to(moved, "").await.0.unwrap_err().to_string();
        assert!(error.contains("it leads to https://new.invalid; redirects are not followed"), "{error}");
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
    async fn a_closed_port_gives_a_retryable_connection_error() {
        let free = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
        let error =
            Webhooks::default().post(&format!("http://{free}/"), &[], "{}".to_owned()).await.unwrap_err();
        assert!(error.to_string().starts_with("Connection refused"), "{error}");
        assert!(error.is_retryable());
    }
}
