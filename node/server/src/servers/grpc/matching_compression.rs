//! Compresses a response only if its request was compressed.
//!
//! Every client of grpc-core says that it accepts compressed responses, and compressing all of them would
//! cost more than most predictions. A client that compresses its requests most likely wants compressed
//! responses too.

use std::task::{Context, Poll};

use http::{HeaderMap, HeaderName, HeaderValue, Request};
use tonic::server::NamedService;
use tower::Service;

const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
const ACCEPTED: HeaderName = HeaderName::from_static("grpc-accept-encoding");

/// Wraps a gRPC service so that it compresses only the responses to compressed requests.
#[derive(Debug, Clone)]
pub(super) struct MatchCompression<S>(pub(super) S);

impl<S: NamedService> NamedService for MatchCompression<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, B> Service<Request<B>> for MatchCompression<S>
where
    S: Service<Request<B>>,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        accept_what_was_sent(request.headers_mut());
        self.0.call(request)
    }
}

/// Whether the messages of a request may be compressed.
pub(super) fn is_compressed(headers: &HeaderMap) -> bool {
    headers.get(ENCODING).is_some_and(|sent| sent != "identity")
}

/// Removes all accepted encodings except that of the request.
fn accept_what_was_sent(headers: &mut HeaderMap) {
    match headers.get(ENCODING).cloned() {
        Some(sent) if is_compressed(headers) && accepts(headers, &sent) => headers.insert(ACCEPTED, sent),
        _ => headers.remove(ACCEPTED),
    };
}

fn accepts(headers: &HeaderMap, encoding: &HeaderValue) -> bool {
    let accepted = headers.get(ACCEPTED).and_then(|accepted| accepted.to_str().ok()).unwrap_or_default();
    accepted.split(',').any(|one| one.trim().as_bytes() == encoding.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepted_of(sent: Option<&'static str>, accepted: &'static str) -> Option<HeaderValue> {
        let mut headers = HeaderMap::from_iter([(ACCEPTED, HeaderValue::from_static(accepted))]);
        if let Some(sent) = sent {
            headers.insert(ENCODING, HeaderValue::from_static(sent));
        }
        accept_what_was_sent(&mut headers);
        headers.get(ACCEPTED).cloned()
    }

    #[test]
    fn only_a_compressed_request_gets_a_compressed_answer() {
        let all = "identity, deflate, gzip";
        assert_eq!(accepted_of(None, all), None);
        assert_eq!(accepted_of(Some("identity"), all), None);
        assert_eq!(accepted_of(Some("gzip"), all), Some(HeaderValue::from_static("gzip")));
        assert_eq!(accepted_of(Some("deflate"), all), Some(HeaderValue::from_static("deflate")));
        assert_eq!(accepted_of(Some("gzip"), "identity"), None);
    }
}
