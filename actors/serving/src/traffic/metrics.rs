//! The Prometheus series of inference on this node, by model and version.

use std::sync::OnceLock;

use prometheus::core::Collector;
use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry};
use starling_engine::InferError;
use starling_engine::error::Overload;
use starling_engine::version_key::VersionKey;
use strum::VariantArray;

use crate::register_metrics::RegisterMetrics;

/// Reason for accepted requests that had not begun to run by their deadline.
const TOO_LATE: &str = "too_late";
const LABELS: [&str; 2] = ["model", "version"];
const REFUSAL_LABELS: [&str; 3] = ["model", "version", "reason"];
const REJECTED_METRIC: &str = "starling_inference_turned_away_total";
const REJECTED_HELP: &str =
    "Requests that were not run, by reason: queue_full, queue_time, deadline, displaced, memory, too_late";
const SECONDS_BUCKETS: [f64; 16] = [
    0.000_01, 0.000_025, 0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1,
    0.5, 2.5, 10.0,
];
const ROWS_BUCKETS: [f64; 10] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 1024.0];

#[derive(Clone)]
pub(crate) struct InferenceMetrics {
    queue_seconds: HistogramVec,
    compute_seconds: HistogramVec,
    batch_rows: HistogramVec,
    in_flight: IntGaugeVec,
    instance_restarts: IntCounterVec,
    texts_cut: IntCounterVec,
    unknown_categories: IntCounterVec,
    refusals: IntCounterVec,
    healthy: IntGaugeVec,
}

pub(crate) struct VersionMetrics {
    pub in_flight: IntGauge,
    pub instance_restarts: IntCounter,
    pub healthy: IntGauge,
    /// Created for the first request. `None` if the version was unloaded before.
    lazy_series: OnceLock<Option<RequestSeries>>,
    families: InferenceMetrics,
    key: VersionKey,
}

/// The series of a version that has had a request. They are created lazily, as they add over sixty lines to a scrape.
pub(crate) struct RequestSeries {
    pub queue_seconds: Histogram,
    pub compute_seconds: Histogram,
    pub batch_rows: Histogram,
    /// In the order of `Overload::VARIANTS`.
    refusals: Vec<IntCounter>,
    too_late: IntCounter,
}

impl VersionMetrics {
    pub(crate) fn for_requests(&self) -> Option<&RequestSeries> {
        self.lazy_series.get_or_init(|| Some(self.families.request_series(&self.key))).as_ref()
    }

    pub(crate) fn count_unknown_categories(&self, input: &str, count: usize) {
        let labels = [self.key.model.as_str(), &self.key.ordinal.to_string(), input];
        self.families.unknown_categories.with_label_values(&labels).inc_by(count as u64);
    }

    /// Called before the series are removed, so that a late request does not create them again.
    pub(crate) fn close(&self) {
        let _ = self.lazy_series.set(None);
    }

    /// Counts a request that was not run for lack of time or capacity.
    pub(crate) fn refused(&self, error: &InferError) {
        let Some(series) = self.for_requests() else { return };
        match error {
            InferError::Overloaded { reason, .. } => {
                let index = Overload::VARIANTS.iter().position(|other| other == reason);
                if let Some(counter) = index.and_then(|index| series.refusals.get(index)) {
                    counter.inc();
                }
            }
            InferError::DeadlineExceeded(_) => series.too_late.inc(),
            _ => {}
        }
    }
}

