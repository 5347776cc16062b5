//! The Prometheus series of feedback on this node.

use prometheus::{Histogram, IntCounter, IntCounterVec, IntGauge, Registry};
use starling_serving::register_metrics::RegisterMetrics;
use strum::VariantArray;

use super::item::{Disposition, Receipt};

const SECONDS_BUCKETS: [f64; 12] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0];

/// Cheap to clone.
#[derive(Clone)]
pub(super) struct FeedbackMetrics {
    results: IntCounterVec,
    refused: IntCounter,
    pub(super) delivered: IntCounter,
    pub(super) deltas: IntCounter,
    pub(super) deltas_refused: IntCounter,
    pub(super) store_bytes: IntGauge,
    pub(super) outbox_bytes: IntGauge,
    pub(super) keep_seconds: Histogram,
    pub(super) commit_seconds: Histogram,
}

impl FeedbackMetrics {
    pub(super) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let histogram = |name, help| registry.histogram(name, &SECONDS_BUCKETS, help);
        let metrics = Self {
            results: registry.counters(
                "starling_feedback_total",
                &["result"],
                "Feedback items by outcome; all but `stored` and `invalid` are counted on the node that \
                 processes them",
            )?,
            refused: registry.counter(
                "starling_feedback_refused_total",
                "Requests with feedback that could not be kept and must be sent again",
            )?,
            delivered: registry.counter(
                "starling_feedback_delivered_total",
                "Stored feedback items that were delivered to the node that made the prediction",
            )?,
            deltas: registry.counter(
                "starling_feedback_deltas_total",
                "Batches of this node's rewards that were committed to the Raft log",
            )?,
            deltas_refused: registry.counter(
                "starling_feedback_deltas_refused_total",
                "Batches of this node's rewards that the Raft log has rejected permanently",
            )?,
            store_bytes: registry.gauge(
                "starling_feedback_store_bytes",
                "Size of the feedback on disk about this node's predictions",
            )?,
            outbox_bytes: registry.gauge(
                "starling_feedback_outbox_bytes",
                "Feedback that waits on this node's disk for nodes that cannot be reached",
            )?,
            keep_seconds: histogram(
                "starling_feedback_keep_seconds",
                "Time until feedback about this node's predictions was written to disk",
            )?,
            commit_seconds: histogram(
                "starling_feedback_commit_seconds",
                "Time to commit one batch of this node's rewards to the Raft log",
            )?,
        };

        for &verdict in Disposition::VARIANTS {
            metrics.results.with_label_values(&[verdict.name()]);
        }

        Ok(metrics)
    }

    pub(super) fn count(&self, verdict: Disposition, items: u64) {
        self.results.with_label_values(&[verdict.name()]).inc_by(items);
    }

    pub(super) fn count_receipts<'a>(&self, receipts: impl IntoIterator<Item = &'a Receipt>) {
        let mut counts = [0_u64; Disposition::VARIANTS.len()];
        for receipt in receipts {
            let index = Disposition::VARIANTS.iter().position(|verdict| *verdict == receipt.verdict);
            if let Some(count) = index.and_then(|index| counts.get_mut(index)) {
                *count += 1;
            }
        }
        for (verdict, count) in
            Disposition::VARIANTS.iter().copied().zip(counts).filter(|(_, count)| *count > 0)
        {
            self.count(verdict, count);
        }
    }

    pub(super) fn refused(&self) {
        self.refused.inc();
    }
}
