//! Turns commands about models into events or rejections.

use super::super::placement::IDLE_MILLIS_MAX;
use super::super::rollouts;
use super::super::{
    ArtifactDigest, Event, ModelName, Ordinal, PartsPerMillion, Rejection, RouteEvent, State, VersionLabel,
    VersionRef,
};
use super::classes::{CLASSES_BYTES_MAX, OutputClasses};
use super::commands::{ModelCommand, ModelEvent};
use super::origin::require_small_origin;
use super::provenance::Provenance;
use super::settings::{VersionSettings, require_valid_settings};
use super::signature::{Signature, require_small_signature};
use super::{CONTRACT_BYTES_MAX, MODELS_MAX, PACKAGES_BYTES_MAX, Phase, VERSIONS_PER_MODEL_MAX, Version};

pub(in super::super) fn decide(state: &State, command: &ModelCommand) -> Result<Vec<Event>, Rejection> {
    match command {
        ModelCommand::RegisterVersion {
            model,
            label,
            digest,
            size_bytes,
            signature,
            settings,
            packages,
            contract,
            json_outputs,
            column_order,
            input_forms,
            provenance,
            is_detector,
        } => {
            let events =
                decide_register(state, model, label.as_ref(), *digest, *size_bytes, signature, settings)?;
            let events = with_contract(with_packages(events, packages.as_deref())?, contract.as_deref())?;
            let events = with_forms(events, json_outputs, column_order, input_forms);
            Ok(with_provenance(events, provenance.as_deref(), *is_detector))
        }
        ModelCommand::MarkReady { model, ordinal } => decide_ready(state, model, *ordinal),
        ModelCommand::MarkFailed { model, ordinal, reason } => {
            let version = find(state, model, &VersionRef::Ordinal(*ordinal))?;
            if version.phase != Phase::Registered {
                return Ok(vec![]);
            }
            Ok(vec![Event::Model(ModelEvent::VersionFailed {
                model: model.clone(),
                ordinal: *ordinal,
                reason: reason.chars().take(2_000).collect(),
            })])
        }
        ModelCommand::Recall { model, version } => {
            let version = find(state, model, version)?;
            match version.phase {
                Phase::Retired => Ok(retried(model, version)),
                _ => Ok(vec![]),
            }
        }
        ModelCommand::DeleteVersion { model, version } => {
            let version = find(state, model, version)?;
            let routed = state.routes.get(model.as_str());
            let rolled_out = state.rollouts.owner_of(model);
            if routed.is_some_and(|route| route.names(version.ordinal))
                || rolled_out.is_some_and(|rollout| rollout.versions().contains(&version.ordinal))
            {
                return Err(Rejection::VersionInRoute { model: model.clone(), label: version.label.clone() });
            }
            Ok(vec![Event::Model(ModelEvent::VersionDeleted {
                model: model.clone(),
                ordinal: version.ordinal,
            })])
        }
        ModelCommand::DeleteModel { model } => {
            state.models.get(model.as_str()).ok_or_else(|| Rejection::UnknownModel(model.clone()))?;
            rollouts::require_no_owner(state, model)?;
            Ok(vec![Event::Model(ModelEvent::ModelDeleted { model: model.clone() })])
        }
        ModelCommand::SetPlacement { model, replicas, idle_millis } => {
            decide_placement(state, model, *replicas, *idle_millis)
        }
        ModelCommand::SetOrigin { model, ordinal, origin } => {
            let version = find(state, model, &VersionRef::Ordinal(*ordinal))?;
            if version.origin.as_deref() == Some(origin) {
                return Ok(vec![]);
            }
            require_small_origin(origin)?;
            let model = model.clone();
            let ordinal = *ordinal;
            let origin = origin.clone();
            Ok(vec![Event::Model(ModelEvent::OriginSet { model, ordinal, origin })])
        }
        ModelCommand::SetSize { model, ordinal, process_bytes } => {
            decide_sizes(state, model, *ordinal, *process_bytes, None)
        }
        ModelCommand::SetMemory { model, ordinal, process_bytes, shared_bytes } => {
            decide_sizes(state, model, *ordinal, *process_bytes, Some(*shared_bytes))
        }
        ModelCommand::SetClasses { model, ordinal, classes } => {
            decide_classes(state, model, *ordinal, classes)
        }
    }
}

