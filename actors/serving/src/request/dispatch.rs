//! Answers an admitted request, on this node if it has the version and capacity, otherwise on a peer. Also
//! defines how long a request waits, and for what, before it fails.

use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_domain::NodeId;
use starling_domain::decision::Decision;
use starling_engine::InferError;
use starling_proto::inference::ModelInferRequest;

use super::serve::InferenceInner;
use crate::context::bounded_by;
use crate::context::{RequestContext, RoutingKey};
use crate::fault::Fault;
use crate::peers::forward::{Forwarded, no_replica};
use crate::routing::router::{RouteRequest, Routed, route};
use crate::routing::routing_table::{RoutedVersion, RoutingTable};
use crate::routing::rule_matching::Attributes;
use crate::scheduling::admission::AdmissionPermit;
use crate::timed_response::TimedResponse;
use crate::traffic::request_counts::CountGuard;
use crate::versions::host::LoadedVersion;
use crate::versions::node_response::NodeResponse;
use crate::versions::request_timer::RequestTimer;
use crate::versions::served_version::ServeError;

/// Longest wait for a ready version that no live node can serve, because its node has just died or this one
/// has just started. A version that is loaded on demand is waited for as long as loading may take.
const HOLDER_WAIT_MAX: Duration = Duration::from_secs(5);
/// Longest wait of a node that has just started until it has caught up with the cluster. Only then does it
/// report a model as unknown.
const CATCH_UP_WAIT_MAX: Duration = Duration::from_secs(10);
/// Most requests that may wait for such a version at once. Further ones are refused.
pub(crate) const WAITERS_MAX: usize = 1_024;

impl InferenceInner {
    pub(crate) async fn admit_and_route(
        &self,
        request: &ModelInferRequest,
        context: &RequestContext<'_>,
        routed: Option<&Routed>,
    ) -> Result<(AdmissionPermit, Routed), InferError> {
        let admitted = self.admission.enter(request)?;
        if let Some(routed) = routed {
            return Ok((admitted, routed.clone()));
        }
        if let Some(epoch) = context.min_epoch {
            Box::pin(self.wait_for_epoch(epoch, context.deadline)).await?;
        }
        let (routed, may_rely) = match self.route(request, context, context.arrived) {
            Err(_) => {
                Box::pin(self.wait_until_caught_up(context.deadline)).await?;
                // The table is checked again even without a wait: the node may have caught up since the first
                // look.
                self.route(request, context, context.arrived)?
            }
            Ok(routed) => routed,
        };
        if may_rely {
            return Ok((admitted, routed));
        }
        let routed = Box::pin(self.route_without_lease(request, context)).await?;
        Ok((admitted, routed))
    }

    /// Routes by the current table. Also returns whether the result is reliable for a request that arrived at
    /// `at`. It always is, unless the model has a fence.
    pub(crate) fn route(
        &self,
        request: &ModelInferRequest,
        context: &RequestContext<'_>,
        at: Instant,
    ) -> Result<(Routed, bool), InferError> {
        let asked = RouteRequest {
            model: &request.model_name,
            version: &request.model_version,
            key: context.routing_key.as_ref().map(RoutingKey::as_str),
            attributes: Attributes { parameters: Some(&request.parameters), metadata: context.metadata },
        };
        let table = self.routing.table();
        let mut routed = route(&table, asked, || self.decisions.next())?;
        if table.ids_include_draw {
            routed.record_draw(|| self.consensus.log_time_at(at));
        }
        // A request that names a version gets it, whatever the weights are.
        let may_rely = routed.model.fence.is_none() || !asked.version.is_empty() || table.lease.covers(at);
        Ok((routed, may_rely))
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
        if self.catching_up.is_over() {
            return Ok(());
        }
        let Ok(_waiter) = self.waiters.try_acquire() else { return Err(still_behind()) };
        match self.catching_up.wait(bounded_by(deadline, CATCH_UP_WAIT_MAX)).await {
            true => Ok(()),
            false => Err(still_behind()),
        }
    }

    /// Looks up a named item in the current table. While the node has not caught up, an item that it does not
    /// know may still exist, so the error says that the node is behind.
    pub(crate) fn look_up<T>(
        &self,
        find: impl FnOnce(&RoutingTable) -> Result<T, InferError>,
    ) -> Result<T, InferError> {
        // This is read first, so that the table is at least as new.
        let is_level = self.catching_up.is_over();
        match find(&self.routing.table()) {
            Err(InferError::NotFound(_)) if !is_level => Err(still_behind()),
            found => found,
        }
    }

