//! Turns the standard `OTEL_*` variables into the settings of the export. No value stops a node from starting.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;
use starling_resources::http::{ClientCertificate, Url};

use super::propagators::Propagator;
use super::sampler::Sampler;
use super::variables::OtelVariables;

const TIMEOUT: Duration = Duration::from_secs(10);
const METRIC_INTERVAL: Duration = Duration::from_secs(60);
// These three texts describe the expected value in the warning about an invalid variable.
const EXPECTED_ADDRESS: &str = "an address that begins with http:// or https://";
const EXPECTED_MILLISECONDS: &str = "a number of milliseconds above 0";
const EXPECTED_BOOLEAN: &str = "true or false";
const QUEUE_SIZE_MAX: usize = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(super) enum TelemetrySignal {
    Traces,
    Metrics,
    Logs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OtlpProtocol {
    Protobuf,
    Json,
    Grpc,
}

/// Where and how a signal is exported.
#[derive(Debug, Clone)]
pub(super) struct ExportTarget {
    pub(super) signal: TelemetrySignal,
    pub(super) protocol: OtlpProtocol,
    /// The whole address, with the path of the signal or its gRPC method.
    pub(super) url: Url,
    /// The variable that named the address.
    pub(super) named_by: String,
    pub(super) headers: HeaderMap,
    /// Longest wait for one response.
    pub(super) timeout: Duration,
    pub(super) is_compressed: bool,
    /// File in PEM with an authority that is trusted besides those of the machine.
    pub(super) ca_file: Option<PathBuf>,
    pub(super) client_certificate: Option<ClientCertificate>,
}

/// How spans or log records are collected into messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Batching {
    /// Maximum number of items in one batch.
    pub(super) size: usize,
    /// Time to wait for further items after the first.
    pub(super) delay: Duration,
    /// Maximum number of items that wait for their export. `None` means the default of the queue.
    pub(super) queue_size: Option<usize>,
}

impl Batching {
    pub(super) const DEFAULT: Self = Self { size: 512, delay: Duration::from_secs(1), queue_size: None };
}

#[derive(Debug)]
pub(super) struct OtlpSettings {
    pub(super) traces: Option<ExportTarget>,
    pub(super) metrics: Option<ExportTarget>,
    pub(super) logs: Option<ExportTarget>,
    pub(super) sampler: Sampler,
    pub(super) propagators: Vec<Propagator>,
    pub(super) span_batching: Batching,
    pub(super) log_batching: Batching,
    /// Attributes of this service.
    pub(super) resource: BTreeMap<String, String>,
    pub(super) metric_interval: Duration,
    /// Whether counters are exported as differences since the last export.
    pub(super) is_delta: bool,
}

impl TelemetrySignal {
    /// Name in paths, logs and metrics.
    pub(super) fn name(self) -> &'static str {
        self.into()
    }

    pub(super) fn path(self) -> String {
        format!("/v1/{}", self.name())
    }

    /// Returns the variable that sets an option of the exporter for this signal alone.
    pub(super) fn variable(self, option: &str) -> String {
        format!("OTEL_EXPORTER_OTLP_{}_{option}", self.name().to_ascii_uppercase())
    }

    fn grpc_method(self) -> &'static str {
        match self {
            Self::Traces => "/opentelemetry.proto.collector.trace.v1.TraceService/Export",
            Self::Metrics => "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export",
            Self::Logs => "/opentelemetry.proto.collector.logs.v1.LogsService/Export",
        }
    }
}

impl ExportTarget {
    /// The address without its path, and without a password that may precede the host.
    pub(super) fn server(&self) -> String {
        self.url.origin().ascii_serialization()
    }
}

impl OtlpProtocol {
    fn from_name(name: &str) -> Option<Self> {
        match name.to_ascii_lowercase().as_str() {
            "http/protobuf" => Some(Self::Protobuf),
            "http/json" => Some(Self::Json),
            "grpc" => Some(Self::Grpc),
            _ => None,
        }
    }
}

