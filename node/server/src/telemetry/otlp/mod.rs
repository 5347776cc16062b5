//! Exports traces, metrics and log lines by OTLP, the protocol of OpenTelemetry, if the environment names an
//! address. Spans and lines wait in bounded queues, so that no request waits for a Collector.

mod attributes;
mod clock;
mod delivery;
mod deltas;
mod logs;
mod metrics;
mod propagators;
mod response;
mod sampler;
mod settings;
mod spans;
mod splitting;
mod variables;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use opentelemetry_proto::tonic::logs::v1::LogRecord;
use opentelemetry_proto::tonic::resource::v1::Resource;
use prometheus::{IntCounter, IntCounterVec, Opts};
use prost::Message;
use serde::Serialize;
use starling_serving::spans::{Span, SpanQueue};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::node::Node;
use crate::servers;
use clock::Clock;
use delivery::OtlpSender;
use deltas::ExportedTotals;
pub(crate) use logs::LogExportLayer;
use metrics::ExportPeriod;
pub use sampler::Tracer;
use settings::{Batching, ExportTarget, OtlpSettings, TelemetrySignal};
use splitting::{split, split_metrics};

/// Time for the last messages when the node stops.
const FINAL_EXPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of spans, log lines and metrics since the start that were not exported.
pub(super) static DROPPED: LazyLock<IntCounterVec> = LazyLock::new(|| {
    let help =
        "Spans (traces), lines (logs) and metrics that were to be exported by OTLP and did not arrive.";
    let opts = Opts::new("starling_telemetry_dropped_total", help);
    #[expect(clippy::expect_used, reason = "the names are constants, and valid ones")]
    IntCounterVec::new(opts, &["signal"]).expect("valid names")
});

/// The export that the environment configures, before the node has started.
pub struct Exporter {
    settings: OtlpSettings,
    tracer: Option<Tracer>,
    spans: Option<mpsc::Receiver<Span>>,
    lines: Option<mpsc::Receiver<LogRecord>>,
    /// Start of the process in nanoseconds since the Unix epoch.
    started: u64,
    pub tasks: ExportTasks,
}

impl Exporter {
    /// Also returns the layer that exports log lines, and warnings about invalid variables.
    pub fn from_environment() -> (Self, Option<LogExportLayer>, Vec<String>) {
        let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
        let (settings, warnings) =
            OtlpSettings::read(std::env::vars_os().map(|(name, value)| (text(name), text(value))));
        let (tracer, spans) = match &settings.traces {
            Some(_) => {
                let (spans, waiting) = match settings.span_batching.queue_size {
                    Some(capacity) => SpanQueue::with_capacity(capacity, dropped(TelemetrySignal::Traces)),
                    None => SpanQueue::new(dropped(TelemetrySignal::Traces)),
                };
                let sampler = settings.sampler;
                let propagators = settings.propagators.clone();
                (Some(Tracer { sampler, propagators, spans }), Some(waiting))
            }
            None => (None, None),
        };
        let (log_layer, lines) = settings
            .logs
            .as_ref()
            .map(|_| LogExportLayer::new(settings.log_batching.queue_size, dropped(TelemetrySignal::Logs)))
            .unzip();
        let started = Clock::read().unix_nanos;
        let tasks = ExportTasks::default();
        (Self { settings, tracer, spans, lines, started, tasks }, log_layer, warnings)
    }

    /// `None` if no traces are exported.
    pub fn tracer(&self) -> Option<Tracer> {
        self.tracer.clone()
    }

    /// Exports until [`ExportTasks::finish`] is called. `instance` is the address of this node's metrics.
    pub fn start(self, node: &Arc<Node>, instance: &str) {
        let Self { settings, spans, lines, started, tasks, .. } = self;
        let resource = attributes::resource(instance, &settings.resource);
        if let Some((target, spans)) = settings.traces.zip(spans) {
            let resource = resource.clone();
            let messages = move |batch: Vec<Span>| {
                let clock = Clock::read();
                let otlp_spans = batch.into_iter().map(|span| spans::otlp_span(span, clock)).collect();
                split(otlp_spans)
                    .into_iter()
                    .map(|part| (part.len(), spans::message(part, &resource)))
                    .collect::<Vec<_>>()
            };
            let batching = settings.span_batching;
            tasks.spawn(target, move |delivery, end| export_queue(spans, batching, messages, delivery, end));
        }

        if let Some((target, lines)) = settings.logs.zip(lines) {
            let resource = resource.clone();
            let messages = move |batch: Vec<LogRecord>| {
                split(batch)
                    .into_iter()
                    .map(|part| (part.len(), logs::message(part, &resource)))
                    .collect::<Vec<_>>()
            };
            let batching = settings.log_batching;
            tasks.spawn(target, move |delivery, end| export_queue(lines, batching, messages, delivery, end));
        }

        if let Some(target) = settings.metrics {
            let exporter = MetricExporter {
                node: Arc::clone(node),
                resource,
                started,
                interval: settings.metric_interval,
                is_delta: settings.is_delta,
            };
            tasks.spawn(target, |delivery, end| exporter.export(delivery, end));
        }
    }
}

