//! The first stage: admits a request, and chooses its version. A refusal here counts against no version. A fence makes
//! a route's traffic switch atomic across nodes.

use std::time::{Duration, Instant};

use starling_engine::InferError;
use starling_engine::parameters;
use starling_proto::inference::ModelInferRequest;

use super::serve::InferenceInner;
use crate::context::{RequestContext, RoutingKey, bounded_by};
use crate::mlserver;
use crate::routing::router::{RouteRequest, Routed, route};
use crate::routing::routing_table::RoutingTable;
use crate::routing::rule_matching::Attributes;
use crate::scheduling::admission::AdmissionPermit;

/// Longest wait of a node that has just started until it has caught up with the cluster. Only then does it
/// report a model as unknown.
const CATCH_UP_WAIT_MAX: Duration = Duration::from_secs(10);
/// Maximum number of requests that may wait for the catch-up, or for a version that no node has loaded. Further ones
/// are refused.
pub(crate) const WAITERS_MAX: usize = 1_024;

impl InferenceInner {
    /// `already_routed` is set if the request is one row of a batch of messages, and its version has been chosen.
    pub(crate) async fn route(
        &self,
        request: &mut ModelInferRequest,
        context: &RequestContext<'_>,
        already_routed: Option<&Routed>,
    ) -> Result<(AdmissionPermit, Routed), InferError> {
        parameters::remove_internal(request);
        let permit = self.admission.enter_as(request, context)?;
        if let Some(routed) = already_routed {
            return Ok((permit, routed.clone()));
        }
        if let Some(epoch) = context.min_epoch {
            Box::pin(self.wait_for_epoch(epoch, context.deadline)).await?;
        }
        let (routed, is_reliable) = match self.route_by_table(request, context, context.arrived) {
            Err(_) => {
                Box::pin(self.wait_until_caught_up(context.deadline)).await?;
                // The table is checked again even without a wait: the node may have caught up since the first
                // check.
                self.route_by_table(request, context, context.arrived)?
            }
            Ok(routed) => routed,
        };
        if is_reliable {
            return Ok((permit, routed));
        }
        let routed = Box::pin(self.route_without_lease(request, context)).await?;
        Ok((permit, routed))
    }

    /// Routes by the current table. Also returns whether the result is reliable for a request that arrived at
    /// `at`. It is, unless the model has a fence and this node's lease from the leader does not cover that time.
    pub(super) fn route_by_table(
        &self,
        request: &ModelInferRequest,
        context: &RequestContext<'_>,
        at: Instant,
    ) -> Result<(Routed, bool), InferError> {
        let table = self.routing.table();
        let names_version = !request.model_version.is_empty();
        let model = names_version.then(|| table.model(&request.model_name)).flatten();
        let version = match model.filter(|model| {
            mlserver::uses_imported_numbers(model, request)
                || mlserver::default_output(model, request, context).is_some()
        }) {
            Some(model) => mlserver::version_meant(model, &request.model_version),
            None => request.model_version.as_str().into(),
        };
        let requested = RouteRequest {
            model: &request.model_name,
            version: &version,
            key: context.routing_key.as_ref().map(RoutingKey::as_str),
            attributes: Attributes { parameters: Some(&request.parameters), metadata: context.metadata },
        };
        let mut routed = route(&table, requested, || self.decisions.next())?;
        routed.record_assignment(|| self.consensus.log_time_at(at));
        // A request that names a version gets it, whatever the weights are.
        let is_reliable =
            routed.model.fence.is_none() || !requested.version.is_empty() || table.lease.covers(at);
        Ok((routed, is_reliable))
    }

    pub(super) async fn wait_for_epoch(
        &self,
        epoch: u64,
        deadline: Option<Instant>,
    ) -> Result<(), InferError> {
        let timeout = bounded_by(deadline, self.config.min_epoch_wait_max);
        self.routing.wait_for(epoch, timeout).await.map_err(|behind| {
            InferError::Unavailable(format!(
                "this node routes by log index {}, the request asks for {epoch} at least; it waited {timeout:?}: try again or ask another node",
                behind.applied_index
            ))
        })
    }

    pub(crate) async fn wait_until_caught_up(&self, deadline: Option<Instant>) -> Result<(), InferError> {
        if self.catching_up.is_caught_up() {
            return Ok(());
        }
        if self.catching_up.serves_stored_state() {
            return Err(still_behind());
        }
        let Ok(_waiter) = self.waiters.try_acquire() else { return Err(still_behind()) };
        if self.catching_up.wait(bounded_by(deadline, CATCH_UP_WAIT_MAX)).await {
            Ok(())
        } else {
            Err(still_behind())
        }
    }

    /// Looks up a named item in the current table. While the node has not caught up, an item that it does not
    /// know may still exist, so the error says that the node is behind.
    pub(crate) fn look_up<T>(
        &self,
        find: impl FnOnce(&RoutingTable) -> Result<T, InferError>,
    ) -> Result<T, InferError> {
        // This is read first, so that the table is at least as new.
        let has_caught_up = self.catching_up.is_caught_up();
        match find(&self.routing.table()) {
            Err(InferError::NotFound(_)) if !has_caught_up => Err(still_behind()),
            found => found,
        }
    }
}

fn still_behind() -> InferError {
    InferError::Unavailable("this node has not caught up with the cluster yet; ask another node".to_owned())
}
