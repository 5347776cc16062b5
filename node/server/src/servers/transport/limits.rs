//! Limits the size of request bodies. A body that announces a length over the limit is refused before it is
//! read. Other bodies are refused as soon as they exceed it. For compressed bodies, the decompressed size
//! counts.

use std::fmt::Display;

use bytes::Bytes;
use http::{HeaderMap, header};
use hyper::body::Body as HttpBody;

use super::body_buffer::BodyBuffer;
use super::read_timeouts::{ReadAbort, ReadLimits, ReadTimer};

#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
pub(crate) enum BodyLimit {
    /// The configured limit for predictions.
    #[strum(to_string = "{0} bytes (config key `max_request_bytes`)")]
    MaxRequestBytes(usize),
    /// A constant limit for requests that are always short.
    #[strum(to_string = "{0} bytes")]
    Fixed(usize),
}

impl BodyLimit {
    pub(crate) fn bytes(self) -> usize {
        match self {
            Self::MaxRequestBytes(bytes) | Self::Fixed(bytes) => bytes,
        }
    }
}

/// Reason why a body was not read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("the request is larger than {0}")]
    TooLarge(BodyLimit),
    /// The encoding is not supported.
    #[error("Content-Encoding {0} is not understood; send gzip, deflate or none")]
    Encoding(String),
    /// The client stopped sending.
    #[error(transparent)]
    GivenUp(#[from] ReadAbort),
    /// The body broke off, or does not match its encoding.
    #[error("the request body could not be read: {0}")]
    Broken(String),
}

/// Checks the announced length and the encoding. An encoding that is still present after decompression is not
/// supported.
pub(crate) fn check_head(headers: &HeaderMap, limit: BodyLimit) -> Result<(), BodyError> {
    let encoding = headers.get(header::CONTENT_ENCODING).filter(|encoding| *encoding != "identity");
    if let Some(encoding) = encoding {
        return Err(BodyError::Encoding(format!("{encoding:?}")));
    }
    let length = headers.get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok());
    match length.and_then(|length| length.parse::<u64>().ok()) {
        Some(length) if length > limit.bytes() as u64 => Err(BodyError::TooLarge(limit)),
        _ => Ok(()),
    }
}

/// Reads a body up to the limit, after decompression. `read_limits` limits the time and memory spent on a slow sender.
pub(crate) async fn read<'a, B>(
    mut body: B,
    limit: BodyLimit,
    read_limits: impl Into<ReadLimits<'a>>,
) -> Result<Bytes, BodyError>
where
    B: HttpBody<Data = Bytes> + Unpin,
    B::Error: Display,
{
    let read_limits = read_limits.into();
    let mut chunks = BodyBuffer::default();
    let mut timer = ReadTimer::default();
    while let Some(frame) = timer.next_frame(&mut body, chunks.len(), read_limits).await? {
        let frame = frame.map_err(|error| BodyError::Broken(error.to_string()))?;
        if let Ok(data) = frame.into_data() {
            if chunks.len() + data.len() > limit.bytes() {
                return Err(BodyError::TooLarge(limit));
            }
            chunks.push(data);
        }
        if body.is_end_stream() {
            break;
        }
    }
    Ok(chunks.into_bytes())
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::time::Duration;

    use axum::body::Body;

    use super::*;

    fn in_chunks(chunks: &'static [&'static str]) -> Body {
        let chunks = chunks.iter().map(|chunk| Ok::<_, Infallible>(Bytes::from_static(chunk.as_bytes())));
        Body::from_stream(tokio_stream::iter(chunks))
    }

    const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
    const FIVE: BodyLimit = BodyLimit::Fixed(5);

    #[tokio::test]
    async fn a_body_that_stops_coming_is_given_up() {
        let stalled = Body::from_stream(tokio_stream::pending::<Result<Bytes, Infallible>>());
        let outcome = read(stalled, FIVE, Duration::from_millis(1)).await;
        assert!(matches!(outcome, Err(BodyError::GivenUp(ReadAbort::Stalled { .. }))), "{outcome:?}");
    }

    #[tokio::test]
    async fn a_body_is_assembled_from_its_chunks() {
        assert_eq!(read(in_chunks(&["ab", "", "cd", "e"]), FIVE, WAIT_TIMEOUT).await.unwrap(), "abcde");
        assert_eq!(read(in_chunks(&["abcde"]), FIVE, WAIT_TIMEOUT).await.unwrap(), "abcde");
        assert_eq!(read(Body::empty(), FIVE, WAIT_TIMEOUT).await.unwrap(), "");
    }

    #[tokio::test]
    async fn a_body_is_refused_as_soon_as_it_passes_the_limit() {
        for chunks in [&["abcdef"][..], &["abc", "def"], &["abcde", "f"]] {
            let outcome = read(in_chunks(chunks), FIVE, WAIT_TIMEOUT).await;
            assert!(matches!(outcome, Err(BodyError::TooLarge(FIVE))), "{chunks:?}");
        }
    }

    #[test]
    fn a_body_whose_declared_length_is_too_large_is_refused_unread() {
        let headers = HeaderMap::from_iter([(header::CONTENT_LENGTH, "6".parse().unwrap())]);
        assert!(check_head(&headers, FIVE).is_err());
        assert!(check_head(&headers, BodyLimit::Fixed(6)).is_ok());
    }

    #[test]
    fn an_encoding_that_is_not_understood_is_named() {
        let headers = HeaderMap::from_iter([(header::CONTENT_ENCODING, "br".parse().unwrap())]);
        let error = check_head(&headers, FIVE).unwrap_err();
        assert!(error.to_string().contains("\"br\" is not understood"), "{error}");
        let none = HeaderMap::from_iter([(header::CONTENT_ENCODING, "identity".parse().unwrap())]);
        assert!(check_head(&none, FIVE).is_ok());
    }

    #[test]
    fn only_the_configured_limit_names_its_key() {
        assert_eq!(BodyLimit::MaxRequestBytes(7).to_string(), "7 bytes (config key `max_request_bytes`)");
        assert_eq!(BodyLimit::Fixed(7).to_string(), "7 bytes");
    }
}
