//! Calls the admin API in-process on behalf of the page's user, so that the web UI and the command line
//! always agree.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use jiff::Timestamp;
use starling_domain::Principal;
use starling_proto::admin::admin_server::Admin;
use starling_proto::admin::resources_server::Resources;
use starling_proto::admin::rollouts_server::Rollouts;
use starling_proto::admin::{
    AbortRolloutRequest, ClusterStatusRequest, ClusterStatusResponse, DeleteResourceRequest,
    DrainNodeRequest, DriftRequest, DriftResponse, EventRecord, EventsRequest, ExplainPredictionsRequest,
    ExplainPredictionsResponse, ExplainRequest, Explanation, GateHistoryRequest, GateHistoryResponse,
    GetResourceRequest, GetRolloutRequest, ListDecisionsRequest, ListDecisionsResponse, ListErrorsRequest,
    ListErrorsResponse, ListModelsResponse, ListNodesResponse, ListRequest, ListResourcesRequest,
    ListResourcesResponse, ListRolloutsRequest, ListRolloutsResponse, ListRoutesResponse,
    ListVersionsResponse, LogsRequest, ModelFactorsRequest, ModelFactorsResponse, ModelSampleRequest,
    ModelSampleResponse, OverviewRequest, OverviewResponse, PromoteRolloutRequest, PutResourceRequest,
    PutResourceResponse, QualityRequest, QualityResponse, QueryRequest, RemoveNodeRequest,
    RequestSchemaRequest, RequestSchemaResponse, Resource, Rollout, RolloutHistoryRequest, RolloutRequest,
    SeriesRequest, SeriesResponse, SetRouteRequest, SignalsRequest, SignalsResponse, SteerJobRequest,
    SteerJobResponse, TestAlertRequest, TestAlertResponse, UndrainNodeRequest, WriteResponse,
};
use starling_resources::tokens::Role;
use starling_server::servers::{AdminService, AuthContext, AuthError, ModelPatterns, least_role};
use tokio::sync::Mutex;
use tonic::{Code, Request, Response, Status};

use super::background::BackgroundCalls;
use super::formatting::moment;
use super::rates::RateCache;
use crate::pages::alert_history::AlertHistoryCache;
use crate::pages::model::{ModelHistoryCache, QualityPanel};
use crate::pages::rollout::RolloutHistoryCache;

/// TTL of cached leader responses, which the users of this node share. Pages refresh every five seconds, so a
/// single user always gets fresh data.
const LEADER_ANSWER_TTL: Duration = Duration::from_secs(4);
/// Timeout for the leader's response. `page.js` gives up after ten seconds.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of recent events that are searched for notable ones.
const NEWEST_EVENTS: u32 = 50;
/// Timeout for the event search if the user may see only some models. Their newest events may lie far back in the
/// history. The result is cached for `SEARCH_TTL`.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(500);
const SEARCH_TTL: Duration = Duration::from_secs(30);
/// Maximum number of token scopes (sets of models) that have a cache.
const SCOPES_MAX: usize = 100;

/// The admin API, as one user may use it. Cheap to clone.
#[derive(Clone)]
pub(crate) struct AdminApi {
    pub(super) service: AdminService,
    pub(super) leader: Arc<LeaderCache>,
    pub(super) auth: AuthContext,
    pub(super) role: Role,
    /// Whether this node cannot reach a quorum, so that no leader would respond.
    pub(super) is_cut_off: bool,
}

/// Makes a method for each call: `Service::method("Name", Request) -> Response`.
macro_rules! calls {
    ($($service:ident::$method:ident($call:literal, $message:ty) -> $answer:ty;)*) => {
        impl AdminApi {
            $(pub(crate) async fn $method(&self, message: $message) -> Result<$answer, Status> {
                self.check($call)?;
                let message = with_caller(&self.auth, message);
                $service::$method(&self.service, message).await.map(Response::into_inner)
            })*
        }

        #[cfg(test)]
        const CALLS: &[&str] = &[$($call),*];
    };
}

