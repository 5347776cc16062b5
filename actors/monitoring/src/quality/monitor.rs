//! The leader measures the quality of every model that has `quality`, and puts the results into its report. Alerts
//! and `starling status` read them from there.
//!
//! A window is the length of the recent time range that is measured.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use starling_domain::{LogIndex, Model, Resource, State};
use starling_proto::admin::{QualityGroup, QualityResponse};
use starling_proto::peer::node_report::MeasuredQuality;
use starling_raft::consensus::Consensus;
use starling_resources::all_of;
use starling_resources::document::spec_of;
use starling_resources::signals::{
    ClusterView, Monitored, ObjectRef, Per, Probe, QUALITY_WINDOW, Reading, Signal,
};
use starling_statistics::quality::class_names::NO_POSITIVE;
use tokio::time::Instant;

use super::Quality;
use crate::alerts::{Alert, AlertCondition};
use crate::inference_log::drift::drift_reference::DriftReference;
use crate::inference_log::{Capture, INTERVALS_AFTER_FAILURE};

/// Number of inference log flush intervals between two measurements, each of which reads the whole label table.
const INTERVALS_BETWEEN: u32 = 60;
/// How often the monitor looks for measurements that are due.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// Error messages are cut to this length, because they are stored in the status of alerts, whose size is limited.
const FAILURE_CHARACTERS_MAX: usize = 500;

/// Measures a model over a window, with the confidence intervals for alerts. The error is a message for users.
pub type MeasureQuality =
    Box<dyn Fn(String, Duration) -> BoxFuture<'static, Result<QualityResponse, String>> + Send + Sync>;

/// The id of a model, and a window.
type Key = (u64, Duration);

/// A measurement that the cluster's `Quality` and `Alert` documents ask for.
#[derive(Debug, Clone, PartialEq, Eq)]
struct MeasurementSpec {
    model: String,
    /// The signals whose values are needed for each segment.
    segment_signals: BTreeSet<Signal>,
    /// The newest revision among the documents that ask for it. A result is dropped when this changes.
    revision: LogIndex,
    /// False for a model that only has `--monitor`. Its page shows the result, which alerts and findings ignore.
    has_settings: bool,
}

struct Measurement {
    wanted: MeasurementSpec,
    due: Instant,
    /// The pause before `due`, in flush intervals.
    intervals: u32,
    result: MeasuredQuality,
}

/// Runs on every node, and measures only while the node leads.
pub struct QualityMonitor {
    consensus: Consensus,
    /// The time between two flushes of the inference log to its tables.
    interval: Duration,
    measure: MeasureQuality,
    measurements: Mutex<BTreeMap<Key, Measurement>>,
}

impl QualityMonitor {
    pub fn new(consensus: Consensus, interval: Duration, measure: MeasureQuality) -> Self {
        Self { consensus, interval, measure, measurements: Mutex::default() }
    }

    /// The results for this node's report.
    pub fn results(&self) -> Vec<MeasuredQuality> {
        if !self.consensus.status().is_leader {
            return Vec::new();
        }
        self.measurements.lock().values().map(|measurement| measurement.result.clone()).collect()
    }

    /// Runs forever, and makes one measurement at a time.
    pub async fn run(self: Arc<Self>) {
        // The cluster state from which `plan` was made.
        let mut planned_for = None::<Arc<State>>;
        let mut plan = BTreeMap::new();
        loop {
            let state = self.consensus.applied().state;
            if !self.consensus.status().is_leader {
                planned_for = None;
                plan = BTreeMap::new();
            } else if !planned_for.as_ref().is_some_and(|known| has_same_documents(known, &state)) {
                plan = plan_measurements(&state);
                planned_for = Some(state);
            }

            let Some((key, wanted)) = self.next_due(&plan) else {
                tokio::time::sleep(POLL_EVERY).await;
                continue;
            };

            let (_, window) = key;
            let outcome = (self.measure)(wanted.model.clone(), window).await;
            if let Err(error) = &outcome
                && wanted.has_settings
            {
                tracing::warn!(model = wanted.model, error, "the quality of a model cannot be measured");
            }

            let is_complete = outcome.as_ref().is_ok_and(|response| !response.incomplete);
            let measured_unix_s = Some(jiff::Timestamp::now().as_second());
            let result =
                MeasuredQuality { measured_unix_s, ..for_alerts(key, outcome, &wanted.segment_signals) };
            let last_pause = self.measurements.lock().get(&key).map_or(0, |last| last.intervals);
            let intervals = match (is_complete, has_known_metric(&result)) {
                (false, _) if wanted.has_settings => INTERVALS_AFTER_FAILURE,
                (_, true) => INTERVALS_BETWEEN,
                // The first labels should show soon.
                (_, false) => (last_pause * 2).clamp(1, INTERVALS_BETWEEN),
            };

            let due = Instant::now() + self.interval * intervals;
            self.measurements.lock().insert(key, Measurement { wanted, due, intervals, result });
        }
    }

