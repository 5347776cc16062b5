//! Finds out for `keepVersions` whether a version has audited predictions. A query may take longer than a round of the
//! controller, so it runs in the background, for one model at a time.
//!
//! An answer that keeps a version is remembered for a while. One that allows a deletion counts only for the next round.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use parking_lot::Mutex;
use starling_domain::{Model, Ordinal};
use starling_monitoring::inference_log::InferenceLog;
use starling_monitoring::inference_log::audited::AuditRule;
use starling_monitoring::inference_log::node_log::InferenceLogError;
use starling_raft::test_speedup::shortened;
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use super::needs::KeepReason;

/// Rows may be erased before they expire, so a version that they keep is checked again after this time.
const KEEP_TTL: Duration = Duration::from_hours(1);
const ERROR_TTL: Duration = Duration::from_mins(1);
/// An answer allows no deletion if no round has used it within this time, as when this node has lost the leadership.
const DELETE_TTL: Duration = Duration::from_secs(15);

struct Answer {
    /// The model and its rule when the query started.
    model: Arc<Model>,
    rule: AuditRule,
    newest_rows: Result<BTreeMap<Ordinal, Timestamp>, InferenceLogError>,
    finished_at: Instant,
    /// The number of rounds that have started since the query finished.
    rounds: u32,
}

pub(super) enum AuditVerdict {
    Keep(KeepReason),
    Delete,
    /// Another round starts when a query has finished.
    Pending,
}

pub(super) struct AuditChecks {
    log: InferenceLog,
    /// By model id.
    answers: Arc<Mutex<BTreeMap<u64, Answer>>>,
    query: Mutex<Option<AbortOnDropHandle<()>>>,
    pub(super) finished: Arc<Notify>,
}

impl AuditChecks {
    pub(super) fn new(log: InferenceLog) -> Self {
        Self { log, answers: Arc::default(), query: Mutex::default(), finished: Arc::default() }
    }

    pub(super) fn start_round(&self) {
        self.answers.lock().retain(|_, answer| {
            answer.rounds = answer.rounds.saturating_add(1);
            let ttl = if answer.newest_rows.is_ok() { KEEP_TTL } else { ERROR_TTL };
            answer.rounds == 1 || answer.finished_at.elapsed() < shortened(ttl)
        });
    }

    /// Decides on a version that nothing else needs.
    pub(super) fn verdict(&self, model: &Arc<Model>, rule: AuditRule, ordinal: Ordinal) -> AuditVerdict {
        let known = self.answers.lock().get(&model.id).and_then(|answer| answer.verdict(rule, ordinal));
        known.unwrap_or_else(|| {
            self.start_query(Arc::clone(model), rule);
            AuditVerdict::Pending
        })
    }

    fn start_query(&self, model: Arc<Model>, rule: AuditRule) {
        let mut query = self.query.lock();
        if query.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let log = self.log.clone();
        let answers = Arc::clone(&self.answers);
        let finished = Arc::clone(&self.finished);
        *query = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            let newest_rows = Box::pin(log.audited_versions(&model, rule)).await;
            let id = model.id;
            answers
                .lock()
                .insert(id, Answer { model, rule, newest_rows, finished_at: Instant::now(), rounds: 0 });
            finished.notify_one();
        })));
    }
}

impl Answer {
    /// `None` if the log must be queried again.
    fn verdict(&self, rule: AuditRule, ordinal: Ordinal) -> Option<AuditVerdict> {
        let newest = match &self.newest_rows {
            Ok(newest_rows) => newest_rows.get(&ordinal),
            Err(error) => return Some(AuditVerdict::Keep(KeepReason::MaybeAudited(error.to_string()))),
        };
        if let Some(newest) = newest {
            let reason = KeepReason::Audited(rule.expiry(*newest).unwrap_or(Timestamp::MAX));
            return rule.is_within_retention(*newest).then_some(AuditVerdict::Keep(reason));
        }
        let is_fresh = self.rounds <= 1 && self.finished_at.elapsed() < DELETE_TTL;
        (is_fresh && self.rule == rule && self.model.versions.contains_key(&ordinal))
            .then_some(AuditVerdict::Delete)
    }
}
