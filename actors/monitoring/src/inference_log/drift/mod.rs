//! Runs drift comparisons in the worker process: on request, and on the leader at intervals for the models that
//! alerts watch or that have a drift reference.
//!
//! A drift reference is a summary of a version's training data. `Capture` is the resource that turns on inference
//! logging for a model. Checks are scheduled in multiples of the interval at which logged predictions are flushed to
//! the tables.

pub mod drift_reference;
pub mod drift_words;
pub mod logged_outputs;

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
use starling_resources::all_of;
use starling_resources::controller::propose;
use starling_resources::document::spec_of;
use starling_resources::signals::{ClusterView, Monitored, ObjectRef, Probe, Reading, Signal};
use starling_serving::node_reports::NodeReports;
use starling_serving::task_supervisor::TaskSupervisor;
use tokio::time::Instant;

use self::drift_reference::{DriftReference, orphans};
use self::logged_outputs::LoggedOutputs;
use super::losses::micros;
use super::node_log::{InferenceLog, InferenceLogError, InferenceLogInner, call_worker, captures, work};
use super::table_choice::TableChoice;
use super::worker_protocol::{Baseline, DriftQuestion, DriftResult, LogWork, LogWorkReply};
use super::{Capture, INTERVALS_AFTER_FAILURE};
use crate::alerts::Alert;

/// Number of journal flush intervals between two checks. It is large because a check reads a month of the inference
/// log.
const INTERVALS_BETWEEN_CHECKS: u32 = 60;
/// Maximum number of drifted columns that a report lists by name.
const NAMED_MAX: usize = 3;

#[derive(Debug)]
struct Check {
    at: Instant,
    /// The revision of the reference that was used. A model is checked again at once if it changes.
    reference: Option<LogIndex>,
    /// After a new reference this starts at 1 and doubles with each check, so that the first useful result comes soon.
    intervals_until_next: u32,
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
        // Fetch the model's tables from the other nodes. `notes` collects warnings about rows that may be missing.
        let mut notes = Vec::new();
        let copied = self.record.bring_up_to_date(&TableChoice::only([&model]), &mut notes).await;
        let tables = copied.tables(&model);
        let until = question.until_unix_us.unwrap_or_else(|| jiff::Timestamp::now().as_microsecond());
        let baseline_micros =
            if let Baseline::Earlier(length) = question.baseline { micros(length) } else { 0 };
        let from = until.saturating_sub(micros(question.last)).saturating_sub(baseline_micros);
        notes.extend(self.record.note_on_losses(&[&model], &(from..until)));
        work(&LogWork::CompareDrift { model, tables, question, out: out.clone() }).await?;
        let found = DriftResponse::decode(&*tokio::fs::read(out).await?);
        let mut found: DriftResponse = found.map_err(|error| InferenceLogError::Failed(error.to_string()))?;
        notes.extend(self.record.note_on_deleted_copies(&copied));
        found.notes.extend(notes);
        Ok(found)
    }

    /// Makes the check for alerts now, for each logged model that is wanted.
    pub async fn check_drift(&self, state: &State, is_wanted: impl Fn(&str) -> bool) -> Vec<Drift> {
        let logged = Vec::from_iter(captures(state).map(|(model, _)| model).filter(|model| is_wanted(model)));
        let mut checks = Vec::new();
        for name in logged {
            let Some(model) = state.models.get(&name) else { continue };
            let reference = main_reference(state, &name).map(|(_, spec)| json!(spec).to_string());
            let (found, is_incomplete) = check_model(&self.record, state, name, reference).await;
            checks.push(to_wire(model.id, &found, is_incomplete));
        }
        checks
    }
}

impl DriftResults {
    fn with_checks<T>(&self, action: impl FnOnce(&mut BTreeMap<u64, Check>) -> T) -> T {
        action(&mut self.0.lock())
    }

    /// The results for the leader's report.
    fn to_wire(&self) -> Vec<Drift> {
        let with_age = |(model_id, check): (&u64, &Check)| Drift {
            age_s: Some(check.at.elapsed().as_secs()),
            ..to_wire(*model_id, &check.found, check.is_incomplete)
        };
        self.with_checks(|checks| checks.iter().map(with_age).collect())
    }
}

fn to_wire(model_id: u64, found: &DriftResult, incomplete: bool) -> Drift {
    Drift {
        model_id,
        rows: found.rows,
        columns: found.columns,
        named: found.drifted.iter().take(NAMED_MAX).cloned().collect(),
        drifted: u32::try_from(found.drifted.len()).unwrap_or(u32::MAX),
        incomplete,
        prediction_factor: found.predictions.factor,
        prediction_rows: found.predictions.rows,
        prediction_description: found.predictions.description.clone(),
        age_s: None,
    }
}

/// Starts the periodic drift checks, and adds the results to the node's reports.
pub(super) fn start(inference_log: &Arc<InferenceLogInner>, reports: &NodeReports, tasks: &TaskSupervisor) {
    let inference_log = Arc::clone(inference_log);
    let checks = Arc::new(DriftResults::default());
    let reported = Arc::clone(&checks);
    reports.add_section(move |report| report.drifts = reported.to_wire());
    tasks.supervise("drift", move || run_drift_checks(Arc::clone(&inference_log), Arc::clone(&checks)));
}

impl Monitored for Capture {
    const SIGNALS: &'static [(Signal, Probe)] = &[
        (Signal::Drift, |cluster| readings(cluster, column_drift_reading)),
        (Signal::PredictionDrift, |cluster| readings(cluster, prediction_drift_reading)),
    ];
    const FINDINGS: &'static [(&'static str, Probe)] =
        &[("captureNameMisspelt", super::unmatched_names::misspelt_names)];
}

