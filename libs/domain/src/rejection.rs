//! Reasons for refusing a command, the same on every node.

use super::identifiers::{
    Epoch, FeatureLevel, LogIndex, ModelName, NodeId, Ordinal, RolloutName, RuleName, VersionLabel,
};
use super::resources::ResourceKey;
use super::rollouts::SpecProblem;
use crate::codec::{Decode, Encode};

/// A refusal is replicated like a success, so a retry gets it again. Add new variants at the end, since their
/// index is stored. They need a feature level.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, thiserror::Error)]
pub enum Rejection {
    #[error("model '{0}' is not found; `starling get models` lists what there is")]
    UnknownModel(ModelName),
    #[error("model '{model}' has no version '{version}'; `starling get versions` lists what there is")]
    UnknownVersion {
        model: ModelName,
        /// Label or ordinal from the command.
        version: String,
    },
    #[error("node {0} is not a member; `starling get nodes` lists who is")]
    UnknownNode(NodeId),
    /// The label belongs to a version with other bytes or settings.
    #[error(
        "model '{model}' already has a version '{label}' (ordinal {ordinal}) with other bytes or settings; versions are immutable, push under another label"
    )]
    LabelTaken {
        model: ModelName,
        label: VersionLabel,
        /// The version that has the label.
        ordinal: Ordinal,
    },
    #[error(
        "version '{label}' of model '{model}' is not ready on the nodes that should serve it; wait for it, or see why with `starling get versions {model}`"
    )]
    VersionNotReady {
        model: ModelName,
        /// Label of the version that the route should name.
        label: VersionLabel,
    },
    #[error("version '{label}' of model '{model}' is in its route; move the route away first")]
    VersionInRoute {
        model: ModelName,
        /// Label of the version that should be deleted.
        label: VersionLabel,
    },
    #[error("the weights of model '{model}' sum to {}.{:04} % instead of 100 %", .sum_ppm / 10_000, .sum_ppm % 10_000)]
    WeightsDoNotSum {
        model: ModelName,
        /// Sum of the weights in parts per million.
        sum_ppm: u64,
    },
    #[error("version '{version}' is named twice in the route of model '{model}'")]
    VersionNamedTwice {
        model: ModelName,
        /// Label or ordinal from the command.
        version: String,
    },
    #[error(
        "the route of model '{model}' is at epoch {found}, not {expected}: somebody changed it in between; read it again"
    )]
    EpochMismatch {
        model: ModelName,
        expected: Epoch,
        /// Current epoch of the route.
        found: Epoch,
    },
    #[error("node {0} is the last one that can serve; add another first")]
    LastNode(NodeId),
    #[error("the cluster already has the id {0}")]
    AlreadyFounded(String),
    #[error("the cluster is not founded yet; try again")]
    NotFounded,
    #[error(
        "feature level {wanted} cannot be raised to: node {node} can read {max} at most; update it first"
    )]
    FeatureLevelTooHigh {
        wanted: FeatureLevel,
        /// A member that does not support the wanted level.
        node: NodeId,
        /// Highest level that the member supports.
        max: FeatureLevel,
    },
    #[error(
        "this command, or a setting in it, needs feature level {needed} and the cluster is at {current}; it rises by itself once every node runs a binary that knows it: `starling get nodes -o json` shows which does not; upgrade that node, or run `starling node remove ID`"
    )]
    FeatureNotEnabled {
        needed: FeatureLevel,
        /// Feature level of the cluster.
        current: FeatureLevel,
    },
    #[error(
        "this cluster writes feature level {cluster}, the node can read {node} at most; update it before it joins"
    )]
    NodeTooOld {
        cluster: FeatureLevel,
        /// Highest feature level that the node supports.
        node: FeatureLevel,
    },
    #[error("{what} is limited to {limit}")]
    LimitReached {
        /// Subject of the message, such as `the number of members`.
        what: String,
        limit: u64,
    },
    #[error("model '{0}' has no route yet: none of its versions is ready; see `starling get versions {0}`")]
    NoRoute(ModelName),
    #[error("two rules of the route of model '{model}' are called '{rule}'")]
    RuleNamedTwice {
        model: ModelName,
        /// Name that several rules have.
        rule: RuleName,
    },
    #[error(
        "the weights of model '{model}' belong to rollout '{rollout}' until it is over; `starling rollout status {rollout}` shows it, `starling rollout abort {rollout}` ends it"
    )]
    RouteOwned {
        model: ModelName,
        /// Rollout that owns the weights.
        rollout: RolloutName,
    },
    #[error("rollout '{0}' is not found; `starling rollout list` lists what there is")]
    UnknownRollout(RolloutName),
    #[error(
        "rollout '{rollout}' exists with another plan{}; give this one another name{}",
        if *.is_over { " and is over" } else { "" },
        if *.is_over { ", or start it anew with `starling rollout start --again`" } else { "" }
    )]
    RolloutExists {
        rollout: RolloutName,
        /// Whether the existing rollout is over.
        is_over: bool,
    },
    #[error(
        "rollout '{0}' is over; `starling rollout status {0}` says how it ended, and `starling rollout undo {0}` goes back to what was before"
    )]
    RolloutOver(RolloutName),
    #[error("rollout '{0}' is paused or held; `starling rollout resume {0}` lets it go on")]
    RolloutNotRunning(RolloutName),
    #[error("stage {stage} of rollout '{rollout}' is not over yet")]
    StageNotOver {
        rollout: RolloutName,
        /// Index of the current stage.
        stage: u32,
    },
    #[error("rollout '{0}' has several arms: say which version gets everything with `--winner VERSION`")]
    WinnerNeeded(RolloutName),
    #[error("version '{version}' is no arm of rollout '{rollout}'")]
    NoSuchArm {
        rollout: RolloutName,
        /// Label or ordinal from the command.
        version: String,
    },
    #[error("rollout '{0}' is no experiment of several arms")]
    NotAnExperiment(RolloutName),
    #[error(
        "the route of model '{model}' is no longer what rollout '{rollout}' made of it; set it with `starling route set {model}`"
    )]
    RouteMoved {
        /// Rollout that should be undone.
        rollout: RolloutName,
        model: ModelName,
    },
    #[error("rollout '{rollout}' is at revision {found}, not {expected}: it changed in between")]
    RevisionMismatch {
        rollout: RolloutName,
        /// Revision that the controller has seen.
        expected: LogIndex,
        /// Current revision.
        found: LogIndex,
    },
    #[error("rollout '{rollout}': {field}: {}", .problem.for_field(.field))]
    InvalidRollout {
        rollout: RolloutName,
        /// Path of the field in the manifest.
        field: String,
        problem: SpecProblem,
    },
    #[error("{0} is not found; `starling get {kind}` lists what there is", kind = .0.kind.label())]
    UnknownResource(ResourceKey),
    #[error(
        "{key} {}: somebody changed it in between; look at it with `starling get`, and apply again",
        match .found { Some(revision) => format!("is at revision {revision}"), None => "is gone".to_owned() }
    )]
    ResourceChanged {
        key: ResourceKey,
        /// Current revision; `None` if the resource is gone.
        found: Option<LogIndex>,
    },
    #[error("{0} is being deleted and its work is ended first; apply again once it is gone")]
    ResourceGoing(ResourceKey),
}