/// Records the class labels of a version's outputs. An existing record is replaced only if the new one knows the
/// width of more outputs. For a version that runs on a remote server, the classes are seen only during its push.
fn decide_classes(
    state: &State,
    model: &ModelName,
    ordinal: Ordinal,
    classes: &[OutputClasses],
) -> Result<Vec<Event>, Rejection> {
    let version = find(state, model, &VersionRef::Ordinal(ordinal))?;
    if !OutputClasses::fit(classes) {
        let what = "the classes of a version in bytes".to_owned();
        return Err(Rejection::LimitReached { what, limit: CLASSES_BYTES_MAX as u64 });
    }
    let count_known_widths = |all: &[OutputClasses]| all.iter().filter(|output| output.width > 0).count();
    if version.classes.as_ref().is_some_and(|known| count_known_widths(known) >= count_known_widths(classes))
    {
        return Ok(vec![]);
    }
    Ok(vec![Event::Model(ModelEvent::ClassesSet {
        model: model.clone(),
        ordinal,
        classes: classes.to_vec(),
    })])
}

/// Records each size only if it is still unknown. Every push measures slightly different sizes, but a repeated push
/// must not change the state.
fn decide_sizes(
    state: &State,
    model: &ModelName,
    ordinal: Ordinal,
    process_bytes: u64,
    shared_bytes: Option<u64>,
) -> Result<Vec<Event>, Rejection> {
    let version = find(state, model, &VersionRef::Ordinal(ordinal))?;
    let size_event = (version.process_bytes == 0 && process_bytes > 0).then(|| ModelEvent::SizeSet {
        model: model.clone(),
        ordinal,
        process_bytes,
    });
    let shared = if version.shared_bytes.is_none() { shared_bytes } else { None };
    let shared =
        shared.map(|shared_bytes| ModelEvent::MemorySet { model: model.clone(), ordinal, shared_bytes });
    Ok(size_event.into_iter().chain(shared).map(Event::Model).collect())
}

fn decide_placement(
    state: &State,
    model: &ModelName,
    replicas: u32,
    idle_millis: Option<u64>,
) -> Result<Vec<Event>, Rejection> {
    let stored_model =
        state.models.get(model.as_str()).ok_or_else(|| Rejection::UnknownModel(model.clone()))?;
    let mut events = Vec::new();
    if stored_model.replicas != replicas {
        events.push(Event::Model(ModelEvent::PlacementSet { model: model.clone(), replicas }));
    }
    if let Some(idle_millis) = idle_millis.filter(|idle_millis| *idle_millis != stored_model.idle_millis) {
        if idle_millis > IDLE_MILLIS_MAX {
            let what = "the idle time of a model in milliseconds".to_owned();
            return Err(Rejection::LimitReached { what, limit: IDLE_MILLIS_MAX });
        }
        events.push(Event::Model(ModelEvent::IdleTimeSet { model: model.clone(), idle_millis }));
    }
    Ok(events)
}

fn decide_register(
    state: &State,
    model: &ModelName,
    label: Option<&VersionLabel>,
    digest: ArtifactDigest,
    size_bytes: u64,
    signature: &Signature,
    settings: &VersionSettings,
) -> Result<Vec<Event>, Rejection> {
    let existing = state.models.get(model.as_str());
    let ordinal = state.models.next_ordinal(model);
    let label = label.cloned().unwrap_or_else(|| state.models.next_label(model));
    let taken = existing.and_then(|model| model.version(&VersionRef::Label(label.clone())));
    if let Some(version) = taken {
        if version.digest == digest && version.settings == *settings {
            return Ok(retry_if_unloaded(model, version));
        }
        return Err(Rejection::LabelTaken { model: model.clone(), label, ordinal: version.ordinal });
    }
    if existing.is_none() && state.models.by_name.len() >= MODELS_MAX {
        return Err(Rejection::LimitReached {
            what: "the number of models".into(),
            limit: MODELS_MAX as u64,
        });
    }
    if existing.is_some_and(|model| model.versions.len() >= VERSIONS_PER_MODEL_MAX) {
        return Err(Rejection::LimitReached {
            what: format!("the number of versions of model '{model}'"),
            limit: VERSIONS_PER_MODEL_MAX as u64,
        });
    }

    require_small_signature(signature, state.cluster.feature_level)?;
    require_valid_settings(settings)?;

    Ok(vec![Event::Model(ModelEvent::VersionRegistered {
        model: model.clone(),
        ordinal,
        label,
        digest,
        size_bytes,
        signature: signature.clone(),
        settings: *settings,
    })])
}

/// Appends `PackagesSet` if the events register a new version. A repeated push may have resolved different Python
/// packages, but must not change the existing version.
fn with_packages(mut events: Vec<Event>, packages: Option<&str>) -> Result<Vec<Event>, Rejection> {
    if let (Some(packages), [Event::Model(ModelEvent::VersionRegistered { model, ordinal, .. })]) =
        (packages, &events[..])
    {
        if packages.len() > PACKAGES_BYTES_MAX {
            let what = "the size of the list of packages in bytes".into();
            return Err(Rejection::LimitReached { what, limit: PACKAGES_BYTES_MAX as u64 });
        }
        let model = model.clone();
        let ordinal = *ordinal;
        let packages = packages.to_owned();
        events.push(Event::Model(ModelEvent::PackagesSet { model, ordinal, packages }));
    }
    Ok(events)
}

