//! The Prometheus series of predictions: names, help texts, and handles that requests find at no cost.
//!
//! Only existing models and versions become label values. An unknown name from a client is counted under
//! empty labels.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use imbl::HashMap;
use parking_lot::Mutex;
use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, Registry};
use starling_domain::routes::fence::WhenCutOff;
use starling_engine::InferError;
use tonic::Code;

use crate::fault::grpc_code;
use crate::register_metrics::RegisterMetrics;
use crate::routing::routing_table::{RoutedVersion, RoutingTable, VersionId};
use crate::traffic::RequestOutcome;
use crate::traffic::non_finite::NonFinite;
use crate::traffic::series_end::LastChange;

const CODES: [&str; 10] = [
    "OK",
    "INVALID_ARGUMENT",
    "NOT_FOUND",
    "RESOURCE_EXHAUSTED",
    "DEADLINE_EXCEEDED",
    "UNAVAILABLE",
    "CANCELLED",
    "INTERNAL",
    "UNIMPLEMENTED",
    "OUT_OF_RANGE",
];

/// Upper bounds in seconds: 100 µs to 10 s.
const DURATION_BUCKETS: [f64; 16] = [
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];

#[derive(Debug)]
struct VersionMetrics {
    model: String,
    label: String,
    answered: IntCounter,
    duration: Histogram,
    failed: AtomicU64,
    last_change: Mutex<LastChange>,
}

/// Series of predictions that this node answered as the entry node.
#[derive(Debug)]
pub struct RequestMetrics {
    requests: IntCounterVec,
    durations: HistogramVec,
    retried: IntCounterVec,
    non_finite: IntCounterVec,
    cut_off: IntCounterVec,
    by_version: ArcSwap<HashMap<VersionId, Arc<VersionMetrics>>>,
    /// Held while series are added or removed, so that no cached handle belongs to a removed series.
    changing: Mutex<()>,
    /// Number of requests inside this node.
    pub in_flight: IntGauge,
    /// Requests sent to peers, by outcome.
    pub forwarded: IntCounterVec,
    /// Requests sent to peers, by the connection used.
    pub forwards_by_transport: IntCounterVec,
    /// Log index that the routing table reflects.
    pub routed_index: IntGauge,
}

/// Name of the gRPC code for an error.
pub fn code_of(error: &InferError) -> &'static str {
    match grpc_code(error) {
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::NotFound => "NOT_FOUND",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::Unavailable => "UNAVAILABLE",
        Code::Cancelled => "CANCELLED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        _ => "INTERNAL",
    }
}

