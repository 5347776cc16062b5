//! The gRPC service `Resources`, for declared objects such as jobs, alerts and tokens. It validates their documents,
//! because the Raft log only stores them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use starling_control::catalog::{KINDS, find_kind, notices, summary_of};
use starling_control::teams::Team;
use starling_domain::resources::{Detail, Expected, Resource as Declared};
use starling_domain::{
    Command, EntryContext, Event, KindName, LogIndex, Rejection, ResourceCommand, ResourceEvent, ResourceKey,
    State,
};
use starling_jobs::Job;
use starling_monitoring::alerts::readings::EvaluationContext;
use starling_monitoring::alerts::{self, Alert, CurrentValues, Silence};
use starling_monitoring::inference_log::{Capture, ensure_key, retention};
use starling_monitoring::quality::Quality;
use starling_proto::admin::resources_server::Resources;
use starling_proto::admin::test_alert_response::Reading;
use starling_proto::admin::*;
use starling_raft::log::history::{HistoryGap, HistoryPage, HistoryRecord};
use starling_resources::document::spec;
use starling_resources::ranking::Ranking;
use starling_resources::suggestions::did_you_mean;
use starling_resources::tokens::{Role, token_status};
use starling_resources::{Document, Kind};
use tokio::sync::mpsc::Sender;
use tonic::{Result, Status};

use super::events::displayed::{displayed_document, template_without_urls};
use super::events::pages::{EventFilter, lost_text, lost_time_us, page, page_back};
use super::monitoring::overview;
use super::{
    AdminService, ResponseStream, automations, invalid, jobs, lists, lookups, progress, remotes,
    resource_permissions, streams, team_conflicts,
};
use crate::caller::Caller;
use crate::node::{Node, RunningNode};
use crate::proposals::{self, AdminWrite};
use crate::releases::checks::signature_compatibility::joined;
use crate::servers::auth::auth_context::ModelPatterns;
use crate::servers::auth::scope::{Access, ResourceView, Scope};
use crate::servers::auth::security;
use crate::servers::errors::propose_status;
use crate::servers::grpc_calls::grpc_calls;
use crate::{other_nodes, quality};

const PAGE_LENGTH: usize = 500;
const PAGE_BYTES: usize = 4 << 20;
/// Testing an alert may need metrics over a time window that no declared alert uses. All healthy nodes report such a
/// new window within this time.
const COUNTED_WITHIN: Duration = Duration::from_secs(10);
/// Number of events that are read at a time, and of changes that wait for a slow client.
const EVENTS_PAGE: usize = 256;

grpc_calls! {
    impl Resources for AdminService {
        type WatchResourcesStream = ResponseStream<ResourceChange>;

        with caller:
        fn put_resource(PutResourceRequest) -> PutResourceResponse;
        fn get_resource(GetResourceRequest) -> Resource;
        fn list_resources(ListResourcesRequest) -> ListResourcesResponse;
        fn delete_resource(DeleteResourceRequest) -> WriteResponse;
        fn watch_resources(WatchResourcesRequest) -> ResponseStream<ResourceChange>;
        fn test_contact(TestContactRequest) -> TestContactResponse;
        fn test_alert(TestAlertRequest) -> TestAlertResponse;
        fn steer_job(SteerJobRequest) -> SteerJobResponse;
        fn start_job_run(StartJobRunRequest) -> StartJobRunResponse;
        fn cancel_job_run(CancelJobRunRequest) -> SteerJobResponse;
        fn steer_automation(SteerAutomationRequest) -> SteerAutomationResponse;
        fn read_lookup(ReadLookupRequest) -> ReadLookupResponse;
    }
}

impl AdminService {
    async fn put_resource(&self, caller: Caller, request: PutResourceRequest) -> Result<PutResourceResponse> {
        let node = self.node.clone();
        self.on_control(caller.timeout, async move { put(&node, caller, request).await }).await
    }