    /// Returns the answer. If a version other than the stable one fails through no fault of the caller, the
    /// stable one answers instead, provided that the rollout allows it and there is time. The failure is
    /// counted all the same.
    pub(crate) async fn answer_or_retry(
        &self,
        request: Box<ModelInferRequest>,
        routed: &Routed,
        context: &RequestContext<'_>,
        count: &mut CountGuard<'_>,
        lacks_input: Option<&InferError>,
    ) -> Result<NodeResponse, InferError> {
        // The tensors are shared, not copied.
        let spare = routed.retried_on().map(|stable| (stable, request.clone()));
        // If another version can answer, there is no wait for a node that has this one.
        let patience = if spare.is_some() { Duration::ZERO } else { HOLDER_WAIT_MAX };
        let answer = match lacks_input {
            Some(error) => Err(error.clone()),
            None => self.answer(request, &routed.version, &routed.decision, context, patience).await,
        };
        if let Err(error) = &answer {
            count.end(context.arrived.elapsed(), Some(error));
            self.error_texts.record(routed, context.request_id, error);
        }
        let (error, stable, request) = match (answer, spare) {
            (Err(error), Some((stable, request))) if is_worth_a_retry(&error, context.deadline) => {
                (error, stable, request)
            }
            (answer, _) => return answer,
        };
        self.metrics.retried_on_stable(&routed.version);
        tracing::debug!(%error, decision = %routed.decision, "retried on the stable version");
        let second = self.answer(request, stable, &routed.decision, context, HOLDER_WAIT_MAX);
        let second = Box::pin(second).await?;
        Ok(NodeResponse { retried_on: Some(Arc::clone(stable)), ..second })
    }

    /// Returns the answer and the node that gave it. A draining node asks its peers first.
    pub(super) async fn answer(
        &self,
        mut request: Box<ModelInferRequest>,
        version: &RoutedVersion,
        decision: &Decision,
        context: &RequestContext<'_>,
        patience: Duration,
    ) -> Result<NodeResponse, InferError> {
        // A peer gets only these inputs too, so it needs to know nothing about the other fields.
        version.schema.fit(&mut request, &version.version)?;
        self.usage.record(version);
        if !self.routing.is_draining(self.this_node)
            && let Some(loaded) = self.local.get(version.id)
            && loaded.is_healthy()
        {
            let trace = loaded.is_remote().then(|| context.trace()).flatten();
            let here = loaded
                .infer_timed(*request, context.request_id, context.arrived, context.deadline, trace)
                .await;
            return match here {
                Ok((answer, account)) => Ok(self.own_answer(answer, account, context)),
                // The version was given up or unloaded while the request waited.
                Err(ServeError { error: error @ InferError::Unavailable(_), overflow: Some(overflow) }) => {
                    let request = Box::new(loaded.restore(&overflow));
                    Box::pin(self.answer_elsewhere(
                        request,
                        version,
                        decision,
                        context,
                        patience,
                        Some(error),
                    ))
                    .await
                }
                Err(refused) => {
                    Box::pin(self.answer_where_there_is_room(refused, &loaded, version, decision, context))
                        .await
                }
            };
        }
        // Boxed, because every request holds space for the largest of its futures.
        Box::pin(self.answer_elsewhere(request, version, decision, context, patience, None)).await
    }

    async fn answer_here(
        &self,
        version: &Arc<LoadedVersion>,
        request: Box<ModelInferRequest>,
        context: &RequestContext<'_>,
    ) -> Result<NodeResponse, InferError> {
        let trace = version.is_remote().then(|| context.trace()).flatten();
        let (answer, account) = version
            .infer_timed(*request, context.request_id, context.arrived, context.deadline, trace)
            .await?;
        Ok(self.own_answer(answer, account, context))
    }

    fn own_answer(
        &self,
        answer: TimedResponse,
        account: RequestTimer,
        context: &RequestContext<'_>,
    ) -> NodeResponse {
        if let Some(span) = context.traced {
            span.add_run(&answer);
        }
        let (by, account) = (self.this_node, Some(account));
        NodeResponse { response: answer.response, by, account, retried_on: None }
    }

    /// Forwards a request for which this node is too busy to one less busy peer. If that peer has no room
    /// either, this node's refusal stands: a peer does not forward requests, and no second peer is asked.
    async fn answer_where_there_is_room(
        &self,
        refused: ServeError,
        loaded: &LoadedVersion,
        version: &RoutedVersion,
        decision: &Decision,
        context: &RequestContext<'_>,
    ) -> Result<NodeResponse, InferError> {
        let ServeError { error, overflow } = refused;
        let Some(overflow) = overflow else { return Err(error) };
        let is_serving = |node_id: NodeId| !self.routing.is_draining(node_id);
        let mut holders = self.forwarder.candidates(version, is_serving);
        holders.retain(|holder| is_serving(holder.node_id));
        let inside = self.admission.inside();
        let chosen = self.overflow.choose(holders, version.id, inside, Instant::now(), rand::random());
        let Some(peer) = chosen else { return Err(error) };
        let forwarded = Forwarded {
            request: &loaded.restore(&overflow),
            version,
            epoch: decision.epoch.get(),
            decision: &decision.to_string(),
            principal: &context.principal,
            deadline: context.deadline,
            traced: context.traced,
            request_id: context.request_id,
        };
        match self.forwarder.request(forwarded, &peer).await {
            Ok(response) => Ok(NodeResponse { response, by: peer.node_id, account: None, retried_on: None }),
            Err(InferError::Overloaded { retry_after, .. }) => {
                self.overflow.mark_full(peer.node_id, version.id, retry_after, Instant::now());
                Err(error)
            }
            Err(InferError::Unavailable(_)) => Err(error),
            Err(its_own) => Err(its_own),
        }
    }