impl RequestMetrics {
    /// Registers the series. Fails if they are already registered.
    pub fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        Ok(Self {
            requests: registry.counters(
                "starling_inference_requests_total",
                &["model", "version", "code"],
                "Prediction requests that clients sent to this node, by gRPC status code",
            )?,
            durations: registry.histograms(
                "starling_inference_request_duration_seconds",
                &["model", "version"],
                &DURATION_BUCKETS,
                "Latency of successful prediction requests, including forwarding",
            )?,
            retried: registry.counters(
                "starling_retried_on_stable_total",
                &["model", "version"],
                "Requests that failed on this version in a rollout and were retried on the stable version",
            )?,
            non_finite: registry.counters(
                "starling_inference_non_finite_total",
                &["model", "version"],
                "Successful requests whose score is NaN or infinite",
            )?,
            cut_off: registry.counters(
                "starling_cut_off_requests_total",
                &["when_cut_off"],
                "Requests to fenced models while this node was cut off from the cluster, by fence policy",
            )?,
            in_flight: registry.gauge(
                "starling_inference_requests_in_flight",
                "Requests that are queued, running or forwarded, including those from peers",
            )?,
            forwarded: registry.counters(
                "starling_forwarded_requests_total",
                &["outcome"],
                "Requests forwarded to a peer, by outcome",
            )?,
            forwards_by_transport: registry.counters(
                "starling_forwarded_requests_by_way_total",
                &["way"],
                "Requests forwarded to a peer, by transport: short (direct) or ordinary (gRPC)",
            )?,
            routed_index: registry
                .gauge("starling_routing_applied_index", "Log index that this node routes by")?,
            by_version: ArcSwap::default(),
            changing: Mutex::default(),
        })
    }

    /// Counts a routed request. `code` is the status code of its response.
    pub fn ended(&self, version: &RoutedVersion, outcome: RequestOutcome, code: &'static str) {
        match outcome {
            RequestOutcome::Answered(latency) => self.answered(version, latency),
            RequestOutcome::Failed(_) => self.failed(version, code),
        }
    }

    fn answered(&self, version: &RoutedVersion, latency: Duration) {
        let known = self.by_version.load();
        if let Some(metrics) = known.get(&version.id) {
            metrics.answered.inc();
            metrics.duration.observe(latency.as_secs_f64());
            return;
        }
        let metrics = self.add(version);
        metrics.answered.inc();
        metrics.duration.observe(latency.as_secs_f64());
    }

    fn failed(&self, version: &RoutedVersion, code: &'static str) {
        let known = self.by_version.load().get(&version.id).cloned();
        known.unwrap_or_else(|| self.add(version)).failed.fetch_add(1, Ordering::Relaxed);
        let labels = [version.key.model.as_str(), version.version.label.as_str(), code];
        self.requests.with_label_values(&labels).inc();
    }

    pub(super) fn count_non_finite(&self, version: &RoutedVersion, found: Option<&NonFinite>) {
        if found.is_some_and(|found| found.scores > 0) {
            self.non_finite
                .with_label_values(&[version.key.model.as_str(), version.version.label.as_str()])
                .inc();
        }
    }

    /// Counts a request that is sent again to the stable version. The failure itself is counted as usual.
    pub fn retried_on_stable(&self, failed: &RoutedVersion) {
        let labels = [failed.key.model.as_str(), failed.version.label.as_str()];
        self.retried.with_label_values(&labels).inc();
    }

    /// Counts a request for a fenced model that arrived while this node was partitioned.
    pub fn cut_off(&self, fence: WhenCutOff) {
        self.cut_off.with_label_values(&[fence.as_str()]).inc();
    }

    /// Counts a request that was never routed.
    pub fn refused(&self, error: &InferError) {
        self.requests.with_label_values(&["", "", code_of(error)]).inc();
    }

    /// Removes the series of versions that no longer exist, or [are no longer used](LastChange::has_ended).
    pub fn retain(&self, table: &RoutingTable, now: Instant) {
        let has_ended = |id: &VersionId, metrics: &VersionMetrics| {
            let model = table.model(&metrics.model).filter(|model| model.model.id == id.model_id);
            let count = metrics.answered.get() + metrics.failed.load(Ordering::Relaxed);
            model.is_none_or(|model| {
                model.version(id.ordinal).is_none()
                    || metrics.last_change.lock().has_ended(count, model, id.ordinal, now)
            })
        };
        let known = self.by_version.load_full();
        let ended = known.iter().filter(|(id, metrics)| has_ended(id, metrics));
        let ended = BTreeSet::from_iter(ended.map(|(_, metrics)| [metrics.model.as_str(), &metrics.label]));
        if ended.is_empty() {
            return;
        }
        let _changing = self.changing.lock();
        // Remove handles by name and not by id, because a newer version with the same names shares the series.
        let mut kept = HashMap::clone(&self.by_version.load());
        kept.retain(|_, metrics| !ended.contains(&[metrics.model.as_str(), &metrics.label]));
        self.by_version.store(Arc::new(kept));
        for [model, label] in ended {
            for code in CODES {
                // Not every code has occurred. Removing a missing series is harmless.
                let _ = self.requests.remove_label_values(&[model, label, code]);
            }
            let _ = self.durations.remove_label_values(&[model, label]);
            let _ = self.retried.remove_label_values(&[model, label]);
            let _ = self.non_finite.remove_label_values(&[model, label]);
        }
    }

    fn add(&self, version: &RoutedVersion) -> Arc<VersionMetrics> {
        let _changing = self.changing.lock();
        let model = version.key.model.to_string();
        let label = version.version.label.to_string();
        let metrics = Arc::new(VersionMetrics {
            answered: self.requests.with_label_values(&[model.as_str(), label.as_str(), "OK"]),
            duration: self.durations.with_label_values(&[model.as_str(), label.as_str()]),
            failed: AtomicU64::default(),
            last_change: Mutex::new(LastChange::new(Instant::now())),
            model,
            label,
        });
        self.by_version.rcu(|by_version| by_version.update(version.id, Arc::clone(&metrics)));
        metrics
    }
}

