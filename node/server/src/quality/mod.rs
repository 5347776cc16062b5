//! Measures a model's predictions against ground-truth labels, for users, alerts and rollout gates. This
//! module finds a node that may read the labels. The measurement is in `starling_monitoring::quality::measure`.

pub mod monitor;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use starling_domain::rollouts::newly_required;
use starling_domain::{Model, ModelName, Rollout, State, Version};
use starling_monitoring::alerts::AlertCondition;
use starling_monitoring::inference_log::node_log::InferenceLogError;
use starling_monitoring::inference_log::quality::{ComparisonRequest, LabelAccess, VersionToCompare};
use starling_monitoring::quality::Quality;
use starling_monitoring::quality::measure::{KnownVersion, Measurement, QualityError};
use starling_monitoring::quality::monitor::for_alerts;
use starling_monitoring::quality::response::Confidence;
use starling_proto::admin::{QualityRequest, QualityResponse};
use starling_proto::peer::node_report::MeasuredQuality;
use starling_proto::peer::{MeasureQualityRequest, NodeReport};
use tonic::Code;

use crate::error::{OperationError, Result};
use crate::node::{Node, RunningNode};
use crate::{other_nodes, stored_versions};

/// Longest time for one measurement.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_mins(10);
/// Longest wait for this node to catch up with the Raft log.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
const REPLAY_ROWS_MAX: usize = starling_domain::rollouts::QUALITY_LABELS_MAX as usize;
const NO_LABELS: &str = "No prediction has a label yet. Send labels with `cluster.feedback` in Python or with `starling feedback`, \
                         or name their table in the model's setting `quality.labels`.";

async fn measure_window(node: &Node, model: String, window: Duration) -> Result<QualityResponse, String> {
    let last_ms = starling_timing::as_millis(window);
    let request = QualityRequest { model, last_ms, ..QualityRequest::default() };
    measure_in_time(node, request, Confidence::Alerts).await
}

async fn measure_in_time(
    node: &Node,
    request: QualityRequest,
    confidence: Confidence,
) -> Result<QualityResponse, String> {
    let advice = if confidence == Confidence::Alerts { "; use a shorter `over`" } else { "" };
    let measured = async {
        let state = recent_state(node.running()?).await;
        // The page of a model that only has `--monitor` shows the periodic result too. Gates need the setting.
        match Quality::default_for_report(&state, &request.model) {
            Some(default) if confidence == Confidence::Alerts => {
                Box::pin(measure_with(node, &state, &default, request, confidence)).await
            }
            _ => measure(node, &state, request, confidence).await,
        }
    };
    match tokio::time::timeout(TIMEOUT_MAX, measured).await {
        Ok(measured) => measured.map_err(|error| error.to_string()),
        Err(_) => Err(format!("the measurement took more than {TIMEOUT_MAX:?}{advice}")),
    }
}

/// Measures the quality or drift that an alert's condition needs, and puts the results into the nodes' metric `reports` in place
/// of the leader's periodic ones. This lets an alert be tested before it is applied.
pub(crate) async fn measure_for_test(
    node: &Node,
    state: &State,
    condition: &AlertCondition,
    may_access: impl Fn(&str) -> bool,
    reports: &mut [NodeReport],
) -> Result<()> {
    if condition.signal.is_drift() {
        let running = node.running()?;
        let is_wanted = |name: &str| may_access(name) && condition.covers_model(name);
        let mut checks = running.inference_log.check_drift(state, is_wanted).await;
        let live = other_nodes::live(running);
        for report in reports.iter_mut().filter(|report| live.iter().any(|id| id.get() == report.node_id)) {
            report.drifts = std::mem::take(&mut checks);
        }
    }
    let Some(window) = condition.quality_window() else { return Ok(()) };
    let signals = BTreeSet::from([condition.signal]);
    let mut results = Vec::<MeasuredQuality>::new();
    let covered: Vec<(u64, String)> = state
        .models
        .iter()
        .map(|model| (model.id, model.name.to_string()))
        .filter(|(_, name)| may_access(name) && condition.covers_model(name))
        .filter(|(_, name)| Quality::from_model(state, name).is_some())
        .collect();
    for (id, name) in covered {
        results.push(for_alerts((id, window), measure_window(node, name, window).await, &signals));
    }
    let live = other_nodes::live(node.running()?);
    // The first live node's report gets all results, and those of the other live nodes are cleared.
    for report in reports.iter_mut().filter(|report| live.iter().any(|id| id.get() == report.node_id)) {
        report.qualities = std::mem::take(&mut results);
    }
    Ok(())
}

