//! Reads the `OTEL_*` environment variables, and collects a warning for each one that is invalid or unsupported.
//! Warnings never repeat a value, because it may be a secret.

use std::collections::BTreeMap;

use super::settings::TelemetrySignal;

const EXPORTER: &str = "OTEL_EXPORTER_OTLP_";
/// Suffixes of [`EXPORTER`]. A signal's name may come in between, as in `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT`.
const EXPORTER_OPTIONS: [&str; 9] = [
    "ENDPOINT",
    "PROTOCOL",
    "HEADERS",
    "TIMEOUT",
    "COMPRESSION",
    "INSECURE",
    "CERTIFICATE",
    "CLIENT_CERTIFICATE",
    "CLIENT_KEY",
];
/// All other supported variables.
const SUPPORTED: [&str; 17] = [
    "OTEL_SDK_DISABLED",
    "OTEL_SERVICE_NAME",
    "OTEL_RESOURCE_ATTRIBUTES",
    "OTEL_PROPAGATORS",
    "OTEL_TRACES_SAMPLER",
    "OTEL_TRACES_SAMPLER_ARG",
    "OTEL_TRACES_EXPORTER",
    "OTEL_METRICS_EXPORTER",
    "OTEL_LOGS_EXPORTER",
    "OTEL_BSP_SCHEDULE_DELAY",
    "OTEL_BSP_MAX_QUEUE_SIZE",
    "OTEL_BSP_MAX_EXPORT_BATCH_SIZE",
    "OTEL_BLRP_SCHEDULE_DELAY",
    "OTEL_BLRP_MAX_QUEUE_SIZE",
    "OTEL_BLRP_MAX_EXPORT_BATCH_SIZE",
    "OTEL_METRIC_EXPORT_INTERVAL",
    "OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE",
];

pub(super) struct OtelVariables {
    values: BTreeMap<String, String>,
    pub(super) warnings: Vec<String>,
}

impl OtelVariables {
    /// An empty variable counts as missing.
    pub(super) fn new(environment: impl IntoIterator<Item = (String, String)>) -> Self {
        let ours = environment
            .into_iter()
            .filter(|(name, value)| name.starts_with("OTEL_") && !value.trim().is_empty());
        let values: BTreeMap<String, String> =
            ours.map(|(name, value)| (name, value.trim().to_owned())).collect();
        let unsupported = values.keys().filter(|name| !is_supported(name));
        let warnings = unsupported.map(|name| format!("{name} is not supported and has no effect")).collect();
        Self { values, warnings }
    }

    pub(super) fn text(&self, name: &str) -> Option<&str> {
        debug_assert!(is_supported(name), "{name} is missing from the list of supported variables");
        self.values.get(name).map(String::as_str)
    }

    pub(super) fn warn(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    /// `expected` describes valid values.
    pub(super) fn parsed<T>(
        &mut self,
        name: &str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<T> {
        let parsed = parse(self.text(name)?);
        if parsed.is_none() {
            self.warn(format!("{name} is ignored, because it is not {expected}"));
        }
        parsed
    }

    /// Reads an option of the exporter. The variable for this signal wins over the one for all signals.
    pub(super) fn option<T>(
        &mut self,
        signal: TelemetrySignal,
        option: &str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<T> {
        let own = self.parsed(&signal.variable(option), expected, &parse);
        own.or_else(|| self.parsed(&format!("{EXPORTER}{option}"), expected, &parse))
    }

    /// Reads a list that is separated by commas, in lower case.
    pub(super) fn list(&self, name: &str) -> Vec<String> {
        let words =
            self.text(name).unwrap_or_default().split(',').map(|word| word.trim().to_ascii_lowercase());
        words.filter(|word| !word.is_empty()).collect()
    }
}

fn is_supported(name: &str) -> bool {
    let is_option = |rest: &str| {
        let without_signal =
            ["TRACES_", "METRICS_", "LOGS_"].iter().find_map(|signal| rest.strip_prefix(signal));
        EXPORTER_OPTIONS.contains(&without_signal.unwrap_or(rest))
    };
    SUPPORTED.contains(&name) || name.strip_prefix(EXPORTER).is_some_and(is_option)
}