    async fn get_resource(&self, caller: Caller, request: GetResourceRequest) -> Result<Resource> {
        let Caller { timeout, models, role, .. } = caller;
        let node = self.node.clone();
        let GetResourceRequest { kind, name, stale } = request;
        self.on_control(timeout, async move {
            let key = key(&kind, &name)?;
            let applied = lists::state(node.running()?, stale, timeout).await?;
            let resource = find_visible(&applied.state, &key, &models)?;
            let view = Scope { state: &applied.state, models: &models }.for_current(&key);
            let mut details = details(resource);
            if key.kind.as_str() == Job::NAME {
                progress::add(node.running()?, resource.uid.get(), &mut details, timeout).await;
            }
            if key.kind.as_str() == Alert::NAME && !stale && !details.is_empty() {
                let within = other_nodes::LEADER_TIMEOUT.min(timeout / 2);
                add_current_values(node.running()?, &applied.state, &models, resource, &mut details, within)
                    .await;
            }
            let visible = |ResourceDetail { about, json }| {
                Some(ResourceDetail { json: view.detail(&about, &json)?, about })
            };
            Ok(Resource {
                details: details.into_iter().filter_map(visible).collect(),
                ..for_role(visible_resource(resource, &view), role)
            })
        })
        .await
    }

    async fn list_resources(
        &self,
        caller: Caller,
        request: ListResourcesRequest,
    ) -> Result<ListResourcesResponse> {
        let Caller { timeout, models, role, .. } = caller;
        let node = self.node.clone();
        self.on_control(timeout, async move {
            let kind = kind(&request.kind)?;
            let applied = lists::state(node.running()?, request.stale, timeout).await?;
            let (resources, next) = one_page(&applied.state, &kind, &request, &models);
            let resources = resources.into_iter().map(|resource| for_role(resource, role)).collect();
            Ok(ListResourcesResponse { resources, next, applied_index: applied.index.get() })
        })
        .await
    }

    async fn delete_resource(&self, caller: Caller, request: DeleteResourceRequest) -> Result<WriteResponse> {
        let node = self.node.clone();
        self.on_control(caller.timeout, async move {
            let key = key(&request.kind, &request.name)?;
            let state = node.running()?.consensus.applied().state;
            resource_permissions::check(&caller, &state, &key, None)?;
            lookups::check_delete(node.running()?, &key, caller.timeout / 2).await?;
            let stored = state.resources.get(&key).map(|stored| &*stored.document);
            let team_notice = || team_notice(&node, &key, stored?);
            let notice = notices::on_delete(&key, &state).or_else(team_notice).unwrap_or_default();
            let has_finalizer = find_kind(&request.kind).is_some_and(|kind| kind.has_finalizer);
            let uid = (request.uid > 0).then(|| LogIndex::new(request.uid));
            if key.kind.as_str() == Capture::NAME && !request.dry_run {
                keep_retention(&node, &caller, &key).await?;
            }
            let command = Command::Resource(ResourceCommand::Delete { key, uid, at_once: !has_finalizer });
            if request.dry_run {
                let changed = !would_cause(&node, &caller, &command).await?.is_empty();
                return Ok(WriteResponse { changed, notice, ..WriteResponse::default() });
            }
            let write = AdminWrite::new(&request.request_id, command)?;
            Ok(WriteResponse {
                notice,
                ..proposals::answer(&proposals::submit(&node, &caller, write).await?)
            })
        })
        .await
    }

    async fn watch_resources(
        &self,
        caller: Caller,
        request: WatchResourcesRequest,
    ) -> Result<ResponseStream<ResourceChange>> {
        let Caller { timeout, models, .. } = caller.clone();
        let kind = (!request.kind.is_empty()).then(|| kind(&request.kind)).transpose()?;
        streams::followed(&self.node, caller, EVENTS_PAGE, move |node, sender| async move {
            let name = request.name.clone();
            let is_wanted = move |key: &ResourceKey| {
                kind.as_ref().is_none_or(|kind| key.kind == *kind)
                    && (name.is_empty() || key.name.as_str() == name)
            };
            match request.newest {
                0 => send_changes(&node, &request, &models, timeout, is_wanted, &sender).await,
                _ => send_newest(&node, &request, &models, timeout, is_wanted, &sender).await,
            }
        })
    }

