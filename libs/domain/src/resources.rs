//! Documents that users declare, such as notification channels (contacts). The state stores them as opaque strings with
//! a name and a revision. Their meaning and their rules belong to higher layers, so that two versions of a binary
//! cannot interpret one Raft log differently.
//!
//! The controller that acts on a resource reports a status for it, and a [`Detail`] for each of its parts.

use std::fmt;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Serialize, Serializer};

use super::{EntryContext, Event, FeatureLevel, KindName, LogIndex, LogTime, Rejection, ResourceName, State};
use sha2::{Digest, Sha256};

use crate::codec::{Decode, Encode};
use crate::model_settings::kind_label;

pub const RESOURCES_SINCE: FeatureLevel = FeatureLevel::new(8);
pub const DOCUMENT_BYTES_MAX: usize = 64 << 10;
/// Maximum number of bytes in all documents together.
pub const DOCUMENTS_BYTES_MAX: usize = 64 << 20;
/// Maximum number of bytes in a status, and in a detail with its name.
pub const STATUS_BYTES_MAX: usize = 4 << 10;
/// Maximum number of details of all resources together.
pub const DETAILS_MAX: usize = 20_000;
/// Once there are this many details, requests to start a run of a job are refused, which leaves space for alerts.
pub const DETAILS_FOR_STARTS_MAX: usize = DETAILS_MAX / 4 * 3;
pub const RESOURCES_MAX: usize = 20_000;
/// Maximum number of statuses, and of details, in one command.
pub const STATUSES_MAX: usize = 1_000;
/// Feature level needed for [`ResourceCommand::SetDetailsTogether`], and for the job runs that orchestrators request.
pub const ATOMIC_DETAILS_SINCE: FeatureLevel = FeatureLevel::new(17);

/// Identifies a resource within the cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
pub struct ResourceKey {
    /// For example `Contact`.
    pub kind: KindName,
    pub name: ResourceName,
}

impl KindName {
    /// See [`kind_label`].
    pub fn label(&self) -> String {
        kind_label(self.as_str())
    }
}

/// Writes for example `contact 'ops'`.
impl fmt::Display for ResourceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} '{}'", self.kind.label(), self.name)
    }
}

/// A document with its status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resource {
    pub key: ResourceKey,
    /// Log index of the entry that created the resource. A later resource with the same name has another one.
    pub uid: LogIndex,
    /// Log index of the entry that brought the current document.
    pub revision: LogIndex,
    /// The document in a canonical form, so that equal documents are equal strings.
    pub document: Arc<str>,
    /// Status of the current document, set by its controller.
    pub status: Option<Arc<str>>,
    /// True if the resource will be deleted as soon as its controller has ended its work.
    pub is_terminating: bool,
    /// Details of the resource's parts, by name of the part. They survive changes of the document.
    pub details: OrdMap<Arc<str>, Detail>,
}

/// Status of one part of a resource, such as one model for which an alert fires. The controller sets it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Detail {
    pub text: Arc<str>,
    /// Log index of the entry that set the text.
    pub index: LogIndex,
    /// Log time of that entry.
    pub at: LogTime,
}

/// All resources, sorted by kind and name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resources {
    by_key: OrdMap<ResourceKey, Arc<Resource>>,
    documents_bytes: usize,
    details: usize,
}

/// State of a resource that the sender of a command assumes. The command is refused if the state differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum Expected {
    /// Accepts any state.
    Anything,
    /// There is no resource with the name.
    Nothing,
    /// The resource has the document of this revision.
    Revision(LogIndex),
}

/// New status of a resource, from its controller.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct StatusUpdate {
    #[serde(flatten)]
    pub key: ResourceKey,
    /// [`Resource::uid`] that the controller has seen.
    pub uid: LogIndex,
    /// [`Resource::revision`] that the controller has seen.
    pub revision: LogIndex,
    #[serde(serialize_with = "as_json")]
    pub status: Arc<str>,
}