    /// Drops outdated results. Returns a measurement that was never made, or else the most overdue one.
    fn next_due(&self, plan: &BTreeMap<Key, MeasurementSpec>) -> Option<(Key, MeasurementSpec)> {
        let mut measurements = self.measurements.lock();
        measurements.retain(|key, measurement| plan.get(key) == Some(&measurement.wanted));
        let due = |key: &Key| measurements.get(key).map(|measurement| measurement.due);
        // A measurement that was never made has `None`, which sorts before any time.
        let (key, wanted) = plan.iter().min_by_key(|(key, _)| due(key))?;
        due(key).is_none_or(|due| due <= Instant::now()).then(|| (*key, wanted.clone()))
    }
}

/// Label coverage does not count, because it is known without labels.
fn has_known_metric(result: &MeasuredQuality) -> bool {
    let mut metrics = result.groups.iter().flat_map(|group| &group.metrics);
    metrics.any(|metric| metric.value.is_some() && metric.name != Signal::LabelCoverage.name())
}

fn has_same_documents(one: &State, other: &State) -> bool {
    one.resources.is_same(&other.resources) && other.models.changed_since(&one.models).next().is_none()
}

/// Each model is measured over the windows of its alerts. Without alerts it is measured over the default window,
/// so that `starling status` reports an unreadable label table.
fn plan_measurements(state: &State) -> BTreeMap<Key, MeasurementSpec> {
    let mut plan = BTreeMap::new();
    for capture in all_of::<Capture>(state) {
        let name = capture.key.name.as_str();
        let Some(model) = state.models.get(name) else { continue };
        if !model.versions.values().any(|version| DriftReference::stored(state, model, version).is_some()) {
            continue;
        }
        let spec = MeasurementSpec {
            model: name.to_owned(),
            segment_signals: BTreeSet::new(),
            revision: capture.revision,
            has_settings: false,
        };
        plan.insert((model.id, QUALITY_WINDOW), spec);
    }
    if all_of::<Quality>(state).next().is_none() {
        return plan;
    }

    let quality_alert = |alert: &Arc<Resource>| {
        let condition = spec_of::<Alert>(alert)?.when.read().ok()?;
        Some((condition.quality_window()?, condition, alert.revision))
    };
    let alerts: Vec<(Duration, AlertCondition, LogIndex)> =
        all_of::<Alert>(state).filter_map(quality_alert).collect();
    let captures: BTreeMap<&str, LogIndex> =
        all_of::<Capture>(state).map(|capture| (capture.key.name.as_str(), capture.revision)).collect();
    for quality in all_of::<Quality>(state) {
        let name = quality.key.name.as_str();
        let Some(model) = state.models.get(name) else { continue };
        // A change to the model's logging settings, its `Capture`, also makes a result outdated.
        let revision = quality.revision.max(captures.get(name).copied().unwrap_or_default());
        let base_spec = MeasurementSpec {
            model: name.to_owned(),
            segment_signals: BTreeSet::new(),
            revision,
            has_settings: true,
        };
        plan.remove(&(model.id, QUALITY_WINDOW));
        let mut covering = alerts.iter().filter(|(_, condition, _)| condition.covers_model(name)).peekable();
        if covering.peek().is_none() {
            plan.insert((model.id, QUALITY_WINDOW), base_spec.clone());
        }
        for (window, condition, revision) in covering {
            let wanted = plan.entry((model.id, *window)).or_insert_with(|| base_spec.clone());
            wanted.revision = wanted.revision.max(*revision);
            if condition.per == Per::Segment {
                wanted.segment_signals.insert(condition.signal);
            }
        }
    }
    plan
}

/// Keeps only the parts of a response that alerts use. Segments keep only the metrics in `segment_signals`.
pub fn for_alerts(
    (model_id, window): Key,
    outcome: Result<QualityResponse, String>,
    segment_signals: &BTreeSet<Signal>,
) -> MeasuredQuality {
    let over_ms = starling_timing::as_millis(window);
    let response = match outcome {
        Ok(response) => response,
        Err(error) => {
            let failure = error.chars().take(FAILURE_CHARACTERS_MAX).collect();
            return MeasuredQuality { model_id, over_ms, failure, ..MeasuredQuality::default() };
        }
    };

    let versions = response.versions.into_iter().map(|version| QualityGroup {
        confusion: Vec::new(),
        calibration: Vec::new(),
        coverage_by_class: Vec::new(),
        classes: Vec::new(),
        ..version
    });

    let is_watched = |name: &str| {
        let is_custom = response.custom_metrics.iter().any(|custom| custom.name == name);
        segment_signals
            .iter()
            .any(|signal| if is_custom { *signal == Signal::CustomMetric } else { signal.name() == name })
    };

    let segments = if segment_signals.is_empty() { Vec::new() } else { response.segments };
    let segments = segments.into_iter().map(|mut segment| {
        segment.metrics.retain(|metric| is_watched(&metric.name));
        segment
    });
    MeasuredQuality {
        model_id,
        over_ms,
        groups: versions.chain(segments).collect(),
        failure: String::new(),
        incomplete: response.incomplete,
        recent: response.recent,
        measured_unix_s: None,
    }
}

