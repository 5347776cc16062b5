//! On the leader, samples each version's background data from the inference log, with the SQL query in `Factors`.
//! To freeze a background is to sample it and record its digest in the Raft log. `Factors` is the resource that
//! configures a model's explanations, and is called `declared` below. The digests are stored as its details, which are
//! named JSON records.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Instant;

use serde_json::json;
use starling_domain::resources::{DetailUpdate, StatusUpdate};
use starling_domain::{LogIndex, Model, Ordinal, Phase, Resource, State, Version};
use starling_engine::outputs::score::find_output;
use starling_resources::all_of;
use starling_resources::controller::{propose, set_statuses, status_update};
use starling_timing::Backoff;

use super::backgrounds::{declared, has_changed};
use super::cases::{LoggedCases, recorded_inputs};
use super::node_log::{InferenceLogError, InferenceLogInner};
use crate::explanations::Factors;
use crate::explanations::frozen::{self, StoredBackground};

/// Number of randomly sampled background rows. More make explanations slower, and hardly change them.
const ROWS: usize = 50;
/// Minimum number of rows of background data.
const ROWS_MIN: u64 = 20;
/// Longest pause between two tries, as a multiple of the interval in which the inference log is written.
const RETRY_INTERVALS_MAX: u32 = 60;

/// The backoff state of a model whose sampling has failed. A new version or a changed `Factors` is tried at once.
struct FailedSample {
    /// The revision of the `Factors` resource, and the versions that needed a sample.
    attempt_key: (LogIndex, Vec<Ordinal>),
    retry_at: Instant,
    backoff: Backoff,
}

impl InferenceLogInner {
    pub(super) async fn run_sampler(self: Arc<Self>) {
        let mut applied = self.consensus.watch_applied();
        let mut failures = HashMap::new();
        loop {
            let state = Arc::clone(&applied.borrow_and_update().state);
            if self.consensus.status().is_leader {
                let _sampling = self.sampling.lock().await;
                self.sample_all(&state, &mut failures).await;
            }
            let changed = applied.wait_for(|applied| has_changed(&state, applied));
            tokio::select! {
                changed = changed => if changed.is_err() { return },
                () = tokio::time::sleep(self.config.interval) => {}
            }
        }
    }

    /// Samples missing backgrounds, and removes obsolete or lost ones. `failures` is keyed by model id.
    async fn sample_all(&self, state: &State, failures: &mut HashMap<u64, FailedSample>) {
        let obsolete_updates = |declared: &Arc<Resource>| {
            frozen::obsolete(declared, state.models.get(declared.key.name.as_str()).map(|model| &**model))
        };
        let mut details: Vec<DetailUpdate> = all_of::<Factors>(state).flat_map(obsolete_updates).collect();
        let mut statuses = Vec::new();
        for (declared, factors, model) in declared(state) {
            let missing = frozen::missing(&declared, &factors, &model);
            let attempt_key =
                (declared.revision, missing.iter().map(|version| version.ordinal).collect::<Vec<_>>());

            // Skip the model while it is backing off after a failure for the same revision and versions.
            let mut last_failure =
                failures.remove(&model.id).filter(|last_failure| last_failure.attempt_key == attempt_key);
            if let Some(waiting) = last_failure.take_if(|last_failure| Instant::now() < last_failure.retry_at)
            {
                failures.insert(model.id, waiting);
                continue;
            }

            // Forget backgrounds whose file no node has any more, so that a later pass samples them again.
            for version in model.versions.values() {
                if let Some(frozen) = frozen::from_version(&declared, version)
                    && self.is_lost(&frozen.sha256).await
                {
                    details.extend(frozen::removal(&declared, version));
                }
            }

            let sampled = if missing.is_empty() {
                Ok(Vec::new())
            } else {
                self.sample_background(state, &declared, &factors, &model, &missing).await
            };
            let reason = match sampled {
                Ok(updates) => {
                    details.extend(updates);
                    None
                }
                Err(reason) => {
                    let pause = self.config.interval;
                    let mut backoff = match last_failure {
                        Some(last_failure) => last_failure.backoff,
                        None => Backoff::new(pause, pause * RETRY_INTERVALS_MAX),
                    };
                    let retry_at = Instant::now() + backoff.next_wait();
                    failures.insert(model.id, FailedSample { attempt_key, retry_at, backoff });
                    Some(reason.to_string())
                }
            };

            // The status shows the sampling error, or else a mistake in the `Factors` resource.
            let reason = reason.or_else(|| {
                unknown_group_input(&factors, &model).or_else(|| unknown_output(&factors, &model))
            });

            statuses.extend(status(&declared, reason.as_deref()));
        }

        self.set_backgrounds(&details).await;
        for command in set_statuses(&statuses) {
            propose(&self.consensus, command).await;
        }
    }