    /// The version with the most traffic, if the route no longer names `version`, and both take the same requests.
    fn successor_of(&self, version: &RoutedVersion) -> Option<Arc<RoutedVersion>> {
        let table = self.routing.table();
        let model =
            table.model(version.key.model.as_str()).filter(|it| it.model.id == version.id.model_id)?;
        let is_routed = model.versions_in_route().any(|routed| routed.id == version.id);
        model
            .representative()
            .filter(|it| !is_routed && it.version.signature == version.version.signature)
            .cloned()
    }

    /// Asks peers. If none can answer, runs the request here if that has become possible; otherwise waits for
    /// the next change of the versions that nodes have. `refused_here` is the error of this node's own
    /// version, if it had the request.
    async fn answer_elsewhere(
        &self,
        request: Box<ModelInferRequest>,
        version: &RoutedVersion,
        decision: &Decision,
        context: &RequestContext<'_>,
        patience: Duration,
        refused_here: Option<InferError>,
    ) -> Result<NodeResponse, InferError> {
        let decision_id = decision.to_string();
        let forwarded = Forwarded {
            request: &request,
            version,
            epoch: decision.epoch.get(),
            decision: &decision_id,
            principal: &context.principal,
            deadline: context.deadline,
            traced: context.traced,
            request_id: context.request_id,
        };
        let is_serving = |node_id: NodeId| !self.routing.is_draining(node_id);
        let mut view = self.board.watch_view();
        let mut waiter = None;
        let (mut waiting_since, mut waits_in_place, mut has_failed_in_place) = (None, false, false);
        loop {
            view.mark_unchanged();
            if has_failed_in_place && let Some(successor) = self.successor_of(version) {
                drop(waiter);
                let answer = Box::pin(self.answer(request, &successor, decision, context, patience)).await?;
                return Ok(NodeResponse { retried_on: Some(successor), ..answer });
            }
            let mut candidates = self.forwarder.candidates(version, is_serving);
            let here = self.local.get(version.id);
            if here.is_some() {
                // Another draining node is no better than this one.
                candidates.retain(|holder| is_serving(holder.node_id));
            }
            let refusal = match self.forwarder.forward(forwarded, candidates).await {
                Err(refusal @ InferError::Unavailable(_)) => refusal,
                Err(error) => return Err(error),
                Ok((response, by)) => {
                    return Ok(NodeResponse { response, by, account: None, retried_on: None });
                }
            };
            if let Some(here) = here {
                return match refused_here {
                    // This version would refuse again, and count the refusal twice.
                    Some(refused) if !here.is_healthy() => Err(refused),
                    _ => self.answer_here(&here, request, context).await,
                };
            }
            if waiter.is_none() {
                let place = self.waiters.try_acquire().map_err(|_| no_replica(version))?;
                waiter = Some((place, self.usage.wait_for(version)));
            }
            let is_on_demand = self.board.view().is_available_on_demand(version);
            // If a version has not loaded in the place of the live one, the earlier split is about to return.
            if waits_in_place && !is_on_demand {
                (waiting_since, has_failed_in_place) = (None, true);
            }
            waits_in_place = is_on_demand && !version.loads_on_demand && request.model_version.is_empty();
            let longest = if is_on_demand { self.config.load_timeout } else { patience };
            let waited = waiting_since.get_or_insert_with(Instant::now).elapsed();
            let left = bounded_by(context.deadline, longest.saturating_sub(waited));
            if !matches!(tokio::time::timeout(left, view.changed()).await, Ok(Ok(()))) {
                return Err(if is_on_demand {
                    not_loaded_in_time(version, context.deadline)
                } else {
                    refusal
                });
            }
        }
    }
}

fn not_loaded_in_time(version: &RoutedVersion, deadline: Option<Instant>) -> InferError {
    let (model, label) = (&version.key.model, &version.version.label);
    let text = format!(
        "version '{label}' of model '{model}' was idle and is still being loaded; try again, or allow the request more time"
    );
    match deadline {
        Some(deadline) if deadline <= Instant::now() => InferError::DeadlineExceeded(text),
        _ => InferError::Unavailable(text),
    }
}

fn still_behind() -> InferError {
    InferError::Unavailable("this node has not caught up with the cluster yet; ask another node".to_owned())
}

/// Whether the failure is not the caller's fault and there is time left.
fn is_worth_a_retry(error: &InferError, deadline: Option<Instant>) -> bool {
    Fault::of(error).allows_fallback() && deadline.is_none_or(|deadline| deadline > Instant::now())
}
