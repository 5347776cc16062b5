//! Models and their versions: immutable artifacts with a typed signature. An ordinal is a version's number within its
//! model. The cluster's feature level enables newer fields once every member supports them.

mod classes;
mod commands;
mod deciding;
mod evolving;
mod input_forms;
mod name_finder;
mod named_matrix;
mod origin;
mod provenance;
mod rollback;
mod settings;
mod signature;
mod standing;

use std::sync::Arc;

use imbl::OrdMap;
use serde::Serialize;

pub use classes::{CLASSES_SINCE, OutputClasses, Pick};
pub use commands::{ModelCommand, ModelEvent};
pub(super) use deciding::decide;
pub(super) use evolving::evolve;
pub use input_forms::{INPUT_FORMS_SINCE, InputForms};
pub use name_finder::NameFinder;
pub use named_matrix::{NAMED_COLUMNS_SINCE, NamedMatrix};
pub use origin::{FINGERPRINTS_SINCE, ORIGINS_SINCE, Origin};
pub use provenance::{
    NOTES_BYTES_MAX, NOTES_MAX, NoteError, Notes, PROVENANCE_SINCE, Provenance, check_notes, merge_notes,
};
pub use rollback::RollbackTarget;
pub use settings::{
    DeviceKind, InstanceMode, OTHER_ENGINES_SINCE, Oversize, PRIORITY_LEVELS_MAX, QUEUE_TIMEOUT_MICROS_MAX,
    VersionSettings,
};
pub use signature::{
    AXES_MAX, DataType, INPUTS_MAX, Signature, TENSOR_NAME_BYTES_MAX, TENSORS_MAX, TensorSpec,
    WIDE_MODELS_SINCE,
};
pub(crate) use standing::set_traffic_loss;
pub use standing::{TRAFFIC_LOSS_SINCE, TrafficLoss, TrafficLossRecord};

use super::changes::differences;
use super::{ArtifactDigest, ModelName, Ordinal, VersionLabel, VersionRef};

pub const MODELS_MAX: usize = 10_000;
/// Maximum number of deleted model names whose ordinals are remembered.
pub const DELETED_NAMES_MAX: usize = 10_000;
pub const VERSIONS_PER_MODEL_MAX: usize = 1_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// A majority of voters hold the artifact, and nodes are loading it.
    Registered,
    /// The version is loaded and warm on its nodes. Routes may name it.
    Ready,
    /// No node could load the version. Contains the message from the runtime.
    Failed(String),
    /// Another version has replaced this one permanently. No node loads it until it is recalled.
    Retired,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    pub ordinal: Ordinal,
    /// Unique within the model.
    pub label: VersionLabel,
    pub digest: ArtifactDigest,
    pub size_bytes: u64,
    pub signature: Signature,
    pub settings: VersionSettings,
    pub phase: Phase,
    /// `None` if it is not known.
    pub origin: Option<Arc<Origin>>,
    /// The memory that the process of a Python model took at its push; 0 for other models, and if it is not known.
    pub process_bytes: u64,
    /// The memory that the model took in the node's own process when it was pushed. All its instances share it. `None`
    /// if ONNX Runtime runs the model, or if it was pushed below feature level 17.
    pub shared_bytes: Option<u64>,
    /// How and when the version lost its traffic. `None` if it has traffic, never had any, or lost it below feature
    /// level 17.
    pub standing: Option<TrafficLossRecord>,
    /// The Python packages that its push has installed, with one `name==version` on each line. `None` if the push
    /// installed nothing, or happened below [`PACKAGES_SINCE`].
    pub packages: Option<Arc<str>>,
    /// A JSON text with the shape of the requests and responses of its service, or of the service that it replaces.
    pub contract: Option<Arc<str>>,
    /// The outputs of the signature that have one JSON value for each row, which callers get without quotes.
    pub json_outputs: Vec<String>,
    /// The fields of a row without names as callers send it: inherited from the version that was live at the push, or
    /// stated by `--columns` for separate inputs. Empty if they are the columns of the signature's matrix, or unknown.
    pub column_order: Vec<String>,
    pub input_forms: InputForms,
    /// The class labels of a classifier's outputs. `None` if there are none, or no node has reported them since
    /// [`CLASSES_SINCE`].
    pub classes: Option<Arc<[OutputClasses]>>,
    /// `None` if it was pushed below [`PROVENANCE_SINCE`].
    pub provenance: Option<Provenance>,
    /// Whether its push found an anomaly detector, which predicts -1 for an anomaly and 1 otherwise. It is stored with
    /// `provenance`, and false without it.
    pub is_detector: bool,
}