    /// Draws one sample for all these versions.
    async fn sample_background(
        &self,
        state: &State,
        declared: &Resource,
        factors: &Factors,
        model: &Model,
        versions: &[Arc<Version>],
    ) -> Result<Vec<DetailUpdate>, InferenceLogError> {
        let rows = self.sample_rows(model.name.as_str(), &factors.background).await?;
        let mut updates = Vec::with_capacity(versions.len());
        for version in versions {
            // Convert the rows to this version's inputs. `decisions` has one prediction id for each usable row, and
            // `unfit` explains why other rows could not be converted.
            let cases = rows.cases(recorded_inputs(state, model.name.as_str(), version)).await?;
            let count = cases.decisions.len() as u64;
            if count < ROWS_MIN {
                let incompatible = match cases.unfit.as_str() {
                    "" => String::new(),
                    reason => format!("; some do not fit version {}: {reason}", version.label),
                };
                return Err(InferenceLogError::Mistake(format!(
                    "the query gives {count} rows, and a background has {ROWS_MIN} at least{incompatible}"
                )));
            }
            let sha256 = self.save_background(&cases)?;
            updates.extend(StoredBackground::new(version, factors, sha256, count).update(version, declared));
        }

        Ok(updates)
    }

    /// Leaves out failed requests, because one row that the model refuses would fail every explanation.
    async fn sample_rows(&self, model: &str, query: &str) -> Result<LoggedCases, InferenceLogError> {
        // The query is on its own line, because it may end with an SQL comment.
        let all = format!("SELECT * FROM (\n{}\n)", query.trim().trim_end_matches(';'));
        let sampling = format!("ORDER BY random() LIMIT {ROWS}");
        let by_outcome = format!("{all} WHERE outcome = 'OK' {sampling}");
        // The query need not select `outcome`. It is sampled first, so that the join holds few rows in memory.
        let by_id = format!(
            "SELECT * FROM ({all} {sampling}) WHERE decision NOT IN (SELECT decision FROM \"{model}\" WHERE outcome <> 'OK')"
        );
        for sql in [by_outcome, by_id] {
            let rows = Box::pin(self.rows(model, sql)).await;
            if !matches!(rows, Err(InferenceLogError::Mistake(_))) {
                return rows;
            }
        }

        // The query is invalid or has no `decision`. Without a filter, the error is about the user's own text.
        Box::pin(self.rows(model, format!("{all} {sampling}"))).await
    }
}

/// Returns an error message if `factors.groups` names an input that none of the ready versions has.
fn unknown_group_input(factors: &Factors, model: &Model) -> Option<String> {
    let ready = model.versions.values().filter(|version| version.phase == Phase::Ready);
    let inputs = ready.flat_map(|version| version.signature.inputs.iter());
    let inputs: BTreeSet<&str> = inputs.map(|input| input.name.as_str()).collect();
    let inputs: Vec<&str> = inputs.into_iter().collect();
    if inputs.is_empty() { None } else { factors.unknown_member(&inputs) }
}

/// Reports a declared output that no version has.
fn unknown_output(factors: &Factors, model: &Model) -> Option<String> {
    let wanted = factors.output.as_deref()?;
    let ready = model.versions.values().filter(|version| version.phase == Phase::Ready);
    let mut newest_error = None;
    for version in ready {
        let classes = version.classes.as_deref().unwrap_or_default();
        match find_output(&version.signature.outputs, classes, wanted) {
            Ok(_) => return None,
            Err(error) => newest_error = Some(error),
        }
    }
    Some(newest_error?.to_string())
}

/// The status, if it has changed. `reason` is the reason why no background data can be sampled.
fn status(declared: &Resource, reason: Option<&str>) -> Option<StatusUpdate> {
    let status = match reason {
        None => json!({ "state": "ready" }),
        Some(reason) => json!({ "state": "waiting", "reason": reason }),
    };
    status_update(declared, status.to_string())
}
