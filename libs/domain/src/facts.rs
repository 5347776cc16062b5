//! Keeps small facts in internal resources, so that a new kind of fact needs no command, event or part of the snapshot.
//!
//! No command of a user can read or write these kinds, and no controller acts on them. Events print their documents, so
//! a fact must hold no secret.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::resources::{Expected, RESOURCES_SINCE};
use crate::{Command, Resource, ResourceCommand, ResourceKey, State};

/// The content of an internal resource. Its fields are stored next to the document's `kind` and `metadata`, so it must
/// be a struct with named fields, and allow unknown ones.
pub trait Fact: Serialize + DeserializeOwned {
    /// Must differ from every kind that users declare.
    const KIND: &'static str;
}

/// A fact with its resource, which has its name and its revision.
#[derive(Debug)]
pub struct Stored<'a, F> {
    pub resource: &'a Resource,
    pub fact: F,
}

#[derive(Serialize, Deserialize)]
struct Document<F> {
    kind: String,
    metadata: Metadata,
    #[serde(flatten)]
    fact: F,
}

#[derive(Serialize, Deserialize)]
struct Metadata {
    name: String,
}

impl<'a, F: Fact> Stored<'a, F> {
    fn read(resource: &'a Resource) -> Option<Self> {
        let document: Document<F> = serde_json::from_str(&resource.document).ok()?;
        Some(Self { resource, fact: document.fact })
    }

    /// The command that deletes the fact, even if it has been replaced since it was read.
    pub fn delete(&self) -> Command {
        let key = self.resource.key.clone();
        Command::Resource(ResourceCommand::Delete { key, uid: Some(self.resource.uid), at_once: true })
    }
}

pub fn get<'a, F: Fact>(state: &'a State, name: &str) -> Option<Stored<'a, F>> {
    Stored::read(state.resources.get(&key::<F>(name)?)?)
}

/// All facts of one kind, sorted by name.
pub fn all<F: Fact>(state: &State) -> Vec<Stored<'_, F>> {
    let Ok(kind) = F::KIND.parse() else { return Vec::new() };
    state.resources.for_kind(&kind).filter_map(|resource| Stored::read(resource)).collect()
}

/// The command that stores a fact. `None` if `name` is no valid name of a resource.
pub fn put<F: Fact>(name: &str, fact: &F, expected: Expected) -> Option<Command> {
    let key = key::<F>(name)?;
    let document = Document { kind: F::KIND.to_owned(), metadata: Metadata { name: name.to_owned() }, fact };
    let document = serde_json::to_string(&document).ok()?.into();
    Some(Command::Resource(ResourceCommand::Put { key, document, needs: RESOURCES_SINCE, expected }))
}

fn key<F: Fact>(name: &str) -> Option<ResourceKey> {
    Some(ResourceKey { kind: F::KIND.parse().ok()?, name: name.parse().ok()? })
}
