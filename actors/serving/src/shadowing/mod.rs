//! Shadows: versions that get copies of requests. Their responses are compared with the live ones and never
//! returned to a caller.
//!
//! ```text
//! request → answer → out
//!        ↘ (pending) ↘ inbox → per-shadow queues → copier thread → version → comparison → counts, examples
//! ```
//!
//! *Invariant:* no request waits for this module. *Invariant:* if a limit is reached, copies are dropped and
//! counted.

pub mod comparison;
mod copier;
pub mod examples;
mod metrics;
mod pending;
mod queue;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::lookups::SkippedShadow;
use copier::Copier;
use examples::ShadowExamples;
use metrics::ShadowCollector;
pub use pending::Copies;
use pending::CopySink;
pub(crate) use pending::PendingCopies;
use queue::Inbox;
use starling_engine::InferError;
use starling_proto::inference::ModelInferRequest;
use tokio_util::sync::CancellationToken;

use super::inference_log::InferenceLogger;
use super::peers::forward::Forwarder;
use super::routing::router::Routed;
use super::routing::routing_feed::RoutingFeed;
use super::routing::routing_table::VersionId;
use super::routing::rule_matching::Attributes;
use super::traffic::CellKey;
use super::versions::local_versions::LocalVersions;
use crate::context::{RequestContext, RunFacts};
use crate::traffic::shadow_cells::{DropReason, ShadowCell, ShadowRecorder};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShadowLimits {
    /// Maximum number of copies that may wait.
    pub queue_max: usize,
    /// Maximum number of bytes that the waiting copies may hold.
    pub queue_bytes_max: u64,
    /// Maximum number of copies of one shadow that run at the same time.
    pub concurrency: usize,
    /// Longest time that a copy may wait for the copier. It may then wait as long again for its run to begin.
    pub deadline: Duration,
    /// Number of examples of disagreement for each shadow; 0 for none.
    pub examples_max: usize,
}

impl Default for ShadowLimits {
    fn default() -> Self {
        Self {
            queue_max: 1_024,
            queue_bytes_max: 64 << 20,
            concurrency: 32,
            deadline: Duration::from_secs(5),
            examples_max: 32,
        }
    }
}

pub(super) struct ShadowDeps {
    pub(super) inference_logger: Arc<InferenceLogger>,
    pub(super) recorder: Arc<ShadowRecorder>,
    pub(super) local: Arc<LocalVersions>,
    pub(super) routing: Arc<RoutingFeed>,
    pub(super) forwarder: Forwarder,
    /// Number of data-plane cores.
    pub(super) cores: usize,
}

/// Makes copies and has them run.
pub(super) struct Shadowing {
    sink: Arc<CopySink>,
    examples: Arc<ShadowExamples>,
    node_is_busy: Arc<AtomicBool>,
    routing: Arc<RoutingFeed>,
    stop: CancellationToken,
}

impl Shadowing {
    /// Starts the copier. Fails if its thread or its metrics cannot be created.
    pub(super) fn start(
        limits: ShadowLimits,
        deps: ShadowDeps,
        registry: &prometheus::Registry,
    ) -> Result<Self, InferError> {
        let start_error = |error: &dyn std::fmt::Display| {
            InferError::Internal(format!("copies for shadows cannot be made: {error}"))
        };
        let ShadowDeps { inference_logger, recorder, local, routing, forwarder, cores } = deps;
        let collector = ShadowCollector::new(&recorder, &routing).map_err(|error| start_error(&error))?;
        registry.register(Box::new(collector)).map_err(|error| start_error(&error))?;
        let inbox = Arc::new(Inbox::new(limits.queue_max, limits.queue_bytes_max));
        let examples = Arc::new(ShadowExamples::new(limits.examples_max));
        let node_is_busy = Arc::new(AtomicBool::new(false));
        let stop = CancellationToken::new();

        let copier = Copier {
            inbox: Arc::clone(&inbox),
            inference_logger,
            recorder: Arc::clone(&recorder),
            examples: Arc::clone(&examples),
            local,
            routing: Arc::clone(&routing),
            forwarder,
            node_is_busy: Arc::clone(&node_is_busy),
            concurrency: limits.concurrency.max(1),
            deadline: limits.deadline,
            cores,
        };
        copier.start(stop.clone()).map_err(|error| start_error(&error))?;

        Ok(Self { sink: Arc::new(CopySink { inbox, recorder }), examples, node_is_busy, routing, stop })
    }

    /// Saves the parts of a request that its shadows need, before it is answered. `None` if the request has
    /// no shadows, names a version without weight, or there is no capacity for a copy. A version gets no copy of
    /// a request that it answers itself.
    pub(super) fn begin(
        &self,
        request: &ModelInferRequest,
        routed: &Routed,
        context: &RequestContext<'_>,
        facts: &RunFacts,
        skipped_shadows: &[SkippedShadow],
    ) -> Option<Box<PendingCopies>> {
        if routed.model.shadows.is_empty() {
            return None;
        }
        // A shadow is a candidate for the route's traffic, so a difference from any other version means nothing.
        let names_version_without_traffic =
            !request.model_version.is_empty() && routed.version.propensity == 0.0;
        if names_version_without_traffic {
            return None;
        }

        let attributes = Attributes { parameters: Some(&request.parameters), metadata: context.metadata };
        let picked = routed.model.shadows.iter().filter(|shadow| {
            shadow.version.id != routed.version.id && shadow.picks(attributes, &routed.decision)
        });
        let mut shadows: Vec<_> = picked.cloned().collect();

        // A shadow that is missing a looked-up input gets no copy. This counts as an error of the shadow, unless the
        // feature store is down.
        shadows.retain(|shadow| {
            let missing_inputs =
                || skipped_shadows.iter().filter(|skipped| skipped.version == shadow.version.id);
            if missing_inputs().any(|skipped| !skipped.is_outage) {
                let key = CellKey { version: shadow.version.id, epoch: routed.decision.epoch.get() };
                self.sink.recorder.count(key, ShadowCell::failed);
            }
            missing_inputs().next().is_none()
        });

        if shadows.is_empty() {
            return None;
        }
        if let Err(reason) = self.may_copy() {
            for shadow in &shadows {
                let key = CellKey { version: shadow.version.id, epoch: routed.decision.epoch.get() };
                self.sink.recorder.refuse(key, reason);
            }
            return None;
        }

        Some(Box::new(PendingCopies {
            sink: Arc::clone(&self.sink),
            shadows,
            request: request.clone(),
            principal: context.principal.clone(),
            transaction: context.transaction.clone(),
            facts: facts.clone(),
        }))
    }

    fn may_copy(&self) -> Result<(), DropReason> {
        if self.node_is_busy.load(Relaxed) {
            return Err(DropReason::NodeBusy);
        }
        self.sink.inbox.has_capacity()
    }

    /// The examples of this node, without those of deleted versions.
    pub(super) fn examples(&self) -> &ShadowExamples {
        let table = self.routing.table();
        let exists = |shadow: VersionId| {
            table
                .models()
                .any(|model| model.model.id == shadow.model_id && model.version(shadow.ordinal).is_some())
        };
        self.examples.retain(exists);
        &self.examples
    }

    /// Makes no more copies.
    pub(super) fn stop(&self) {
        self.stop.cancel();
    }
}

impl Drop for Shadowing {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}
