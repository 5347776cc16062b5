//! Decides whether a Python model is spared the runs that only serve batching and speed, because it may have state or
//! side effects.

use starling_domain::Signature;
use starling_domain::models::VersionSettings;

use super::declared_batching::declared_rows;
use crate::sessions::session::ModelSession;

impl ModelSession {
    /// Whether it is a Python model that takes no probes and is not batched. Once it is registered, such a model gets
    /// no warm-up and no trial.
    pub fn runs_only_for_requests(&self, signature: &Signature, settings: &VersionSettings) -> bool {
        let allows_batches = match declared_rows(settings) {
            Some(rows) => rows > 1,
            None => !settings.batching_disabled && self.may_mix_rows().is_none(),
        };
        let is_batched = signature.batchable && allows_batches;
        self.has_process() && !self.takes_probes() && !is_batched
    }
}
