//! Makes a version of a received model file. If the caller may push a model of its kind, its engine reads it, a
//! majority of nodes stores it, and only then the version is registered. If a step fails, nothing is left behind. If a
//! failed version has the same label, it is deleted first, because the state machine refuses a label that is in use.

use std::fmt::Display;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use starling_domain::models::{
    INHERITANCE_SINCE, Notes, Origin, OutputClasses, PROVENANCE_SINCE, Provenance, VersionSettings,
};
use starling_domain::{
    ArtifactDigest, Command, FeatureLevel, ModelCommand, ModelName, Ordinal, Phase, RequestId, Signature,
    State, Version, VersionLabel, VersionRef, WallTime,
};
use starling_engine::bundle::{self, ENTRY_OPTION, ModelKind, OPTIONS_FILE};
use starling_engine::json_outputs::OutputForms;
use starling_engine::outputs::output_classes;
use starling_engine::{EngineContext, Inspection};
use starling_proto::admin::PushVersionResponse;
use starling_raft::artifacts::{ArtifactStore, Upload};
use starling_raft::consensus::ProposeError;
use starling_resources::ranking::Ranking;
use starling_serving::placement::assignment::Assignments;
use starling_serving::placement::nodes::candidates;
use starling_serving::request_schema::{declared, inherited_contract};
use uuid::Uuid;

use super::checks::signature_compatibility::live;
use crate::caller::Caller;
use crate::error::{OperationError, Result};
use crate::node::{Node, RunningNode};

/// The validated metadata of a request to push a model file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PushMetadata {
    pub(crate) model: ModelName,
    pub(crate) label: Option<VersionLabel>,
    pub(crate) settings: VersionSettings,
    pub(crate) digest: Option<ArtifactDigest>,
    pub(crate) size_bytes: u64,
    pub(crate) request_id: RequestId,
    pub(crate) origin: Option<Origin>,
    pub(crate) default_settings: bool,
    /// The explicit and the automatic notes together.
    pub(crate) notes: Notes,
    pub(crate) has_explicit_notes: bool,
}

impl PushMetadata {
    /// The version whose callers the new one is to serve, and from which it inherits what they rely on.
    fn predecessor<'a>(&self, state: &'a State) -> Option<&'a Version> {
        if self.default_settings {
            return None;
        }
        let model = state.models.get(self.model.as_str())?;
        live(model, state.routes.get(self.model.as_str())?)
    }

    /// A remote service gets the caller's own body, so it inherits no order.
    pub(crate) fn column_order(
        &self,
        state: &State,
        signature: &Signature,
        stated: Vec<String>,
        is_remote: bool,
    ) -> Vec<String> {
        match self.predecessor(state) {
            Some(live) if !is_remote => live.column_order_for(signature, stated),
            _ => stated,
        }
    }
}

/// `check_kind` refuses a model that the caller may not push, before any of its code runs.
pub(crate) async fn add_version(
    node: &Node,
    caller: &Caller,
    announced: PushMetadata,
    mut upload: Upload,
    check_kind: impl Fn(&ModelKind) -> Result<()> + Send + 'static,
) -> Result<PushVersionResponse> {
    let running = node.running()?;
    let file = upload.flushed_path().await?;
    let mut inspection = inspect_upload(node, &announced, file, check_kind).await?;

    let state = running.consensus.applied().state;
    let classes = output_classes::entries_to_store(&inspection.classes);
    let ranking = Ranking::from_model(&state, announced.model.as_str());
    let ranking_notice = ranking
        .map_or(Ok(None), |ranking| ranking.check_version(&inspection.signature, &classes))
        .map_err(|reason| {
            OperationError::InvalidArgument(format!(
                "the model has `rank`, and this version cannot be ranked: {reason}"
            ))
        })?;

    let notice = inspection.notice.take().unwrap_or_default();
    if !notice.is_empty() {
        let label = announced.label.as_ref().map(ToString::to_string);
        tracing::info!(model = %announced.model, label, "{notice}");
    }

    let (digest, size_bytes) = upload.keep(announced.digest).await?;
    running
        .artifacts
        .replicate_to_majority(digest, size_bytes, caller.timeout, node.settings.admin_timeout)
        .await?;
    let replaced = replace_failed(running, caller, &announced, digest).await?;
    let origin = announced.origin.clone();

    // A *contract* is the request and response shape of a remote service. A local version may inherit it.
    if !inspection.is_remote {
        inspection.contract = inherited_contract(&state, announced.model.as_str(), &inspection.signature);
    }
    let Inspection { process_bytes, native_bytes, is_remote, .. } = inspection;
    let stated_order = &inspection.stated_order;
    let column_order = announced.column_order(&state, &inspection.signature, stated_order.clone(), is_remote);
    let order_notice = (!stated_order.is_empty() && *stated_order != column_order).then(|| {
        format!(
            "rows without names keep the order of the live version, {}; to change it together with the callers, \
             release with --default-settings",
            column_order.join(",")
        )
    });
    let contents = Contents { digest, size_bytes, column_order, inspection };
    let pushed = register(running, caller, announced, contents).await?;
    let origin_notice = match origin {
        Some(origin) => store_origin(running, caller, &pushed, origin).await,
        None => None,
    };
    let size_notice = store_size(running, caller, &pushed, process_bytes, native_bytes).await;
    store_classes(running, caller, &pushed, classes).await;
    let notice = Some(notice).filter(|notice| !notice.is_empty());
    let shortage = lack_of_memory(running, &pushed.model, |ordinal| ordinal.get() == pushed.ordinal);
    let notices = [replaced, notice, order_notice, ranking_notice, origin_notice, size_notice, shortage];
    let notice = notices.into_iter().flatten().collect::<Vec<_>>().join("; ");
    Ok(PushVersionResponse { notice, ..pushed })
}