    async fn test_contact(&self, caller: Caller, request: TestContactRequest) -> Result<TestContactResponse> {
        resource_permissions::check_contact_test(&caller, &request.name)?;
        let Caller { timeout, .. } = caller;
        let node = self.node.clone();
        let name = request.name;
        self.on_control(timeout, async move {
            let running = node.running()?;
            let applied = lists::state(running, false, timeout).await?;
            find(&applied.state, &key("Contact", &name)?)?;
            let result = running.resources.dispatcher.test(&name).await;
            let problem = result.err().map(|error| error.to_string()).unwrap_or_default();
            Ok(TestContactResponse { node_id: running.consensus.node_id().get(), problem })
        })
        .await
    }

    async fn read_lookup(&self, caller: Caller, request: ReadLookupRequest) -> Result<ReadLookupResponse> {
        let node = self.node.clone();
        self.on_control(caller.timeout, async move { lookups::read(node.running()?, &caller, request).await })
            .await
    }

    async fn test_alert(&self, caller: Caller, request: TestAlertRequest) -> Result<TestAlertResponse> {
        let Caller { timeout, models, role, .. } = caller;
        let node = self.node.clone();
        let document = request.document;
        self.on_control(timeout, async move {
            let Document { text, .. } = Document::read(json(&document)?, KINDS).map_err(invalid)?;
            let condition = alerts::condition_of(&text).map_err(invalid)?;
            let running = node.running()?;
            let state = lists::state(running, false, timeout / 2).await?.state;
            let within = COUNTED_WITHIN.min(timeout / 2);
            let reports = running.inference.reports().fetch_with_windows(&condition.windows(), within).await;
            let mut reports = reports.map_err(|error| Status::unavailable(error.to_string()))?;

            // A measurement reads the inference log, which viewers may not query. They get the leader's results.
            if security::check(role, Role::Deployer).is_ok() {
                quality::measure_for_test(&node, &state, &condition, |name| models.have(name), &mut reports)
                    .await?;
            }
            let live = other_nodes::live(running);
            let readings =
                overview::with_context(running, &state, &live, &reports, &models, |mut context| {
                    alerts::test(&condition, &mut context)
                });
            let readings = readings.into_iter().map(|(about, description, holds)| Reading {
                about,
                says: description,
                holds,
            });

            // The reason would reveal to the member of a team which names of other teams exist.
            let is_visible =
                models.teams().is_none() || condition.only.as_deref().is_none_or(|only| models.cover(only));
            let problem = if is_visible {
                alerts::cannot_fire(&condition, &state).unwrap_or_default()
            } else {
                String::new()
            };
            Ok(TestAlertResponse { readings: readings.collect(), problem })
        })
        .await
    }

    async fn steer_job(&self, caller: Caller, request: SteerJobRequest) -> Result<SteerJobResponse> {
        let node = self.node.clone();
        self.on_control(caller.timeout, async move { jobs::steer(&node, caller, request).await }).await
    }

    async fn start_job_run(
        &self,
        caller: Caller,
        request: StartJobRunRequest,
    ) -> Result<StartJobRunResponse> {
        let node = self.node.clone();
        self.on_control(caller.timeout, async move { jobs::start(&node, caller, request).await }).await
    }

    async fn cancel_job_run(&self, caller: Caller, request: CancelJobRunRequest) -> Result<SteerJobResponse> {
        let node = self.node.clone();
        self.on_control(caller.timeout, async move { jobs::cancel(&node, caller, request).await }).await
    }

    async fn steer_automation(
        &self,
        caller: Caller,
        request: SteerAutomationRequest,
    ) -> Result<SteerAutomationResponse> {
        let node = self.node.clone();
        self.on_control(caller.timeout, async move { automations::steer(&node, caller, request).await }).await
    }
}

/// Stores the retention of a `Capture` that is about to be deleted, so that the logged rows still expire.
async fn keep_retention(node: &Node, caller: &Caller, key: &ResourceKey) -> Result<()> {
    let state = lists::state(node.running()?, false, caller.timeout / 2).await?.state;
    let Some(capture) = state.resources.get(key) else { return Ok(()) };
    for command in retention::before_deletion(&state, capture) {
        proposals::submit(node, caller, AdminWrite::new("", command)?).await?;
    }
    Ok(())
}