/// New status of one part of a resource, from its controller.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct DetailUpdate {
    #[serde(flatten)]
    pub key: ResourceKey,
    /// [`Resource::uid`] that the controller has seen.
    pub uid: LogIndex,
    /// Name of the part.
    pub about: Arc<str>,
    /// [`Detail::index`] that the controller has seen; 0 if there was no detail.
    pub after: LogIndex,
    #[serde(serialize_with = "as_json")]
    pub text: Arc<str>,
    /// If true, the detail is removed from the state, and its last text remains only in the history.
    pub is_last: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResourceCommand {
    /// Creates a resource or replaces its document.
    Put {
        key: ResourceKey,
        /// The complete document, without a status.
        document: Arc<str>,
        /// Feature level that every member needs to read the document.
        needs: FeatureLevel,
        expected: Expected,
    },
    /// Sets statuses. Updates for resources that have changed in the meantime are ignored.
    SetStatuses {
        /// The statuses that changed in one round of the controllers.
        statuses: Vec<StatusUpdate>,
    },
    /// Sets details. Updates for details that have changed in the meantime are ignored.
    SetDetails {
        /// The details that changed in one round of the controllers.
        details: Vec<DetailUpdate>,
    },
    /// Sets all details, or none if any of them has changed in the meantime.
    SetDetailsTogether { details: Vec<DetailUpdate> },
    Delete {
        key: ResourceKey,
        /// If set, only the resource with this [`Resource::uid`] is deleted, and not a later one with the
        /// same name.
        uid: Option<LogIndex>,
        /// True if no work has to be ended first.
        at_once: bool,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum ResourceEvent {
    /// A resource was created, or its document replaced.
    ResourcePut {
        #[serde(flatten)]
        key: ResourceKey,
        #[serde(serialize_with = "as_json")]
        document: Arc<str>,
    },
    ResourceStatusesSet {
        statuses: Vec<StatusUpdate>,
    },
    ResourceDetailsSet {
        #[serde(serialize_with = "without_notes")]
        details: Vec<DetailUpdate>,
    },
    /// The resource will be deleted once its controller has ended its work.
    ResourceGoing {
        #[serde(flatten)]
        key: ResourceKey,
    },
    ResourceDeleted {
        #[serde(flatten)]
        key: ResourceKey,
    },
}

/// Leaves out a controller's internal details, such as the plan of a job. Their names begin with a dot.
fn without_notes<S: Serializer>(details: &[DetailUpdate], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(details.iter().filter(|update| !update.about.starts_with('.')))
}

/// Writes the text as the JSON that it contains, so that the history shows no JSON inside a string.
fn as_json<S: Serializer>(text: &Arc<str>, serializer: S) -> Result<S::Ok, S::Error> {
    match serde_json::from_str::<serde_json::Value>(text) {
        Ok(document) => document.serialize(serializer),
        Err(_) => serializer.serialize_str(text),
    }
}

impl ResourceEvent {
    /// Name of the event in the history.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::ResourcePut { .. } => "ResourcePut",
            Self::ResourceStatusesSet { .. } => "ResourceStatusesSet",
            Self::ResourceDetailsSet { .. } => "ResourceDetailsSet",
            Self::ResourceGoing { .. } => "ResourceGoing",
            Self::ResourceDeleted { .. } => "ResourceDeleted",
        }
    }
}

impl Resources {
    /// All resources sorted by kind and name.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Resource>> {
        self.by_key.values()
    }

    pub fn for_kind<'a>(&'a self, kind: &KindName) -> impl Iterator<Item = &'a Arc<Resource>> + use<'a> {
        // The empty name is invalid, and sorts before all others.
        let first = ResourceKey { kind: kind.clone(), name: ResourceName::before_all() };
        let kind = kind.clone();
        self.by_key
            .range(first..)
            .map(|(_, resource)| resource)
            .take_while(move |resource| resource.key.kind == kind)
    }

    pub fn get(&self, key: &ResourceKey) -> Option<&Arc<Resource>> {
        self.by_key.get(key)
    }

    /// The length of all documents together.
    pub fn documents_bytes(&self) -> usize {
        self.documents_bytes
    }

    /// The number of details of all resources together.
    pub fn details(&self) -> usize {
        self.details
    }

    /// The resource of an update, unless it or the detail has changed since the sender saw them.
    fn get_if_unchanged(&self, update: &DetailUpdate) -> Option<&Arc<Resource>> {
        self.get(&update.key).filter(|known| {
            let index = known.details.get(&update.about).map(|before| before.index);
            known.uid == update.uid && index.unwrap_or_default() == update.after
        })
    }

    /// Whether nothing has changed since `other` was cloned. Compares only a pointer.
    pub fn is_same(&self, other: &Self) -> bool {
        self.by_key.ptr_eq(&other.by_key)
    }

    /// Inserts a resource without a check, when a snapshot is read or an event is applied.
    pub(crate) fn insert(&mut self, resource: Resource) {
        self.documents_bytes += resource.document.len();
        self.details += resource.details.len();
        let before = self.by_key.insert(resource.key.clone(), Arc::new(resource));
        self.subtract_from_totals(before);
    }

    fn remove(&mut self, key: &ResourceKey) {
        let gone = self.by_key.remove(key);
        self.subtract_from_totals(gone);
    }

    fn subtract_from_totals(&mut self, gone: Option<Arc<Resource>>) {
        self.documents_bytes -= gone.as_ref().map_or(0, |gone| gone.document.len());
        self.details -= gone.map_or(0, |gone| gone.details.len());
    }

    fn set_detail(&mut self, key: &ResourceKey, about: Arc<str>, detail: Option<Detail>) {
        let Some(resource) = self.by_key.get_mut(key) else { return };
        let details = &mut Arc::make_mut(resource).details;
        self.details -= details.len();
        match detail {
            Some(detail) => details.insert(about, detail),
            None => details.remove(&about),
        };
        self.details += details.len();
    }

    fn update(&mut self, key: &ResourceKey, change: impl FnOnce(&mut Resource)) {
        if let Some(resource) = self.by_key.get_mut(key) {
            change(Arc::make_mut(resource));
        }
    }
}

