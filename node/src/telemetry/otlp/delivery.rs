//! Sends messages to a Collector, or to a service that speaks its protocol, and tries again while that can
//! help.

use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderValue, Method, Request, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use prometheus::IntCounter;
use prost::Message;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::Serialize;
use serde_json::Value;
use starling_control::outward::{Outward, Proxies, innermost};
use starling_serving::backoff::Backoff;
use tokio_util::sync::CancellationToken;

use super::answer::{Answer, Failure, LeftOut, PREFIX_BYTES};
use super::settings::{Protocol, Target};
use crate::data_plane::certificates::client_config;

/// Tries for one message. With the pauses between them they take some fifteen seconds.
const ATTEMPTS_MAX: u32 = 5;
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);
/// Longest pause if the Collector names one.
const NAMED_PAUSE_MAX: Duration = Duration::from_secs(300);
const ANSWER_BYTES_MAX: usize = 64 << 10;
/// The log has one line in this time about telemetry that does not arrive.
const COMPLAIN_EVERY: Duration = Duration::from_secs(60);

/// The way to one target.
pub(super) struct Delivery {
    target: Target,
    client: Client<HttpsConnector<Outward>, Full<Bytes>>,
    proxies: Proxies,
    /// Counts spans, lines or metrics that did not arrive.
    dropped: IntCounter,
    /// Cancelled when the node stops. Then each message is sent only once.
    end: CancellationToken,
    is_away: bool,
    complained_at: Option<Instant>,
}

impl Delivery {
    /// Fails if the file with the authority cannot be read.
    pub(super) async fn open(
        target: Target,
        dropped: IntCounter,
        end: CancellationToken,
    ) -> Result<Self, String> {
        let proxies = Proxies::of_environment();
        let (needs_tls, authority) = (proxies.needs_tls(&target.uri), target.authority.clone());
        // The machine may have hundreds of certificate files, which must not be read on the threads of Raft.
        let config = tokio::task::spawn_blocking(move || tls(needs_tls, authority.as_deref())).await;
        let mut config = config.map_err(|error| error.to_string()).flatten()?;
        let outward = Outward::new(proxies.clone(), Some(config.clone().into()));
        let is_grpc = target.protocol == Protocol::Grpc;
        if is_grpc {
            config.alpn_protocols = vec![b"h2".to_vec()];
        }
        let connector = HttpsConnector::from((outward, config));
        let client = Client::builder(TokioExecutor::new()).http2_only(is_grpc).build(connector);
        Ok(Self { target, client, proxies, dropped, end, is_away: false, complained_at: None })
    }

    /// Returns whether the message, which has this number of items, has arrived.
    pub(super) async fn deliver(&mut self, message: &(impl Message + Serialize), items: usize) -> bool {
        let has_arrived = match encoded(message, &self.target) {
            Ok(body) => self.send(&body).await,
            Err(reason) => {
                self.complain(&reason);
                false
            }
        };
        if !has_arrived {
            self.dropped.inc_by(items as u64);
        }
        has_arrived
    }

    async fn send(&mut self, body: &Bytes) -> bool {
        let mut backoff = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
        for attempt in 1..=ATTEMPTS_MAX {
            let failure = match self.post(body.clone()).await {
                Ok(left_out) => {
                    self.note_arrival(left_out);
                    return true;
                }
                Err(failure) => failure,
            };
            self.is_away = true;
            self.complain(&failure.reason);
            if !failure.may_pass || attempt == ATTEMPTS_MAX || self.end.is_cancelled() {
                break;
            }
            let pause = failure.pause.map_or_else(|| backoff.next_wait(), |pause| pause.min(NAMED_PAUSE_MAX));
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.end.cancelled() => {}
            }
        }
        false
    }

    async fn post(&self, body: Bytes) -> Result<Option<LeftOut>, Failure> {
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.target.uri.clone();
        let headers = request.headers_mut();
        headers.extend(self.target.headers.clone());
        headers.insert(
            header::USER_AGENT,
            HeaderValue::from_static(concat!("starling/", env!("CARGO_PKG_VERSION"))),
        );
        let (content_type, encoding) = match self.target.protocol {
            Protocol::Protobuf => ("application/x-protobuf", "content-encoding"),
            Protocol::Json => ("application/json", "content-encoding"),
            Protocol::Grpc => ("application/grpc", "grpc-encoding"),
        };
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        if self.target.protocol == Protocol::Grpc {
            headers.insert(header::TE, HeaderValue::from_static("trailers"));
        }
        if self.target.is_compressed {
            headers.insert(encoding, HeaderValue::from_static("gzip"));
        }
        if let Some(authorization) = self.proxies.authorization(&self.target.uri) {
            headers.insert(header::PROXY_AUTHORIZATION, authorization);
        }
        let answer = async {
            let answer = self.client.request(request).await.map_err(|error| match error.is_connect() {
                true => out_of_reach(innermost(&error)),
                false => broken_off(innermost(&error)),
            })?;
            let (head, body) = answer.into_parts();
            let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await;
            let body = body.map_err(|error| out_of_reach(innermost(&*error)))?;
            let trailers = body.trailers().cloned().unwrap_or_default();
            let (status, headers, body) = (head.status, head.headers, body.to_bytes().to_vec());
            Ok::<_, Failure>(Answer { status, headers, body, trailers })
        };
        let timeout = self.target.timeout;
        let late = |_| Failure::passing(format!("no answer within {timeout:?}"));
        tokio::time::timeout(timeout, answer).await.map_err(late)??.judge(&self.target)
    }

    fn note_arrival(&mut self, left_out: Option<LeftOut>) {
        if std::mem::take(&mut self.is_away) {
            self.complained_at = None;
            tracing::info!(signal = self.target.signal.name(), "telemetry arrives again");
        }
        if let Some(LeftOut { items, reason }) = left_out {
            self.dropped.inc_by(items);
            self.complain(&format!("it took a message without {items} of its items: {reason}"));
        }
    }

    fn complain(&mut self, reason: &str) {
        if self.complained_at.is_some_and(|at| at.elapsed() < COMPLAIN_EVERY) {
            return;
        }
        self.complained_at = Some(Instant::now());
        tracing::warn!(
            signal = self.target.signal.name(),
            to = self.target.server(),
            reason,
            "not all telemetry arrives"
        );
    }
}