async fn put(node: &Arc<Node>, caller: Caller, request: PutResourceRequest) -> Result<PutResourceResponse> {
    let Document { key, text, needs, .. } =
        Document::read(json(&request.document)?, KINDS).map_err(invalid)?;
    let expected = match request.expected_revision {
        None => Expected::Anything,
        Some(0) => Expected::Nothing,
        Some(revision) => Expected::Revision(LogIndex::new(revision)),
    };
    resource_permissions::check(&caller, &node.running()?.consensus.applied().state, &key, Some(&text))?;
    let kind = key.kind.to_string();
    let name = key.name.to_string();
    let running = node.running()?;
    if kind == Quality::NAME {
        quality::check(node, &name, &text, request.dry_run).await?;
    }

    // In a dry run, the `quality` of the same manifest has not been applied.
    if !request.dry_run
        && kind == Alert::NAME
        && let Ok(condition) = alerts::condition_of(&text)
    {
        let state = running.consensus.applied().state;
        let mut models = state.models.iter().filter(|model| caller.models.cover(model.name.as_str()));
        models.try_for_each(|model| Quality::check_alert(&state, model, &condition)).map_err(invalid)?;
    }

    if kind == Ranking::NAME {
        let document: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
        let ranking = serde_json::from_value::<Ranking>(document["spec"].clone()).ok();
        let state = running.consensus.applied().state;
        ranking.map_or(Ok(()), |it| it.check_model(&state, &name)).map_err(Status::invalid_argument)?;
    }

    if kind == Job::NAME {
        remotes::check_stream(&running.consensus.applied().state, &text)?;
    }
    // The key comes first, so that no row is hashed without it.
    if kind == Capture::NAME && !request.dry_run {
        ensure_key(&running.consensus, caller.timeout).await.map_err(|error| propose_status(&error))?;
    }
    let _team_guard = team_conflicts::check_put(node, &caller, &key, &text).await?;
    lookups::check_put(running, &key, &text, request.dry_run, caller.timeout / 2).await?;

    // The notice is computed later, when this node has caught up and knows even a model that was just pushed.
    let notice = || {
        let state = running.consensus.applied().state;
        let scope = Scope { state: &state, models: &caller.models };
        let notice =
            hidden_alert_notice(scope, &key, &text).or_else(|| notices::on_apply(&key, &text, &state));
        joined(notice.unwrap_or_default(), team_notice(node, &key, &text))
    };

    let put = ResourceCommand::Put { key: key.clone(), document: Arc::clone(&text), needs, expected };
    let command = Command::Resource(put);
    if request.dry_run {
        let events = would_cause(node, &caller, &command).await?;
        return Ok(PutResourceResponse {
            kind,
            name,
            changed: !events.is_empty(),
            log_index: 0,
            notice: notice(),
        });
    }

    let write = AdminWrite::new(&request.request_id, command)?;
    let accepted = proposals::submit(node, &caller, write).await?;
    team_conflicts::check_stored(node, &caller, &key, &text).await?;
    let changed = accepted.changed;
    let log_index = accepted.log_index.get();
    Ok(PutResourceResponse { kind, name, changed, log_index, notice: notice() })
}

/// Replaces the warning about a silence if that would reveal whether another team has an alert of this name. The text
/// is empty for a pattern, which may match visible alerts too.
fn hidden_alert_notice(scope: Scope<'_>, key: &ResourceKey, document: &str) -> Option<String> {
    if key.kind.as_str() != Silence::NAME {
        return None;
    }
    let alert = spec::<Silence>(document)?.alert;
    if scope.models.cover(&alert) || scope.shows_name("alert", &alert) {
        None
    } else if alert.contains('*') {
        Some(String::new())
    } else {
        Some(format!(
            "silence {}: there is no alert '{alert}' that you may access; `starling get alerts` lists them",
            key.name
        ))
    }
}

/// The status of a silence that has no effect. No controller keeps it, so it is computed for each list.
fn silence_status(scope: Scope<'_>, Declared { key, document, .. }: &Declared) -> Option<String> {
    if key.kind.as_str() != Silence::NAME {
        return None;
    }
    let notice = hidden_alert_notice(scope, key, document)
        .or_else(|| notices::on_apply(key, document, scope.state))?;
    (!notice.is_empty()).then(|| serde_json::json!({ "state": "noMatch", "reason": notice }).to_string())
}

