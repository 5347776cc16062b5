//! Warns about traffic splits between embedding models. Their signatures can be equal, but a caller cannot compare
//! the vectors of one with those of the other.

use starling_domain::Version;
use starling_proto::admin::Version as VersionWire;

/// The facts about a version that the warning needs.
pub struct SplitVersion<'a> {
    label: &'a str,
    digest: String,
    gives_embeddings: bool,
}

impl<'a> From<&'a Version> for SplitVersion<'a> {
    fn from(version: &'a Version) -> Self {
        let gives_embeddings = version.signature.outputs.iter().any(|output| is_embedding(&output.name));
        Self { label: version.label.as_str(), digest: version.digest.to_string(), gives_embeddings }
    }
}

impl<'a> From<&'a VersionWire> for SplitVersion<'a> {
    fn from(version: &'a VersionWire) -> Self {
        let gives_embeddings = version.outputs.iter().any(|output| is_embedding(&output.name));
        Self { label: &version.label, digest: version.sha256.clone(), gives_embeddings }
    }
}

fn is_embedding(output: &str) -> bool {
    let name = output.to_lowercase();
    name.contains("embed") || name.contains("vector")
}

/// Returns the warning for a split between these versions, if two of them are embedding models with different files.
pub fn warning<'a>(versions: impl IntoIterator<Item = impl Into<SplitVersion<'a>>>) -> Option<String> {
    let mut embedding =
        versions.into_iter().map(Into::into).filter(|version: &SplitVersion<'a>| version.gives_embeddings);
    let one = embedding.next()?;
    let other = embedding.find(|other| other.digest != one.digest)?;
    Some(format!(
        "'{}' and '{}' are different embedding models, whose vectors are not comparable even if their lengths are \
         equal; a traffic split mixes them under one name, so give each its own model name, or switch all traffic at \
         once and embed the stored texts again",
        one.label, other.label
    ))
}