/// Answers a user's `Quality` call, with default settings if they apply to the model.
pub(crate) async fn report(node: &Node, request: QualityRequest) -> Result<QualityResponse> {
    let state = recent_state(node.running()?).await;
    let Some(default) = Quality::default_for_report(&state, &request.model) else {
        return measure(node, &state, request, Confidence::Report).await;
    };
    let mut response = Box::pin(measure_with(node, &state, &default, request, Confidence::Report)).await?;
    if response.comparison.is_none() && response.versions.iter().all(|version| version.labeled == 0) {
        response.notes.push(NO_LABELS.to_owned());
    }
    Ok(response)
}

/// Measures on this node if it may read the label table, and otherwise on the first other node that may.
async fn measure(
    node: &Node,
    state: &State,
    request: QualityRequest,
    confidence: Confidence,
) -> Result<QualityResponse> {
    let running = node.running()?;
    let quality = quality_of(state, &request.model)?;
    let Some(address) = quality.unreadable_address(&locations(node)) else {
        return Box::pin(measure_with(node, state, &quality, request, confidence)).await;
    };

    let request =
        MeasureQualityRequest { request: Some(request), for_alerts: confidence == Confidence::Alerts };
    let mut unavailable = None;
    for node_id in other_nodes::others(running) {
        let Ok(mut other) = other_nodes::client(running, node_id) else { continue };
        match other.measure_quality(request.clone()).await {
            Ok(response) => return Ok(response.into_inner()),
            Err(status) if status.code() == Code::PermissionDenied => {}
            Err(status) if status.code() == Code::Unavailable => {
                let reason = format!(
                    "this node may not read {address}, and node {node_id} failed: {}",
                    status.message()
                );
                unavailable = Some(OperationError::Unavailable(reason));
            }
            Err(status) => return Err(OperationError::Peer(status)),
        }
    }

    Err(unavailable.unwrap_or_else(|| OperationError::Unavailable(not_allowed(&address))))
}

/// Measures for another node. `PermissionDenied` means that this node may not read the label table.
pub(crate) async fn measure_here(node: &Node, request: MeasureQualityRequest) -> Result<QualityResponse> {
    let confidence = if request.for_alerts { Confidence::Alerts } else { Confidence::Report };
    let request = request.request.unwrap_or_default();
    let state = recent_state(node.running()?).await;
    let quality = quality_of(&state, &request.model)?;
    match quality.unreadable_address(&locations(node)) {
        Some(address) => Err(OperationError::PermissionDenied(not_allowed(&address))),
        None => Box::pin(measure_with(node, &state, &quality, request, confidence)).await,
    }
}

/// Refuses a `Quality` document that does not fit its model, or whose label table no node may read. A dry run
/// checks only the table, because the other documents of the same manifest have not been applied.
pub(crate) async fn check(node: &Node, model: &str, document: &str, is_dry_run: bool) -> Result<()> {
    let mut document: serde_json::Value = serde_json::from_str(document).map_err(OperationError::invalid)?;
    let quality: Quality =
        serde_json::from_value(document["spec"].take()).map_err(OperationError::invalid)?;
    let running = node.running()?;
    let state = recent_state(running).await;
    if !is_dry_run {
        quality.check_logging(&state, model).map_err(OperationError::invalid)?;
        let names = state.models.get(model).map_or(Ok(()), |model| quality.check_names(&state, model));
        names.map_err(OperationError::invalid)?;
    }
    let Some(address) = quality.unreadable_address(&locations(node)) else { return Ok(()) };
    let reports = running.inference.reports().cached(other_nodes::LEADER_TIMEOUT).await.unwrap_or_default();
    // A node that has not reported yet may be allowed to read the label table.
    // `places` are the storage locations that a node may access.
    let may_read = |id: u64| {
        let work = reports.iter().find(|report| report.node_id == id).and_then(|report| report.work.as_ref());
        work.is_none_or(|work| quality.unreadable_address(&work.places).is_none())
    };
    if other_nodes::others(running).into_iter().any(|id| may_read(id.get())) {
        return Ok(());
    }
    Err(OperationError::InvalidArgument(format!("quality.labels.from: {}", not_allowed(&address))))
}

