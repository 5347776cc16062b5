//! Queries for model metadata: signatures, configuration, statistics and readiness.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_domain::models::OutputClasses;
use starling_domain::routes::fence::WhenCutOff;
use starling_domain::{Model, NodeId, Ordinal, Phase, Version};
use starling_engine::InferError;
use starling_engine::Notes;
use starling_engine::text::is_prompt_name;
use starling_proto::admin::{ModelCategoriesResponse, ModelSampleResponse};
use starling_proto::inference::{
    ModelConfigResponse, ModelMetadataResponse, ModelStatistics, ModelStatisticsResponse,
    RepositoryIndexResponse,
};
use starling_proto::peer::RecentFieldsResponse;
use tokio::sync::watch;

use super::model_config::{config, empty_statistics, index_entry, metadata};
use super::serve::Inference;
use crate::mlserver;
use crate::placement::node_ready::{MissingVersion, missing_versions};
use crate::placement::readiness_view::ReadinessView;
use crate::placement::usage::UsageGuard;
use crate::request_schema::RequestSchema;
use crate::routing::router::{find_model, find_version};
use crate::routing::routing_table::{RoutedModel, RoutedVersion, RoutingTable, VersionId};
use crate::traffic::draw_counts::AssignmentCell;
use crate::traffic::run_statistics::FailureCounts;
use crate::traffic::stage_traffic::Traffic;

