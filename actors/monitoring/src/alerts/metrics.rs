//! Exports signals and alerts of the whole cluster to Prometheus, under the names that alerts use. Only the leader
//! exports them, so that nothing is counted twice.

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{GaugeVec, Opts, Registry};

use super::Signal;

/// Maximum number of series of one metric.
const SERIES_MAX: usize = 20_000;
/// If a node's last evaluation of alerts is older than this, the node is no longer the leader and exports nothing.
const EVALUATION_AGE_MAX: Duration = Duration::from_secs(15);
const SIGNAL: (&str, &str) = (
    "starling_signal",
    "Values of alert signals over the last minute: ratios from 0 to 1, rates per second, times in seconds; \
     from the leader",
);
const ALERT: (&str, &str) = ("starling_alert", "1 for each alert that is pending or firing; from the leader");

/// The value of each signal for each subject.
type Signals = Vec<(Signal, String, f64)>;

pub(super) struct RoundResult {
    /// Computing the signals takes a pass over all models, so it is deferred until Prometheus scrapes them.
    pub signals: LazyLock<Signals, Box<dyn FnOnce() -> Signals + Send>>,
    /// Name, subject, severity and state of each alert.
    pub alerts: Vec<[String; 4]>,
}

/// Builds the series each time Prometheus reads them.
#[derive(Clone)]
pub(super) struct AlertMetrics {
    published: Arc<Mutex<Option<(Instant, RoundResult)>>>,
    descriptions: Vec<Desc>,
}

impl AlertMetrics {
    pub(super) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let descriptions = [signals()?, alerts()?].iter().flat_map(Collector::desc).cloned().collect();
        let metrics = Self { published: Arc::default(), descriptions };
        registry.register(Box::new(metrics.clone()))?;
        Ok(metrics)
    }

    pub(super) fn show(&self, published: RoundResult) {
        *self.published.lock() = Some((Instant::now(), published));
    }
}

fn signals() -> Result<GaugeVec, prometheus::Error> {
    let (name, help) = SIGNAL;
    GaugeVec::new(Opts::new(name, help), &["signal", "about"])
}

fn alerts() -> Result<GaugeVec, prometheus::Error> {
    let (name, help) = ALERT;
    GaugeVec::new(Opts::new(name, help), &["alert", "about", "severity", "state"])
}

impl Collector for AlertMetrics {
    fn desc(&self) -> Vec<&Desc> {
        self.descriptions.iter().collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let published = self.published.lock();
        let Some((_, published)) = published.as_ref().filter(|(at, _)| at.elapsed() <= EVALUATION_AGE_MAX)
        else {
            return Vec::new();
        };
        let (Ok(signals), Ok(alerts)) = (signals(), alerts()) else { return Vec::new() };
        for (signal, about, value) in published.signals.iter().take(SERIES_MAX) {
            signals.with_label_values(&[signal.name(), about]).set(*value);
        }
        for alert in published.alerts.iter().take(SERIES_MAX) {
            alerts.with_label_values(alert).set(1.0);
        }
        [signals.collect(), alerts.collect()].concat()
    }
}