fn not_allowed(address: &str) -> String {
    format!(
        "no live node may read the label table {address}; add it to `job_places` or `databases` of a node"
    )
}

/// The storage locations and databases that jobs may read on this node.
fn locations(node: &Node) -> Vec<String> {
    let databases = node.settings.databases.keys().map(|name| format!("db://{name}"));
    node.settings.job_locations.iter().cloned().chain(databases).collect()
}

/// Reads the state linearizably, so that it has the newest documents. Without a quorum, returns the local state.
async fn recent_state(running: &RunningNode) -> Arc<State> {
    let applied = running.consensus.linearize(CATCH_UP_TIMEOUT).await;
    applied.map_or_else(|_| running.consensus.applied().state, |applied| applied.state)
}

fn quality_of(state: &State, model: &str) -> Result<Quality> {
    stored_versions::named(state, model)?;
    Quality::measurable_settings(state, model).map_err(operation_error)
}

fn operation_error(error: QualityError) -> OperationError {
    match error {
        QualityError::NotDeclared(_) => OperationError::FailedPrecondition(error.to_string()),
        QualityError::NotLogged(_) | QualityError::Comparison | QualityError::Periods(_) => {
            OperationError::invalid(error)
        }
        // The cause may be the label table, which the usual message about the inference log would hide.
        QualityError::Record(InferenceLogError::Failed(reason)) => OperationError::Unavailable(reason),
        QualityError::Record(error) => error.into(),
    }
}

async fn measure_with(
    node: &Node,
    state: &State,
    quality: &Quality,
    mut request: QualityRequest,
    confidence: Confidence,
) -> Result<QualityResponse> {
    let model = stored_versions::named(state, &request.model)?;
    let versions = request.versions.iter().map(|wanted| stored_versions::version_of(state, model, wanted));
    let versions = versions.collect::<Result<Vec<_>, _>>()?;
    request.versions = versions.iter().map(|version| version.label.to_string()).collect();

    let comparison = match &versions[..] {
        [baseline, candidate] => {
            Some(comparison_request(node, state, &model.name, [baseline, candidate]).await)
        }
        _ => None,
    };

    let locations = node.settings.job_locations.clone();
    let databases = databases(node);
    let versions = known_versions(node.running()?, model);
    let ranking = quality.ranking(state, model.name.as_str());
    let measurement =
        Measurement { request, confidence, locations, databases, comparison, versions, ranking };
    quality.measure(&node.running()?.inference_log, measurement).await.map_err(operation_error)
}

fn databases(node: &Node) -> BTreeMap<String, PathBuf> {
    node.settings.databases.iter().map(|(name, file)| (name.clone(), file.into())).collect()
}

fn known_versions(running: &RunningNode, model: &Model) -> Vec<KnownVersion> {
    let inference = &running.inference;
    let known = |version: &Version| KnownVersion {
        time_inputs: version.input_forms.times.clone(),
        label: version.label.to_string(),
        outputs: version.signature.outputs.clone(),
        is_detector: version.is_detector,
        classes: inference.classes(model, version),
        dropped_outputs: Quality::dropped_outputs(&running.consensus.applied().state, model, version),
    };
    model.versions.values().map(|version| known(version)).collect()
}