/// The warning about a team that is applied or deleted.
fn team_notice(node: &Node, key: &ResourceKey, document: &str) -> Option<String> {
    if key.kind.as_str() != Team::NAME {
        return None;
    }
    let team = spec::<Team>(document)?;
    Some(format!("team {}: {}", key.name, team.jwt_roles_warning(&node.settings.jwt_roles)?))
}

/// Refreshes an alert's details, each of which is about one object, such as a model. The JSON field `why` gets the
/// current value, and its stored text moves to `recorded`. If the leader does not respond, `why` reports missing data.
async fn add_current_values(
    running: &RunningNode,
    state: &State,
    models: &ModelPatterns,
    alert: &Declared,
    details: &mut [ResourceDetail],
    timeout: Duration,
) {
    let reports = running.inference.reports().cached(timeout).await.unwrap_or_default();
    let live = other_nodes::live(running);
    let current = |mut context: EvaluationContext<'_>| CurrentValues::new(alert, &mut context);
    let Some(current) = overview::with_context(running, state, &live, &reports, models, current) else {
        return;
    };
    let is_visible = |about: &str| about.parse().is_ok_and(|object| Scope { state, models }.shows(&object));
    for detail in details.iter_mut().filter(|detail| is_visible(&detail.about)) {
        let Ok(serde_json::Value::Object(mut fields)) = serde_json::from_str(&detail.json) else { continue };
        let Some(recorded) = fields.remove("why") else { continue };
        let reason = current.describe(&detail.about, recorded.as_str().unwrap_or_default());
        fields.extend([("why".to_owned(), reason.into()), ("recorded".to_owned(), recorded)]);
        detail.json = serde_json::Value::Object(fields).to_string();
    }
}

fn json(document: &str) -> Result<serde_json::Value, Status> {
    serde_json::from_str(document)
        .map_err(|error| Status::invalid_argument(format!("the document is not JSON: {error}")))
}

/// Returns the events that the command would cause now. Fails if proposing the command would be refused.
async fn would_cause(node: &Node, caller: &Caller, command: &Command) -> Result<Vec<Event>> {
    let running = node.running()?;
    let timeout = caller.timeout / 2;
    let readable = running.consensus.require_feature_level(command, timeout).await;
    readable.map_err(|error| propose_status(&error))?;
    let state = lists::state(running, false, timeout).await?.state;
    let context = EntryContext {
        log_index: LogIndex::default(),
        log_time: state.cluster.log_time,
        wall_time: state.cluster.wall_time,
        principal: caller.principal.clone(),
        request_id: super::request_id("")?,
    };
    state.decide(&context, command).map_err(|rejection| propose_status(&rejection.into()))
}

fn kind(name: &str) -> Result<KindName> {
    let known = find_kind(name).ok_or_else(|| {
        let known: Vec<&str> = KINDS.iter().map(starling_resources::KindInfo::list_name).collect();
        let suggestion = did_you_mean(name, known.iter().copied());
        Status::invalid_argument(format!(
            "there is no kind '{name}'; expected one of {}{suggestion}",
            known.join(", ")
        ))
    })?;
    known.key().map_err(invalid)
}

pub(super) fn key(kind_name: &str, name: &str) -> Result<ResourceKey> {
    Ok(ResourceKey { kind: kind(kind_name)?, name: name.parse().map_err(invalid)? })
}

pub(super) fn find<'a>(state: &'a State, key: &ResourceKey) -> Result<&'a Arc<Declared>, Status> {
    let found = state.resources.get(key);
    found.ok_or_else(|| propose_status(&Rejection::UnknownResource(key.clone()).into()))
}

/// Like [`find`], but a resource that is hidden from the caller is reported as unknown.
pub(super) fn find_visible<'a>(
    state: &'a State,
    key: &ResourceKey,
    models: &ModelPatterns,
) -> Result<&'a Arc<Declared>, Status> {
    let resource = find(state, key)?;
    let view = Scope { state, models }.for_current(key);
    if view.access == Access::Nothing {
        return Err(propose_status(&Rejection::UnknownResource(key.clone()).into()));
    }
    Ok(resource)
}