/// Returns the drift of each model, from the reports of the nodes. A reading has no value if the drift is unknown.
fn readings(cluster: &ClusterView<'_>, read: fn(ObjectRef, &Drift) -> Option<Reading>) -> Vec<Reading> {
    let state = cluster.state;
    let reports = cluster.live_reports();
    let drift_by_model: BTreeMap<u64, &Drift> =
        reports.flat_map(|report| &report.drifts).map(|drift| (drift.model_id, drift)).collect();
    let logged: BTreeSet<&str> = all_of::<Capture>(state).map(|capture| capture.key.name.as_str()).collect();
    let reading = |model: &Model| {
        let about = ObjectRef::model(model.name.as_str());
        let is_incomplete = drift_by_model.get(&model.id).is_some_and(|drift| drift.incomplete);
        let Some(reading) = drift_by_model.get(&model.id).and_then(|drift| read(about.clone(), drift)) else {
            let reason = if logged.contains(model.name.as_str()) {
                "too few predictions have been logged and compared so far"
            } else {
                "inference logging (`capture`) is off for this model"
            };
            return Reading { reason: reason.to_owned(), is_incomplete, ..Reading::amount(about, None) };
        };
        let age_s = drift_by_model.get(&model.id).and_then(|drift| drift.age_s?.try_into().ok());
        Reading { is_incomplete, age_s, ..reading }
    };
    cluster.models().map(reading).collect()
}

/// The reading's value is the share of columns that have drifted.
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
    if drift.prediction_description.is_empty() {
        return None;
    }
    let reason = drift.prediction_description.clone();
    Some(Reading {
        requests: drift.prediction_rows,
        reason,
        ..Reading::amount(about, drift.prediction_factor)
    })
}

/// Runs forever. While this node leads, it checks the models that are due, and deletes references that are obsolete.
async fn run_drift_checks(inference_log: Arc<InferenceLogInner>, checks: Arc<DriftResults>) {
    loop {
        tokio::time::sleep(inference_log.config.interval).await;
        let state = Arc::clone(&inference_log.consensus.applied().state);
        let is_leader = inference_log.consensus.status().is_leader;
        let watched = if is_leader { watched(&state) } else { BTreeMap::new() };
        checks.with_checks(|checks| checks.retain(|model_id, _| watched.contains_key(model_id)));

        // Orphans are drift references whose version was deleted.
        let orphans = if is_leader { orphans(&state) } else { Vec::new() };
        for orphan in orphans {
            let key = orphan.key.clone();
            let uid = Some(orphan.uid);
            propose(&inference_log.consensus, ResourceCommand::Delete { key, uid, at_once: true }).await;
        }

        let mut watched = Vec::from_iter(watched);

        // Models with an alert come first, and then those whose last check is the oldest.
        watched.sort_by_key(|(id, watch)| {
            (!watch.has_alert, checks.with_checks(|checks| Some(checks.get(id)?.at)))
        });

        let started = Instant::now();
        let mut has_checked_without_alert = false;
        for (model_id, Watch { model, has_alert }) in watched {
            // End a round that takes too long, so that models with alerts get their next check on time. At least one
            // model without an alert is checked first, so that those make progress too.
            if has_checked_without_alert && started.elapsed() > inference_log.config.interval {
                break;
            }

            // Skip the model if it was recently checked against the same revision of its reference.
            let stored = main_reference(&state, &model);
            let (reference, spec) =
                stored.map(|(revision, spec)| (revision, json!(spec).to_string())).unzip();
            let is_recent = |check: &Check| {
                let intervals = if check.is_incomplete {
                    check.intervals_until_next.min(INTERVALS_AFTER_FAILURE)
                } else {
                    check.intervals_until_next
                };
                check.reference == reference && check.at.elapsed() < inference_log.config.interval * intervals
            };
            if checks.with_checks(|checks| checks.get(&model_id).is_some_and(is_recent)) {
                continue;
            }

            let (found, is_incomplete) = check_model(&inference_log, &state, model, spec).await;
            has_checked_without_alert |= !has_alert;

            // Schedule the next check, and store the result.
            let intervals_until_next = checks.with_checks(|checks| match checks.get(&model_id) {
                _ if reference.is_none() => INTERVALS_BETWEEN_CHECKS,
                Some(last) if last.reference == reference => {
                    (last.intervals_until_next * 2).min(INTERVALS_BETWEEN_CHECKS)
                }
                _ => 1,
            });
            let check = Check { at: Instant::now(), reference, intervals_until_next, found, is_incomplete };

            checks.with_checks(|checks| checks.insert(model_id, check));
        }
    }
}

/// Fetches the model's tables from the other nodes, and runs the comparison. `reference` is the drift reference as
/// JSON. Returns the result, and whether it is incomplete.
async fn check_model(
    inference_log: &Arc<InferenceLogInner>,
    state: &State,
    model: String,
    reference: Option<String>,
) -> (DriftResult, bool) {
    let mut notes = Vec::new();
    let copied = inference_log.bring_up_to_date(&TableChoice::only([&model]), &mut notes).await;
    let tables = copied.tables(&model);
    let outputs = LoggedOutputs::from_state(state, &model);
    let reply = call_worker(&LogWork::Drift { model: model.clone(), tables, reference, outputs }).await;
    notes.extend(inference_log.note_on_deleted_copies(&copied));
    let is_incomplete = !notes.is_empty() || reply.is_err();
    let found = match reply {
        Ok(LogWorkReply::Looked(found)) => found,
        Ok(_) => DriftResult::default(),
        Err(error) => {
            tracing::warn!(model, %error, "cannot check the model for drift");
            DriftResult::default()
        }
    };
    (found, is_incomplete)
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
