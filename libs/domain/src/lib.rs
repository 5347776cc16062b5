//! The replicated state: a [`Command`] is a request to change it, an [`Event`] is a change, and all events
//! together fold into the [`State`].
//!
//! Code in this folder reads no clock, no random number and no order of a hash map, does no I/O, and stores
//! no result of floating-point arithmetic. Every node must fold the same Raft log to the same state, bit for bit.

pub mod bucket;
pub mod changes;
pub mod clock;
pub mod cluster;
pub mod codec;
pub mod decision;
pub mod facts;
pub mod handover;
pub mod identifiers;
pub mod members;
pub mod model_settings;
pub mod models;
pub mod ownership;
pub mod placement;
pub mod predecessors;
pub mod rejection;
pub mod requests;
pub mod resources;
pub mod rollouts;
pub mod routes;
mod succession;

use std::sync::Arc;

use serde::Serialize;

pub use clock::{LogTime, WallTime};
pub use cluster::{Cluster, ClusterCommand, ClusterEvent, HASH_KEY_SINCE, HashKey};
use codec::{Decode, Encode};
pub use handover::CopyStamp;
pub use identifiers::{
    ArmName, ArtifactDigest, ClusterId, Epoch, FeatureLevel, KindName, LogIndex, MetricName, ModelName,
    NodeId, NodeUuid, Ordinal, PartsPerMillion, Principal, RequestId, ResourceName, RolloutName, RuleName,
    VersionLabel, VersionRef,
};
pub use members::{Addresses, Member, MemberCommand, MemberEvent, Members};
pub use models::{Model, ModelCommand, ModelEvent, Models, Phase, Signature, Version};
pub use rejection::Rejection;
pub use requests::RecentRequests;
pub use resources::{Resource, ResourceCommand, ResourceEvent, ResourceKey, Resources};
pub use rollouts::{Rollout, RolloutCommand, RolloutEvent, Rollouts};
pub use routes::{Route, RouteCommand, RouteEvent, Routes};

/// A request to change the state. Each variant belongs to one aggregate.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "few commands are in memory at once")]
pub enum Command {
    Cluster(ClusterCommand),
    Member(MemberCommand),
    Model(ModelCommand),
    Route(RouteCommand),
    Rollout(RolloutCommand),
    Resource(ResourceCommand),
}

impl Command {
    /// Determines how long the log entry of the command is kept.
    pub fn class(&self) -> EventClass {
        if self.is_telemetry() { EventClass::Telemetry } else { EventClass::Audit }
    }

    /// Telemetry commands are frequent and detect duplicates themselves, so their responses are not
    /// remembered.
    fn is_telemetry(&self) -> bool {
        matches!(self, Self::Rollout(RolloutCommand::RecordFeedback(_)))
    }

    /// Feature level that the cluster needs before it accepts the command. Below it, a member might be unable
    /// to read the resulting events.
    pub fn feature_level(&self) -> FeatureLevel {
        match self {
            Self::Cluster(ClusterCommand::Found { .. }) => FeatureLevel::new(0),
            Self::Member(MemberCommand::SetLabels { .. }) => FeatureLevel::new(2),
            Self::Member(
                MemberCommand::SetHandedOver { .. }
                | MemberCommand::RemoveLost { .. }
                | MemberCommand::NoteRestoredDisk { .. },
            ) => handover::HANDOVER_SINCE,
            Self::Model(ModelCommand::RegisterVersion { provenance: Some(_), .. }) => {
                models::PROVENANCE_SINCE
            }
            Self::Model(ModelCommand::RegisterVersion { input_forms, .. }) if !input_forms.is_empty() => {
                models::INPUT_FORMS_SINCE
            }
            Self::Model(ModelCommand::RegisterVersion { column_order, .. }) if !column_order.is_empty() => {
                models::INHERITANCE_SINCE
            }
            Self::Model(ModelCommand::RegisterVersion { json_outputs, .. }) if !json_outputs.is_empty() => {
                models::JSON_OUTPUTS_SINCE
            }
            Self::Model(ModelCommand::RegisterVersion { contract: Some(_), .. }) => models::CONTRACTS_SINCE,
            Self::Model(ModelCommand::RegisterVersion { packages: Some(_), .. }) => models::PACKAGES_SINCE,
            Self::Model(ModelCommand::RegisterVersion { signature, .. }) if signature.matrix.is_some() => {
                models::NAMED_COLUMNS_SINCE
            }
            Self::Model(ModelCommand::RegisterVersion { settings, .. }) => settings.feature_level(),
            Self::Route(RouteCommand::Configure { shadows: Some(shadows), .. })
                if shadows.iter().any(|shadow| shadow.comparison.ignores_outputs()) =>
            {
                routes::shadows::IGNORED_OUTPUTS_SINCE
            }
            Self::Route(RouteCommand::Configure { .. }) => FeatureLevel::new(3),
            Self::Route(RouteCommand::Declare { .. }) => routes::declared::DECLARED_ROUTES_SINCE,
            Self::Route(RouteCommand::Fence(_)) => FeatureLevel::new(6),
            Self::Rollout(command) => command.feature_level(),
            Self::Resource(ResourceCommand::SetDetailsTogether { .. }) => resources::ATOMIC_DETAILS_SINCE,
            Self::Resource(_) => resources::RESOURCES_SINCE,
            Self::Model(ModelCommand::Recall { .. }) => FeatureLevel::new(5),
            Self::Model(ModelCommand::SetOrigin { .. }) => models::ORIGINS_SINCE,
            Self::Model(ModelCommand::SetSize { .. }) => placement::CAPACITIES_SINCE,
            Self::Model(ModelCommand::SetMemory { .. }) => placement::MEMORY_RANKS_SINCE,
            Self::Model(ModelCommand::SetClasses { .. }) => models::CLASSES_SINCE,
            Self::Model(ModelCommand::SetPlacement { idle_millis: Some(_), .. }) => placement::IDLE_SINCE,
            Self::Cluster(ClusterCommand::SetHashKey { .. }) => HASH_KEY_SINCE,
            Self::Cluster(_) | Self::Member(_) | Self::Model(_) | Self::Route(_) => FeatureLevel::new(1),
        }
    }
}