/// Appends `ContractSet` if the events register a new version. The contract defines the shape of requests and
/// responses, which a repeated push must not change.
fn with_contract(mut events: Vec<Event>, contract: Option<&str>) -> Result<Vec<Event>, Rejection> {
    if let Some(contract) = contract
        && let Some(Event::Model(ModelEvent::VersionRegistered { model, ordinal, .. })) = events.first()
    {
        if contract.len() > CONTRACT_BYTES_MAX {
            let what = "the size of a service's contract in bytes".into();
            return Err(Rejection::LimitReached { what, limit: CONTRACT_BYTES_MAX as u64 });
        }
        let event = ModelEvent::ContractSet {
            model: model.clone(),
            ordinal: *ordinal,
            contract: contract.to_owned(),
        };
        events.push(Event::Model(event));
    }
    Ok(events)
}

/// If the events register a new version, appends those for the forms of its inputs and outputs.
fn with_forms(
    mut events: Vec<Event>,
    outputs: &[String],
    columns: &[String],
    forms: &super::InputForms,
) -> Vec<Event> {
    let Some(Event::Model(ModelEvent::VersionRegistered { model, ordinal, .. })) = events.first() else {
        return events;
    };
    let model = model.clone();
    let ordinal = *ordinal;
    if !outputs.is_empty() {
        let event = ModelEvent::JsonOutputsSet { model: model.clone(), ordinal, outputs: outputs.to_vec() };
        events.push(Event::Model(event));
    }
    if !columns.is_empty() {
        let event = ModelEvent::ColumnOrderSet { model: model.clone(), ordinal, columns: columns.to_vec() };
        events.push(Event::Model(event));
    }
    if !forms.is_empty() {
        events.push(Event::Model(ModelEvent::InputFormsSet { model, ordinal, forms: forms.clone() }));
    }
    events
}

/// Appends `ProvenanceSet` if the events register a new version, so a version keeps the notes of its first push.
fn with_provenance(mut events: Vec<Event>, provenance: Option<&Provenance>, is_detector: bool) -> Vec<Event> {
    if let Some(provenance) = provenance
        && let Some(Event::Model(ModelEvent::VersionRegistered { model, ordinal, .. })) = events.first()
    {
        let event = ModelEvent::ProvenanceSet {
            model: model.clone(),
            ordinal: *ordinal,
            provenance: provenance.clone(),
            is_detector,
        };
        events.push(Event::Model(event));
    }
    events
}

/// Handles a push of an artifact that is already registered. If the version failed or was retired, it is
/// loaded again under the same ordinal.
fn retry_if_unloaded(model: &ModelName, version: &Version) -> Vec<Event> {
    match version.phase {
        Phase::Registered | Phase::Ready => vec![],
        Phase::Failed(_) | Phase::Retired => retried(model, version),
    }
}

fn retried(model: &ModelName, version: &Version) -> Vec<Event> {
    vec![Event::Model(ModelEvent::VersionRetried { model: model.clone(), ordinal: version.ordinal })]
}

/// Marks a version as ready. The first ready version of a model gets all traffic, so a pushed model serves at
/// once.
fn decide_ready(state: &State, model: &ModelName, ordinal: Ordinal) -> Result<Vec<Event>, Rejection> {
    let version = find(state, model, &VersionRef::Ordinal(ordinal))?;
    if matches!(version.phase, Phase::Ready | Phase::Retired) {
        return Ok(vec![]);
    }
    let mut events = vec![Event::Model(ModelEvent::VersionReady { model: model.clone(), ordinal })];
    if state.routes.get(model.as_str()).is_none() {
        events.push(Event::Route(RouteEvent::RouteSet {
            model: model.clone(),
            weights: vec![(ordinal, PartsPerMillion::ALL)],
        }));
    }
    Ok(events)
}

fn find<'a>(state: &'a State, model: &ModelName, wanted: &VersionRef) -> Result<&'a Version, Rejection> {
    let stored_model =
        state.models.get(model.as_str()).ok_or_else(|| Rejection::UnknownModel(model.clone()))?;
    let version = stored_model
        .version(wanted)
        .ok_or_else(|| Rejection::UnknownVersion { model: model.clone(), version: wanted.to_string() })?;
    Ok(version)
}
