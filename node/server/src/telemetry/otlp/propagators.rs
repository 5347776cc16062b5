//! Reads the caller's trace context from request headers, in the formats that `OTEL_PROPAGATORS` selects.

use std::sync::Arc;

use http::{HeaderMap, HeaderName};
use starling_serving::traceparent::Traceparent;

const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
/// The limit of W3C Trace Context.
const STATE_ENTRIES_MAX: usize = 32;
/// W3C Trace Context asks for at least 512. Entries beyond the limit are left out.
const STATE_BYTES_MAX: usize = 1_024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Propagator {
    TraceContext,
    /// Zipkin's format, in one header or in several.
    B3,
    Jaeger,
}

impl Propagator {
    pub(super) fn extract(self, headers: &HeaderMap) -> Option<Traceparent> {
        let text = |name: &str| headers.get(name)?.to_str().ok();
        match self {
            Self::TraceContext => Traceparent::read(headers.get(TRACEPARENT)?.to_str().ok()?),
            Self::B3 => {
                let single = text("b3").and_then(|header| {
                    // The format is `TRACE-SPAN-SAMPLED`. A last field of `d` means debug, which implies sampling.
                    let mut fields = header.split('-');
                    context(fields.next()?, fields.next()?, matches!(fields.next(), Some("1" | "d")))
                });
                single.or_else(|| {
                    let is_debug = text("x-b3-flags") == Some("1");
                    let is_sampled = is_debug || matches!(text("x-b3-sampled"), Some("1" | "true"));
                    context(text("x-b3-traceid")?, text("x-b3-spanid")?, is_sampled)
                })
            }
            Self::Jaeger => {
                let header = text("uber-trace-id")?.replace("%3A", ":").replace("%3a", ":");
                let [trace, span, _, flags] = header.split(':').collect::<Vec<_>>()[..] else { return None };
                context(trace, span, u8::from_str_radix(flags, 16).ok()? & 1 == 1)
            }
        }
    }
}

fn context(trace_id: &str, span_id: &str, is_sampled: bool) -> Option<Traceparent> {
    let trace_id = u128::from_str_radix(trace_id, 16).ok().filter(|id| *id != 0)?;
    let span_id = u64::from_str_radix(span_id, 16).ok().filter(|id| *id != 0)?;
    Some(Traceparent { trace_id, span_id, is_sampled })
}

/// Joins the `tracestate` headers. Returns `None` if there are none, or if they are malformed.
pub(super) fn trace_state(headers: &HeaderMap) -> Option<Arc<str>> {
    let mut entries = Vec::new();
    for header in headers.get_all("tracestate") {
        entries.extend(header.to_str().ok()?.split(',').map(str::trim).filter(|entry| !entry.is_empty()));
    }
    let is_valid =
        |entry: &&str| entry.split_once('=').is_some_and(|(key, value)| !key.is_empty() && !value.is_empty());
    if entries.len() > STATE_ENTRIES_MAX || !entries.iter().all(is_valid) {
        return None;
    }
    while entries.iter().map(|entry| entry.len() + 1).sum::<usize>() > STATE_BYTES_MAX {
        entries.pop();
    }
    (!entries.is_empty()).then(|| entries.join(",").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap())).collect()
    }

    #[test]
    fn each_format_gives_the_caller_and_its_sampling_decision() {
        use Propagator::{B3, Jaeger, TraceContext};
        let trace = ("x-b3-traceid", "00000000000000ab");
        let span = ("x-b3-spanid", "00000000000000cd");
        for (propagator, headers, is_sampled) in [
            (B3, headers(&[("b3", "00000000000000ab-00000000000000cd-1-0000000000000001")]), Some(true)),
            (B3, headers(&[("b3", "00000000000000ab-00000000000000cd-0")]), Some(false)),
            (B3, headers(&[("b3", "0")]), None),
            (B3, headers(&[trace, span, ("x-b3-sampled", "1")]), Some(true)),
            (B3, headers(&[trace, span]), Some(false)),
            (Jaeger, headers(&[("uber-trace-id", "ab%3Acd%3A0%3A3")]), Some(true)),
            (Jaeger, headers(&[("uber-trace-id", "0:cd:0:1")]), None),
            (TraceContext, headers(&[trace, span]), None),
        ] {
            let expected =
                is_sampled.map(|is_sampled| Traceparent { trace_id: 0xab, span_id: 0xcd, is_sampled });
            assert_eq!(propagator.extract(&headers), expected, "{headers:?}");
        }
    }

    #[test]
    fn the_trace_state_is_joined_bounded_and_dropped_if_malformed() {
        let long = format!("a=1,b={}", "x".repeat(STATE_BYTES_MAX));
        for (values, expected) in [
            (vec!["ot=th:c, acme=1", "b=2"], Some("ot=th:c,acme=1,b=2")),
            (vec![long.as_str()], Some("a=1")),
            (vec!["a=1,broken"], None),
            (vec![], None),
        ] {
            let pairs: Vec<_> = values.iter().map(|value| ("tracestate", *value)).collect();
            assert_eq!(trace_state(&headers(&pairs)).as_deref(), expected);
        }
    }
}