/// A change of the state. Events are kept forever, commands are not.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Event {
    Cluster(ClusterEvent),
    Member(MemberEvent),
    Model(ModelEvent),
    Route(RouteEvent),
    Rollout(RolloutEvent),
    Resource(ResourceEvent),
}

/// Determines how long an event is kept in the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum EventClass {
    /// Changes made by users and controllers.
    Audit,
    /// Frequent reports, such as batches of rewards.
    Telemetry,
}

/// The response to a command, the same on every node.
pub type Outcome = Result<Accepted, Rejection>;

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Accepted {
    /// Index of the log entry that carried the command.
    pub log_index: LogIndex,
    /// False if the command changed nothing, because the state was already as requested.
    pub changed: bool,
    /// Ordinal or node id that the command created, or that already existed as requested.
    pub created: Option<u64>,
}

/// The metadata of a log entry. All events of the entry share it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryContext {
    pub log_index: LogIndex,
    /// Log time of the leader, never before that of the previous entry.
    pub log_time: LogTime,
    /// Wall clock of the leader, for display.
    pub wall_time: WallTime,
    pub principal: Principal,
    /// Id that the client gave to the request. Retries repeat it.
    pub request_id: RequestId,
}

/// The state after all log entries so far. Clones share their data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    pub cluster: Cluster,
    pub members: Members,
    pub models: Models,
    pub routes: Routes,
    pub rollouts: Rollouts,
    pub resources: Resources,
    pub requests: RecentRequests,
}

impl State {
    /// The version with the largest weight, or the newest one if the model has no route.
    pub fn favoured_version(&self, model: &Model) -> Option<Arc<Version>> {
        let weights = self.routes.get(model.name.as_str()).map(|route| route.weights.as_slice());
        let heaviest = weights.unwrap_or_default().iter().max_by_key(|(ordinal, weight)| (*weight, *ordinal));
        match heaviest {
            Some((ordinal, _)) => model.versions.get(ordinal).cloned(),
            None => model.versions.values().next_back().cloned(),
        }
    }

    /// The version for batch runs: a rollout's stable one until it is over, and otherwise the favoured one.
    pub fn stable_version(&self, model: &Model) -> Option<Arc<Version>> {
        let stable =
            self.rollouts.owner_of(&model.name).and_then(|rollout| model.versions.get(&rollout.stable()));
        stable.cloned().or_else(|| self.favoured_version(model))
    }

    /// Decides a command without changing the state. Returns the resulting events, which are empty if the
    /// state already is as requested.
    pub fn decide(&self, context: &EntryContext, command: &Command) -> Result<Vec<Event>, Rejection> {
        self.require_feature_level(command)?;
        match command {
            Command::Cluster(command) => cluster::decide(self, command),
            Command::Member(command) => members::decide(self, context, command),
            Command::Model(command) => models::decide(self, command),
            Command::Route(command) => routes::decide(self, command),
            Command::Rollout(command) => rollouts::decide(self, context, command),
            Command::Resource(command) => resources::decide(self, command),
        }
    }

    /// Returns the state that the command would produce.
    pub fn after(&self, command: &Command) -> Result<Self, Rejection> {
        self.after_at(command, self.cluster.log_time)
    }