impl Monitored for Quality {
    const SIGNALS: &'static [(Signal, Probe)] =
        &[(Signal::QualityFailing, failing), (Signal::NonFiniteRatio, non_finite)];
}

/// Returns each version's share of NaN and infinite predictions, in the shortest window that its model is measured over.
fn non_finite(cluster: &ClusterView<'_>) -> Vec<Reading> {
    let mut measured = Vec::from_iter(cluster.live_reports().flat_map(|report| &report.qualities));
    // The map keeps the last entry of each model, so successes and short windows are sorted last.
    measured.sort_by_key(|result| (result.failure.is_empty(), Reverse(result.over_ms)));
    let measured: BTreeMap<u64, &MeasuredQuality> =
        measured.into_iter().map(|result| (result.model_id, result)).collect();
    let mut readings = Vec::new();
    for model in all_of::<Quality>(cluster.state)
        .filter_map(|quality| cluster.state.models.get(quality.key.name.as_str()))
    {
        let measured = measured.get(&model.id);
        let is_incomplete = measured.is_none_or(|result| result.incomplete || !result.failure.is_empty());
        for version in model.versions.values() {
            let recent = measured.and_then(|result| {
                result.recent.iter().find(|recent| recent.version == version.label.as_str())
            });
            // A version without predictions gets the ratio 0, so that its alert resolves after a rollback. If the
            // measurement is incomplete, its predictions may only be missing, so the ratio is unknown.
            let (rows, non_finite) = recent.map_or((0, 0), |recent| (recent.rows, recent.non_finite));
            let value = (rows > 0 || !is_incomplete).then(|| non_finite as f64 / rows.max(1) as f64);
            let about = ObjectRef::version(model.name.as_str(), version.label.as_str());
            readings.push(Reading { requests: rows, is_incomplete, ..Reading::amount(about, value) });
        }
    }
    readings
}

/// Returns the models whose last measurement failed, or lacks the positive class that a threshold or an alert needs.
fn failing(cluster: &ClusterView<'_>) -> Vec<Reading> {
    let measured = cluster.live_reports().flat_map(|report| &report.qualities);
    let failures: BTreeMap<u64, &str> = measured
        .filter(|result| !result.failure.is_empty())
        .map(|result| (result.model_id, result.failure.as_str()))
        .collect();
    let reading = |quality: &Arc<Resource>| {
        let model = cluster.state.models.get(quality.key.name.as_str())?;
        let failure = invalid_elements(cluster, quality, model).or_else(|| {
            let failure = failures.get(&model.id).copied();
            failure.or_else(|| lacking_positive(cluster, quality, model)).map(str::to_owned)
        })?;
        let reason = format!("its quality cannot be measured: {failure}");
        Some(Reading::fact(ObjectRef::model(model.name.as_str()), reason))
    };
    all_of::<Quality>(cluster.state).filter_map(reading).collect()
}

/// The reason why `apply` would now refuse the settings, which may be older than the live version.
fn invalid_elements(cluster: &ClusterView<'_>, quality: &Arc<Resource>, model: &Model) -> Option<String> {
    let checked = spec_of::<Quality>(quality)?.check_live_elements(cluster.state, model);
    checked.err().map(|error| error.to_string())
}

fn lacking_positive<'a>(
    cluster: &'a ClusterView<'_>,
    quality: &Arc<Resource>,
    model: &Model,
) -> Option<&'a str> {
    let is_needed = |metric: &str| {
        let mut alerts =
            all_of::<Alert>(cluster.state).filter_map(|alert| spec_of::<Alert>(alert)?.when.read().ok());
        spec_of::<Quality>(quality).is_some_and(|quality| quality.threshold.is_some())
            || alerts.any(|alert| alert.metric_name() == metric && alert.covers_model(model.name.as_str()))
    };
    let results =
        cluster.live_reports().flat_map(|report| &report.qualities).filter(|it| it.model_id == model.id);
    let mut metrics = results.flat_map(|result| &result.groups).flat_map(|group| &group.metrics);
    let found = metrics.find(|metric| metric.unknown.starts_with(NO_POSITIVE) && is_needed(&metric.name));
    found.map(|_| "the positive class is not known; set `quality.positive`")
}
