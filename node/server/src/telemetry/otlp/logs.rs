//! Exports the lines of the log. Lines about a traced request have the id of its trace.

use std::fmt::Debug;

use opentelemetry_proto::tonic::collector::logs::v1::ExportLogsServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue};
use opentelemetry_proto::tonic::logs::v1::{LogRecord, ResourceLogs, ScopeLogs, SeverityNumber};
use opentelemetry_proto::tonic::resource::v1::Resource;
use prometheus::IntCounter;
use tokio::sync::mpsc;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

use super::attributes::{attribute, scope, text};
use super::clock::Clock;

/// Lines that may wait for the exporter. Further ones are dropped and counted.
const WAITING_MAX: usize = 4_096;
/// Longer values are truncated here.
const VALUE_BYTES_MAX: usize = 16 << 10;
/// Field of a span that holds the id of a trace in hexadecimal digits.
const TRACE_ID: &str = "trace_id";
/// Lines of the exporter itself, and of the libraries that send for it, are not exported: each export would
/// cause another one.
const EXPORTER: &str = "starling_server::telemetry::otlp";
const LIBRARIES: [&str; 7] =
    ["h2", "hyper", "hyper_rustls", "hyper_util", "reqwest", "rustls", "tokio_rustls"];

/// Passes the lines of the log on to the exporter.
pub struct LogExportLayer {
    lines: mpsc::Sender<LogRecord>,
    dropped: IntCounter,
}

impl LogExportLayer {
    /// Returns the layer and the receiver of its queue. `dropped` counts the lines that find the queue full.
    pub(super) fn new(capacity: Option<usize>, dropped: IntCounter) -> (Self, mpsc::Receiver<LogRecord>) {
        let (lines, waiting) = mpsc::channel(capacity.unwrap_or(WAITING_MAX));
        (Self { lines, dropped }, waiting)
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for LogExportLayer {
    fn on_new_span(&self, span: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let mut fields = Fields::default();
        span.record(&mut fields);
        if let Some(span) = context.span(id) {
            span.extensions_mut().insert(fields);
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let metadata = event.metadata();
        let mut fields = Fields::default();
        event.record(&mut fields);
        let target = fields.target.take().unwrap_or_else(|| metadata.target().to_owned());
        if !is_exported(&target) {
            return;
        }
        fields.attributes.push(text("target", target));
        for span in context.event_scope(event).into_iter().flatten() {
            if let Some(span_fields) = span.extensions().get::<Fields>() {
                fields.add(span_fields);
            }
        }
        let now = Clock::read().unix_nanos;
        let record = LogRecord {
            time_unix_nano: now,
            observed_time_unix_nano: now,
            severity_number: severity(*metadata.level()).into(),
            severity_text: metadata.level().as_str().to_owned(),
            body: Some(AnyValue { value: Some(Value::StringValue(fields.message)) }),
            attributes: fields.attributes,
            trace_id: fields.trace_id,
            ..LogRecord::default()
        };
        if self.lines.try_send(record).is_err() {
            self.dropped.inc();
        }
    }
}

/// The fields of a line or a span.
#[derive(Debug, Default)]
struct Fields {
    message: String,
    /// The original target of a line that came through the `log` crate.
    target: Option<String>,
    attributes: Vec<KeyValue>,
    trace_id: Vec<u8>,
}

impl Fields {
    fn push_attribute(&mut self, field: &Field, value: Value) {
        self.attributes.push(attribute(field.name(), value));
    }

    /// Adds the fields that are not set yet. Nested spans may have the same fields.
    fn add(&mut self, span_fields: &Self) {
        for attribute in &span_fields.attributes {
            if self.attributes.iter().all(|known| known.key != attribute.key) {
                self.attributes.push(attribute.clone());
            }
        }
        if self.trace_id.is_empty() {
            self.trace_id.clone_from(&span_fields.trace_id);
        }
    }
}

impl Visit for Fields {
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.push_attribute(field, Value::DoubleValue(value));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push_attribute(field, Value::IntValue(value));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push_attribute(field, Value::IntValue(i64::try_from(value).unwrap_or(i64::MAX)));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push_attribute(field, Value::BoolValue(value));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        let value = value[..value.floor_char_boundary(VALUE_BYTES_MAX)].to_owned();
        match field.name() {
            "message" => self.message = value,
            "log.target" => self.target = Some(value),
            TRACE_ID => self.trace_id = hex::decode(value).unwrap_or_default(),
            _ => self.push_attribute(field, Value::StringValue(value)),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

fn is_exported(target: &str) -> bool {
    let is_target_crate = |name: &&str| target.split("::").next() == Some(*name);
    !target.starts_with(EXPORTER) && !LIBRARIES.iter().any(is_target_crate)
}

fn severity(level: Level) -> SeverityNumber {
    match level {
        Level::ERROR => SeverityNumber::Error,
        Level::WARN => SeverityNumber::Warn,
        Level::INFO => SeverityNumber::Info,
        Level::DEBUG => SeverityNumber::Debug,
        Level::TRACE => SeverityNumber::Trace,
    }
}

pub(super) fn message(log_records: Vec<LogRecord>, resource: &Resource) -> ExportLogsServiceRequest {
    let scope_logs = vec![ScopeLogs { scope: scope(), log_records, ..ScopeLogs::default() }];
    let resource = Some(resource.clone());
    ExportLogsServiceRequest {
        resource_logs: vec![ResourceLogs { resource, scope_logs, ..ResourceLogs::default() }],
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[test]
    fn a_line_has_its_fields_and_the_trace_of_its_request_and_the_exporters_own_stay_here() {
        let (lines, mut waiting) = LogExportLayer::new(None, IntCounter::new("dropped", "dropped").unwrap());
        tracing::subscriber::with_default(tracing_subscriber::registry().with(lines), || {
            let trace_id = tracing::field::display("0af7651916cd43dd8448eb211c80319c");
            let outer = tracing::error_span!("request", request_id = "r7", trace_id).entered();
            tracing::warn!(target: "hyper_util::client", "connecting");
            tracing::warn!(target: "starling_server::telemetry::otlp::delivery", "no Collector");
            let inner = tracing::error_span!("request", request_id = "r7").entered();
            tracing::warn!(target: "starling_server::servers", rows = 3_u64, "odd");
            drop((inner, outer));
        });
        let line = waiting.try_recv().unwrap();
        assert!(waiting.try_recv().is_err());
        assert_eq!(line.body, Some(AnyValue { value: Some(Value::StringValue("odd".to_owned())) }));
        assert_eq!(hex::encode(&line.trace_id), "0af7651916cd43dd8448eb211c80319c");
        assert_eq!((line.severity_text.as_str(), line.severity_number), ("WARN", 13));
        let expected = [
            attribute("rows", Value::IntValue(3)),
            text("target", "starling_server::servers"),
            text("request_id", "r7"),
        ];
        assert_eq!(line.attributes, expected);
    }
}