fn out_of_reach(cause: &(dyn std::error::Error + 'static)) -> Failure {
    let cause = cause.to_string();
    let advice = match cause.contains("certificate") {
        true => "; OTEL_EXPORTER_OTLP_CERTIFICATE names a file with an authority to trust",
        false => "",
    };
    Failure::passing(format!("it cannot be reached: {cause}{advice}"))
}

/// A server that expects another protocol closes the connection, or answers what cannot be read.
fn broken_off(cause: &(dyn std::error::Error + 'static)) -> Failure {
    Failure::passing(format!(
        "the connection broke off: {cause}; if it stays so, OTEL_EXPORTER_OTLP_PROTOCOL may not fit this port: 4317 is usually for grpc, 4318 for http"
    ))
}

/// Reads the authorities of this machine only if they are needed.
fn tls(is_needed: bool, authority: Option<&Path>) -> Result<ClientConfig, String> {
    let authorities: Vec<CertificateDer<'static>> = match authority {
        Some(file) => CertificateDer::pem_file_iter(file)
            .and_then(Iterator::collect)
            .map_err(|error| format!("{} holds no certificate in PEM: {error}", file.display()))?,
        None => Vec::new(),
    };
    client_config(is_needed, &authorities).map_err(|error| error.to_string())
}

fn encoded(message: &(impl Message + Serialize), target: &Target) -> Result<Bytes, String> {
    let mut body = match target.protocol {
        Protocol::Json => as_json(message).map_err(|error| error.to_string())?,
        Protocol::Protobuf | Protocol::Grpc => message.encode_to_vec(),
    };
    if target.is_compressed {
        let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
        packed.write_all(&body).map_err(|error| error.to_string())?;
        body = packed.finish().map_err(|error| error.to_string())?;
    }
    if target.protocol == Protocol::Grpc {
        let length = u32::try_from(body.len()).map_err(|error| error.to_string())?;
        let mut framed = Vec::with_capacity(PREFIX_BYTES + body.len());
        framed.push(u8::from(target.is_compressed));
        framed.extend_from_slice(&length.to_be_bytes());
        framed.extend_from_slice(&body);
        body = framed;
    }
    Ok(body.into())
}

/// Leaves out the fields without a value. The Collector refuses a whole message for one `null` in the place of
/// a number.
fn as_json(message: &impl Serialize) -> serde_json::Result<Vec<u8>> {
    fn drop_nulls(value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(drop_nulls),
            Value::Object(fields) => {
                fields.retain(|_, field| !field.is_null());
                fields.values_mut().for_each(drop_nulls);
            }
            _ => {}
        }
    }
    let mut json = serde_json::to_value(message)?;
    drop_nulls(&mut json);
    serde_json::to_vec(&json)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use opentelemetry_proto::tonic::metrics::v1::{Histogram, HistogramDataPoint};

    use super::*;

    #[test]
    fn json_leaves_out_the_least_and_largest_value_that_a_histogram_lacks() {
        let point = HistogramDataPoint { sum: Some(0.5), ..HistogramDataPoint::default() };
        let histogram = Histogram { data_points: vec![point], ..Histogram::default() };
        let json: Value = serde_json::from_slice(&as_json(&histogram).unwrap()).unwrap();
        let point = &json["dataPoints"][0];
        assert_eq!((point["sum"].as_f64(), point.get("min"), point.get("max")), (Some(0.5), None, None));
    }
}