impl OtlpSettings {
    /// Also returns a warning for each variable that is invalid or unsupported.
    pub(super) fn read(environment: impl IntoIterator<Item = (String, String)>) -> (Self, Vec<String>) {
        let mut variables = OtelVariables::new(environment);
        let is_off = variables.parsed("OTEL_SDK_DISABLED", EXPECTED_BOOLEAN, boolean).unwrap_or(false);
        let mut target = |signal| if is_off { None } else { variables.target(signal) };
        let traces = target(TelemetrySignal::Traces);
        let metrics = target(TelemetrySignal::Metrics);
        let logs = target(TelemetrySignal::Logs);
        let sampler = variables.sampler();
        let expected = "a list of name=value";
        let mut resource: BTreeMap<String, String> = variables
            .parsed("OTEL_RESOURCE_ATTRIBUTES", expected, named_values)
            .unwrap_or_default()
            .into_iter()
            .collect();
        if let Some(name) = variables.text("OTEL_SERVICE_NAME") {
            resource.insert("service.name".to_owned(), name.to_owned());
        }
        let metric_interval =
            variables.parsed("OTEL_METRIC_EXPORT_INTERVAL", EXPECTED_MILLISECONDS, milliseconds);

        let temporality = "OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE";
        let is_delta = variables.parsed(temporality, "cumulative, delta or lowmemory", |word| {
            match word.to_ascii_lowercase().as_str() {
                "cumulative" => Some(false),
                "delta" | "lowmemory" => Some(true),
                _ => None,
            }
        });

        let settings = Self {
            traces: if sampler.samples_nothing() { None } else { traces },
            metrics,
            logs,
            sampler,
            propagators: variables.propagators(),
            // BSP is OpenTelemetry's batch span processor, and BLRP its batch log record processor.
            span_batching: variables.batching("OTEL_BSP"),
            log_batching: variables.batching("OTEL_BLRP"),
            resource,
            metric_interval: metric_interval.unwrap_or(METRIC_INTERVAL),
            is_delta: is_delta.unwrap_or(false),
        };
        (settings, variables.warnings)
    }
}

impl OtelVariables {
    /// Returns `None` unless an endpoint is set for this signal or for all.
    fn target(&mut self, signal: TelemetrySignal) -> Option<ExportTarget> {
        if !self.selects_otlp(signal) {
            return None;
        }
        let protocol =
            self.option(signal, "PROTOCOL", "http/protobuf, http/json or grpc", OtlpProtocol::from_name);
        let protocol = protocol.unwrap_or(OtlpProtocol::Protobuf);
        let (named_by, url) = self.endpoint(signal, protocol)?;
        let expected = "a list of name=value with names of headers";
        let compression = |word: &str| match word.to_ascii_lowercase().as_str() {
            "gzip" => Some(true),
            "none" => Some(false),
            _ => None,
        };
        Some(ExportTarget {
            signal,
            protocol,
            named_by,
            headers: self.option(signal, "HEADERS", expected, headers).unwrap_or_default(),
            timeout: self.option(signal, "TIMEOUT", EXPECTED_MILLISECONDS, milliseconds).unwrap_or(TIMEOUT),
            is_compressed: self.option(signal, "COMPRESSION", "gzip or none", compression).unwrap_or(false),
            ca_file: self.file(signal, "CERTIFICATE"),
            client_certificate: self.client_certificate(signal, &url),
            url,
        })
    }

    /// Whether the signal's list of exporters, such as `OTEL_TRACES_EXPORTER`, selects OTLP, which is the default.
    /// A list that has only unknown names is ignored, as the specification requires.
    fn selects_otlp(&mut self, signal: TelemetrySignal) -> bool {
        let variable = format!("OTEL_{}_EXPORTER", signal.name().to_ascii_uppercase());
        let mut has_otlp = false;
        let mut has_other = false;
        for name in self.list(&variable) {
            match (name.as_str(), signal) {
                ("otlp", _) => has_otlp = true,
                // A node always serves its metrics to Prometheus, and writes its log to stderr.
                ("none", _)
                | ("prometheus", TelemetrySignal::Metrics)
                | ("console" | "logging", TelemetrySignal::Logs) => has_other = true,
                ("console" | "logging" | "otlp/stdout" | "zipkin" | "jaeger" | "prometheus", _) => {
                    self.warn(format!(
                        "{variable} names the exporter {name}, which is not supported; use otlp"
                    ));
                    has_other = true;
                }
                _ => self.warn(format!(
                    "{variable} names an unknown exporter, which is ignored; use otlp or none"
                )),
            }
        }
        has_otlp || !has_other
    }

