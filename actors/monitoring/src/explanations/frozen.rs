//! Tracks each version's background data (the reference rows for SHAP values) in the Raft log. The model's `Factors`
//! resource has one detail (a named JSON record) per version, with the digest of a file that every node keeps. The rows
//! never enter the log, so that they can be erased. `declared` is always that `Factors` resource.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use starling_domain::resources::{Detail, DetailUpdate};
use starling_domain::{LogIndex, Model, Ordinal, Phase, Resource, Version};

use super::Factors;

/// Bytes of the query's digest that are kept.
const QUERY_BYTES: usize = 8;

/// The background of one version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StoredBackground {
    /// Identifies the version, because a later version may reuse its label.
    pub ordinal: u64,
    /// SHA-256 of the file with the rows.
    pub sha256: String,
    pub rows: u64,
    /// Beginning of the digest of the query that gave the rows.
    pub query: String,
}

impl StoredBackground {
    pub fn new(version: &Version, factors: &Factors, sha256: String, rows: u64) -> Self {
        Self { ordinal: version.ordinal.get(), sha256, rows, query: digest_of_query(factors) }
    }

    fn from_detail(detail: &Detail) -> Option<Self> {
        serde_json::from_str(&detail.text).ok()
    }

    /// The update that sets the background of this version.
    pub fn update(&self, version: &Version, declared: &Resource) -> Option<DetailUpdate> {
        update(declared, version.label.as_str().into(), serde_json::to_string(self).ok()?.into(), false)
    }
}

/// The background of a version; `None` if it has not been sampled yet.
pub fn from_version(declared: &Resource, version: &Version) -> Option<StoredBackground> {
    let background = StoredBackground::from_detail(declared.details.get(version.label.as_str())?)?;
    (background.ordinal == version.ordinal.get()).then_some(background)
}

/// The backgrounds of all versions, by ordinal.
pub fn all(declared: &Resource) -> BTreeMap<Ordinal, StoredBackground> {
    let stored = declared.details.values().filter_map(StoredBackground::from_detail);
    stored.map(|background| (Ordinal::new(background.ordinal), background)).collect()
}

/// The ready versions whose background has not yet been sampled with the query in `factors`.
pub fn missing(declared: &Resource, factors: &Factors, model: &Model) -> Vec<Arc<Version>> {
    let query = digest_of_query(factors);
    let has_one = |version: &Version| {
        from_version(declared, version).is_some_and(|background| background.query == query)
    };
    let ready = model.versions.values().filter(|version| version.phase == Phase::Ready);
    ready.filter(|version| !has_one(version)).cloned().collect()
}

/// Updates that take away the backgrounds of versions that were deleted.
pub fn obsolete(declared: &Resource, model: Option<&Model>) -> Vec<DetailUpdate> {
    let version_exists = |about: &str| {
        model.is_some_and(|model| model.versions.values().any(|version| version.label.as_str() == about))
    };
    let gone = declared.details.iter().filter(|(about, _)| !version_exists(about));
    gone.filter_map(|(about, detail)| update(declared, Arc::clone(about), Arc::clone(&detail.text), true))
        .collect()
}

/// The update that removes a version's background data, so that a new sample is taken.
pub fn removal(declared: &Resource, version: &Version) -> Option<DetailUpdate> {
    let (about, detail) = declared.details.get_key_value(version.label.as_str())?;
    update(declared, Arc::clone(about), Arc::clone(&detail.text), true)
}

/// Sets the detail of the version labelled `about`, or deletes it if `is_deletion`, unless it has changed since.
fn update(declared: &Resource, about: Arc<str>, text: Arc<str>, is_deletion: bool) -> Option<DetailUpdate> {
    let after = declared.details.get(&about).map_or_else(LogIndex::default, |detail| detail.index);
    Some(DetailUpdate {
        key: declared.key.clone(),
        uid: declared.uid,
        about,
        after,
        text,
        is_last: is_deletion,
    })
}

fn digest_of_query(factors: &Factors) -> String {
    hex::encode(&Sha256::digest(factors.background.trim())[..QUERY_BYTES])
}

#[cfg(test)]
mod tests {
    use starling_domain::resources::Expected;
    use starling_domain::{Command, ResourceCommand, ResourceKey};

    use super::*;
    use crate::test_states::TestState;
    use starling_domain::codec::FEATURE_LEVEL_SUPPORTED;

    fn declared(cluster: &TestState) -> Arc<Resource> {
        let kind = "Factors".parse().unwrap();
        let found = cluster.state.resources.for_kind(&kind).next().cloned();
        found.unwrap()
    }

    fn set(cluster: &mut TestState, update: DetailUpdate) {
        cluster.apply(Command::Resource(ResourceCommand::SetDetails { details: vec![update] }));
    }

    #[test]
    fn a_version_keeps_its_background_until_the_query_changes_or_it_is_deleted() {
        let mut cluster = TestState::default();
        cluster.raise(FEATURE_LEVEL_SUPPORTED.get());
        for _ in 0..2 {
            let version = cluster.register("churn");
            cluster.ready("churn", version);
        }
        // This version is not ready yet.
        cluster.register("churn");
        let key = ResourceKey { kind: "Factors".parse().unwrap(), name: "churn".parse().unwrap() };
        let document = "{}".into();
        let expected = Expected::Anything;
        cluster.apply(Command::Resource(ResourceCommand::Put {
            key,
            document,
            needs: FEATURE_LEVEL_SUPPORTED,
            expected,
        }));
        let factors = |background: &str| -> Factors {
            serde_json::from_value(serde_json::json!({ "background": background })).unwrap()
        };
        let first = factors("SELECT * FROM churn");
        let other = factors("SELECT * FROM churn WHERE row = 0");
        let labels = |cluster: &TestState, factors: &Factors| {
            let missing = missing(&declared(cluster), factors, cluster.state.models.get("churn").unwrap());
            missing.iter().map(|version| version.label.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(labels(&cluster, &first), ["v1", "v2"]);

        let model = Arc::clone(cluster.state.models.get("churn").unwrap());
        let version = &model.versions[&Ordinal::new(1)];
        let background = StoredBackground::new(version, &first, "ab12".to_owned(), 50);
        let update = background.update(version, &declared(&cluster)).unwrap();
        set(&mut cluster, update);
        assert_eq!(from_version(&declared(&cluster), version), Some(background.clone()));
        assert_eq!(all(&declared(&cluster)), BTreeMap::from([(Ordinal::new(1), background)]));
        assert_eq!(labels(&cluster, &first), ["v2"]);
        assert_eq!(labels(&cluster, &other), ["v1", "v2"]);

        assert_eq!(obsolete(&declared(&cluster), Some(&model)), []);
        cluster.route("churn", &[("v2", 1_000_000)]);
        cluster.delete_version("churn", Ordinal::new(1));
        let gone = obsolete(&declared(&cluster), cluster.state.models.get("churn").map(|model| &**model));
        assert_eq!(
            gone.iter().map(|update| (&*update.about, update.is_last)).collect::<Vec<_>>(),
            [("v1", true)]
        );
        set(&mut cluster, gone[0].clone());
        assert!(declared(&cluster).details.is_empty());
    }
}
