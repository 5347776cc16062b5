//! Converts the leader's measurements of model quality into readings, the values that alerts evaluate. A measurement
//! has one group of metrics for each subject.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use starling_domain::{Model, State};
use starling_proto::admin::QualityGroup;
use starling_proto::peer::node_report::MeasuredQuality;
use starling_resources::signals::{ClusterView, ObjectRef, Per, Reading, Signal};
use starling_resources::{all_named, all_of};
use starling_statistics::quality::Metric;

use super::Alert;
use super::readings::Readings;

/// The kind of resource that says how the quality of a model is measured.
pub(super) const KIND: &str = "Quality";
/// Longest value of a segment in the name of a subject. Values come from requests, and names enter the Raft log.
const VALUE_CHARACTERS_MAX: usize = 100;

/// Returns a reading for each version that served predictions in the window, and for its segments if `per` asks
/// for them. Only pages ask `with_monitored`, which adds the measured models that have no `quality`.
pub(super) fn readings(
    cluster: &ClusterView<'_>,
    metric_name: &str,
    per: Per,
    over: Duration,
    with_monitored: bool,
) -> Readings {
    let in_window = |measured: &&MeasuredQuality| u128::from(measured.over_ms) == over.as_millis();
    let measured = cluster.live_reports().flat_map(|report| &report.qualities).filter(in_window);
    let by_model: BTreeMap<u64, &MeasuredQuality> = measured.map(|one| (one.model_id, one)).collect();

    let state = cluster.state;
    let mut readings = Readings { all: Vec::new(), is_complete: true };
    let mut cached_segments = None;
    let names: BTreeSet<&str> = all_named(state, KIND).map(|quality| quality.key.name.as_str()).collect();
    let is_listed = |model: &&Model| {
        names.contains(model.name.as_str()) || with_monitored && by_model.contains_key(&model.id)
    };
    for model in cluster.models().filter(is_listed) {
        let measured = by_model.get(&model.id);
        let is_incomplete = measured.is_some_and(|one| one.incomplete || !one.failure.is_empty());
        let reason = match measured {
            None => {
                readings.is_complete = false;
                "the measurement has not finished yet"
            }
            Some(measured) if !measured.failure.is_empty() => measured.failure.as_str(),
            Some(measured) if measured.groups.is_empty() && !is_incomplete => {
                "the window has no logged predictions that are older than `after`"
            }
            Some(measured) => {
                let groups = measured.groups.iter().filter(|group| is_wanted(group, model, per));
                let age_s =
                    measured.measured_unix_s.map(|at| cluster.now.as_second().saturating_sub(at).max(0));
                let counts_positives =
                    metric_name == Signal::LabelCoverage.name() && has_default_label(state, model);
                readings.all.extend(groups.map(|group| {
                    let mut reading = Reading { is_incomplete, age_s, ..reading(model, group, metric_name) };
                    if counts_positives && reading.value.is_some() {
                        "with `missing`, this is the share of reported positives"
                            .clone_into(&mut reading.reason);
                    }
                    reading
                }));
                if !is_incomplete {
                    continue;
                }
                "the predictions of a node cannot be read"
            }
        };

        // The measurement is missing or incomplete, so list the model's subjects without a value. If they were left
        // out, their alerts would resolve with every new leader and every outage.
        let unknown = |about| unknown_reading(about, reason, is_incomplete);

        let versions = model
            .versions
            .values()
            .map(|version| ObjectRef::version(model.name.as_str(), version.label.as_str()));
        readings.all.extend(versions.map(unknown));

        if per == Per::Segment {
            let segments = cached_segments.get_or_insert_with(|| alerting_segments(state)).iter();
            readings.all.extend(
                segments
                    .filter(|about| about.model_name() == Some(model.name.as_str()))
                    .cloned()
                    .map(unknown),
            );
        }
    }

    // A subject may be listed as measured and then as unknown, and two long values may have been cut to the same name.
    readings.all.sort_by(|one, other| one.about.cmp(&other.about));
    readings.all.dedup_by(|one, other| one.about == other.about);
    readings
}

fn has_default_label(state: &State, model: &Model) -> bool {
    let quality = all_named(state, KIND).find(|quality| quality.key.name.as_str() == model.name.as_str());
    let document =
        quality.and_then(|quality| serde_json::from_str::<serde_json::Value>(&quality.document).ok());
    document.is_some_and(|document| !document["spec"]["missing"].is_null())
}

fn is_wanted(group: &QualityGroup, model: &Model, per: Per) -> bool {
    (per == Per::Segment || group.segment.is_empty())
        && model.versions.values().any(|version| version.label.as_str() == group.version)
}

fn unknown_reading(about: ObjectRef, reason: &str, is_incomplete: bool) -> Reading {
    Reading { reason: reason.to_owned(), is_incomplete, ..Reading::amount(about, None) }
}

/// The segments for which an alert has stored a state. Without a measurement, no other segments are known.
fn alerting_segments(state: &State) -> Vec<ObjectRef> {
    let subjects = all_of::<Alert>(state).flat_map(|alert| alert.details.keys());
    subjects
        .filter_map(|about| about.parse().ok())
        .filter(|about| matches!(about, ObjectRef::Segment { .. }))
        .collect()
}

fn reading(model: &Model, group: &QualityGroup, metric_name: &str) -> Reading {
    let about = if group.segment.is_empty() {
        ObjectRef::version(model.name.as_str(), group.version.as_str())
    } else {
        let printable = group.segment_value.chars().filter(|letter| !letter.is_control());
        let value: String = printable.take(VALUE_CHARACTERS_MAX).collect();
        ObjectRef::Segment {
            model: model.name.as_str().into(),
            label: group.version.as_str().into(),
            segment: format!("{}={value}", group.segment).into(),
        }
    };

    let metric = group.metrics.iter().find(|metric| metric.name == metric_name);
    let interval = metric.and_then(|metric| metric.low.zip(metric.high));
    let value = if interval.is_some() { metric.and_then(|metric| metric.value) } else { None };
    let is_coverage = metric_name == Signal::LabelCoverage.name();
    let reason = if value.is_some() {
        ""
    } else if group.labeled == 0 && group.measured == 0 && !is_coverage {
        "no prediction has a label"
    } else if let Some(metric) = metric {
        // A custom metric gives its own reason for having no value, which is safe to show: it quotes no request data.
        let is_custom = Metric::named(metric_name).is_none();
        if is_custom { metric.unknown.as_str() } else { "there are too few labels, or too few of one class" }
    } else {
        "the model does not have this metric; `starling quality` shows the metrics that it has"
    };

    // The sample size. Coverage is a share of all predictions, while other metrics use only the measured ones.
    let requests = if is_coverage { group.rows } else { group.measured };
    Reading { interval, requests, reason: reason.to_owned(), ..Reading::amount(about, value) }
}