    /// Returns the whole address for a signal, and the variable that it comes from.
    fn endpoint(&mut self, signal: TelemetrySignal, protocol: OtlpProtocol) -> Option<(String, Url)> {
        let is_grpc = protocol == OtlpProtocol::Grpc;
        let is_insecure =
            is_grpc && self.option(signal, "INSECURE", EXPECTED_BOOLEAN, boolean).unwrap_or(false);
        let parse = |text: &str| if is_grpc { grpc_address(text, is_insecure) } else { address(text) };
        let expected =
            if is_grpc { "HOST:PORT, with or without http:// or https://" } else { EXPECTED_ADDRESS };
        let own = signal.variable("ENDPOINT");
        let general = "OTEL_EXPORTER_OTLP_ENDPOINT";
        let (named_by, mut url) = match self.parsed(&own, expected, parse) {
            Some(url) => (own, url),
            // The signal's own endpoint is invalid. A fallback would leak its headers to the general endpoint.
            None if self.text(&own).is_some() && self.text(&signal.variable("HEADERS")).is_some() => {
                return None;
            }
            None => {
                let mut url = self.parsed(general, expected, parse)?;
                url.set_path(&format!("{}{}", url.path().trim_end_matches('/'), signal.path()));
                (general.to_owned(), url)
            }
        };
        if is_grpc {
            url.set_path(signal.grpc_method());
            url.set_query(None);
        }
        Some((named_by, url))
    }

    fn file(&mut self, signal: TelemetrySignal, option: &str) -> Option<PathBuf> {
        self.option(signal, option, "the name of a file", |file| Some(PathBuf::from(file)))
    }

    /// Without a key file, the key is expected in the file of the certificate.
    fn client_certificate(&mut self, signal: TelemetrySignal, server: &Url) -> Option<ClientCertificate> {
        let certificate_file = self.file(signal, "CLIENT_CERTIFICATE");
        let key_file = self.file(signal, "CLIENT_KEY");
        if certificate_file.is_none() && key_file.is_some() {
            self.warn(
                "OTEL_EXPORTER_OTLP_CLIENT_KEY has no effect without OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE"
                    .to_owned(),
            );
        }
        let certificate_file = certificate_file?;
        let key_file = key_file.unwrap_or_else(|| certificate_file.clone());
        Some(ClientCertificate { server: server.clone(), certificate_file, key_file })
    }

    fn batching(&mut self, prefix: &str) -> Batching {
        let sizes = format!("a number from 1 to {QUEUE_SIZE_MAX}");
        let size = |text: &str| text.parse::<usize>().ok().filter(|size| (1..=QUEUE_SIZE_MAX).contains(size));
        let delay = |text: &str| text.parse().ok().map(Duration::from_millis);
        let delay = self.parsed(&format!("{prefix}_SCHEDULE_DELAY"), "a number of milliseconds", delay);
        let batch_size = self.parsed(&format!("{prefix}_MAX_EXPORT_BATCH_SIZE"), &sizes, size);
        Batching {
            size: batch_size.unwrap_or(Batching::DEFAULT.size),
            delay: delay.unwrap_or(Batching::DEFAULT.delay),
            queue_size: self.parsed(&format!("{prefix}_MAX_QUEUE_SIZE"), &sizes, size),
        }
    }