impl InferenceMetrics {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let histogram = |name, help, buckets: &[f64]| registry.histograms(name, &LABELS, buckets, help);
        Ok(Self {
            queue_seconds: histogram(
                "starling_inference_queue_seconds",
                "Time that a successful request waited in the queue of its version",
                &SECONDS_BUCKETS,
            )?,
            compute_seconds: histogram(
                "starling_inference_compute_seconds",
                "Time that a run of the session took",
                &SECONDS_BUCKETS,
            )?,
            batch_rows: histogram("starling_inference_batch_rows", "Rows of a run", &ROWS_BUCKETS)?,
            in_flight: registry.gauges(
                "starling_inference_in_flight",
                &LABELS,
                "Requests queued or running",
            )?,
            instance_restarts: registry.counters(
                "starling_inference_instance_restarts_total",
                &LABELS,
                "Instances started in place of one that ended",
            )?,
            texts_cut: registry.counters(
                "starling_inference_texts_cut_total",
                &LABELS,
                "Texts that were truncated to the model's token limit",
            )?,
            unknown_categories: registry.counters(
                "starling_inference_unknown_categories_total",
                &["model", "version", "input"],
                "Values of a text input that are not among the categories of the model",
            )?,
            healthy: registry.gauges(
                "starling_inference_version_healthy",
                &LABELS,
                "1 while an inference of the version through its queue has just worked on this node",
            )?,
            refusals: registry.counters(REJECTED_METRIC, &REFUSAL_LABELS, REJECTED_HELP)?,
        })
    }

    /// Counter for requests that the node had no memory for, whatever their model.
    pub(crate) fn refused_for_memory(&self) -> IntCounter {
        self.refusals.with_label_values(&["", "", Overload::Memory.as_str()])
    }

    /// The counter that a version's sessions increment when they truncate a text.
    pub(crate) fn texts_cut(&self, key: &VersionKey) -> IntCounter {
        self.texts_cut.with_label_values(&[key.model.as_str(), key.ordinal.to_string().as_str()])
    }

    pub(crate) fn for_version(&self, key: &VersionKey) -> VersionMetrics {
        let version = key.ordinal.to_string();
        let labels = [key.model.as_str(), version.as_str()];
        VersionMetrics {
            in_flight: self.in_flight.with_label_values(&labels),
            instance_restarts: self.instance_restarts.with_label_values(&labels),
            healthy: self.healthy.with_label_values(&labels),
            lazy_series: OnceLock::new(),
            families: self.clone(),
            key: key.clone(),
        }
    }

    fn request_series(&self, key: &VersionKey) -> RequestSeries {
        let version = key.ordinal.to_string();
        let labels = [key.model.as_str(), version.as_str()];
        let refusals =
            |reason: &str| self.refusals.with_label_values(&[key.model.as_str(), version.as_str(), reason]);
        RequestSeries {
            queue_seconds: self.queue_seconds.with_label_values(&labels),
            compute_seconds: self.compute_seconds.with_label_values(&labels),
            batch_rows: self.batch_rows.with_label_values(&labels),
            refusals: Overload::VARIANTS.iter().map(|reason| refusals(reason.as_str())).collect(),
            too_late: refusals(TOO_LATE),
        }
    }

    /// Removes the series of a version that no longer exists.
    pub(crate) fn forget_version(&self, key: &VersionKey) {
        let version = key.ordinal.to_string();
        let labels = [key.model.as_str(), version.as_str()];
        // Removing a missing series fails, which is harmless.
        let _ = self.queue_seconds.remove_label_values(&labels);
        let _ = self.compute_seconds.remove_label_values(&labels);
        let _ = self.batch_rows.remove_label_values(&labels);
        let _ = self.in_flight.remove_label_values(&labels);
        let _ = self.instance_restarts.remove_label_values(&labels);
        let _ = self.texts_cut.remove_label_values(&labels);
        let _ = self.healthy.remove_label_values(&labels);
        let unknown = self.unknown_categories.collect();
        let pairs =
            unknown.iter().flat_map(|family| family.get_metric()).flat_map(|series| series.get_label());
        for input in pairs.filter(|label| label.name() == "input") {
            let _ = self.unknown_categories.remove_label_values(&[labels[0], labels[1], input.value()]);
        }
        for reason in Overload::VARIANTS.iter().map(|reason| reason.as_str()).chain([TOO_LATE]) {
            let _ = self.refusals.remove_label_values(&[key.model.as_str(), version.as_str(), reason]);
        }
    }
}
