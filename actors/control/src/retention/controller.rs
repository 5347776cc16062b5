//! Deletes old versions beyond the number in their model's `keepVersions` field, on the leader. The status of the
//! `VersionRetention` resource lists the reasons why other old versions stay.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::json;
use starling_domain::{
    Command, ModelCommand, ModelName, Ordinal, Principal, RequestId, Resource, ResourceCommand, State,
    VersionRef,
};
use starling_monitoring::inference_log::InferenceLog;
use starling_monitoring::inference_log::audited::AuditRule;
use starling_raft::cluster_node::ClusterNode;
use starling_raft::consensus::Consensus;
use starling_raft::peers::Peers;
use starling_resources::all_of;
use starling_resources::controller::{Controller, set_statuses, status_update};
use starling_resources::document::spec_of;
use starling_serving::Inference;
use starling_serving::placement::placement_plan::wanted_versions;
use starling_serving::placement::readiness_view::ReadinessView;
use starling_serving::routing::routing_table::VersionId;
use tokio::sync::watch;
use uuid::Uuid;

use super::VersionRetention;
use super::audit_checks::{AuditChecks, AuditVerdict};
use super::needs::{KeepReason, Uses, old_versions};

/// A round deletes for this long at most, and leaves the rest to the next one.
const DELETING_TIME_MAX: Duration = Duration::from_secs(3);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of versions that a status names.
const NAMED_MAX: usize = 12;

pub(crate) struct RetentionController {
    consensus: Consensus,
    peers: Peers,
    readiness: watch::Receiver<Arc<ReadinessView>>,
    audits: AuditChecks,
}

enum NextStep {
    Delete(ModelName, Ordinal),
    /// The inference log is being searched for audited predictions.
    Wait,
    /// Nothing is to be deleted. Contains the resource's new status, as JSON.
    Done(String),
}

impl RetentionController {
    pub(crate) fn new(cluster: &ClusterNode, inference: &Inference, inference_log: InferenceLog) -> Self {
        Self {
            consensus: cluster.consensus.clone(),
            peers: cluster.peers.clone(),
            readiness: inference.watch_readiness(),
            audits: AuditChecks::new(inference_log),
        }
    }

    /// `None` until every reachable node has reported which versions it has loaded.
    fn complete_view(&self) -> Option<Arc<ReadinessView>> {
        let view = Arc::clone(&self.readiness.borrow());
        let health = self.peers.health().borrow().clone();
        (health.is_confirmed && health.healthy.iter().all(|node| view.node(*node).is_some())).then_some(view)
    }

    /// Returns whether the version was deleted.
    async fn delete(&self, model: ModelName, ordinal: Ordinal) -> bool {
        let command = ModelCommand::DeleteVersion { model, version: VersionRef::Ordinal(ordinal) };
        let principal = Principal::node(self.consensus.node_id());
        let request_id = RequestId::new(Uuid::now_v7());
        let proposed =
            self.consensus.propose(&principal, request_id, Command::Model(command), PROPOSE_TIMEOUT).await;
        proposed
            .inspect_err(|error| tracing::warn!(%error, "an old version was not deleted; trying again"))
            .is_ok()
    }
}

impl Controller for RetentionController {
    const INTERVAL: Duration = Duration::from_secs(10);

    async fn wakeup(&self) {
        self.audits.finished.notified().await;
    }

    async fn reconcile(&self, state: &Arc<State>) -> Vec<ResourceCommand> {
        self.audits.start_round();

        // Catch up with the Raft log first. A new leader may not yet know of a job that needs an old version.
        if all_of::<VersionRetention>(state).next().is_none()
            || self.consensus.linearize(PROPOSE_TIMEOUT).await.is_err()
        {
            return Vec::new();
        }

        let started = Instant::now();
        let mut statuses = Vec::new();

        // `uses` lists the versions that jobs and automations need. It is rebuilt only when the resources change.
        let mut scanned_state = Arc::clone(state);
        let mut uses = Uses::from_state(state);
        for key in Vec::from_iter(all_of::<VersionRetention>(state).map(|resource| &resource.key)) {
            // Delete this model's versions one at a time, until none is left to delete, one fails or the time is up.
            while let Some(view) = self.complete_view() {
                // Each deletion is decided on the newest state.
                let state = self.consensus.applied().state;
                if !state.resources.is_same(&scanned_state.resources) {
                    scanned_state = Arc::clone(&state);
                    uses = Uses::from_state(&state);
                }

                let Some(resource) = state.resources.get(key) else { break };

                match next_step(&state, resource, &uses, &view, &self.audits) {
                    NextStep::Delete(model, ordinal) => {
                        if started.elapsed() < DELETING_TIME_MAX && self.delete(model, ordinal).await {
                            continue;
                        }
                    }
                    NextStep::Wait => {}
                    NextStep::Done(status) => statuses.extend(status_update(resource, status)),
                }

                break;
            }
        }

        set_statuses(&statuses).collect()
    }
}

/// Chooses the oldest version that may be deleted. If there is none, lists why the old versions stay.
fn next_step(
    state: &State,
    resource: &Resource,
    uses: &Uses,
    view: &ReadinessView,
    audits: &AuditChecks,
) -> NextStep {
    let model = state.models.get(resource.key.name.as_str());
    let Some((model, rule)) = model.zip(spec_of::<VersionRetention>(resource)) else {
        return NextStep::Done(json!({ "state": "waiting", "reason": "there is no such model" }).to_string());
    };
    // The versions that the cluster intends to load count as loaded too.
    let wanted = wanted_versions(state, model, view);
    let is_loaded = |ordinal| {
        let id = VersionId { model_id: model.id, ordinal };
        wanted.contains(&ordinal) || view.nodes().any(|node| view.has(node, id) || view.is_loading(node, id))
    };
    let audit = AuditRule::from_state(state, model.name.as_str());
    // Without a retention, audited predictions would keep every version for good.
    let binding_audit = audit.filter(|audit| audit.retention.is_some());

    let mut reasons = Vec::new();
    let mut audited = 0_usize;
    for (version, keep_reason) in old_versions(state, model, &rule, uses, is_loaded) {
        let verdict = match (keep_reason, binding_audit) {
            (Some(keep_reason), _) => AuditVerdict::Keep(keep_reason),
            (None, Some(audit)) => audits.verdict(model, audit, version.ordinal),
            (None, None) => AuditVerdict::Delete,
        };
        let keep_reason = match verdict {
            AuditVerdict::Keep(keep_reason) => keep_reason,
            AuditVerdict::Delete => return NextStep::Delete(model.name.clone(), version.ordinal),
            AuditVerdict::Pending => return NextStep::Wait,
        };
        audited += usize::from(matches!(keep_reason, KeepReason::Audited(_)));
        // The reason is cut to 200 characters, to keep the status small.
        reasons.push(format!("{} is {:.200}", version.label, keep_reason.to_string()));
    }
    if reasons.len() > NAMED_MAX {
        let more = reasons.split_off(NAMED_MAX).len();
        reasons.push(format!("and {more} more stay"));
    }
    if audit.is_some() && binding_audit.is_none() {
        reasons.push(
            "versions with audited predictions are deleted too, until `capture` has a `retention`".to_owned(),
        );
    }

    let mut status = json!({ "state": "ready", "reason": reasons.join("; ") });
    if audited > 0 {
        status["audited"] = json!(audited);
    }
    NextStep::Done(status.to_string())
}