/// Returns a page with at least one document, even if that exceeds the size limit.
/// Also returns the name after which the next page starts; empty on the last page.
fn one_page(
    state: &State,
    kind: &KindName,
    request: &ListResourcesRequest,
    models: &ModelPatterns,
) -> (Vec<Resource>, String) {
    let length_max = match request.limit as usize {
        0 => PAGE_LENGTH,
        wanted => wanted.min(PAGE_LENGTH),
    };
    let mut resources: Vec<Resource> = Vec::new();
    let mut bytes: usize = 0;
    for declared in state.resources.for_kind(kind) {
        if declared.key.name.as_str() <= request.after.as_str() {
            continue;
        }
        let view = Scope { state, models }.for_current(&declared.key);
        if view.access == Access::Nothing {
            continue;
        }
        bytes += declared.document.len();
        if let Some(last) = resources.last()
            && (resources.len() == length_max || bytes > PAGE_BYTES)
        {
            let next = last.name.clone();
            return (resources, next);
        }
        let mut resource = visible_resource(declared, &view);
        if view.access >= Access::Document
            && let Some(status) = silence_status(Scope { state, models }, declared)
        {
            resource.status = status;
        }
        resources.push(resource);
    }

    (resources, String::new())
}

fn visible_resource(declared: &Declared, view: &ResourceView<'_>) -> Resource {
    let status = declared.status.as_ref().map(|status| view.status(status));
    let status = status.or_else(|| token_status(declared, Timestamp::now())).unwrap_or_default();
    Resource {
        kind: declared.key.kind.to_string(),
        name: declared.key.name.to_string(),
        uid: declared.uid.get(),
        revision: declared.revision.get(),
        document: view.document(&declared.document),
        status,
        going: declared.is_terminating,
        summary: if view.access >= Access::Document { summary_of(declared) } else { String::new() },
        details: Vec::new(),
    }
}

/// A deployer needs a template's webhooks, because `starling release` makes the plan.
fn for_role(mut resource: Resource, role: Role) -> Resource {
    if role < Role::Deployer
        && let Some(document) = template_without_urls(&resource.kind, &resource.document)
    {
        resource.document = document;
    }
    resource
}

/// Returns a resource's details, except its controller's internal ones, whose names start with a dot.
fn details(declared: &Declared) -> Vec<ResourceDetail> {
    let visible = |(about, detail): (&Arc<str>, &Detail)| ResourceDetail {
        about: about.to_string(),
        json: detail.text.to_string(),
    };
    declared.details.iter().filter(|(about, _)| !about.starts_with('.')).map(visible).collect()
}

async fn send_changes(
    node: &Node,
    request: &WatchResourcesRequest,
    models: &ModelPatterns,
    timeout: Duration,
    is_wanted: impl Fn(&ResourceKey) -> bool,
    sender: &Sender<Result<ResourceChange>>,
) -> Result<()> {
    let running = node.running()?;
    let mut applied = running.consensus.watch_applied();

    let mut from = request.after_index + 1;
    if request.since_unix_us > 0 {
        let since = starling_domain::WallTime::from_unix_micros(request.since_unix_us);
        from = from.max(super::events::pages::index_before(running, since).await?.get());
    }

    loop {
        applied.mark_unchanged();
        let HistoryPage { records, lost } =
            page(running, EventFilter::Audit, from, EVENTS_PAGE, timeout).await?;
        let is_end = records.is_empty();
        let state = running.consensus.applied().state;
        let mut found = Vec::from_iter(lost.iter().map(|gap| lost_change(gap, &records)));
        from = lost.iter().map(|gap| gap.indexes.end).fold(from, u64::max);

        for record in records {
            from = from.max(record.log_index.get() + 1);
            found.extend(changes(&record, Scope { state: &state, models }, &is_wanted));
        }

        found.sort_by_key(|change| change.log_index);
        for change in found {
            if sender.send(Ok(change)).await.is_err() {
                return Ok(());
            }
        }

        if is_end && request.until_now {
            return Ok(());
        }
        if is_end && applied.changed().await.is_err() {
            return Err(Status::unavailable("this node is stopping"));
        }
    }
}

