//! A request that will be copied to shadows. It is kept while it is answered, and handed to the copier after the
//! response has been encoded. The copier is the thread that runs shadow requests.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_domain::Principal;
use starling_domain::decision::Decision;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse};

use super::queue::{Inbox, QueuedCopy};
use crate::context::RunFacts;
use crate::routing::routed_rules::RoutedShadow;
use crate::routing::routing_table::{RoutedVersion, VersionId};
use crate::scheduling::admission::content_bytes;
use crate::traffic::CellKey;
use crate::traffic::shadow_cells::{DropReason, ShadowCell, ShadowRecorder};

/// A request with its response.
pub(super) struct ShadowedRequest {
    pub(super) request: ModelInferRequest,
    pub(super) live_response: ModelInferResponse,
    pub(super) decision: Decision,
    pub(super) principal: Principal,
    /// See [`crate::context::RequestContext::transaction`].
    pub(super) transaction: Option<Arc<str>>,
    pub(super) facts: RunFacts,
    /// The version that answered.
    pub(super) version: Arc<RoutedVersion>,
    /// Time from arrival to response.
    pub(super) latency: Duration,
    pub(super) responded_at: Instant,
    bytes: u64,
}

pub(super) struct PendingCopy {
    pub(super) original: Arc<ShadowedRequest>,
    pub(super) shadow: Arc<RoutedShadow>,
}

impl QueuedCopy for PendingCopy {
    fn shadow(&self) -> VersionId {
        self.shadow.version.id
    }

    fn bytes(&self) -> u64 {
        self.original.bytes
    }
}

/// Destination of the copies, and the recorder for refused ones.
pub(super) struct CopySink {
    pub(super) inbox: Arc<Inbox<PendingCopy>>,
    pub(super) recorder: Arc<ShadowRecorder>,
}

/// A request that is being answered, with the shadows that will get copies. If it is dropped, no copies are
/// made, because only answered requests can be compared.
pub(crate) struct PendingCopies {
    pub(super) sink: Arc<CopySink>,
    pub(super) shadows: Vec<Arc<RoutedShadow>>,
    pub(super) request: ModelInferRequest,
    pub(super) principal: Principal,
    /// See [`crate::context::RequestContext::transaction`].
    pub(super) transaction: Option<Arc<str>>,
    pub(super) facts: RunFacts,
}

impl PendingCopies {
    /// Counts the copies of a request whose response does not fit the signature. No shadow can give that response, so
    /// they count as disagreements. If the request did not fit the signature either, they count as dropped instead,
    /// or as errors of a rollout's candidate.
    pub(crate) fn count_as_incomparable(&self, decision: &Decision) {
        for shadow in &self.shadows {
            let key = CellKey { version: shadow.version.id, epoch: decision.epoch.get() };
            let is_partial = self.facts.body.as_ref().is_some_and(|body| body.is_partial);
            if is_partial && shadow.is_for_rollout {
                self.sink.recorder.count(key, ShadowCell::failed)
            } else if is_partial {
                self.sink.recorder.refuse(key, DropReason::InputMissing)
            } else {
                self.sink.recorder.count(key, ShadowCell::cannot_agree)
            }
        }
    }

    /// Records the response that `version` gave after `latency`. If that version is also a shadow, it gets no
    /// copy.
    pub(crate) fn record_response(
        self: Box<Self>,
        live_response: &ModelInferResponse,
        version: &Arc<RoutedVersion>,
        decision: Decision,
        latency: Duration,
    ) -> Copies {
        let Self { sink, mut shadows, request, principal, transaction, facts } = *self;
        shadows.retain(|shadow| shadow.version.id != version.id);
        let answer_bytes: usize = live_response.raw_output_contents.iter().map(bytes::Bytes::len).sum();
        let body_bytes = facts.body.as_ref().map_or(0, |body| body.bytes.len());
        let original = Arc::new(ShadowedRequest {
            bytes: content_bytes(&request) + (answer_bytes + body_bytes) as u64 + ENVELOPE_BYTES,
            request,
            // The tensor bytes are shared, not copied.
            live_response: live_response.clone(),
            decision,
            principal,
            transaction,
            facts,
            version: Arc::clone(version),
            latency,
            responded_at: Instant::now(),
        });
        Copies { sink, shadows, original }
    }
}

/// Approximate size of a request and a response without their tensors.
const ENVELOPE_BYTES: u64 = 1_024;

/// Copies of an answered request. Dropping them hands them to the copier, so they must be held until the
/// response is sent.
pub struct Copies {
    sink: Arc<CopySink>,
    shadows: Vec<Arc<RoutedShadow>>,
    original: Arc<ShadowedRequest>,
}

impl std::fmt::Debug for Copies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Copies").field("decision", &self.original.decision).finish_non_exhaustive()
    }
}

impl Drop for Copies {
    fn drop(&mut self) {
        for shadow in self.shadows.drain(..) {
            let copy = PendingCopy { original: Arc::clone(&self.original), shadow };
            if let Err((copy, reason)) = self.sink.inbox.push(copy) {
                let epoch = copy.original.decision.epoch.get();
                self.sink.recorder.refuse(CellKey { version: copy.shadow(), epoch }, reason);
            }
        }
    }
}