pub(super) fn decide(state: &State, command: &ResourceCommand) -> Result<Vec<Event>, Rejection> {
    let resources = &state.resources;
    let events = match command {
        ResourceCommand::Put { key, document, needs, expected } => {
            if *needs > state.cluster.feature_level {
                let needed = *needs;
                let current = state.cluster.feature_level;
                return Err(Rejection::FeatureNotEnabled { needed, current });
            }
            let known = resources.get(key);
            if known.is_some_and(|known| known.is_terminating) {
                return Err(Rejection::ResourceGoing(key.clone()));
            }
            if known.is_some_and(|known| known.document == *document) {
                return Ok(vec![]);
            }

            let found = known.map(|known| known.revision);
            let is_expected = match expected {
                Expected::Anything => true,
                Expected::Nothing => found.is_none(),
                Expected::Revision(revision) => found == Some(*revision),
            };
            if !is_expected {
                return Err(Rejection::ResourceChanged { key: key.clone(), found });
            }

            require_space(resources, known.map_or(0, |known| known.document.len()), document)?;
            if found.is_none() && resources.by_key.len() >= RESOURCES_MAX {
                return Err(limit("the number of resources", RESOURCES_MAX));
            }

            vec![ResourceEvent::ResourcePut { key: key.clone(), document: Arc::clone(document) }]
        }
        ResourceCommand::SetStatuses { statuses } => {
            if statuses.len() > STATUSES_MAX {
                return Err(limit("the number of statuses in one command", STATUSES_MAX));
            }
            if statuses.iter().any(|update| update.status.len() > STATUS_BYTES_MAX) {
                return Err(limit("the length of a status, in bytes,", STATUS_BYTES_MAX));
            }
            let is_changed = |update: &&StatusUpdate| changes_status(resources, update);
            let statuses: Vec<StatusUpdate> = statuses.iter().filter(is_changed).cloned().collect();
            if statuses.is_empty() {
                return Ok(vec![]);
            }
            vec![ResourceEvent::ResourceStatusesSet { statuses }]
        }
        ResourceCommand::SetDetails { details } => return decide_details(resources, details),
        ResourceCommand::SetDetailsTogether { details } => {
            let is_current = details.iter().all(|update| resources.get_if_unchanged(update).is_some());
            return decide_details(resources, if is_current { details } else { &[] });
        }
        ResourceCommand::Delete { key, uid, at_once } => {
            let known = match (resources.get(key), uid) {
                (None, None) => return Err(Rejection::UnknownResource(key.clone())),
                // The resource that the command refers to has already been deleted.
                (None, Some(_)) => return Ok(vec![]),
                (Some(known), Some(uid)) if known.uid != *uid => return Ok(vec![]),
                (Some(known), _) => known,
            };
            match (at_once, known.is_terminating) {
                (true, _) => vec![ResourceEvent::ResourceDeleted { key: key.clone() }],
                (false, false) => vec![ResourceEvent::ResourceGoing { key: key.clone() }],
                (false, true) => vec![],
            }
        }
    };
    Ok(events.into_iter().map(Event::Resource).collect())
}