const LOADING_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Inference {
    /// Whether this node can serve the model. `version` is a label or ordinal; if empty, the versions in the
    /// route count. An idle version is ready, and asking does not load it.
    pub fn model_ready(&self, model: &str, version: &str) -> Result<bool, InferError> {
        let view = self.inner.board.view();
        self.inner.look_up(|table| {
            let model = find_model(table, model)?;
            let version = mlserver::version_meant(model, version);
            if !version.is_empty() {
                let version = find_version(model, &version)?;
                return Ok(version.version.phase == Phase::Ready && view.can_serve(version));
            }
            let all_servable = model.versions_in_route().all(|version| view.can_serve(version));
            // A route can require that a node refuses requests once its lease from the leader has expired.
            let refuses = model.fence.as_ref().is_some_and(|fence| fence.when_cut_off == WhenCutOff::Refuse);
            let may_answer = !refuses || table.lease.covers(Instant::now());
            Ok(model.route.is_some() && all_servable && may_answer)
        })
    }

    /// Versions that routes name and no live node has loaded, for one model or for all.
    pub fn missing_versions(&self, model: Option<&str>) -> Vec<MissingVersion> {
        // The lock comes first, so that `NodeReady` never gets an older table than the one before.
        let mut node_ready = self.inner.node_ready.lock();
        let view = self.inner.board.view();
        let table = self.inner.routing.table();
        match model {
            Some(model) => missing_versions(table.model(model).into_iter(), &view),
            None => node_ready.missing_versions(&table, &view),
        }
    }

    /// Returns once this node can serve the model. Idle versions in the route are loaded. Fails with the
    /// reason if no version is ready or being loaded, or after `timeout`.
    pub async fn wait_until_loaded(&self, model: &str, timeout: Duration) -> Result<(), InferError> {
        let failed = |reason: &str| InferError::Unavailable(format!("failed to load '{model}': {reason}"));
        let give_up_at = Instant::now() + timeout;
        self.inner.wait_until_caught_up(Some(give_up_at)).await?;
        loop {
            let view = self.inner.board.view();
            let progress = self.inner.look_up(|table| {
                let model = find_model(table, model)?;
                model.versions_in_route().for_each(|version| self.inner.usage.record(version));
                Ok(loading(model, &view))
            })?;
            match progress {
                Loading::Done => return Ok(()),
                Loading::Failed(reason) => return Err(failed(&reason)),
                Loading::UnderWay if Instant::now() < give_up_at => {}
                Loading::UnderWay => return Err(failed(&format!("it is not ready after {timeout:?}"))),
            }
            tokio::time::sleep(LOADING_POLL_INTERVAL).await;
        }
    }

    /// Number of prediction ids that this node has issued since its start.
    pub fn decisions_made(&self) -> u64 {
        self.inner.decisions.issued()
    }

    /// Requests that this node has answered since its start, by version and route revision (epoch).
    pub fn answered(&self) -> Traffic {
        Traffic::from(&self.inner.reports.traffic.own_ledger())
    }

    /// Takes the request counts since the last call, for A/B tests in which unrewarded requests get a default reward.
    pub fn take_assignment_counts(&self) -> std::collections::BTreeMap<AssignmentCell, u64> {
        self.inner.reports.traffic.requests.assignment_counts.take()
    }

    /// The label or ordinal that a caller's `version` means outside MLServer's conventions.
    pub fn version_meant<'a>(&self, model: &str, version: &'a str) -> Cow<'a, str> {
        if version.is_empty() {
            return version.into();
        }
        self.inner
            .routing
            .table()
            .model(model)
            .map_or_else(|| version.into(), |it| mlserver::imported_label(it, version))
    }

    /// Whether requests to the model can name a prompt. Its metadata does not show that.
    pub fn has_prompts(&self, model: &str) -> Result<bool, InferError> {
        self.inner.look_up(|table| {
            let (_, version) = find_model_version(table, model, "")?;
            Ok(version.version.signature.inputs.iter().any(is_prompt_name))
        })
    }

    /// The signature in the format of the Open Inference Protocol.
    pub fn model_metadata(&self, model: &str, version: &str) -> Result<ModelMetadataResponse, InferError> {
        self.inner.look_up(|table| {
            let version = mlserver::version_meant(find_model(table, model)?, version);
            let (model, version) = find_model_version(table, model, &version)?;
            Ok(metadata(model, version))
        })
    }

    pub fn has_mlserver_setting(&self, model: &str) -> bool {
        self.inner.routing.table().model(model).is_some_and(|model| model.declared.mlserver_output.is_some())
    }

    /// The fields that a caller may send. `version` is a label or ordinal; if empty, the route decides.
    pub fn request_schema(&self, model: &str, version: &str) -> Result<Arc<RequestSchema>, InferError> {
        self.inner.look_up(|table| {
            let model = find_model(table, model)?;
            if version.is_empty() && !model.model.versions.is_empty() {
                return Ok(Arc::clone(&model.schema));
            }
            let (model, version) = find_model_version(table, model.model.name.as_str(), version)?;
            let pinned = Some(version.id.ordinal);
            let schema =
                || RequestSchema::with_declared(table.state(), &model.model, pinned, &model.declared);
            Ok(Arc::clone(version.pinned_schema.get_or_init(|| Arc::new(schema()))))
        })
    }

    /// Like [`Self::request_schema`], but waits as a prediction does: until route revision `min_epoch` has arrived, and
    /// until a newly started node has caught up with the cluster. A failure counts as a refused request.
    pub async fn schema_for_prediction(
        &self,
        model: &str,
        version: &str,
        min_epoch: Option<u64>,
    ) -> Result<Arc<RequestSchema>, InferError> {
        let schema = || self.request_schema(model, &self.version_meant(model, version));
        if min_epoch.is_none()
            && let Ok(schema) = schema()
        {
            return Ok(schema);
        }
        let after_waiting = async {
            if let Some(epoch) = min_epoch {
                self.inner.wait_for_epoch(epoch, None).await?;
            }
            if schema().is_err() {
                self.inner.wait_until_caught_up(None).await?;
            }
            schema()
        };
        // Boxed, because every request holds space for the largest of its futures.
        Box::pin(after_waiting).await.inspect_err(|error| self.inner.metrics.refused(error))
    }

    /// Counts the fields of the requests that this node has received and answered `within` the recent past.
    pub fn recent_fields(&self, model: &str, within: Duration) -> RecentFieldsResponse {
        let table = self.inner.routing.table();
        table.model(model).map(|model| model.recent_fields.read(within, Instant::now())).unwrap_or_default()
    }

    /// The signature in Triton's format.
    pub fn model_config(&self, model: &str, version: &str) -> Result<ModelConfigResponse, InferError> {
        let version = &self.version_meant(model, version);
        self.inner.look_up(|table| {
            let (model, version) = find_model_version(table, model, version)?;
            let instances_here = self.inner.local.get(version.id).map(|loaded| loaded.instances());
            let config = config(model, version, &self.inner.board.view(), instances_here);
            Ok(ModelConfigResponse { config: Some(config) })
        })
    }

    /// Cumulative counts of one model or, if `model` is empty, of all that are loaded here. They include
    /// requests from peers. The counts of a version that is not loaded here are zero.
    pub fn model_statistics(
        &self,
        model: &str,
        version: &str,
    ) -> Result<ModelStatisticsResponse, InferError> {
        let inner = &*self.inner;
        let version = &*self.version_meant(model, version);
        let table = inner.routing.table();
        let version_statistics = |version: &Arc<RoutedVersion>| {
            let counted =
                inner.local.get(version.id).map_or_else(|| empty_statistics(version), |it| it.statistics());
            match table.model(&counted.name).filter(|model| model.has_imported_numbers) {
                Some(model) => {
                    ModelStatistics { version: mlserver::version_shown(model, version), ..counted }
                }
                None => counted,
            }
        };
        let is_loaded = |version: &&Arc<RoutedVersion>| inner.local.get(version.id).is_some();
        let model_stats = inner.look_up(|table| {
            if model.is_empty() {
                let models = table.models_by_name();
                return Ok(models
                    .iter()
                    .flat_map(|model| model.versions().filter(is_loaded).map(version_statistics))
                    .collect());
            }
            let model = find_model(table, model)?;
            if version.is_empty() {
                return Ok(model.versions().filter(is_loaded).map(version_statistics).collect());
            }
            Ok(vec![version_statistics(find_version(model, version)?)])
        })?;
        Ok(ModelStatisticsResponse { model_stats })
    }

    /// The example request that was uploaded with a version; `None` if the version is not loaded here.
    pub fn example_input(&self, model_id: u64, ordinal: Ordinal) -> Option<ModelSampleResponse> {
        Some(self.inner.local.get(VersionId { model_id, ordinal })?.example_input())
    }

    /// The categories that a version was trained on; `None` if the version is not loaded here.
    pub fn categories(&self, model_id: u64, ordinal: Ordinal) -> Option<ModelCategoriesResponse> {
        Some(self.inner.local.get(VersionId { model_id, ordinal })?.categories())
    }

    /// Counts of the versions that are loaded here, sorted by name.
    pub fn loaded_counts(&self) -> Vec<(ModelStatistics, FailureCounts)> {
        let table = self.inner.routing.table();
        let models = table.models_by_name();
        let loaded = models.iter().flat_map(|model| model.versions());
        let loaded = loaded.filter_map(|version| self.inner.local.get(version.id));
        loaded.map(|version| (version.statistics(), version.failures())).collect()
    }

    /// Every version with its state as this node sees it.
    pub fn repository_index(&self, ready_only: bool) -> RepositoryIndexResponse {
        let view = self.inner.board.view();
        let table = self.inner.routing.table();
        let models = table.models_by_name();
        let entries = models
            .iter()
            .flat_map(|model| model.versions().map(|version| index_entry(model, version, &view)))
            .filter(|entry| !ready_only || entry.state == "READY");
        RepositoryIndexResponse { models: entries.collect() }
    }

    /// Nodes that are known to have the version loaded and warm.
    pub fn loaded_on(&self, model: &str, ordinal: u64) -> Vec<NodeId> {
        let Some(id) = self.version_id(model, ordinal) else { return Vec::new() };
        self.inner.board.view().holders(id).iter().map(|holder| holder.node_id).collect()
    }

    /// Whether the version is unloaded because it has had no requests, or has been evicted for others.
    pub fn is_idle(&self, model: &str, ordinal: u64) -> bool {
        let table = self.inner.routing.table();
        let view = self.inner.board.view();
        let version = table.model(model).and_then(|model| model.version(Ordinal::new(ordinal)));
        version.is_some_and(|version| view.is_available_on_demand(version))
    }

    /// Loads a version and keeps it loaded, as a waiting request would, until the result is dropped.
    pub fn request_load(&self, model: &str, ordinal: Ordinal) -> Option<UsageGuard<'_>> {
        let table = self.inner.routing.table();
        Some(self.inner.usage.wait_for(table.model(model)?.version(ordinal)?))
    }

    /// The versions that each node has, as far as this node knows.
    pub fn readiness_view(&self) -> Arc<ReadinessView> {
        self.inner.board.view()
    }

    /// Follows [`Self::readiness_view`], without keeping the inference alive.
    pub fn watch_readiness(&self) -> watch::Receiver<Arc<ReadinessView>> {
        self.inner.board.watch_view()
    }

    /// Why recent calls from this node to the external service behind a model did not fit the model's signature.
    pub fn signature_mismatch_reasons(&self, model: &str) -> Vec<String> {
        self.inner.signature_mismatches.recent_reasons(model)
    }

    /// Explains why a loaded version is not batched and how to change that.
    pub fn batching_notice(&self, model: &str, ordinal: u64) -> Option<String> {
        let id = self.version_id(model, ordinal)?;
        self.inner.board.view().batching_notice(id).map(str::to_owned)
    }

    /// The versions of Python and of the packages of a loaded Python model; one list for each kind of node.
    pub fn packages(&self, model: &str, ordinal: u64) -> Vec<String> {
        let Some(id) = self.version_id(model, ordinal) else { return Vec::new() };
        self.inner.board.view().packages(id).into_iter().cloned().collect()
    }

    /// The notes of each node that has loaded the version.
    pub fn notes(&self, model: &str, ordinal: u64) -> Vec<Notes> {
        let Some(id) = self.version_id(model, ordinal) else { return Vec::new() };
        self.inner.board.view().notes(id).cloned().collect()
    }

    /// The stored classes of a version, or else those that a node with the version reports.
    pub fn classes(&self, model: &Model, version: &Version) -> Arc<[OutputClasses]> {
        let id = VersionId { model_id: model.id, ordinal: version.ordinal };
        version.classes.clone().or_else(|| self.inner.board.view().classes(id).cloned()).unwrap_or_default()
    }

    /// Describes which engine runs a loaded tree model, and why.
    pub fn engine(&self, model: &str, ordinal: u64) -> Option<String> {
        let id = self.version_id(model, ordinal)?;
        self.inner.board.view().engine(id).map(str::to_owned)
    }

    /// A node that has failed to load the version, with the reason.
    pub fn load_failure(&self, model: &str, ordinal: u64) -> Option<(NodeId, String)> {
        let id = self.version_id(model, ordinal)?;
        let view = self.inner.board.view();
        let (node_id, failure) = view.failure(id)?;
        Some((node_id, failure.reason.clone()))
    }

    fn version_id(&self, model: &str, ordinal: u64) -> Option<VersionId> {
        Some(self.inner.routing.table().model(model)?.version(Ordinal::new(ordinal))?.id)
    }
}

