//! The trait that every kind of resource implements. The list of kinds is in `catalog/`.

use std::sync::Arc;

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use starling_domain::codec::FEATURE_LEVEL_MIN;
use starling_domain::model_settings::ModelSetting;
use starling_domain::{FeatureLevel, KindName, Resource, State};

use super::document::{API_VERSION, Manifest, Metadata};
use super::{FieldError, reader};
use crate::signals::{Monitored, Probe, Signal};

/// What a resource is about. This decides how much of the resource is visible to an API token that is limited to some
/// models.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    /// The resource is about no model, and every token sees all of it.
    Cluster,
    /// The resource's spec is not about a particular model, but its status may mention any model.
    AnyModel,
    /// The resource is about these models. A token that covers none of them sees only names, states and numbers.
    Models(Vec<String>),
    /// The resource reveals data of this model, even in its numbers, so a token that does not cover the model sees
    /// nothing of it. `None` means that the model is unknown, which hides the resource from all limited tokens.
    DataOf(Option<String>),
}

impl Subject {
    pub fn model(name: impl Into<String>) -> Self {
        Self::Models(vec![name.into()])
    }
}

/// The `spec` of a kind. The doc comments of the implementing type go into the JSON schema, which text editors show.
pub trait Kind: DeserializeOwned + JsonSchema + Monitored {
    /// Name in manifests, such as `Contact`.
    const NAME: &'static str;
    /// Plural for `starling get`, such as `contacts`.
    const PLURAL: &'static str;
    /// Whether the controller has to end some work before a resource can be deleted.
    const HAS_FINALIZER: bool = false;

    /// Checks what types cannot express. The paths in errors begin with `spec`.
    fn check(&self) -> Result<(), FieldError>;

    /// Describes the resource in a few words, for lists.
    fn summary(&self) -> String;

    /// The subject of the resource with this name. `spec` is `None` if it was deleted or cannot be read.
    fn subject(name: &str, spec: Option<Self>, state: &State) -> Subject;

    /// Feature level that every node must support to read this `spec`.
    fn needs(&self) -> FeatureLevel {
        FEATURE_LEVEL_MIN
    }
}

/// A checked document: its metadata, the `spec` in a few words, and the feature level that it needs.
type Checked = (Metadata, String, FeatureLevel);

/// A [`Kind`] without its type, for code that treats all kinds the same way.
#[derive(Debug)]
pub struct KindInfo {
    pub name: &'static str,
    pub plural: &'static str,
    pub has_finalizer: bool,
    /// The metrics that alerts can watch, each with the function that measures it.
    pub signals: &'static [(Signal, Probe)],
    /// Further problems that only `starling status` shows, each with the function that detects it.
    pub findings: &'static [(&'static str, Probe)],
    /// Validates a document, and converts its values in place to the types of their fields. The second argument is the
    /// same document with numbers and booleans kept as their original text.
    pub(super) read: fn(&mut Value, &Value) -> Result<Checked, FieldError>,
    /// Describes the `spec` in a few words, even if it no longer passes [`Kind::check`].
    pub summary: fn(Value) -> Option<String>,
    /// Takes the resource's name, and its JSON document unless it was deleted.
    pub subject: fn(&str, Option<&str>, &State) -> Subject,
    schema: fn(&mut SchemaGenerator) -> Schema,
}

impl KindInfo {
    pub const fn new<K: Kind>() -> Self {
        let name = K::NAME;
        let plural = K::PLURAL;
        let has_finalizer = K::HAS_FINALIZER;
        Self {
            name,
            plural,
            has_finalizer,
            signals: K::SIGNALS,
            findings: K::FINDINGS,
            read: read::<K>,
            summary: summary::<K>,
            subject: subject::<K>,
            schema: schema::<K>,
        }
    }

    /// Replaces the kind's own findings.
    #[must_use]
    pub const fn with_findings(self, findings: &'static [(&'static str, Probe)]) -> Self {
        Self { findings, ..self }
    }

    /// The field of a model's manifest that declares resources of this kind, if there is one.
    pub fn model_field(&self) -> Option<&'static str> {
        ModelSetting::from_kind(self.name).map(|setting| setting.field)
    }

    /// The word for the list of all resources of this kind, as in `starling get contacts`.
    pub fn list_name(&self) -> &'static str {
        self.model_field().unwrap_or(self.plural)
    }

    /// Returns the schema of whole manifests of this kind.
    pub fn schema(&self, generator: &mut SchemaGenerator) -> Schema {
        (self.schema)(generator)
    }
}

/// Returns all resources of a kind, in order of name.
pub fn all_of<K: Kind>(state: &State) -> impl Iterator<Item = &Arc<Resource>> {
    all_named(state, K::NAME)
}

/// Like [`all_of`], for a module that must not depend on the type of the kind.
pub fn all_named<'a>(state: &'a State, kind: &str) -> impl Iterator<Item = &'a Arc<Resource>> + use<'a> {
    let kind: Option<KindName> = kind.parse().ok();
    kind.into_iter().flat_map(|kind| state.resources.for_kind(&kind))
}

fn read<K: Kind>(document: &mut Value, written: &Value) -> Result<Checked, FieldError> {
    let manifest: Manifest<K> = reader::read_for_storage(document, written)?;
    manifest.spec.check()?;
    Ok((manifest.metadata, manifest.spec.summary(), manifest.spec.needs()))
}

fn summary<K: Kind>(document: Value) -> Option<String> {
    Manifest::deserialize(&document).ok().map(|manifest: Manifest<K>| manifest.spec.summary())
}

fn subject<K: Kind>(name: &str, document: Option<&str>, state: &State) -> Subject {
    let manifest = document.and_then(|document| serde_json::from_str::<Manifest<K>>(document).ok());
    K::subject(name, manifest.map(|manifest| manifest.spec), state)
}

fn schema<K: Kind>(generator: &mut SchemaGenerator) -> Schema {
    let mut schema = Manifest::<K>::json_schema(generator);
    if let Some(Value::Object(fields)) = schema.pointer_mut("/properties") {
        fields.insert("apiVersion".to_owned(), json!({ "const": API_VERSION }));
        fields.insert("kind".to_owned(), json!({ "const": K::NAME }));
        let status = "The current state, as `starling get` prints it. Ignored by `starling apply`.";
        fields.insert("status".to_owned(), json!({ "type": "object", "description": status }));
    }
    schema
}