calls! {
    Admin::events("Events", EventsRequest) -> <AdminService as Admin>::EventsStream;
    Admin::explain("Explain", ExplainRequest) -> Explanation;
    Admin::explain_predictions("ExplainPredictions", ExplainPredictionsRequest) -> ExplainPredictionsResponse;
    Admin::list_decisions("ListDecisions", ListDecisionsRequest) -> ListDecisionsResponse;
    Admin::signals("Signals", SignalsRequest) -> SignalsResponse;
    Admin::list_errors("ListErrors", ListErrorsRequest) -> ListErrorsResponse;
    Admin::list_models("ListModels", ListRequest) -> ListModelsResponse;
    Admin::list_nodes("ListNodes", ListRequest) -> ListNodesResponse;
    Admin::list_versions("ListVersions", ListRequest) -> ListVersionsResponse;
    Admin::logs("Logs", LogsRequest) -> <AdminService as Admin>::LogsStream;
    Admin::model_factors("ModelFactors", ModelFactorsRequest) -> ModelFactorsResponse;
    Admin::model_sample("ModelSample", ModelSampleRequest) -> ModelSampleResponse;
    Admin::request_schema("RequestSchema", RequestSchemaRequest) -> RequestSchemaResponse;
    Admin::cluster_status("ClusterStatus", ClusterStatusRequest) -> ClusterStatusResponse;
    Admin::drain_node("DrainNode", DrainNodeRequest) -> WriteResponse;
    Admin::drift("Drift", DriftRequest) -> DriftResponse;
    Admin::quality("Quality", QualityRequest) -> QualityResponse;
    Admin::query("Query", QueryRequest) -> <AdminService as Admin>::QueryStream;
    Admin::remove_node("RemoveNode", RemoveNodeRequest) -> WriteResponse;
    Admin::series("Series", SeriesRequest) -> SeriesResponse;
    Admin::set_route("SetRoute", SetRouteRequest) -> WriteResponse;
    Admin::undrain_node("UndrainNode", UndrainNodeRequest) -> WriteResponse;
    Resources::delete_resource("DeleteResource", DeleteResourceRequest) -> WriteResponse;
    Resources::get_resource("GetResource", GetResourceRequest) -> Resource;
    Resources::list_resources("ListResources", ListResourcesRequest) -> ListResourcesResponse;
    Resources::put_resource("PutResource", PutResourceRequest) -> PutResourceResponse;
    Resources::steer_job("SteerJob", SteerJobRequest) -> SteerJobResponse;
    Rollouts::abort_rollout("AbortRollout", AbortRolloutRequest) -> WriteResponse;
    Rollouts::gate_history("GateHistory", GateHistoryRequest) -> GateHistoryResponse;
    Rollouts::get_rollout("GetRollout", GetRolloutRequest) -> Rollout;
    Rollouts::list_rollouts("ListRollouts", ListRolloutsRequest) -> ListRolloutsResponse;
    Rollouts::pause_rollout("PauseRollout", RolloutRequest) -> WriteResponse;
    Rollouts::promote_rollout("PromoteRollout", PromoteRolloutRequest) -> WriteResponse;
    Rollouts::resume_rollout("ResumeRollout", RolloutRequest) -> WriteResponse;
    Rollouts::rollout_history("RolloutHistory", RolloutHistoryRequest)
        -> <AdminService as Rollouts>::RolloutHistoryStream;
    Rollouts::undo_rollout("UndoRollout", RolloutRequest) -> WriteResponse;
}

impl AdminApi {
    /// The current problems (findings) of the cluster.
    pub(crate) async fn overview(&self) -> Result<Arc<OverviewResponse>, Status> {
        self.check("Overview")?;
        let request = Admin::overview(&self.service, self.shared(OverviewRequest::default()));
        self.leader.overview.get_or_fetch(LEADER_ANSWER_TTL, request).await
    }

    /// Only the findings about a model and its versions.
    pub(crate) async fn overview_of(&self, model: &str) -> Result<OverviewResponse, Status> {
        self.check("Overview")?;
        let request = self.shared(OverviewRequest { model: model.to_owned() });
        Admin::overview(&self.service, request).await.map(Response::into_inner)
    }

    /// A model's route with its traffic; `None` if it has none, or the leader does not respond.
    pub(crate) async fn route_of(&self, model: &str) -> Option<starling_proto::admin::Route> {
        if self.check("ListRoutes").is_err() || self.is_cut_off {
            return None;
        }
        let request = self.shared(ListRequest { model: model.to_owned(), ..Default::default() });
        Admin::list_routes(&self.service, request).await.ok()?.into_inner().routes.pop()
    }

    /// Current time by the leader's clock, which evaluates alerts and ends silences. `None` if it is not
    /// known.
    pub(crate) async fn leaders_time(&self) -> Option<Timestamp> {
        self.overview().await.ok()?.leader_unix_us.and_then(moment)
    }

