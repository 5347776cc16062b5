//! Reads the fields that resource documents add to the requests of a model. The documents were checked before they
//! entered the Raft log. A lookup reads model inputs from a feature store.

use serde_json::Value;
use starling_domain::resources::name_for_version;
use starling_domain::{KindName, Resource, ResourceKey, State};
use starling_engine::ModelEnv;
use starling_engine::remote::Envelope;

use super::bindings::{self, BoundLookup, INPUTS_KIND, LOOKUP_KIND};
use super::ranking::{RANKING_KIND, RankRules};

/// Kind of the document that holds the `passThrough` of the model with the same name.
pub const PASS_THROUGH_KIND: &str = "PassThrough";
pub const ENVELOPE_KIND: &str = "Envelope";
pub const MLSERVER_KIND: &str = "MlServer";
pub const ENV_KIND: &str = "Env";
const REMOTE_KIND: &str = "Remote";
/// The kinds that [`DeclaredFields::from_state`] reads.
const KINDS: &[&str] =
    &[PASS_THROUGH_KIND, INPUTS_KIND, LOOKUP_KIND, RANKING_KIND, REMOTE_KIND, ENVELOPE_KIND, MLSERVER_KIND];

/// The source of an input that callers need not send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LookupSource {
    /// Name of the lookup, or of the upstream model.
    pub lookup: String,
    /// The output of the upstream model; `None` for a feature store.
    pub output: Option<String>,
    /// Whether a caller may send the input all the same.
    pub is_overridable: bool,
}

impl LookupSource {
    /// `lookup` or `model`.
    pub fn kind(&self) -> &'static str {
        if self.output.is_some() { "model" } else { "lookup" }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeclaredFields {
    /// The names of the pass-through fields, which the caller gets back unchanged.
    pub kept: Vec<String>,
    /// The lookups, with their key fields and the inputs that they provide.
    pub lookups: Vec<BoundLookup>,
    /// Set if the model sorts a request's rows (items) by score. The item id is also a pass-through field.
    pub ranking: Option<RankRules>,
    /// Whether a `Remote` document names the model, so that an external service may answer its requests.
    pub has_service: bool,
    /// The labels of the versions that call a remote service. Their FP32 columns are read as FP64, so that the service
    /// gets all digits. The values are rounded to FP32 only for local versions.
    pub remote_labels: Vec<String>,
    pub envelope: Option<Envelope>,
    /// Set if the model has the setting `mlserver`: the output for a request that names none.
    pub mlserver_output: Option<String>,
}

impl DeclaredFields {
    pub fn from_state(state: &State, model: &str) -> Self {
        Self::with_lookups(state, model, bindings::for_model(state, model))
    }

    pub(super) fn with_lookups(state: &State, model: &str, lookups: Vec<BoundLookup>) -> Self {
        let mut kept: Vec<String> = spec(state, PASS_THROUGH_KIND, model)
            .and_then(|mut spec| serde_json::from_value(spec.get_mut("fields")?.take()).ok())
            .unwrap_or_default();
        let ranking =
            spec(state, RANKING_KIND, model).and_then(|spec| serde_json::from_value::<RankRules>(spec).ok());
        if let Some(RankRules { items, .. }) =
            ranking.as_ref().filter(|ranking| !kept.contains(&ranking.items))
        {
            kept.insert(0, items.clone());
        }
        let services = services(state, model);
        let versions = if services.is_empty() { None } else { state.models.get(model) };
        let labels = versions.iter().flat_map(|it| it.versions.values()).map(|it| it.label.to_string());
        Self {
            kept,
            lookups,
            ranking,
            has_service: !services.is_empty(),
            remote_labels: labels
                .filter(|label| services.contains(&name_for_version(model, label)))
                .collect(),
            envelope: envelope(state, model),
            mlserver_output: spec(state, MLSERVER_KIND, model)
                .map(|spec| spec["output"].as_str().unwrap_or("predict").to_owned()),
        }
    }

    /// The models whose outputs this one takes, directly or through others.
    pub(crate) fn upstream_models(&self) -> impl Iterator<Item = &String> {
        self.lookups.iter().flat_map(|lookup| &lookup.upstream).flat_map(|upstream| &upstream.models)
    }

    /// Whether this is the name of a pass-through field, a lookup key, or a field in use upstream.
    pub(super) fn names(&self, name: &str) -> bool {
        let keys = self.lookups.iter().flat_map(|lookup| &lookup.key_fields);
        let upstream = self.lookups.iter().flat_map(|lookup| &lookup.upstream).flat_map(|it| it.fields());
        let upstream = upstream.filter(|field| field.is_used).map(|field| &field.name);
        self.kept.iter().chain(keys).chain(upstream).any(|declared| declared == name)
    }
}

pub fn envelope(state: &State, model: &str) -> Option<Envelope> {
    serde_json::from_value(spec(state, ENVELOPE_KIND, model)?).ok()
}

pub fn has_mlserver_setting(state: &State, model: &str) -> bool {
    spec(state, MLSERVER_KIND, model).is_some()
}

/// The variables that the model's Python processes get.
pub fn env(state: &State, model: &str) -> ModelEnv {
    spec(state, ENV_KIND, model).and_then(|spec| serde_json::from_value(spec).ok()).unwrap_or_default()
}

/// The names of the model's `Remote` documents.
fn services(state: &State, model: &str) -> Vec<String> {
    let names_model = |it: &&std::sync::Arc<Resource>| {
        it.document.contains(model)
            && serde_json::from_str::<Value>(&it.document).is_ok_and(|it| it["spec"]["model"] == model)
    };
    let kind = REMOTE_KIND.parse::<KindName>().ok();
    let documents = kind.iter().flat_map(|kind| state.resources.for_kind(kind));
    documents.filter(names_model).map(|it| it.key.name.to_string()).collect()
}

/// Returns the `spec` of a document.
pub fn spec(state: &State, kind: &str, name: &str) -> Option<Value> {
    let key = ResourceKey { kind: kind.parse().ok()?, name: name.parse().ok()? };
    let mut document: Value = serde_json::from_str(&state.resources.get(&key)?.document).ok()?;
    document.get_mut("spec").map(Value::take)
}

/// Whether, since `older`, a document that declares fields was added, edited or deleted.
pub(crate) fn have_changed(state: &State, older: &State) -> bool {
    !state.resources.is_same(&older.resources) && !revisions(state).eq(revisions(older))
}

fn revisions(state: &State) -> impl Iterator<Item = u64> {
    let kinds = KINDS.iter().filter_map(|kind| kind.parse::<KindName>().ok());
    let revision = |resource: &std::sync::Arc<Resource>| resource.revision.get();
    kinds.flat_map(|kind| state.resources.for_kind(&kind)).map(revision)
}
