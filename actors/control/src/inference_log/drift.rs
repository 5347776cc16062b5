//! Runs drift comparisons in the worker process: on request, and on the leader at intervals for the models that
//! alerts watch or that have a drift reference.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message;
use serde_json::json;
use starling_domain::{LogIndex, Model, ResourceCommand, State};
use starling_proto::admin::DriftResponse;
use starling_proto::peer::node_report::Drift;
use tokio::time::Instant;

use super::drift_reference::{DriftReference, orphans};
use super::logged_outputs::LoggedOutputs;
use super::losses::micros;
use super::node_log::{InferenceLog, InferenceLogError, InferenceLogInner, call_worker, captures, work};
use super::table_choice::TableChoice;
use super::worker_protocol::{Baseline, DriftQuestion, DriftResult, LogWork, LogWorkReply};
use super::{Capture, INTERVALS_AFTER_FAILURE};
use crate::alerts::Alert;
use crate::resources::all_of;
use crate::resources::controller::propose;
use crate::resources::document::spec_of;
use crate::signals::{ClusterView, Monitored, ObjectRef, Probe, Reading, Signal};
use starling_serving::node_reports::NodeReports;
use starling_serving::task_supervisor::TaskSupervisor;

/// Number of journal flush intervals between two checks. It is large because a check reads a month of the inference
/// log.
const INTERVALS_BETWEEN: u32 = 60;
/// Maximum number of drifted columns that a report lists by name.
const NAMED_MAX: usize = 3;

#[derive(Debug)]
struct Check {
    at: Instant,
    /// The revision of the reference that was used. A model is checked again at once if it changes.
    reference: Option<LogIndex>,
    /// Intervals until the next check. After a new reference they double from one, so the first result comes soon.
    pause: u32,
    found: DriftResult,
    /// The check failed, or the predictions of a node could not be read.
    is_incomplete: bool,
}

/// The last check of each model, by its id; empty unless this node leads.
#[derive(Debug, Default)]
struct DriftResults(Mutex<BTreeMap<u64, Check>>);

impl InferenceLog {
    /// Fails with [`InferenceLogError::NothingRecorded`] if a period has too few rows.
    pub async fn compare_drift(
        &self,
        model: String,
        question: DriftQuestion,
    ) -> Result<DriftResponse, InferenceLogError> {
        // Other users of this machine must not read the result.
        let folder = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir()?;
        let out = folder.path().join("drift");
        let mut notes = Vec::new();
        let copied = self.record.bring_up_to_date(&TableChoice::only([&model]), &mut notes).await;
        let tables = copied.tables(&model);
        let until = question.until_unix_us.unwrap_or_else(|| jiff::Timestamp::now().as_microsecond());
        let earlier = if let Baseline::Earlier(length) = question.baseline { micros(length) } else { 0 };
        let from = until.saturating_sub(micros(question.last)).saturating_sub(earlier);
        notes.extend(self.record.note_on_losses(&[&model], &(from..until)));
        work(&LogWork::CompareDrift { model, tables, question, out: out.clone() }).await?;
        let found = DriftResponse::decode(&*tokio::fs::read(out).await?);
        let mut found: DriftResponse = found.map_err(|error| InferenceLogError::Failed(error.to_string()))?;
        notes.extend(self.record.note_on_deleted_copies(&copied));
        found.notes.extend(notes);
        Ok(found)
    }
}

impl DriftResults {
    fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<u64, Check>) -> T) -> T {
        change(&mut self.0.lock())
    }

    /// The results for the leader's report.
    fn to_wire(&self) -> Vec<Drift> {
        let to_wire = |(model_id, Check { found, is_incomplete, .. }): (&u64, &Check)| Drift {
            model_id: *model_id,
            rows: found.rows,
            columns: found.columns,
            named: found.drifted.iter().take(NAMED_MAX).cloned().collect(),
            drifted: u32::try_from(found.drifted.len()).unwrap_or(u32::MAX),
            incomplete: *is_incomplete,
            prediction_factor: found.predictions.factor,
            prediction_rows: found.predictions.rows,
            prediction_description: found.predictions.description.clone(),
        };
        self.change(|checks| checks.iter().map(to_wire).collect())
    }
}

/// Starts the periodic drift checks, and adds the results to the node's reports.
pub(super) fn start(record: &Arc<InferenceLogInner>, reports: &NodeReports, tasks: &TaskSupervisor) {
    let record = Arc::clone(record);
    let checks = Arc::new(DriftResults::default());
    let reported = Arc::clone(&checks);
    reports.add_section(move |report| report.drifts = reported.to_wire());
    tasks.supervise("drift", move || run_drift_checks(Arc::clone(&record), Arc::clone(&checks)));
}

impl Monitored for Capture {
    const SIGNALS: &'static [(Signal, Probe)] = &[
        (Signal::Drift, |cluster| readings(cluster, column_drift_reading)),
        (Signal::PredictionDrift, |cluster| readings(cluster, prediction_drift_reading)),
    ];
}

/// Returns the drift of each model, from the reports of the nodes. It has no value if the drift is unknown.
fn readings(cluster: &ClusterView<'_>, read: fn(ObjectRef, &Drift) -> Option<Reading>) -> Vec<Reading> {
    let state = cluster.state;
    let reports = cluster.live_reports();
    let known: BTreeMap<u64, &Drift> =
        reports.flat_map(|report| &report.drifts).map(|drift| (drift.model_id, drift)).collect();
    let logged: BTreeSet<&str> = all_of::<Capture>(state).map(|capture| capture.key.name.as_str()).collect();
    let reading = |model: &Model| {
        let about = ObjectRef::model(model.name.as_str());
        let is_incomplete = known.get(&model.id).is_some_and(|drift| drift.incomplete);
        let Some(reading) = known.get(&model.id).and_then(|drift| read(about.clone(), drift)) else {
            let reason = if logged.contains(model.name.as_str()) {
                "too few predictions have been logged and compared so far"
            } else {
                "inference logging (`capture`) is off for this model"
            };
            return Reading { reason: reason.to_owned(), is_incomplete, ..Reading::amount(about, None) };
        };
        Reading { is_incomplete, ..reading }
    };
    cluster.models().map(reading).collect()
}