#[cfg(test)]
mod tests {
    use prometheus::TextEncoder;
    use starling_raft::test_speedup::shortened;

    use super::*;
    use crate::routing::test_states::TestState;
    use crate::traffic::series_end::KEPT_FOR;

    fn render(registry: &Registry) -> String {
        TextEncoder::new().encode_to_string(&registry.gather()).unwrap()
    }

    #[test]
    fn answers_and_refusals_are_counted_by_code_and_unknown_names_are_no_labels() {
        let registry = Registry::new();
        let metrics = RequestMetrics::register(&registry).unwrap();
        let mut cluster = TestState::default();
        cluster.register("digits");
        let table = RoutingTable::default().updated(&cluster.state).unwrap();
        let version = table.model("digits").unwrap().representative().unwrap();
        metrics.answered(version, Duration::from_micros(400));
        metrics.answered(version, Duration::from_micros(400));
        metrics.failed(version, code_of(&InferError::Cancelled));
        metrics.refused(&InferError::NotFound("no".into()));
        let text = render(&registry);
        for line in [
            r#"starling_inference_requests_total{code="OK",model="digits",version="v1"} 2"#,
            r#"starling_inference_requests_total{code="CANCELLED",model="digits",version="v1"} 1"#,
            r#"starling_inference_requests_total{code="NOT_FOUND",model="",version=""} 1"#,
            r#"starling_inference_request_duration_seconds_bucket{model="digits",version="v1",le="0.0005"} 2"#,
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }

    #[test]
    fn the_series_of_a_deleted_model_go_with_it() {
        let registry = Registry::new();
        let metrics = RequestMetrics::register(&registry).unwrap();
        let mut cluster = TestState::default();
        cluster.register("digits");
        let table = RoutingTable::default().updated(&cluster.state).unwrap();
        let version = table.model("digits").unwrap().representative().unwrap();
        metrics.answered(version, Duration::from_micros(400));
        cluster.delete("digits");
        metrics.retain(&table.updated(&cluster.state).unwrap(), Instant::now());
        assert!(!render(&registry).contains("digits"));
    }

    #[test]
    fn series_end_ten_minutes_after_the_last_request_unless_the_route_names_the_version() {
        let registry = Registry::new();
        let metrics = RequestMetrics::register(&registry).unwrap();
        let mut cluster = TestState::with_ready_versions("digits", 3);
        cluster.route("digits", &[("v3", 1_000_000)]);
        let table = RoutingTable::default().updated(&cluster.state).unwrap();
        let version = |label: &str| table.model("digits").unwrap().version_named(label).unwrap();
        for label in ["v1", "v2", "v3"] {
            metrics.answered(version(label), Duration::from_micros(400));
        }
        let started = Instant::now();
        let left_after = |tenths: u32| {
            metrics.retain(&table, started + shortened(KEPT_FOR) * tenths / 10);
            let text = render(&registry);
            ["v1", "v2", "v3"].map(|label| text.contains(&format!("version=\"{label}\"")))
        };
        assert_eq!(left_after(0), [true; 3]);
        metrics.failed(version("v2"), "INTERNAL");
        assert_eq!(left_after(9), [true; 3]);
        assert_eq!(left_after(10), [false, true, true]);
        assert_eq!(left_after(19), [false, false, true]);
        metrics.answered(version("v1"), Duration::from_micros(400));
        assert!(render(&registry).contains(r#"_total{code="OK",model="digits",version="v1"} 1"#));
    }
}