    /// All routes with their traffic. Without a leader, the routes that this node knows.
    pub(crate) async fn list_routes(&self) -> Result<Arc<ListRoutesResponse>, Status> {
        self.check("ListRoutes")?;
        let request = Admin::list_routes(&self.service, self.shared(ListRequest::default()));
        if !self.is_cut_off
            && let Ok(answer) = self.leader.routes.get_or_fetch(LEADER_ANSWER_TTL, request).await
        {
            return Ok(answer);
        }
        let known = ListRequest { stale: true, ..ListRequest::default() };
        let known = Admin::list_routes(&self.service, with_caller(&self.auth, known)).await?;
        Ok(Arc::new(known.into_inner()))
    }

    /// All models as this node knows them.
    pub(crate) async fn all_models(&self) -> Result<Arc<ListModelsResponse>, Status> {
        self.check("ListModels")?;
        let known = ListRequest { stale: true, ..ListRequest::default() };
        let request = Admin::list_models(&self.service, self.shared(known));
        self.leader.models.get_or_fetch(LEADER_ANSWER_TTL, request).await
    }

    /// Evaluates an alert on the current metrics, which only the leader has.
    pub(crate) async fn test_alert(&self, document: String) -> Result<TestAlertResponse, Status> {
        self.check("TestAlert")?;
        if self.is_cut_off {
            return Err(Status::unavailable(
                "without a quorum, the metrics of other nodes are not available",
            ));
        }
        let mut request = with_caller(&self.auth, TestAlertRequest { document });
        request.set_timeout(LEADER_TIMEOUT);
        Resources::test_alert(&self.service, request).await.map(Response::into_inner)
    }

    /// The metrics of all models over the last minute.
    pub(crate) async fn signals_of_models(&self) -> Result<Arc<SignalsResponse>, Status> {
        let about = "model".to_owned();
        let request = Admin::signals(&self.service, self.shared(SignalsRequest { about }));
        self.cached_leader_call("Signals", &self.leader.signals, request).await
    }

    /// All nodes with their load. Their other fields may be some seconds old.
    pub(crate) async fn nodes_with_load(&self) -> Result<Arc<ListNodesResponse>, Status> {
        let request = Admin::list_nodes(&self.service, self.shared(ListRequest::default()));
        self.cached_leader_call("ListNodes", &self.leader.nodes, request).await
    }

    /// The newest events, from new to old.
    pub(crate) async fn newest_events(&self) -> Result<Arc<Vec<EventRecord>>, Status> {
        self.check("Events")?;
        let (timeout, ttl) = if self.auth.models.are_all() {
            (LEADER_TIMEOUT, LEADER_ANSWER_TTL)
        } else {
            (SEARCH_TIMEOUT, SEARCH_TTL)
        };

        // Only events newer than the cached ones are read, because the history file may be long.
        let known = self.leader.events.last().await.unwrap_or_default();
        let request = async {
            let from_index = known.first().map_or(0, |newest| newest.log_index + 1);
            let api_request = EventsRequest { newest: NEWEST_EVENTS, from_index, ..EventsRequest::default() };
            let mut api_request = self.shared(api_request);
            api_request.set_timeout(timeout);

            let mut events = Admin::events(&self.service, api_request).await?.into_inner();
            let mut newest = Vec::new();
            while let Some(event) = events.next().await {
                match event {
                    Ok(event) => newest.push(event),
                    // There was no time to look for older ones.
                    Err(status) if status.code() == Code::DeadlineExceeded => break,
                    Err(status) => return Err(status),
                }
            }

            newest.extend(known.iter().cloned());
            newest.truncate(NEWEST_EVENTS as usize);
            Ok(Response::new(newest))
        };
        self.leader.events.get_or_fetch(ttl, request).await
    }