/// Feature level from which a version stores its packages.
pub const PACKAGES_SINCE: super::FeatureLevel = super::FeatureLevel::new(17);
pub const PACKAGES_BYTES_MAX: usize = 64 << 10;
/// Feature level from which a version stores the contract of a service.
pub const CONTRACTS_SINCE: super::FeatureLevel = super::FeatureLevel::new(19);
pub const CONTRACT_BYTES_MAX: usize = 64 << 10;
/// Feature level from which a version can have [`Version::json_outputs`].
pub const JSON_OUTPUTS_SINCE: super::FeatureLevel = super::FeatureLevel::new(20);
/// Feature level from which a version inherits [`Version::column_order`], and has JSON outputs without an option.
pub const INHERITANCE_SINCE: super::FeatureLevel = super::FeatureLevel::new(21);

impl Version {
    /// The memory of all the version's instances, as measured at its push; `None` if only the size of its
    /// files is known.
    pub fn memory_bytes(&self) -> Option<u64> {
        match self.process_bytes {
            0 => self.shared_bytes.filter(|bytes| *bytes > 0),
            bytes => Some(bytes.max(self.size_bytes).saturating_mul(self.settings.instances.max(1).into())),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Model {
    /// Log index of the entry that created the model. It is short, and never used twice.
    pub id: u64,
    pub name: ModelName,
    /// Ordinal for the next version. Ordinals are never reused.
    pub next_ordinal: Ordinal,
    /// Number of nodes that load each version; 0 for all nodes.
    pub replicas: u32,
    /// Time without a request after which a version is unloaded; 0 if versions stay loaded.
    pub idle_millis: u64,
    pub versions: OrdMap<Ordinal, Arc<Version>>,
}

impl Model {
    pub fn version(&self, wanted: &VersionRef) -> Option<&Arc<Version>> {
        match wanted {
            VersionRef::Ordinal(ordinal) => self.versions.get(ordinal),
            VersionRef::Label(label) => self.versions.values().find(|version| version.label == *label),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Models {
    by_name: OrdMap<ModelName, Arc<Model>>,
    /// Next ordinal of each deleted model. If a new model with the same name counted from 1 again, a late
    /// report about the old version 1 would be mistaken for the new one.
    deleted_names: OrdMap<ModelName, Ordinal>,
}

impl Models {
    /// All models sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Model>> {
        self.by_name.values()
    }

    pub fn get(&self, name: &str) -> Option<&Arc<Model>> {
        self.by_name.get(name)
    }

    /// Inserts a model without a check, for snapshots.
    pub fn insert(&mut self, model: Model) {
        self.by_name.insert(model.name.clone(), Arc::new(model));
    }

    /// Whether any version of any model uses this artifact.
    pub fn refers_to(&self, digest: ArtifactDigest) -> bool {
        self.iter().any(|model| model.versions.values().any(|version| version.digest == digest))
    }

    /// Deleted names with their next ordinals, for snapshots.
    pub fn deleted_names(&self) -> impl Iterator<Item = (&ModelName, Ordinal)> {
        self.deleted_names.iter().map(|(name, next)| (name, *next))
    }

    /// Remembers the next ordinal of a deleted name. Beyond [`DELETED_NAMES_MAX`] the first name in order is
    /// forgotten.
    pub(crate) fn remember_deleted(&mut self, name: ModelName, next_ordinal: Ordinal) {
        self.deleted_names.insert(name, next_ordinal);
        if self.deleted_names.len() > DELETED_NAMES_MAX {
            let (_, remaining) = self.deleted_names.without_min();
            self.deleted_names = remaining;
        }
    }

    /// The label of the next version that is pushed without one.
    pub fn next_label(&self, name: &ModelName) -> VersionLabel {
        let is_taken = |label: &VersionLabel| {
            self.by_name
                .get(name)
                .is_some_and(|model| model.version(&VersionRef::Label(label.clone())).is_some())
        };
        VersionLabel::automatic(self.next_ordinal(name), is_taken)
    }

    fn next_ordinal(&self, name: &ModelName) -> Ordinal {
        let existing = self.by_name.get(name).map(|model| model.next_ordinal);
        existing.or_else(|| self.deleted_names.get(name).copied()).unwrap_or(Ordinal::new(1))
    }

    /// Marks a version as retired, when a snapshot is read or an event is applied.
    pub(crate) fn retire_version(&mut self, name: &ModelName, ordinal: Ordinal) {
        self.update_version(name, ordinal, |version| version.phase = Phase::Retired);
    }

    /// Restores a setting that snapshots store separately from its version.
    pub(crate) fn restore_setting(
        &mut self,
        name: &ModelName,
        ordinal: Ordinal,
        set: impl FnOnce(&mut VersionSettings),
    ) {
        self.update_version(name, ordinal, |version| set(&mut version.settings));
    }

    /// Restores the names of a version's columns, which snapshots store separately from its signature.
    pub(crate) fn restore_matrix(&mut self, name: &ModelName, ordinal: Ordinal, matrix: NamedMatrix) {
        self.update_version(name, ordinal, |version| version.signature.matrix = Some(matrix));
    }

    /// Records where a version came from, when a snapshot is read or an event is applied.
    pub(crate) fn set_origin(&mut self, name: &ModelName, ordinal: Ordinal, origin: Origin) {
        self.update_version(name, ordinal, |version| version.origin = Some(Arc::new(origin)));
    }

    pub(crate) fn set_size(&mut self, name: &ModelName, ordinal: Ordinal, process_bytes: u64) {
        self.update_version(name, ordinal, |version| version.process_bytes = process_bytes);
    }

    pub(crate) fn set_packages(&mut self, name: &ModelName, ordinal: Ordinal, packages: &str) {
        self.update_version(name, ordinal, |version| version.packages = Some(packages.into()));
    }

    pub(crate) fn set_contract(&mut self, name: &ModelName, ordinal: Ordinal, contract: &str) {
        self.update_version(name, ordinal, |version| version.contract = Some(contract.into()));
    }

    pub(crate) fn set_json_outputs(&mut self, name: &ModelName, ordinal: Ordinal, outputs: &[String]) {
        self.update_version(name, ordinal, |version| version.json_outputs = outputs.to_vec());
    }

    pub(crate) fn set_column_order(&mut self, name: &ModelName, ordinal: Ordinal, columns: &[String]) {
        self.update_version(name, ordinal, |version| version.column_order = columns.to_vec());
    }

    pub(crate) fn set_input_forms(&mut self, name: &ModelName, ordinal: Ordinal, forms: &InputForms) {
        self.update_version(name, ordinal, |version| version.input_forms = forms.clone());
    }

    pub(crate) fn set_provenance(
        &mut self,
        name: &ModelName,
        ordinal: Ordinal,
        provenance: Provenance,
        is_detector: bool,
    ) {
        self.update_version(name, ordinal, |version| {
            version.provenance = Some(provenance);
            version.is_detector = is_detector;
        });
    }

    pub(crate) fn set_classes(&mut self, name: &ModelName, ordinal: Ordinal, classes: &[OutputClasses]) {
        self.update_version(name, ordinal, |version| version.classes = Some(classes.into()));
    }

    pub(crate) fn set_shared_size(&mut self, name: &ModelName, ordinal: Ordinal, shared_bytes: u64) {
        self.update_version(name, ordinal, |version| version.shared_bytes = Some(shared_bytes));
    }

    pub(crate) fn restore_traffic_loss(
        &mut self,
        name: &ModelName,
        ordinal: Ordinal,
        standing: Option<TrafficLossRecord>,
    ) {
        self.update_version(name, ordinal, |version| version.standing = standing);
    }

    /// Sets the idle time of a model, when a snapshot is read or an event is applied.
    pub(crate) fn set_idle_time(&mut self, name: &ModelName, idle_millis: u64) {
        self.update(name, |model| model.idle_millis = idle_millis);
    }

    /// Names of the models that were added, changed or deleted since an older state.
    pub fn changed_since<'a>(&'a self, older: &'a Self) -> impl Iterator<Item = &'a ModelName> {
        differences(&older.by_name, &self.by_name).map(|(name, _)| name)
    }

    fn update(&mut self, name: &ModelName, change: impl FnOnce(&mut Model)) {
        if let Some(model) = self.by_name.get_mut(name) {
            change(Arc::make_mut(model));
        }
    }

    fn update_version(&mut self, name: &ModelName, ordinal: Ordinal, change: impl FnOnce(&mut Version)) {
        self.update(name, |model| {
            if let Some(version) = model.versions.get_mut(&ordinal) {
                change(Arc::make_mut(version));
            }
        });
    }
}
