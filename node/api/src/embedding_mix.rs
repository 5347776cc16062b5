//! Finds traffic splits between embedding models. Their signatures can be equal, but a caller cannot compare the
//! vectors of one with those of the other, and stored vectors outlast a rollback.

use std::fmt;

use starling_domain::Version;
use starling_domain::models::{DataType, OutputClasses};
use starling_engine::outputs::output_classes::{self, for_columns};
use starling_engine::outputs::score::{is_label, is_probability};
use starling_proto::admin::Version as VersionWire;

/// The facts about a version that decide whether it may share the traffic.
pub struct SplitVersion<'a> {
    label: &'a str,
    digest: String,
    outputs: Vec<OutputKind>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum OutputKind {
    Embedding,
    /// A label, the scores of classes, or a single score.
    Prediction,
    Other,
}

/// Two versions with different files that both return embeddings.
pub struct EmbeddingMix<'a> {
    pub labels: [&'a str; 2],
    /// Whether neither has a prediction, so that callers must be using the vectors.
    pub is_certain: bool,
}

impl<'a> From<&'a Version> for SplitVersion<'a> {
    fn from(version: &'a Version) -> Self {
        let classes = version.classes.as_deref().unwrap_or_default();
        let outputs = version.signature.outputs.iter();
        let outputs = outputs.map(|it| kind(&it.name, it.data_type.is_float(), &it.shape, classes)).collect();
        Self { label: version.label.as_str(), digest: version.digest.to_string(), outputs }
    }
}

impl<'a> From<&'a VersionWire> for SplitVersion<'a> {
    fn from(version: &'a VersionWire) -> Self {
        let classes = output_classes::from_wire(&version.classes);
        let is_float = |datatype| DataType::from_name(datatype).is_some_and(DataType::is_float);
        let outputs =
            version.outputs.iter().map(|it| kind(&it.name, is_float(&it.datatype), &it.shape, &classes));
        Self { label: &version.label, digest: version.sha256.clone(), outputs: outputs.collect() }
    }
}

fn kind(name: &str, is_float: bool, shape: &[i64], classes: &[OutputClasses]) -> OutputKind {
    let has_classes = !for_columns(classes, name).is_empty() || is_probability(name);
    let name = name.to_lowercase();
    let is_single = matches!(shape, [] | [..=1] | [_, 1]);
    if is_label(&name) || is_float && (is_single || has_classes || ["logits", "scores"].contains(&&*name)) {
        OutputKind::Prediction
    } else if is_float
        && (name.contains("embed")
            || ["vector", "vectors", "last_hidden_state", "pooler_output"].contains(&&*name))
    {
        OutputKind::Embedding
    } else {
        OutputKind::Other
    }
}

/// Every mix that a split between these versions has.
pub fn find<'a>(versions: impl IntoIterator<Item = impl Into<SplitVersion<'a>>>) -> Vec<EmbeddingMix<'a>> {
    let mut versions: Vec<SplitVersion<'a>> = versions.into_iter().map(Into::into).collect();
    versions.retain(|version| version.outputs.contains(&OutputKind::Embedding));
    let mut mixes = Vec::new();
    for (index, one) in versions.iter().enumerate() {
        for other in versions[index + 1..].iter().filter(|other| other.digest != one.digest) {
            let is_certain = [one, other].iter().all(|it| !it.outputs.contains(&OutputKind::Prediction));
            mixes.push(EmbeddingMix { labels: [one.label, other.label], is_certain });
        }
    }
    mixes
}

/// Returns the warning for a split between these versions, if it has a mix.
pub fn warning<'a>(versions: impl IntoIterator<Item = impl Into<SplitVersion<'a>>>) -> Option<String> {
    let advice =
        "give each its own model name, or switch all traffic at once and embed the stored texts again";
    find(versions).first().map(|mix| format!("{mix}, so {advice}"))
}

impl EmbeddingMix<'_> {
    /// The message for a split that is refused. The second version is the new one.
    pub fn refusal(&self, model: &str) -> String {
        let new = self.labels[1];
        format!(
            "{self}, so release '{new}' under another model name, or, if its vectors are comparable, switch at once \
             with `starling route set {model} {new}=100` when it is pushed"
        )
    }
}

impl fmt::Display for EmbeddingMix<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [one, other] = self.labels;
        write!(
            formatter,
            "'{one}' and '{other}' are different embedding models, whose vectors are not comparable even if their \
             lengths are equal; a traffic split mixes them under one name"
        )
    }
}
