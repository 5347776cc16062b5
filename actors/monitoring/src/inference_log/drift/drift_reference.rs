//! `kind: DriftReference`: a statistical summary of a table, usually a version's training data. Drift is detected by
//! comparing the version's logged inputs with it.
//!
//! A numeric column is summarized as a histogram, and a categorical one by the counts of its values. Texts, images and
//! embeddings are summarized through measurements: numbers derived from each value, such as the length of a text.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use starling_domain::codec::FEATURE_LEVEL_MIN;
use starling_domain::models::INPUT_FORMS_SINCE;
use starling_domain::{FeatureLevel, LogIndex, Model, Resource, ResourceKey, State, Version};
use starling_resources::document::{API_VERSION, spec_of};
use starling_resources::signals::{Monitored, Probe, Signal};
use starling_resources::{FieldError, Kind, Subject, all_of};
use starling_statistics::drift::mean_vector::MeanVector;
use starling_statistics::drift::summary::{Bin, Summary};

use crate::inference_log::cases::redacted_inputs;

/// The reason why an input that the inference log drops or hashes is not compared.
pub const IS_REDACTED: &str = "the inference log drops or hashes this input";
/// The reason for a column that the user has left out. Stored references have this text, so it must not change.
pub const IS_IGNORED: &str = "--ignore names it";
/// Upper limit for each count in a column's summary, so that adding the counts cannot overflow a `u64`.
const ROWS_MAX: u64 = 1 << 32;

/// A summary of the training data of one version, for drift detection. `starling drift MODEL --reference FILE`
/// writes it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct DriftReference {
    pub model: String,
    /// The label of the version.
    pub version: String,
    /// The digest of the version's file. A later version with the same label does not inherit the reference.
    pub sha256: String,
    /// The name of the table that was summarized.
    pub from: String,
    /// The number of rows that were summarized.
    pub rows: u64,
    /// A summary for each input, or for each element of an input, such as `x[3]`.
    pub columns: BTreeMap<String, ReferenceColumn>,
    /// Inputs without a summary, each with the reason.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub left_out: BTreeMap<String, String>,
}

/// The distribution of one column: `bins` for numbers, or else `categories`, or `measurements`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ReferenceColumn {
    /// For an element of a matrix, the column of the table that fed it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub source: String,
    /// The number of values that are present.
    pub count: u64,
    /// The number of values that are missing or not finite.
    #[serde(skip_serializing_if = "is_zero")]
    pub missing: u64,
    /// The count, mean and standard deviation of each bin, in ascending order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    bins: Vec<(u64, f64, f64)>,
    /// The numbers between the bins.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    edges: Vec<f64>,
    /// The count of each frequent value.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) categories: BTreeMap<String, u64>,
    /// The same for values that may be personal text, by their digests.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) hashed: BTreeMap<String, u64>,
    /// The count of all other values.
    #[serde(skip_serializing_if = "is_zero")]
    pub(super) other: u64,
    /// Set if the column is compared by measurements.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<ColumnKind>,
    /// Set if the categories are dates or times, which are compared by value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<TimeColumn>,
    /// For a text column: a Bloom filter of the words that several texts share, in base64.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub vocabulary: String,
    /// A summary for each measurement, such as `length`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub measurements: BTreeMap<String, Self>,
    /// For an embedding column: its mean vector.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mean: Option<StoredMean>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TimeColumn {
    /// The zone of times without an offset, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

/// The mean of an embedding's distinct vectors, and their spread.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct StoredMean {
    count: u64,
    /// The number of elements of each vector.
    length: usize,
    /// At most 512 elements, as little-endian FP32 in base64.
    vector: String,
    /// The traces of the covariance, of its square and of its cube.
    traces: [f64; 3],
}

impl StoredMean {
    pub fn new(MeanVector { count, length, mean, traces }: MeanVector) -> Self {
        let vector = STANDARD.encode(Vec::from_iter(mean.into_iter().flat_map(f32::to_le_bytes)));
        Self { count, length, vector, traces }
    }