fn changes_status(resources: &Resources, update: &StatusUpdate) -> bool {
    resources.get(&update.key).is_some_and(|known| {
        (known.uid, known.revision) == (update.uid, update.revision)
            && known.status.as_ref() != Some(&update.status)
    })
}

fn decide_details(resources: &Resources, details: &[DetailUpdate]) -> Result<Vec<Event>, Rejection> {
    if details.len() > STATUSES_MAX {
        return Err(limit("the number of details in one command", STATUSES_MAX));
    }
    if details.iter().any(|update| update.about.len() + update.text.len() > STATUS_BYTES_MAX) {
        return Err(limit("the length of a detail, in bytes,", STATUS_BYTES_MAX));
    }

    let mut detail_count = resources.details;
    let mut updates = Vec::new();
    for update in details {
        let Some(known) = resources.get_if_unchanged(update) else { continue };
        let before = known.details.get(&update.about);
        // An update with `is_last` removes the detail, which is a change only if the detail exists.
        let is_changed = match (before, update.is_last) {
            (None, is_last) => !is_last,
            (Some(_), true) => true,
            (Some(before), false) => before.text != update.text,
        };
        if is_changed {
            detail_count += usize::from(before.is_none());
            updates.push(update.clone());
        }
    }

    if detail_count > DETAILS_MAX {
        return Err(limit("the number of details of all resources together", DETAILS_MAX));
    }
    if updates.is_empty() {
        return Ok(vec![]);
    }

    Ok(vec![Event::Resource(ResourceEvent::ResourceDetailsSet { details: updates })])
}

pub(super) fn evolve(state: &mut State, context: &EntryContext, event: &ResourceEvent) {
    let resources = &mut state.resources;
    let at = state.cluster.log_time;
    match event {
        ResourceEvent::ResourcePut { key, document } => {
            let revision = context.log_index;
            let known = resources.get(key);
            let uid = known.map_or(revision, |known| known.uid);
            let details = known.map_or_else(OrdMap::new, |known| known.details.clone());
            let key = key.clone();
            let document = Arc::clone(document);

            // The status described the previous document.
            resources.insert(Resource {
                key,
                uid,
                revision,
                document,
                status: None,
                is_terminating: false,
                details,
            });
        }
        ResourceEvent::ResourceStatusesSet { statuses } => {
            for StatusUpdate { key, status, .. } in statuses {
                resources.update(key, |resource| resource.status = Some(Arc::clone(status)));
            }
        }
        ResourceEvent::ResourceDetailsSet { details } => {
            for DetailUpdate { key, about, text, is_last, .. } in details {
                let about = Arc::clone(about);
                let text = Arc::clone(text);
                let detail = Detail { text, index: context.log_index, at };
                resources.set_detail(key, about, (!is_last).then_some(detail));
            }
        }
        ResourceEvent::ResourceGoing { key } => {
            resources.update(key, |resource| resource.is_terminating = true)
        }
        ResourceEvent::ResourceDeleted { key } => resources.remove(key),
    }
}

fn require_space(resources: &Resources, replaced_bytes: usize, document: &str) -> Result<(), Rejection> {
    if document.len() > DOCUMENT_BYTES_MAX {
        return Err(limit("the length of a resource, in bytes,", DOCUMENT_BYTES_MAX));
    }
    if resources.documents_bytes - replaced_bytes + document.len() > DOCUMENTS_BYTES_MAX {
        return Err(limit("the length of all resources together, in bytes,", DOCUMENTS_BYTES_MAX));
    }
    Ok(())
}

fn limit(what: &str, limit: usize) -> Rejection {
    Rejection::LimitReached { what: what.to_owned(), limit: limit as u64 }
}

/// The name of a resource that belongs to a version, such as `churn.v2`. A name that would be too long or ambiguous ends
/// with a hash.
pub fn name_for_version(model: &str, version: &str) -> String {
    const NAME_BYTES_MAX: usize = 128;
    let name = format!("{model}.{version}");
    if name.len() <= NAME_BYTES_MAX && !model.contains('.') {
        return name;
    }
    let hash = hex::encode(&Sha256::digest(format!("{model} {version}"))[..8]);
    format!("{}-{hash}", name.chars().take(NAME_BYTES_MAX - hash.len() - 1).collect::<String>())
}
