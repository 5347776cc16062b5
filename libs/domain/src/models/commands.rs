//! Commands about models, and the events that they cause. A recall loads a retired version again.

use serde::Serialize;

use super::super::{ArtifactDigest, ModelName, Ordinal, VersionLabel, VersionRef};
use super::OutputClasses;
use super::origin::Origin;
use super::settings::VersionSettings;
use super::signature::Signature;

#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "models change rarely")]
pub enum ModelCommand {
    /// Proposed once a majority of voters hold the artifact.
    RegisterVersion {
        /// The model is created if it does not exist.
        model: ModelName,
        /// `None` derives the label from the ordinal, such as `v3`.
        label: Option<VersionLabel>,
        digest: ArtifactDigest,
        size_bytes: u64,
        /// Signature that the runtime read from the file.
        signature: Signature,
        settings: VersionSettings,
        /// See [`super::Version::packages`]. They are part of this command because other nodes begin to load the
        /// version as soon as it is registered.
        packages: Option<String>,
        /// See [`super::Version::contract`].
        contract: Option<String>,
        /// See [`super::Version::json_outputs`].
        json_outputs: Box<[String]>,
        /// See [`super::Version::column_order`].
        column_order: Box<[String]>,
        input_forms: Box<super::InputForms>,
        provenance: Option<Box<super::Provenance>>,
        /// See [`super::Version::is_detector`]. It is ignored without a `provenance`.
        is_detector: bool,
    },
    /// Proposed by the leader once the live nodes that should hold the version have loaded it.
    MarkReady {
        model: ModelName,
        ordinal: Ordinal,
    },
    /// Proposed by the leader if no node can load the version.
    MarkFailed {
        model: ModelName,
        ordinal: Ordinal,
        /// Message from the runtime.
        reason: String,
    },
    Recall {
        model: ModelName,
        version: VersionRef,
    },
    /// Deletes a version, unless the route names it.
    DeleteVersion {
        model: ModelName,
        version: VersionRef,
    },
    /// Deletes a model with all its versions and its route.
    DeleteModel {
        model: ModelName,
    },
    /// Sets the number of nodes that load each version, and the idle time.
    SetPlacement {
        model: ModelName,
        /// 0 for all nodes.
        replicas: u32,
        /// `None` leaves the idle time as it is, and 0 removes it.
        idle_millis: Option<u64>,
    },
    /// Records where a version came from.
    SetOrigin {
        model: ModelName,
        ordinal: Ordinal,
        origin: Origin,
    },
    /// Records the memory of the separate process that runs a Python model.
    SetSize {
        model: ModelName,
        ordinal: Ordinal,
        process_bytes: u64,
    },
    /// Like `SetSize`, and also records the memory that the version takes in the node's own process (`shared_bytes`).
    SetMemory {
        model: ModelName,
        ordinal: Ordinal,
        process_bytes: u64,
        shared_bytes: u64,
    },
    /// Records the classes of a version's outputs.
    SetClasses {
        model: ModelName,
        ordinal: Ordinal,
        classes: Vec<OutputClasses>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
#[allow(clippy::large_enum_variant, reason = "models change rarely")]
pub enum ModelEvent {
    /// A majority of voters hold the artifact.
    VersionRegistered {
        model: ModelName,
        ordinal: Ordinal,
        label: VersionLabel,
        digest: ArtifactDigest,
        size_bytes: u64,
        signature: Signature,
        settings: VersionSettings,
    },
    /// Routes may name the version from now on.
    VersionReady {
        model: ModelName,
        ordinal: Ordinal,
    },
    /// No node can load the version.
    VersionFailed {
        model: ModelName,
        ordinal: Ordinal,
        reason: String,
    },
    /// The version is loaded again: its artifact was pushed again after a failure, or it was retired and is
    /// needed.
    VersionRetried {
        model: ModelName,
        ordinal: Ordinal,
    },
    /// The version gets no requests any more and is not expected to, so nodes unload it.
    VersionRetired {
        model: ModelName,
        ordinal: Ordinal,
    },
    VersionDeleted {
        model: ModelName,
        ordinal: Ordinal,
    },
    ModelDeleted {
        model: ModelName,
    },
    PlacementSet {
        model: ModelName,
        /// 0 for all nodes.
        replicas: u32,
    },
    /// Versions are unloaded after this time without a request.
    IdleTimeSet {
        model: ModelName,
        /// 0 if they stay loaded.
        idle_millis: u64,
    },
    OriginSet {
        model: ModelName,
        ordinal: Ordinal,
        #[serde(flatten)]
        origin: Origin,
    },
    SizeSet {
        model: ModelName,
        ordinal: Ordinal,
        process_bytes: u64,
    },
    PackagesSet {
        model: ModelName,
        ordinal: Ordinal,
        packages: String,
    },
    ContractSet {
        model: ModelName,
        ordinal: Ordinal,
        contract: String,
    },
    JsonOutputsSet {
        model: ModelName,
        ordinal: Ordinal,
        outputs: Vec<String>,
    },
    ColumnOrderSet {
        model: ModelName,
        ordinal: Ordinal,
        columns: Vec<String>,
    },
    InputFormsSet {
        model: ModelName,
        ordinal: Ordinal,
        forms: super::InputForms,
    },
    ProvenanceSet {
        model: ModelName,
        ordinal: Ordinal,
        #[serde(flatten)]
        provenance: super::Provenance,
        is_detector: bool,
    },
    MemorySet {
        model: ModelName,
        ordinal: Ordinal,
        shared_bytes: u64,
    },
    ClassesSet {
        model: ModelName,
        ordinal: Ordinal,
        classes: Vec<OutputClasses>,
    },
}

impl ModelEvent {
    /// Name of the event in the history.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::VersionRegistered { .. } => "VersionRegistered",
            Self::VersionReady { .. } => "VersionReady",
            Self::VersionFailed { .. } => "VersionFailed",
            Self::VersionRetried { .. } => "VersionRetried",
            Self::VersionRetired { .. } => "VersionRetired",
            Self::VersionDeleted { .. } => "VersionDeleted",
            Self::ModelDeleted { .. } => "ModelDeleted",
            Self::PlacementSet { .. } => "PlacementSet",
            Self::IdleTimeSet { .. } => "IdleTimeSet",
            Self::OriginSet { .. } => "OriginSet",
            Self::SizeSet { .. } => "SizeSet",
            Self::PackagesSet { .. } => "PackagesSet",
            Self::ContractSet { .. } => "ContractSet",
            Self::JsonOutputsSet { .. } => "JsonOutputsSet",
            Self::ColumnOrderSet { .. } => "ColumnOrderSet",
            Self::InputFormsSet { .. } => "InputFormsSet",
            Self::ProvenanceSet { .. } => "ProvenanceSet",
            Self::MemorySet { .. } => "MemorySet",
            Self::ClassesSet { .. } => "ClassesSet",
        }
    }
}