    /// Decodes the mean vector. Returns `None` if it is malformed.
    pub fn read(&self) -> Option<MeanVector> {
        let bytes = STANDARD.decode(&self.vector).ok()?;
        // Split the bytes into 4-byte floats. No bytes may be left over.
        let (elements, []) = bytes.as_chunks() else { return None };
        let mean = elements.iter().copied().map(f32::from_le_bytes).collect();
        Some(MeanVector { count: self.count, length: self.length, mean, traces: self.traces })
            .filter(MeanVector::is_usable)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum ColumnKind {
    Text,
    Image,
    Bytes,
    Embedding,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

impl ReferenceColumn {
    pub fn new(summary: Summary, count: u64, missing: u64, source: String) -> Self {
        let column = Self { source, count, missing, ..Self::default() };
        match summary {
            Summary::Numbers(bins) => Self {
                // The upper edge of the last bin is infinite, and is not stored.
                edges: bins.iter().take(bins.len().saturating_sub(1)).map(|bin| bin.edge).collect(),
                bins: bins.iter().map(|bin| (bin.count, bin.mean, bin.deviation)).collect(),
                ..column
            },
            Summary::Categories { named, other } => Self { categories: named, other, ..column },
        }
    }

    /// Moves the count of the category `""` to `missing`, because earlier releases stored missing strings that way.
    pub fn with_empty_strings_as_missing(&self) -> Self {
        let mut column = self.clone();
        let empty = column.categories.remove("").unwrap_or_default();
        Self { count: column.count.saturating_sub(empty), missing: column.missing + empty, ..column }
    }

    pub fn vocabulary(&self) -> Option<Vec<u8>> {
        STANDARD.decode(&self.vocabulary).ok()
    }

    pub fn with_vocabulary(self, filter: &[u8]) -> Self {
        Self { vocabulary: STANDARD.encode(filter), ..self }
    }

    pub fn summary(&self) -> Summary {
        if self.bins.is_empty() {
            return Summary::Categories { named: self.categories.clone(), other: self.other };
        }
        let edges = self.edges.iter().copied().chain([f64::INFINITY]);
        let bin = |(&(count, mean, deviation), edge)| Bin { edge, count, mean, deviation };
        Summary::Numbers(self.bins.iter().zip(edges).map(bin).collect())
    }

    /// Returns the reason why the summary cannot be used.
    pub fn problem(&self) -> Option<&'static str> {
        let category_counts = || self.categories.values().chain(self.hashed.values()).copied();
        let counts = self.bins.iter().map(|&(count, ..)| count).chain(category_counts());
        let numbers = self
            .bins
            .iter()
            .flat_map(|&(_, mean, deviation)| [mean, deviation])
            .chain(self.edges.iter().copied());
        if counts.chain([self.count, self.missing, self.other]).any(|count| count > ROWS_MAX) {
            Some("has a count that is too large")
        } else if self.vocabulary().is_none() {
            Some("has a vocabulary that is not base64")
        } else if self.mean.as_ref().is_some_and(|mean| mean.read().is_none()) {
            Some("has a mean vector whose length or numbers are wrong")
        } else if self.kind.is_some() || !self.measurements.is_empty() {
            // A column that is summarized through measurements.
            let has_both = self.kind.is_some() && !self.measurements.is_empty();
            let incomplete = (!has_both).then_some("must have both a kind and measurements");
            incomplete.or_else(|| self.measurements.values().find_map(Self::problem))
        } else if !numbers.into_iter().all(f64::is_finite) {
            Some("has numbers that are too large")
        } else if self.bins.is_empty() {
            // A categorical column. The remaining branches are for numeric ones.
            let has_categories = category_counts().next().is_some();
            let rows = self.other + category_counts().sum::<u64>();
            (has_categories && rows == 0).then_some("has categories without any rows")
        } else if self.bins.len() < 2 || self.edges.len() + 1 != self.bins.len() || !self.edges.is_sorted() {
            Some("must have at least two bins, and ascending edges between them")
        } else {
            self.bins.iter().any(|&(count, ..)| count == 0).then_some("has an empty bin")
        }
    }
}

impl DriftReference {
    /// The name of the resource.
    pub fn name_of(model: &str, version: &str) -> String {
        starling_domain::resources::name_for_version(model, version)
    }

    pub fn name(&self) -> String {
        Self::name_of(&self.model, &self.version)
    }

    /// The whole manifest, as JSON.
    pub fn document(&self) -> String {
        let metadata = json!({ "name": self.name() });
        json!({ "apiVersion": API_VERSION, "kind": Self::NAME, "metadata": metadata, "spec": self })
            .to_string()
    }

    /// Returns the stored reference of a version, with the revision of its resource.
    pub fn from_version(state: &State, model: &Model, version: &Version) -> Option<(LogIndex, Self)> {
        let resource = Self::stored(state, model, version)?;
        let reference =
            spec_of::<Self>(resource).filter(|found| found.sha256 == version.digest.to_string())?;
        Some((resource.revision, reference))
    }

    pub(crate) fn stored<'a>(state: &'a State, model: &Model, version: &Version) -> Option<&'a Resource> {
        let name = Self::name_of(model.name.as_str(), version.label.as_str());
        let key = ResourceKey { kind: Self::NAME.parse().ok()?, name: name.parse().ok()? };
        Some(state.resources.get(&key)?)
    }