/// Records where a version came from. Returns a notice if that fails, because the version is registered
/// anyway.
async fn store_origin(
    running: &RunningNode,
    caller: &Caller,
    pushed: &PushVersionResponse,
    origin: Origin,
) -> Option<String> {
    let model = pushed.model.parse().ok()?;
    let command = ModelCommand::SetOrigin { model, ordinal: Ordinal::new(pushed.ordinal), origin };
    let principal = &caller.principal;
    let request_id = RequestId::new(Uuid::now_v7());
    let proposed = running.consensus.propose(principal, request_id, Command::Model(command), caller.timeout);
    let refused = proposed.await.err()?;
    Some(format!("the version's origin was not stored: {refused}"))
}

/// Records a version's output classes. A failure is only logged, since the leader later stores those that nodes report.
async fn store_classes(
    running: &RunningNode,
    caller: &Caller,
    pushed: &PushVersionResponse,
    classes: Vec<OutputClasses>,
) {
    if classes.is_empty() {
        return;
    }
    let Ok(model) = pushed.model.parse() else { return };
    let command =
        Command::Model(ModelCommand::SetClasses { model, ordinal: Ordinal::new(pushed.ordinal), classes });
    let request_id = RequestId::new(Uuid::now_v7());
    if let Err(error) =
        running.consensus.propose(&caller.principal, request_id, command, caller.timeout).await
    {
        tracing::debug!(%error, "the classes of a version are not stored at its push");
    }
}

/// Records the measured memory of a version for placement: `process_bytes` in a separate process, or `native_bytes` in
/// the node's native engine. Returns a notice if that fails.
async fn store_size(
    running: &RunningNode,
    caller: &Caller,
    pushed: &PushVersionResponse,
    process_bytes: Option<u64>,
    native_bytes: Option<u64>,
) -> Option<String> {
    // An ONNX Runtime model has neither measurement. Placement then uses the size of its files.
    process_bytes.or(native_bytes)?;
    let model = pushed.model.parse().ok()?;
    let ordinal = Ordinal::new(pushed.ordinal);
    // Unlike `SetSize`, `SetMemory` lets nodes refuse to load a version that is too large. It is used only for a new
    // version, so that a repeated push cannot stop an existing one from loading.
    let command = Command::Model(if pushed.changed {
        let process_bytes = process_bytes.unwrap_or(0);
        let shared_bytes = native_bytes.unwrap_or(0);
        ModelCommand::SetMemory { model, ordinal, process_bytes, shared_bytes }
    } else {
        ModelCommand::SetSize { model, ordinal, process_bytes: process_bytes? }
    });
    let request_id = RequestId::new(Uuid::now_v7());
    let refused =
        running.consensus.propose(&caller.principal, request_id, command, caller.timeout).await.err()?;
    Some(format!("its size is not recorded, so placement counts only its files: {refused}"))
}