    async fn cached_leader_call<T>(
        &self,
        call: &str,
        last: &LastResponse<T>,
        request: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<Arc<T>, Status> {
        self.check(call)?;
        if self.is_cut_off {
            return Err(Status::unavailable("this node cannot reach a quorum"));
        }
        last.get_or_fetch(LEADER_ANSWER_TTL, request).await
    }

    /// Builds a request whose response is shared between users, so it depends only on the token's model
    /// scope.
    fn shared<T>(&self, message: T) -> Request<T> {
        let auth =
            AuthContext { models: self.auth.models.clone(), ..AuthContext::unrestricted(Principal::local()) };
        let mut request = with_caller(&auth, message);
        request.set_timeout(LEADER_TIMEOUT);
        request
    }

    /// All resources of a kind, such as `Job`.
    pub(crate) async fn all_resources(&self, kind: &str) -> Result<Vec<Resource>, Status> {
        let mut all = Vec::new();
        let mut after = String::new();
        loop {
            let request = ListResourcesRequest { kind: kind.to_owned(), after, limit: 0, stale: true };
            let answer = self.list_resources(request).await?;
            all.extend(answer.resources);
            if answer.next.is_empty() {
                return Ok(all);
            }
            after = answer.next;
        }
    }

    /// Waits until this node has applied all changes so far, which is a side effect of a read that is not `stale`.
    /// This is needed after a write, because pages read the local state without asking the leader.
    pub(super) async fn catch_up(&self) {
        let everything = ListRequest::default();
        if let Err(status) = self.list_nodes(everything).await {
            tracing::debug!(%status, "a page may show the state from before the change");
        }
    }

    /// Fails unless the user's role permits the API call with this name.
    pub(super) fn check(&self, call: &str) -> Result<(), Status> {
        let given = self.role;
        let least = least_role(call).unwrap_or(Role::Admin);
        if given < least { Err(AuthError::RoleTooSmall { given, least }.into()) } else { Ok(()) }
    }
}

pub(super) fn with_caller<T>(auth: &AuthContext, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(auth.clone());
    request
}

/// Cached responses by the model scope of a token.
#[derive(Default)]
pub(super) struct ResponseCache(parking_lot::Mutex<HashMap<ModelPatterns, Arc<LeaderCache>>>);

impl ResponseCache {
    pub(super) fn about(&self, models: &ModelPatterns) -> Arc<LeaderCache> {
        let mut known = self.0.lock();
        if known.len() >= SCOPES_MAX && !known.contains_key(models) {
            known.clear();
        }
        Arc::clone(known.entry(models.clone()).or_default())
    }
}

/// Cached responses, mostly from the leader, shared by all users who may see the same models.
#[derive(Default)]
pub(crate) struct LeaderCache {
    overview: LastResponse<OverviewResponse>,
    models: LastResponse<ListModelsResponse>,
    routes: LastResponse<ListRoutesResponse>,
    pub(super) histories: AlertHistoryCache,
    nodes: LastResponse<ListNodesResponse>,
    signals: LastResponse<SignalsResponse>,
    events: LastResponse<Vec<EventRecord>>,
    pub(super) rollout_histories: RolloutHistoryCache,
    pub(super) model_histories: ModelHistoryCache,
    pub(super) rates: RateCache,
    pub(super) drifts: BackgroundCalls<DriftResponse>,
    pub(super) qualities: BackgroundCalls<QualityPanel>,
}

type CachedResponse<T> = (Instant, Result<Arc<T>, Status>);

struct LastResponse<T>(Mutex<Option<CachedResponse<T>>>);

impl<T> Default for LastResponse<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> LastResponse<T> {
    /// The last response, however old it is.
    async fn last(&self) -> Option<Arc<T>> {
        let last = self.0.lock().await;
        last.as_ref().and_then(|(_, answer)| answer.as_ref().ok().cloned())
    }

    /// Returns the cached response if it is fresh, and fetches a new one otherwise. Concurrent callers wait
    /// for the same fetch.
    async fn get_or_fetch(
        &self,
        ttl: Duration,
        request: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<Arc<T>, Status> {
        let mut last = self.0.lock().await;
        if let Some((at, answer)) = &*last
            && at.elapsed() < ttl
        {
            return answer.clone();
        }
        let answer = request.await.map(|answer| Arc::new(answer.into_inner()));
        *last = Some((Instant::now(), answer.clone()));
        answer
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[test]
    fn every_call_stands_in_the_table_of_roles() {
        for call in CALLS.iter().chain(&["Overview", "ListRoutes", "TestAlert", "WatchResources"]) {
            assert!(least_role(call).is_some(), "{call}");
        }
    }

    #[tokio::test]
    async fn everybody_gets_the_same_answer_until_it_is_old() {
        let shared = LastResponse::default();
        let duration = LEADER_ANSWER_TTL;
        assert_eq!(*shared.get_or_fetch(duration, ready(Ok(Response::new(1)))).await.unwrap(), 1);
        assert_eq!(*shared.get_or_fetch(duration, pending()).await.unwrap(), 1);
        let answer = Ok(Arc::new(1));
        *shared.0.lock().await = Instant::now().checked_sub(duration).map(|at| (at, answer));
        assert_eq!(*shared.get_or_fetch(duration, ready(Ok(Response::new(2)))).await.unwrap(), 2);
    }
}
