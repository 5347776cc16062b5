//! Validates the manifests of resources as users write them, and converts them to the JSON that the Raft log stores.

use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use starling_domain::resources::Resource;
use starling_domain::{FeatureLevel, KindName, ResourceKey};

use super::field_error::describe_value;
use super::{FieldError, KindInfo, stored_form};
use crate::suggestions::did_you_mean;

/// The only supported value of a manifest's `apiVersion`.
pub const API_VERSION: &str = "starling/v1";

/// The parts of a resource that a user writes.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Manifest<Spec> {
    /// `starling/v1`
    #[expect(dead_code, reason = "looked at before the kind is known")]
    api_version: String,
    #[expect(dead_code, reason = "looked at before the kind is known")]
    kind: String,
    pub(super) metadata: Metadata,
    pub(super) spec: Spec,
}

/// The name and labels of a resource.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Metadata {
    /// Letters, digits, `.`, `_`, `-`; at most 128.
    pub(super) name: String,
    /// Your own labels, such as `team: search`.
    #[serde(default)]
    #[expect(dead_code, reason = "kept in the document, for people")]
    labels: BTreeMap<String, String>,
}

/// A document that was checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Document {
    pub key: ResourceKey,
    /// The JSON that the Raft log stores. It has no status, and its fields are sorted by name.
    pub text: Arc<str>,
    /// Feature level that every node must support to read the document.
    pub needs: FeatureLevel,
    /// A short description, for lists.
    pub summary: String,
}

impl Document {
    /// Validates a document, whose kind must be among `kinds`. A `status` is ignored, so that users can edit the output
    /// of `starling get` and apply it again.
    pub fn read(document: Value, kinds: &[KindInfo]) -> Result<Self, FieldError> {
        Self::read_as_written(document.clone(), &document, kinds)
    }

    /// Like [`Self::read`], for a YAML file. `written` is the same document, but with numbers and booleans kept as
    /// their original text. String fields are read from it, so that `version: 1.10` does not become `1.1`.
    pub fn read_as_written(
        mut document: Value,
        written: &Value,
        kinds: &[KindInfo],
    ) -> Result<Self, FieldError> {
        let names: Vec<&str> = kinds.iter().map(|kind| kind.name).collect();
        let kind = &kinds[check_kind(&document, &names)?];
        if let Value::Object(fields) = &mut document {
            fields.remove("status");
            fields.retain(|_, value| !value.is_null());
        }
        let (metadata, summary, needs) = (kind.read)(&mut document, written)?;
        stored_form::to_stored(&mut document);
        let text = document.to_string().into();
        let invalid = |path: &str, error: &dyn std::fmt::Display| FieldError::new(path, error.to_string());
        let key = ResourceKey {
            kind: kind.key().map_err(|error| invalid("kind", &error))?,
            name: metadata.name.parse().map_err(|error| invalid("metadata.name", &error))?,
        };
        Ok(Self { key, text, needs, summary })
    }
}

impl KindInfo {
    /// Returns the kind's name in the type that a [`ResourceKey`] uses.
    pub fn key(&self) -> Result<KindName, starling_domain::identifiers::InvalidName> {
        self.name.parse()
    }
}

/// Checks `apiVersion` and `kind` of a document. Returns the index of its kind among the known ones.
pub fn check_kind(document: &Value, known: &[&str]) -> Result<usize, FieldError> {
    let field = |name: &str| document.get(name).filter(|value| !value.is_null());
    let Some(api_version) = field("apiVersion") else {
        let problem = format!(
            "is missing; a manifest has `apiVersion: {API_VERSION}`, `kind`, `metadata: {{ name: NAME }}` and `spec`"
        );
        return Err(FieldError::new("apiVersion", problem));
    };
    if *api_version != API_VERSION {
        let problem = format!("is {}; this binary knows '{API_VERSION}'", describe_value(api_version));
        return Err(FieldError::new("apiVersion", problem));
    }
    let Some(kind) = field("kind") else {
        return Err(FieldError::new("kind", format!("is missing; write one of {}", known.join(", "))));
    };
    known.iter().position(|name| kind == name).ok_or_else(|| {
        let suggestion = did_you_mean(kind.as_str().unwrap_or_default(), known.iter().copied());
        FieldError::new(
            "kind",
            format!("is {}; this binary knows {}{suggestion}", describe_value(kind), known.join(", ")),
        )
    })
}

/// Parses the `spec` from the JSON of a document. Unlike [`spec_of`], it ignores the rest of the document. Returns
/// `None` if the `spec` cannot be read, for example because a newer release has written it.
pub fn spec<Spec: DeserializeOwned>(document: &str) -> Option<Spec> {
    let mut document: Value = serde_json::from_str(document).ok()?;
    serde_json::from_value(document.get_mut("spec")?.take()).ok()
}

/// Returns the `spec` of a stored resource, or `None` if a newer binary has written something that this
/// one cannot read.
pub fn spec_of<Spec: DeserializeOwned>(resource: &Resource) -> Option<Spec> {
    let document: Value = serde_json::from_str(&resource.document).ok()?;
    let manifest = Manifest::<Spec>::deserialize(&document).ok()?;
    Some(manifest.spec)
}