/// Describes the first of these versions for which no node has enough memory.
pub(crate) fn lack_of_memory(
    running: &RunningNode,
    model: &str,
    is_wanted: impl Fn(Ordinal) -> bool,
) -> Option<String> {
    let state = running.consensus.applied().state;
    let available = running.peers.health().borrow().available();
    let assignments = Assignments::new(&state, &candidates(&state, &available));
    let mut shortages = assignments.shortages().iter();
    shortages.find(|it| it.model.as_str() == model && is_wanted(it.ordinal)).map(ToString::to_string)
}

/// Deletes the failed version that has the label of the new one, and returns a notice about it. If a route
/// names the failed version, it stays, and registering the new one fails.
async fn replace_failed(
    running: &RunningNode,
    caller: &Caller,
    announced: &PushMetadata,
    digest: ArtifactDigest,
) -> Result<Option<String>> {
    let Some(label) = &announced.label else { return Ok(None) };
    let consensus = &running.consensus;
    let applied = consensus.linearize(caller.timeout).await?;
    let failed = failed_with_label(&applied.state, &announced.model, label, digest, &announced.settings);
    let Some(ordinal) = failed else { return Ok(None) };
    let delete =
        ModelCommand::DeleteVersion { model: announced.model.clone(), version: VersionRef::Ordinal(ordinal) };
    let request_id = RequestId::new(Uuid::now_v7());
    let deleted =
        consensus.propose(&caller.principal, request_id, Command::Model(delete), caller.timeout).await;
    match deleted {
        Ok(_) => Ok(Some(format!("it replaces version {ordinal}, which had failed and is deleted"))),
        Err(ProposeError::Rejected(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Returns a different version that has the label and could not be loaded.
fn failed_with_label(
    state: &State,
    model: &ModelName,
    label: &VersionLabel,
    digest: ArtifactDigest,
    settings: &VersionSettings,
) -> Option<Ordinal> {
    let version = state.models.get(model.as_str())?.version(&VersionRef::Label(label.clone()))?;
    let is_another = version.digest != digest || version.settings != *settings;
    (is_another && matches!(version.phase, Phase::Failed(_))).then_some(version.ordinal)
}

/// The feature level that all members support. The cluster's level lags briefly after a node starts.
pub(crate) fn supported_level(state: &State) -> FeatureLevel {
    state.members.iter().map(|member| member.max_feature_level).min().unwrap_or_default()
}

/// Like [`inspect`] for a new version, which must pass further checks, and inherits the forms of its outputs.
pub(crate) async fn inspect_upload(
    node: &Node,
    announced: &PushMetadata,
    file: PathBuf,
    check_kind: impl Fn(&ModelKind) -> Result<()> + Send + 'static,
) -> Result<Inspection> {
    let state = node.running()?.consensus.applied().state;
    let level = supported_level(&state);
    let forms = announced.predecessor(&state).map(OutputForms::from_version).unwrap_or_default();
    let runtime = runtime_for(node, announced.model.as_str())?.with_output_forms(forms);
    inspect_in(runtime, node, file, announced.settings, check_kind, move |folder: &Path| {
        if bundle::needs_entry(folder) {
            return Err(OperationError::invalid(format!(
                "model.py would not run, because an ONNX file is next to it; push the folder with this release's \
                 command line, or add \"{ENTRY_OPTION}\": \"model.py\" to its {OPTIONS_FILE}"
            )));
        }
        if level < INHERITANCE_SINCE && bundle::has_entry(folder) {
            return Err(OperationError::FailedPrecondition(
                "model.py next to an ONNX file needs all nodes to be upgraded".to_owned(),
            ));
        }
        // The engine reports other faults of the folder.
        bundle::Contents::new(folder, &[])
            .map_or(Ok(()), |contents| contents.check_parts(true).map_err(OperationError::invalid))
    })
    .await
}

/// Reads the file or bundle with its engine. Returns its signature, or the reason why it is refused. `prepare` may change
/// the folder into which a bundle was unpacked. `model` is the name of the version's model.
pub(crate) async fn inspect(
    node: &Node,
    model: &str,
    file: PathBuf,
    settings: VersionSettings,
    check_kind: impl Fn(&ModelKind) -> Result<()> + Send + 'static,
    prepare: impl FnOnce(&Path) -> Result<()> + Send + 'static,
) -> Result<Inspection> {
    inspect_in(runtime_for(node, model)?, node, file, settings, check_kind, prepare).await
}

fn runtime_for(node: &Node, model: &str) -> Result<EngineContext> {
    let state = node.running()?.consensus.applied().state;
    let runtime = node.onnx.clone().for_cluster_at(supported_level(&state));
    Ok(runtime.for_model(Some(model)).with_env(declared::env(&state, model)))
}

async fn inspect_in(
    onnx: EngineContext,
    node: &Node,
    file: PathBuf,
    settings: VersionSettings,
    check_kind: impl Fn(&ModelKind) -> Result<()> + Send + 'static,
    prepare: impl FnOnce(&Path) -> Result<()> + Send + 'static,
) -> Result<Inspection> {
    let artifacts = node.running()?.artifacts.clone();
    let inspected = tokio::task::spawn_blocking(move || {
        inspect_unpacked(&onnx, &artifacts, &file, &settings, check_kind, prepare)
    })
    .await;
    inspected.unwrap_or_else(|failed| {
        tracing::error!(%failed, "reading a model file has panicked");
        Err(OperationError::internal("the model file could not be read; see the log of this node"))
    })
}

fn inspect_unpacked(
    onnx: &EngineContext,
    artifacts: &ArtifactStore,
    file: &Path,
    settings: &VersionSettings,
    check_kind: impl Fn(&ModelKind) -> Result<()>,
    prepare: impl FnOnce(&Path) -> Result<()>,
) -> Result<Inspection> {
    let refused = |reason: &dyn Display| {
        OperationError::InvalidArgument(format!("not a model that can be served: {reason}"))
    };
    let read = |path: &Path| {
        check_kind(&onnx.kind_of(path).map_err(|error| refused(&error))?)?;
        onnx.inspect(path, settings).map_err(|reason| refused(&reason))
    };
    if !bundle::is_bundle(file).map_err(OperationError::internal)? {
        return read(file);
    }
    let size_bytes = file.metadata().map_or(0, |metadata| metadata.len());
    let scratch = artifacts.scratch_folder(size_bytes).map_err(|error| {
        let text = format!("a folder to unpack into cannot be made: {error}");
        match error.kind() {
            ErrorKind::StorageFull => OperationError::ResourceExhausted(text),
            _ => OperationError::Internal(text),
        }
    })?;
    bundle::unpack(file, scratch.path()).map_err(|error| refused(&error))?;
    prepare(scratch.path())?;
    read(scratch.path())
}

/// The facts about a version that the node has determined from its files.
struct Contents {
    digest: ArtifactDigest,
    size_bytes: u64,
    column_order: Vec<String>,
    inspection: Inspection,
}

async fn register(
    running: &RunningNode,
    caller: &Caller,
    announced: PushMetadata,
    contents: Contents,
) -> Result<PushVersionResponse> {
    let Contents { digest, size_bytes, column_order, inspection } = contents;
    let PushMetadata { model, label, settings, request_id, notes, .. } = announced;
    let has_provenance = supported_level(&running.consensus.applied().state) >= PROVENANCE_SINCE;
    let provenance = has_provenance.then(|| Provenance {
        pushed_by: caller.principal.clone(),
        pushed_at: WallTime::from_unix_micros(starling_timing::unix_micros()),
        notes,
    });
    let register = ModelCommand::RegisterVersion {
        model: model.clone(),
        label: label.clone(),
        digest,
        size_bytes,
        signature: inspection.signature,
        settings,
        packages: inspection.packages,
        contract: inspection.contract,
        json_outputs: inspection.json_outputs.into(),
        column_order: column_order.into(),
        input_forms: inspection.input_forms.into(),
        provenance: provenance.map(Box::new),
        is_detector: inspection.is_detector,
    };

    let consensus = &running.consensus;
    let accepted =
        consensus.propose(&caller.principal, request_id, Command::Model(register), caller.timeout).await?;
    let applied = consensus.wait_applied(accepted.log_index, caller.timeout).await?;

    // The version was created now, or exists already under its label.
    let wanted = match (accepted.created, label) {
        (Some(ordinal), _) => Some(VersionRef::Ordinal(Ordinal::new(ordinal))),
        (None, label) => label.map(VersionRef::Label),
    };
    let version = applied
        .state
        .models
        .get(model.as_str())
        .zip(wanted)
        .and_then(|(model, wanted)| model.version(&wanted).cloned())
        .ok_or_else(|| {
            OperationError::NotFound(format!("model '{model}' was deleted as soon as it was pushed"))
        })?;

    Ok(PushVersionResponse {
        model: model.to_string(),
        ordinal: version.ordinal.get(),
        label: version.label.to_string(),
        sha256: digest.to_string(),
        log_index: accepted.log_index.get(),
        changed: accepted.changed,
        notice: String::new(),
        speed_note: inspection.speed_note.unwrap_or_default(),
    })
}