/// Whether a model can answer.
enum Loading {
    Done,
    UnderWay,
    /// Holds the reason for the failure.
    Failed(String),
}

fn loading(model: &RoutedModel, view: &ReadinessView) -> Loading {
    let answers = |version: &Arc<RoutedVersion>| {
        version.version.phase == Phase::Ready && !view.holders(version.id).is_empty()
    };
    if model.versions().any(answers) && model.versions_in_route().all(answers) {
        return Loading::Done;
    }
    let is_ready_or_loading =
        |version: &Arc<RoutedVersion>| matches!(version.version.phase, Phase::Ready | Phase::Registered);
    if model.versions().any(is_ready_or_loading) {
        return Loading::UnderWay;
    }
    let newest = model.versions().max_by_key(|version| version.id.ordinal);
    let reason = newest.map(|newest| index_entry(model, newest, view).reason);
    Loading::Failed(reason.unwrap_or_else(|| "it has no version".to_owned()))
}

/// Finds the model and the version to describe.
fn find_model_version<'a>(
    table: &'a RoutingTable,
    model: &str,
    version: &str,
) -> Result<(&'a Arc<RoutedModel>, &'a Arc<RoutedVersion>), InferError> {
    let model = find_model(table, model)?;
    if !version.is_empty() {
        return Ok((model, find_version(model, version)?));
    }
    let name = &model.model.name;
    let none = || InferError::Unavailable(format!("model '{name}' has no versions; push one"));
    Ok((model, model.representative().ok_or_else(none)?))
}