fn column_drift_reading(about: ObjectRef, drift: &Drift) -> Option<Reading> {
    if drift.rows == 0 || drift.columns == 0 {
        return None;
    }
    let more = (drift.drifted as usize).saturating_sub(drift.named.len());
    let reason = match drift.named.join(", ") {
        named if named.is_empty() => "no column has drifted".to_owned(),
        named if more > 0 => format!("{named} and {more} more"),
        named => named,
    };
    let value = Some(f64::from(drift.drifted) / f64::from(drift.columns));
    Some(Reading { requests: drift.rows, reason, ..Reading::amount(about, value) })
}

fn prediction_drift_reading(about: ObjectRef, drift: &Drift) -> Option<Reading> {
    let reason = Some(drift.prediction_description.clone()).filter(|reason| !reason.is_empty())?;
    Some(Reading {
        requests: drift.prediction_rows,
        reason,
        ..Reading::amount(about, drift.prediction_factor)
    })
}

/// Runs forever.
async fn run_drift_checks(record: Arc<InferenceLogInner>, checks: Arc<DriftResults>) {
    loop {
        tokio::time::sleep(record.config.interval).await;
        let state = Arc::clone(&record.consensus.applied().state);
        let is_leader = record.consensus.status().is_leader;
        let watched = if is_leader { watched(&state) } else { BTreeMap::new() };
        checks.change(|checks| checks.retain(|model_id, _| watched.contains_key(model_id)));
        let orphans = if is_leader { orphans(&state) } else { Vec::new() };
        for orphan in orphans {
            let key = orphan.key.clone();
            let uid = Some(orphan.uid);
            propose(&record.consensus, ResourceCommand::Delete { key, uid, at_once: true }).await;
        }
        let mut watched = Vec::from_iter(watched);
        // Models with an alert come first, and then those whose last check is the oldest.
        watched
            .sort_by_key(|(id, watch)| (!watch.has_alert, checks.change(|checks| Some(checks.get(id)?.at))));
        let started = Instant::now();
        let mut has_checked_without_alert = false;
        for (model_id, Watch { model, has_alert }) in watched {
            // Many models without an alert must not delay the next checks for alerts.
            if has_checked_without_alert && started.elapsed() > record.config.interval {
                break;
            }
            let stored = main_reference(&state, &model);
            let (reference, spec) =
                stored.map(|(revision, spec)| (revision, json!(spec).to_string())).unzip();
            let is_recent = |check: &Check| {
                let intervals =
                    if check.is_incomplete { check.pause.min(INTERVALS_AFTER_FAILURE) } else { check.pause };
                check.reference == reference && check.at.elapsed() < record.config.interval * intervals
            };
            if checks.change(|checks| checks.get(&model_id).is_some_and(is_recent)) {
                continue;
            }
            let mut notes = Vec::new();
            let copied = record.bring_up_to_date(&TableChoice::only([&model]), &mut notes).await;
            let tables = copied.tables(&model);
            let outputs = LoggedOutputs::from_state(&state, &model);
            let reply =
                call_worker(&LogWork::Drift { model: model.clone(), tables, reference: spec, outputs }).await;
            notes.extend(record.note_on_deleted_copies(&copied));
            let is_incomplete = !notes.is_empty() || reply.is_err();
            let found = match reply {
                Ok(LogWorkReply::Looked(found)) => found,
                Ok(_) => DriftResult::default(),
                Err(error) => {
                    tracing::warn!(model, %error, "cannot check the model for drift");
                    DriftResult::default()
                }
            };
            has_checked_without_alert |= !has_alert;
            let pause = checks.change(|checks| match checks.get(&model_id) {
                _ if reference.is_none() => INTERVALS_BETWEEN,
                Some(last) if last.reference == reference => (last.pause * 2).min(INTERVALS_BETWEEN),
                _ => 1,
            });
            let check = Check { at: Instant::now(), reference, pause, found, is_incomplete };
            checks.change(|checks| checks.insert(model_id, check));
        }
    }
}

/// Returns the reference of the version with the most traffic, with the revision of its resource.
fn main_reference(state: &State, model: &str) -> Option<(LogIndex, DriftReference)> {
    let model = state.models.get(model)?;
    let version = state.favoured_version(model)?;
    let (revision, reference) = DriftReference::from_version(state, model, &version)?;
    Some((revision, reference.without_redacted(state, &version)))
}

struct Watch {
    model: String,
    has_alert: bool,
}

/// Returns the logged models that have an alert on drift or a reference, by their ids.
fn watched(state: &State) -> BTreeMap<u64, Watch> {
    let conditions = all_of::<Alert>(state).filter_map(|alert| spec_of::<Alert>(alert)?.when.read().ok());
    let conditions: Vec<_> = conditions.filter(|condition| condition.signal.is_drift()).collect();
    let watch = |(model, _): (String, _)| {
        let id = state.models.get(&model)?.id;
        let has_alert = conditions.iter().any(|condition| condition.applies_to(&model));
        (has_alert || main_reference(state, &model).is_some()).then_some((id, Watch { model, has_alert }))
    };
    captures(state).filter_map(watch).collect()
}