    /// A list without any supported name is ignored.
    fn propagators(&mut self) -> Vec<Propagator> {
        let mut propagators = Vec::new();
        let mut is_set = false;
        for name in self.list("OTEL_PROPAGATORS") {
            let propagator = match name.as_str() {
                "tracecontext" => Some(Propagator::TraceContext),
                "b3" | "b3multi" => Some(Propagator::B3),
                "jaeger" => Some(Propagator::Jaeger),
                // Baggage is not passed on to feature stores.
                "baggage" | "none" => None,
                other => {
                    let format_name =
                        if matches!(other, "xray" | "ottrace") { other } else { "an unknown format" };
                    self.warn(format!(
                        "OTEL_PROPAGATORS names {format_name}, which is not supported; use tracecontext, b3, b3multi or jaeger"
                    ));
                    continue;
                }
            };
            propagators.extend(propagator);
            is_set = true;
        }
        if is_set { propagators } else { vec![Propagator::TraceContext] }
    }

    fn sampler(&mut self) -> Sampler {
        let names = "always_on, always_off or traceidratio, with or without parentbased_ before it";
        let named = self.parsed("OTEL_TRACES_SAMPLER", names, |name| {
            let name = name.to_ascii_lowercase();
            let without_prefix = name.strip_prefix("parentbased_");
            let follows_caller = without_prefix.is_some();
            let share = match without_prefix.unwrap_or(&name) {
                "always_on" => Some(1.0),
                "always_off" => Some(0.0),
                // The share is read from `OTEL_TRACES_SAMPLER_ARG` below.
                "traceidratio" => None,
                _ => return None,
            };
            Some((follows_caller, share))
        });
        let Some((follows_caller, share)) = named else { return Sampler::default() };
        let in_range = |text: &str| text.parse::<f64>().ok().filter(|share| (0.0..=1.0).contains(share));
        let share = share
            .or_else(|| self.parsed("OTEL_TRACES_SAMPLER_ARG", "a number from 0 to 1", in_range))
            .unwrap_or(1.0);
        Sampler::new(follows_caller, share)
    }
}

fn address(text: &str) -> Option<Url> {
    Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"))
}

/// Also accepts gRPC's own forms, `HOST:PORT` and `dns:///HOST:PORT`. A scheme wins over `is_insecure`.
fn grpc_address(text: &str, is_insecure: bool) -> Option<Url> {
    let host_and_port = text.strip_prefix("dns:///").or_else(|| text.strip_prefix("dns:")).unwrap_or(text);
    if host_and_port.contains("://") || host_and_port.starts_with("unix:") {
        address(text)
    } else {
        address(&format!("{}://{host_and_port}", if is_insecure { "http" } else { "https" }))
    }
}

fn boolean(text: &str) -> Option<bool> {
    text.to_ascii_lowercase().parse().ok()
}

fn milliseconds(text: &str) -> Option<Duration> {
    text.parse::<u64>().ok().filter(|millis| *millis > 0).map(Duration::from_millis)
}

/// Reads `a=1,b=2`, in which names and values are percent-encoded.
fn named_values(text: &str) -> Option<Vec<(String, String)>> {
    let decoded = |text: &str| Some(percent_decode_str(text.trim()).decode_utf8().ok()?.into_owned());
    let pair = |pair: &str| {
        let (name, value) = pair.split_once('=')?;
        Some((decoded(name).filter(|name| !name.is_empty())?, decoded(value)?))
    };
    text.split(',').filter(|pair| !pair.trim().is_empty()).map(pair).collect()
}