/// Sends the newest changes first. Reads one history file at a time, back to `request.after_index`.
async fn send_newest(
    node: &Node,
    request: &WatchResourcesRequest,
    models: &ModelPatterns,
    timeout: Duration,
    is_wanted: impl Fn(&ResourceKey) -> bool + Clone + Send + 'static,
    sender: &Sender<Result<ResourceChange>>,
) -> Result<()> {
    let running = node.running()?;
    let started = Instant::now();
    let mut remaining = request.newest as usize;
    let mut next = Some(LogIndex::new(u64::MAX));
    while let Some(before) = next.filter(|before| remaining > 0 && before.get() > request.after_index + 1) {
        if started.elapsed() >= timeout {
            let reached = format!("the search timed out after {timeout:?} at log index {before}");
            return Err(Status::deadline_exceeded(reached));
        }

        let state = running.consensus.applied().state;
        let wanted = is_wanted.clone();
        let allowed_models = models.clone();
        let known = Arc::clone(&state);
        let has_any = move |record: &HistoryRecord| {
            !changes(record, Scope { state: &known, models: &allowed_models }, &wanted).is_empty()
        };
        let within = LogIndex::new(request.after_index + 1)..before;
        let older =
            page_back(running, within, remaining, timeout.saturating_sub(started.elapsed()), has_any).await?;
        next = older.before;
        let record_changes = |record| changes(record, Scope { state: &state, models }, &is_wanted);
        let mut found = Vec::from_iter(older.records.iter().flat_map(record_changes));
        remaining = remaining.saturating_sub(found.len());
        found.extend(older.lost.iter().map(|gap| lost_change(gap, &older.records)));
        found.sort_by_key(|change| std::cmp::Reverse(change.log_index));

        for change in found {
            if sender.send(Ok(change)).await.is_err() {
                return Ok(());
            }
        }
    }
    Ok(())
}

fn lost_change(gap: &HistoryGap, around: &[HistoryRecord]) -> ResourceChange {
    ResourceChange {
        log_index: gap.last_index(),
        happened: "lost".to_owned(),
        about: lost_text(gap),
        wall_time_us: lost_time_us(gap, around),
        ..ResourceChange::default()
    }
}

/// Converts an event to its changes of the wanted resources, without the parts that the caller may not see.
fn changes(
    record: &HistoryRecord,
    scope: Scope<'_>,
    is_wanted: impl Fn(&ResourceKey) -> bool,
) -> Vec<ResourceChange> {
    let Event::Resource(event) = &record.event else { return Vec::new() };

    let change = |key: &ResourceKey, happened: &str, about: &str, json: &str| {
        if !is_wanted(key) {
            return None;
        }

        let view = match happened {
            "put" => scope.for_document(key, Some(json)),
            _ => scope.for_resource(key, record.log_index),
        };
        let json = match happened {
            _ if view.access == Access::Nothing => return None,
            "put" => view.document(&displayed_document(key, json)),
            "detail" => view.detail(about, json)?,
            _ => view.status(json),
        };

        Some(ResourceChange {
            log_index: record.log_index.get(),
            kind: key.kind.to_string(),
            name: key.name.to_string(),
            happened: happened.to_owned(),
            json,
            about: about.to_owned(),
            wall_time_us: record.wall_time.as_unix_micros(),
        })
    };

    match event {
        ResourceEvent::ResourcePut { key, document } => Vec::from_iter(change(key, "put", "", document)),
        ResourceEvent::ResourceStatusesSet { statuses } => {
            statuses.iter().filter_map(|update| change(&update.key, "status", "", &update.status)).collect()
        }
        ResourceEvent::ResourceDetailsSet { details } => details
            .iter()
            .filter_map(|update| change(&update.key, "detail", &update.about, &update.text))
            .collect(),
        ResourceEvent::ResourceGoing { key } => Vec::from_iter(change(key, "going", "", "")),
        ResourceEvent::ResourceDeleted { key } => Vec::from_iter(change(key, "deleted", "", "")),
    }
}