    /// The columns that `--ignore` has left out.
    pub fn ignored(&self) -> Vec<String> {
        self.left_out
            .iter()
            .filter(|(_, reason)| *reason == IS_IGNORED)
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Leaves out the inputs that the inference log drops or hashes now. Its settings may have changed since the
    /// reference was made.
    pub fn without_redacted(mut self, state: &State, version: &Version) -> Self {
        for input in redacted_inputs(state, &self.model, version) {
            self.columns.retain(|name, _| {
                let (base_name, _) = split_element(name);
                name != input && base_name != input
            });
            self.left_out.insert(input.to_owned(), IS_REDACTED.to_owned());
        }
        self
    }
}

/// Splits `x[3]` into `x` and `[3]`. The second part is empty if the name does not end in an index.
pub fn split_element(name: &str) -> (&str, &str) {
    let element = name.strip_suffix(']').and_then(|name| name.rsplit_once('['));
    let input = element.filter(|(_, index)| index.parse::<u32>().is_ok()).map_or(name, |(input, _)| input);
    name.split_at(input.len())
}

/// Returns the references whose version was deleted.
pub(super) fn orphans(state: &State) -> Vec<&Resource> {
    let mut references = all_of::<DriftReference>(state).map(|reference| &**reference).peekable();
    if references.peek().is_none() {
        return Vec::new();
    }
    let mut names_of_existing_versions = BTreeSet::new();
    for model in state.models.iter() {
        let labels = model.versions.values().map(|version| version.label.as_str());
        names_of_existing_versions
            .extend(labels.map(|label| DriftReference::name_of(model.name.as_str(), label)));
    }
    references.filter(|reference| !names_of_existing_versions.contains(reference.key.name.as_str())).collect()
}

impl Monitored for DriftReference {
    const SIGNALS: &'static [(Signal, Probe)] = &[];
}

impl Kind for DriftReference {
    const NAME: &'static str = "DriftReference";
    const PLURAL: &'static str = "driftreferences";

    fn needs(&self) -> FeatureLevel {
        let has_times = self.columns.values().any(|column| column.time.is_some());
        if has_times { INPUT_FORMS_SINCE } else { FEATURE_LEVEL_MIN }
    }

    fn check(&self) -> Result<(), FieldError> {
        let invalid = self.columns.iter().find_map(|(name, column)| Some((name, column.problem()?)));
        invalid.map_or(Ok(()), |(name, problem)| {
            let problem =
                format!("{problem}; `starling drift {} --reference FILE` writes it again", self.model);
            Err(FieldError::new(format!("spec.columns.{name}"), problem))
        })
    }

    fn subject(_: &str, spec: Option<Self>, _: &State) -> Subject {
        Subject::DataOf(spec.map(|reference| reference.model))
    }

    fn summary(&self) -> String {
        format!("{} columns of {} rows of {}", self.columns.len(), self.rows, self.from)
    }
}

#[cfg(test)]
mod tests {
    use starling_domain::ResourceName;

    use super::*;

    #[test]
    fn every_version_has_a_valid_name_of_its_own() {
        assert_eq!(DriftReference::name_of("churn", "1.2.0"), "churn.1.2.0");
        let long = "m".repeat(128);
        let names = [("a", "b.c"), ("a.b", "c"), (long.as_str(), "v1"), (long.as_str(), "v2")];
        let names = names.map(|(model, version)| DriftReference::name_of(model, version));
        assert!(names.iter().all(|name| name.parse::<ResourceName>().is_ok()), "{names:?}");
        assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len());
    }
}