    /// Like [`Self::after`], but at the given time. A command that becomes due only after a while needs this, because
    /// the state's own clock advances only when a log entry is applied.
    pub fn after_at(&self, command: &Command, log_time: LogTime) -> Result<Self, Rejection> {
        let context = EntryContext {
            // The command has no log entry, so it gets an index after all real ones.
            log_index: LogIndex::new(u64::MAX),
            log_time,
            wall_time: self.cluster.wall_time,
            principal: Principal::local(),
            request_id: RequestId::new(Default::default()),
        };
        let mut after = self.clone();
        after.cluster.log_time = after.cluster.log_time.max(log_time);
        after.decide(&context, command)?.iter().for_each(|event| after.evolve(&context, event));
        Ok(after)
    }

    /// Rejects a command that needs a higher feature level than the cluster has. This is also checked before the
    /// command is written to the Raft log, because a member that cannot read an entry stops at it.
    pub fn require_feature_level(&self, command: &Command) -> Result<(), Rejection> {
        let needed = command.feature_level();
        let current = self.cluster.feature_level;
        if needed <= current {
            return Ok(());
        }
        if self.cluster.id.is_none() {
            return Err(Rejection::NotFounded);
        }
        Err(Rejection::FeatureNotEnabled { needed, current })
    }

    /// Folds an event into the state. Events are facts, so this cannot fail.
    pub fn evolve(&mut self, context: &EntryContext, event: &Event) {
        // `apply` has advanced the clock already, but a caller that only replays events has not.
        self.cluster.advance_clock(context.log_time, context.wall_time);
        match event {
            Event::Cluster(event) => cluster::evolve(self, event),
            Event::Member(event) => members::evolve(self, context, event),
            Event::Model(event) => models::evolve(self, context, event),
            Event::Route(event) => routes::evolve(self, context, event),
            Event::Rollout(event) => rollouts::evolve(self, context, event),
            Event::Resource(event) => resources::evolve(self, context, event),
        }
    }

    /// Applies a committed command. Advances the clock, and responds to a retry with its first response;
    /// otherwise decides the command and folds its events. Returns the events for the history, and the
    /// response.
    pub fn apply(&mut self, context: &EntryContext, command: &Command) -> (Vec<Event>, Outcome) {
        self.cluster.advance_clock(context.log_time, context.wall_time);
        let now = self.cluster.log_time;
        self.requests.forget_old(now);
        if !command.is_telemetry()
            && let Some(first_answer) = self.requests.response_to(context.request_id)
        {
            return (Vec::new(), first_answer.clone());
        }
        let decided = self.decide(context, command);
        let (events, outcome) = match decided {
            Ok(events) => {
                for event in &events {
                    self.evolve(context, event);
                }
                let created = events.iter().find_map(Event::created).or_else(|| self.created_before(command));
                let changed = !events.is_empty();
                let accepted = Accepted { log_index: context.log_index, changed, created };
                (events, Ok(accepted))
            }
            Err(rejection) => (Vec::new(), Err(rejection)),
        };
        if !command.is_telemetry() {
            self.requests.remember(context.request_id, now, outcome.clone());
        }
        (events, outcome)
    }

    /// Ordinal or node id that the command would have created if it did not exist already.
    fn created_before(&self, command: &Command) -> Option<u64> {
        match command {
            Command::Member(MemberCommand::Join { node_uuid, .. }) => {
                self.members.by_uuid(*node_uuid).map(|member| member.node_id.get())
            }
            Command::Model(ModelCommand::RegisterVersion { model, label: Some(label), .. }) => {
                let version = self.models.get(model.as_str())?.version(&VersionRef::Label(label.clone()))?;
                Some(version.ordinal.get())
            }
            _ => None,
        }
    }
}

impl Event {
    /// Name of the event in the history.
    pub fn kind(&self) -> &'static str {
        match self {
            Event::Cluster(event) => event.kind(),
            Event::Member(event) => event.kind(),
            Event::Model(event) => event.kind(),
            Event::Route(event) => event.kind(),
            Event::Rollout(event) => event.kind(),
            Event::Resource(event) => event.kind(),
        }
    }

    /// Determines how long the event is kept.
    pub fn class(&self) -> EventClass {
        match self {
            Event::Rollout(RolloutEvent::FeedbackRecorded { .. }) => EventClass::Telemetry,
            _ => EventClass::Audit,
        }
    }

    fn created(&self) -> Option<u64> {
        match self {
            Event::Member(MemberEvent::NodeJoined { node_id, .. }) => Some(node_id.get()),
            Event::Model(ModelEvent::VersionRegistered { ordinal, .. }) => Some(ordinal.get()),
            _ => None,
        }
    }
}