/// Collects the settings that an SQL query may need for `ground_truth`, or for its notes on `labels`. The text of the
/// query selects too many models, and the worker process chooses among them.
pub(crate) async fn label_access(
    node: &Node,
    running: &RunningNode,
    may_access: impl Fn(&str) -> bool,
    sql: &str,
) -> LabelAccess {
    let may_read_labels = sql.contains("ground_truth");
    if !may_read_labels && !sql.contains("labels") {
        return LabelAccess::default();
    }
    let state = if may_read_labels { recent_state(running).await } else { running.consensus.applied().state };
    let mut access = LabelAccess {
        locations: node.settings.job_locations.clone(),
        databases: databases(node),
        ..LabelAccess::default()
    };

    for model in state.models.iter() {
        let name = model.name.as_str();
        if !may_access(name) {
            continue;
        }
        let quality = Quality::from_model(&state, name).unwrap_or_default();
        let may_be_covered = may_read_labels && sql.contains(name);
        if may_be_covered || !quality.label_addresses().is_empty() {
            let query =
                quality.label_settings(&known_versions(running, model), quality.ranking(&state, name));
            access.queries.insert(name.to_owned(), query);
        }
        if may_be_covered && let Some(address) = quality.unreadable_address(&locations(node)) {
            access
                .refusals
                .insert(name.to_owned(), refer_to_reader(running, &state, &quality, &address).await);
        }
    }
    access
}

/// The error of an SQL query on a node that may not read the label table at `address`.
async fn refer_to_reader(running: &RunningNode, state: &State, quality: &Quality, address: &str) -> String {
    let reports = running.inference.reports().cached(other_nodes::LEADER_TIMEOUT).await.unwrap_or_default();
    let live = other_nodes::live(running);
    let reader = state.members.iter().filter(|member| live.contains(&member.node_id)).find(|member| {
        let report = reports.iter().find(|report| report.node_id == member.node_id.get());
        let work = report.and_then(|report| report.work.as_ref());
        work.is_some_and(|work| quality.unreadable_address(&work.places).is_none())
    });
    let Some(reader) = reader else { return not_allowed(address) };
    format!(
        "this node may not read the label table {address}; send the query to node {} at {}, or add the table to `job_places` or `databases` of this node",
        reader.node_id, reader.addresses.grpc
    )
}

async fn comparison_request(
    node: &Node,
    state: &State,
    model: &ModelName,
    [baseline, candidate]: [&Version; 2],
) -> ComparisonRequest {
    ComparisonRequest {
        baseline: to_compare(node, model.as_str(), baseline).await,
        candidate: to_compare(node, model.as_str(), candidate).await,
        replay_rows_max: REPLAY_ROWS_MAX,
        new_inputs: new_inputs(state, model, baseline, candidate),
        preload_libraries: node.settings.preload_libraries.iter().map(PathBuf::from).collect(),
        custom_op_libraries: node.settings.custom_op_libraries.iter().map(PathBuf::from).collect(),
    }
}

/// The inputs that only the candidate requires, each with the start of its rollout in Unix microseconds. Empty unless
/// a rollout between these versions controls the traffic.
fn new_inputs(
    state: &State,
    model: &ModelName,
    baseline: &Version,
    candidate: &Version,
) -> Vec<(String, i64)> {
    let is_between = |rollout: &Rollout| {
        rollout.stable() == baseline.ordinal && rollout.versions().contains(&candidate.ordinal)
    };
    let Some(rollout) = state.rollouts.owner_of(model).filter(|rollout| is_between(rollout)) else {
        return Vec::new();
    };
    let since = i64::try_from(rollout.started_wall.as_unix_micros()).unwrap_or(i64::MAX);
    newly_required(&baseline.signature, &candidate.signature).into_iter().map(|name| (name, since)).collect()
}

async fn to_compare(node: &Node, name: &str, version: &Version) -> VersionToCompare {
    let file = stored_versions::local_model(node, version).await.map_err(|error| error.to_string());
    VersionToCompare {
        version: version.label.to_string(),
        ordinal: version.ordinal.get(),
        has_side_effects: file
            .as_ref()
            .is_ok_and(|files| stored_versions::has_side_effects(node, name, files)),
        remote: file.as_ref().ok().and_then(|files| stored_versions::access(node, name, files)),
        model: file.map(|file| (file, version.input_forms.complete(&version.signature).into_owned())),
        python: stored_versions::python_on_cpu(node, name, version),
    }
}