fn dropped(signal: TelemetrySignal) -> IntCounter {
    DROPPED.with_label_values(&[signal.name()])
}

/// The tasks that export. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct ExportTasks {
    tasks: TaskTracker,
    end: CancellationToken,
}

impl ExportTasks {
    fn spawn<W: Future<Output = ()> + Send + 'static>(
        &self,
        target: ExportTarget,
        export: impl FnOnce(OtlpSender, CancellationToken) -> W + Send + 'static,
    ) {
        tracing::info!(signal = target.signal.name(), to = target.server(), "telemetry is exported");
        let dropped = dropped(target.signal);
        self.tasks.spawn(export(OtlpSender::new(target, dropped, self.end.clone()), self.end.clone()));
    }

    /// Exports what is left, for two seconds at most.
    pub async fn finish(self) {
        self.end.cancel();
        self.tasks.close();
        let _ = tokio::time::timeout(FINAL_EXPORT_TIMEOUT, self.tasks.wait()).await;
    }
}

/// `messages` turns a batch into messages, each with the number of its items.
async fn export_queue<T, M: Message + Serialize>(
    mut queue: mpsc::Receiver<T>,
    batching: Batching,
    messages: impl Fn(Vec<T>) -> Vec<(usize, M)>,
    mut delivery: OtlpSender,
    end: CancellationToken,
) {
    while let Some(batch) = next_batch(&mut queue, batching, &end).await {
        for (items, message) in messages(batch) {
            delivery.deliver(&message, items).await;
        }
    }
}

/// Waits for the first item, and then up to `batching.delay` for the batch to fill. Returns `None` once `end` is
/// cancelled and the queue is empty.
async fn next_batch<T>(
    queue: &mut mpsc::Receiver<T>,
    batching: Batching,
    end: &CancellationToken,
) -> Option<Vec<T>> {
    let mut batch = Vec::new();
    let gather = async {
        queue.recv_many(&mut batch, batching.size).await;
        let _ = tokio::time::timeout(batching.delay, async {
            while batch.len() < batching.size {
                let remaining = batching.size - batch.len();
                if queue.recv_many(&mut batch, remaining).await == 0 {
                    break;
                }
            }
        })
        .await;
    };
    tokio::select! {
        () = gather => {}
        () = end.cancelled() => {}
    }

    // Takes what is already queued, in case `end` has interrupted the gathering.
    while batch.len() < batching.size
        && let Ok(item) = queue.try_recv()
    {
        batch.push(item);
    }

    (!batch.is_empty()).then_some(batch)
}

/// Exports the totals of this node's metrics.
struct MetricExporter {
    node: Arc<Node>,
    resource: Resource,
    started: u64,
    interval: Duration,
    /// Whether to send differences from the totals that were last delivered, instead of the totals themselves.
    is_delta: bool,
}

impl MetricExporter {
    async fn export(self, mut delivery: OtlpSender, end: CancellationToken) {
        let mut baseline = ExportedTotals::default();
        let mut exported_at = self.started;
        while !end.is_cancelled() {
            tokio::select! {
                () = tokio::time::sleep(self.interval) => {}
                () = end.cancelled() => {}
            }
            let previous_at = exported_at;
            let now = Clock::read().unix_nanos;
            servers::observe(&self.node);

            let families = self.node.metrics.registry.gather();
            let totals = metrics::totals(&families, ExportPeriod { started: self.started, ended: now });
            let mut delivered_totals = ExportedTotals::default();
            let mut all_delivered = true;
            for mut part in split_metrics(totals) {
                // Save the totals before they become differences: they are the baseline of the next export.
                let part_totals =
                    if self.is_delta { ExportedTotals::new(&part) } else { ExportedTotals::default() };
                if self.is_delta {
                    baseline.subtract_from(&mut part, previous_at);
                }
                let items = part.len();
                if delivery.deliver(&metrics::message(part, &self.resource), items).await {
                    delivered_totals.update(part_totals);
                    exported_at = now;
                } else {
                    all_delivered = false;
                }
            }

            // Series whose message was lost keep their old totals, so the next export has their counts.
            if all_delivered {
                baseline = delivered_totals;
            } else {
                baseline.update(delivered_totals);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BATCH_MAX: usize = Batching::DEFAULT.size;

    #[tokio::test]
    async fn a_full_batch_leaves_at_once_and_so_does_the_rest_at_the_end() {
        let (sender, mut queue) = mpsc::channel(2 * BATCH_MAX);
        let end = CancellationToken::new();
        for number in 0..BATCH_MAX + 3 {
            assert!(sender.try_send(number).is_ok());
        }
        assert_eq!(
            next_batch(&mut queue, Batching::DEFAULT, &end).await.map(|batch| batch.len()),
            Some(BATCH_MAX)
        );
        end.cancel();
        assert_eq!(next_batch(&mut queue, Batching::DEFAULT, &end).await.map(|batch| batch.len()), Some(3));
        assert_eq!(next_batch(&mut queue, Batching::DEFAULT, &end).await, None);
    }
}