fn headers(text: &str) -> Option<HeaderMap> {
    let header = |(name, value): (String, String)| {
        let mut value = HeaderValue::from_str(&value).ok()?;
        value.set_sensitive(true);
        Some((HeaderName::from_bytes(name.as_bytes()).ok()?, value))
    };
    named_values(text)?.into_iter().map(header).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> (OtlpSettings, Vec<String>) {
        OtlpSettings::read(variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())))
    }

    /// Returns the addresses for traces, metrics and logs.
    fn addresses(variables: &[(&str, &str)]) -> [String; 3] {
        let (settings, invalid) = read(variables);
        assert_eq!(invalid, [""; 0]);
        [settings.traces, settings.metrics, settings.logs]
            .map(|target| target.map(|target| target.url.to_string()).unwrap_or_default())
    }

    #[test]
    fn nothing_is_exported_until_an_address_is_named() {
        assert_eq!(addresses(&[]), [""; 3]);
        assert_eq!(addresses(&[("OTEL_SERVICE_NAME", "churn"), ("OTEL_TRACES_EXPORTER", "otlp")]), [""; 3]);
        let endpoint = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector:4318");
        assert_eq!(addresses(&[endpoint, ("OTEL_SDK_DISABLED", "TRUE")]), [""; 3]);
    }

    #[test]
    fn the_address_for_all_gets_a_path_and_that_of_a_signal_stays_as_it_is() {
        let endpoint = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector:4318/otlp/");
        let splunk = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "https://ingest.example/v2/trace/otlp");
        let traces = "http://collector:4318/otlp/v1/traces";
        let metrics = "http://collector:4318/otlp/v1/metrics";
        let logs = "http://collector:4318/otlp/v1/logs";
        assert_eq!(addresses(&[endpoint]), [traces, metrics, logs]);
        assert_eq!(addresses(&[endpoint, splunk]), [splunk.1, metrics, logs]);
        assert_eq!(addresses(&[splunk]), [splunk.1, "", ""]);
        assert_eq!(addresses(&[endpoint, ("OTEL_TRACES_EXPORTER", "none")]), ["", metrics, logs]);
        assert_eq!(addresses(&[endpoint, ("OTEL_METRICS_EXPORTER", "prometheus")]), [traces, "", logs]);
    }

    #[test]
    fn grpc_calls_the_method_of_the_signal() {
        let variables = [
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector:4317"),
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "GRPC"),
            ("OTEL_EXPORTER_OTLP_LOGS_PROTOCOL", "http/json"),
        ];
        assert_eq!(
            addresses(&variables),
            [
                "http://collector:4317/opentelemetry.proto.collector.trace.v1.TraceService/Export",
                "http://collector:4317/opentelemetry.proto.collector.metrics.v1.MetricsService/Export",
                "http://collector:4317/v1/logs",
            ]
        );
    }

    #[test]
    fn a_grpc_endpoint_without_a_scheme_uses_tls_unless_it_is_insecure() {
        for (endpoint, insecure, expected) in [
            ("collector:4317", "true", "http://collector:4317"),
            ("collector:4317", "", "https://collector:4317"),
            ("dns:///collector:4317", "TRUE", "http://collector:4317"),
            ("[::1]:4317", "false", "https://[::1]:4317"),
            ("https://collector:4317", "true", "https://collector:4317"),
        ] {
            let (settings, warnings) = read(&[
                ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc"),
                ("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint),
                ("OTEL_EXPORTER_OTLP_INSECURE", insecure),
            ]);
            assert_eq!((settings.logs.unwrap().server().as_str(), warnings.len()), (expected, 0));
        }
    }

    #[test]
    fn unsupported_variables_and_values_are_named_and_the_rest_applies() {
        let (settings, warnings) = read(&[
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector:4318"),
            ("OTEL_TRACES_EXPORTER", "console"),
            ("OTEL_METRICS_EXPORTER", "otlp,zipkin"),
            ("OTEL_LOGS_EXPORTER", "console"),
            ("OTEL_PROPAGATORS", "xray, B3multi,baggage"),
            ("OTEL_SPAN_ATTRIBUTE_COUNT_LIMIT", "5"),
            ("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "7"),
            ("OTEL_BLRP_MAX_QUEUE_SIZE", "0"),
            ("HOME", "/"),
        ]);
        assert_eq!(
            [&settings.traces, &settings.metrics, &settings.logs].map(Option::is_some),
            [false, true, false]
        );
        assert_eq!((settings.span_batching.size, settings.log_batching), (7, Batching::DEFAULT));
        assert_eq!(settings.propagators, [Propagator::B3]);
        assert_eq!(
            warnings,
            [
                "OTEL_SPAN_ATTRIBUTE_COUNT_LIMIT is not supported and has no effect",
                "OTEL_TRACES_EXPORTER names the exporter console, which is not supported; use otlp",
                "OTEL_METRICS_EXPORTER names the exporter zipkin, which is not supported; use otlp",
                "OTEL_PROPAGATORS names xray, which is not supported; use tracecontext, b3, b3multi or jaeger",
                "OTEL_BLRP_MAX_QUEUE_SIZE is ignored, because it is not a number from 1 to 1048576",
            ]
        );
    }

    #[test]
    fn the_headers_of_a_signal_with_an_invalid_endpoint_do_not_go_to_the_general_one() {
        let (settings, _) = read(&[
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector:4318"),
            ("OTEL_EXPORTER_OTLP_LOGS_ENDPOINT", "vendor.example/v1/logs"),
            ("OTEL_EXPORTER_OTLP_LOGS_HEADERS", "api-key=secret"),
        ]);
        assert!(settings.logs.is_none() && settings.traces.is_some());
    }

    #[test]
    fn headers_and_attributes_are_decoded_and_the_service_name_wins() {
        let (settings, invalid) = read(&[
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector:4318"),
            ("OTEL_EXPORTER_OTLP_HEADERS", "api-key=abc%3D, X-Team = risk"),
            ("OTEL_EXPORTER_OTLP_LOGS_HEADERS", "api-key=logs"),
            ("OTEL_EXPORTER_OTLP_TIMEOUT", "250"),
            ("OTEL_EXPORTER_OTLP_METRICS_COMPRESSION", "gzip"),
            ("OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE", "Delta"),
            ("OTEL_RESOURCE_ATTRIBUTES", "team=risk%20eu,service.name=old"),
            ("OTEL_SERVICE_NAME", "churn"),
        ]);
        assert_eq!(invalid, [""; 0]);
        let traces = settings.traces.unwrap();
        let metrics = settings.metrics.unwrap();
        let logs = settings.logs.unwrap();
        let api_keys = [&traces, &metrics, &logs].map(|target| &target.headers["api-key"]);
        assert_eq!(api_keys, ["abc=", "abc=", "logs"]);
        assert_eq!(traces.headers["x-team"], "risk");
        assert_eq!((traces.timeout, traces.is_compressed), (Duration::from_millis(250), false));
        assert!(metrics.is_compressed && settings.is_delta);
        let resource: Vec<_> =
            settings.resource.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        assert_eq!(resource, [("service.name", "churn"), ("team", "risk eu")]);
    }

    #[test]
    fn an_invalid_variable_is_ignored_and_reported_once_without_its_value() {
        let (settings, invalid) = read(&[
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector:4318"),
            ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "collector:4318"),
            ("OTEL_EXPORTER_OTLP_HEADERS", "my secret"),
            ("OTEL_EXPORTER_OTLP_TIMEOUT", "10s"),
            ("OTEL_TRACES_SAMPLER", "jaeger_remote"),
            ("OTEL_METRIC_EXPORT_INTERVAL", "0"),
        ]);
        assert_eq!(settings.traces.unwrap().url.as_str(), "http://collector:4318/v1/traces");
        assert_eq!(settings.metric_interval, Duration::from_secs(60));
        assert_eq!(
            invalid,
            [
                "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT is ignored, because it is not an address that begins with http:// or https://",
                "OTEL_EXPORTER_OTLP_HEADERS is ignored, because it is not a list of name=value with names of headers",
                "OTEL_EXPORTER_OTLP_TIMEOUT is ignored, because it is not a number of milliseconds above 0",
                "OTEL_TRACES_SAMPLER is ignored, because it is not always_on, always_off or traceidratio, with or without parentbased_ before it",
                "OTEL_METRIC_EXPORT_INTERVAL is ignored, because it is not a number of milliseconds above 0",
            ]
        );
    }

    #[test]
    fn signals_keep_their_names() {
        let signals = [TelemetrySignal::Traces, TelemetrySignal::Metrics, TelemetrySignal::Logs];
        assert_eq!(signals.map(TelemetrySignal::name), ["traces", "metrics", "logs"]);
    }
}
