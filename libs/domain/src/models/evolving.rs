//! Applies events about models to the replicated state.

use std::sync::Arc;

use imbl::OrdMap;

use super::super::{EntryContext, Ordinal, State};
use super::commands::ModelEvent;
use super::{Model, Phase, Version};

pub(in super::super) fn evolve(state: &mut State, context: &EntryContext, event: &ModelEvent) {
    match event {
        ModelEvent::VersionRegistered { model, ordinal, label, digest, size_bytes, signature, settings } => {
            if state.models.get(model.as_str()).is_none() {
                state.models.insert(Model {
                    id: context.log_index.get(),
                    name: model.clone(),
                    next_ordinal: Ordinal::new(1),
                    replicas: 0,
                    idle_millis: 0,
                    versions: OrdMap::new(),
                });
            }

            let version = Version {
                ordinal: *ordinal,
                label: label.clone(),
                digest: *digest,
                size_bytes: *size_bytes,
                signature: signature.clone(),
                settings: *settings,
                phase: Phase::Registered,
                origin: None,
                process_bytes: 0,
                shared_bytes: None,
                classes: None,
                standing: None,
                packages: None,
                contract: None,
                json_outputs: Vec::new(),
                column_order: Vec::new(),
                input_forms: Default::default(),
                provenance: None,
                is_detector: false,
            };

            state.models.deleted_names.remove(model);
            state.models.update(model, |model| {
                model.next_ordinal = Ordinal::new(ordinal.get() + 1);
                model.versions.insert(*ordinal, Arc::new(version));
            });
        }
        ModelEvent::VersionReady { model, ordinal } => {
            state.models.update_version(model, *ordinal, |version| version.phase = Phase::Ready);
        }
        ModelEvent::VersionFailed { model, ordinal, reason } => {
            state.models.update_version(model, *ordinal, |version| {
                version.phase = Phase::Failed(reason.clone());
            });
        }
        ModelEvent::VersionRetried { model, ordinal } => {
            state.models.update_version(model, *ordinal, |version| version.phase = Phase::Registered);
        }
        ModelEvent::VersionRetired { model, ordinal } => {
            state.models.retire_version(model, *ordinal);
        }
        ModelEvent::VersionDeleted { model, ordinal } => {
            state.models.update(model, |model| {
                model.versions.remove(ordinal);
            });
            crate::rollouts::forget_unneeded(state, model);
        }
        ModelEvent::ModelDeleted { model } => {
            if let Some(deleted) = state.models.by_name.remove(model) {
                state.models.remember_deleted(model.clone(), deleted.next_ordinal);
            }
            state.routes.remove(model);
            state.rollouts.forget_model(model);
        }
        ModelEvent::PlacementSet { model, replicas } => {
            state.models.update(model, |model| model.replicas = *replicas);
        }
        ModelEvent::IdleTimeSet { model, idle_millis } => state.models.set_idle_time(model, *idle_millis),
        ModelEvent::OriginSet { model, ordinal, origin } => {
            state.models.set_origin(model, *ordinal, origin.clone());
        }
        ModelEvent::SizeSet { model, ordinal, process_bytes } => {
            state.models.set_size(model, *ordinal, *process_bytes)
        }
        ModelEvent::JsonOutputsSet { model, ordinal, outputs } => {
            state.models.set_json_outputs(model, *ordinal, outputs)
        }
        ModelEvent::ColumnOrderSet { model, ordinal, columns } => {
            state.models.set_column_order(model, *ordinal, columns)
        }
        ModelEvent::InputFormsSet { model, ordinal, forms } => {
            state.models.set_input_forms(model, *ordinal, forms)
        }
        ModelEvent::ProvenanceSet { model, ordinal, provenance, is_detector } => {
            state.models.set_provenance(model, *ordinal, provenance.clone(), *is_detector)
        }
        ModelEvent::ContractSet { model, ordinal, contract } => {
            state.models.set_contract(model, *ordinal, contract)
        }
        ModelEvent::PackagesSet { model, ordinal, packages } => {
            state.models.set_packages(model, *ordinal, packages)
        }
        ModelEvent::ClassesSet { model, ordinal, classes } => {
            state.models.set_classes(model, *ordinal, classes)
        }
        ModelEvent::MemorySet { model, ordinal, shared_bytes } => {
            state.models.set_shared_size(model, *ordinal, *shared_bytes)
        }
    }
}
