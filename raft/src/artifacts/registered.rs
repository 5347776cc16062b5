//! Remembers which artifacts have had a version since they were last pushed. Once no version refers to such
//! an artifact, it can be deleted at once. Any other artifact must be kept for now, because the Raft log entry that
//! registers its version may still be on its way.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use starling_domain::{ArtifactDigest, Models};

#[derive(Debug, Default)]
pub(super) struct ArtifactRefs {
    /// The models from the last update.
    models: Option<Models>,
    /// Number of versions made from each artifact.
    versions: BTreeMap<ArtifactDigest, usize>,
    /// Artifacts for which a version was registered after their last push.
    registered_since_push: HashSet<ArtifactDigest>,
}

impl ArtifactRefs {
    pub(super) fn update_refs(&mut self, models: &Models) {
        let before = self.models.replace(models.clone()).unwrap_or_default();
        let changed: BTreeSet<_> = models.changed_since(&before).collect();
        let mut count_change: BTreeMap<ArtifactDigest, isize> = BTreeMap::new();
        // For each changed model, subtract its old versions and add its new ones. Versions that stay cancel out.
        for (old_or_new, change) in [(&before, -1), (models, 1)] {
            let changed_models = changed.iter().filter_map(|name| old_or_new.get(name.as_str()));
            for version in changed_models.flat_map(|model| model.versions.values()) {
                *count_change.entry(version.digest).or_default() += change;
            }
        }
        for (digest, count_change) in count_change {
            if count_change > 0 {
                self.registered_since_push.insert(digest);
            }
            let old_count = self.versions.get(&digest).copied().unwrap_or_default();
            match old_count.saturating_add_signed(count_change) {
                0 => self.versions.remove(&digest),
                count => self.versions.insert(digest, count),
            };
        }
    }

    /// Called when the artifact was pushed: its next version is still to come.
    pub(super) fn pushed(&mut self, digest: ArtifactDigest) {
        self.registered_since_push.remove(&digest);
    }

    pub(super) fn is_synced(&self) -> bool {
        self.models.is_some()
    }

    /// Whether a version is made from the artifact.
    pub(super) fn is_needed(&self, digest: ArtifactDigest) -> bool {
        self.versions.contains_key(&digest)
    }

    /// Whether the artifact had a version and has none any more.
    pub(super) fn is_orphaned(&self, digest: ArtifactDigest) -> bool {
        !self.is_needed(digest) && self.registered_since_push.contains(&digest)
    }

    pub(super) fn deleted(&mut self, digest: ArtifactDigest) {
        self.registered_since_push.remove(&digest);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use starling_domain::models::VersionSettings;
    use starling_domain::{Model, Ordinal, Phase, Signature, Version};

    const DIGEST: ArtifactDigest = ArtifactDigest::new([7; 32]);

    /// A model with this many versions, all made from the same artifact.
    fn models(versions: u64) -> Models {
        let version = |ordinal| Version {
            ordinal: Ordinal::new(ordinal),
            label: format!("v{ordinal}").parse().expect("a label"),
            digest: DIGEST,
            size_bytes: 1,
            signature: Signature { inputs: Vec::new(), outputs: Vec::new(), batchable: false, matrix: None },
            settings: VersionSettings::default(),
            phase: Phase::Registered,
            origin: None,
            process_bytes: 0,
            shared_bytes: None,
            classes: None,
            standing: None,
            packages: None,
            contract: None,
            json_outputs: Vec::new(),
            column_order: Vec::new(),
            input_forms: Default::default(),
            provenance: None,
            is_detector: false,
        };

        let mut models = Models::default();
        models.insert(Model {
            id: 1,
            name: "digits".parse().expect("a name"),
            next_ordinal: Ordinal::new(versions + 1),
            replicas: 0,
            idle_millis: 0,
            versions: (1..=versions)
                .map(|number| (Ordinal::new(number), Arc::new(version(number))))
                .collect(),
        });

        models
    }

    #[test]
    fn an_artifact_is_over_when_its_last_version_goes_and_not_while_it_waits_for_its_first() {
        let mut registered = ArtifactRefs::default();
        registered.pushed(DIGEST);
        assert!(!registered.is_orphaned(DIGEST), "its version is still to come");
        registered.update_refs(&models(1));
        assert!(registered.is_needed(DIGEST) && !registered.is_orphaned(DIGEST));
        registered.update_refs(&Models::default());
        assert!(registered.is_orphaned(DIGEST));
    }

    #[test]
    fn what_is_pushed_again_waits_for_another_version() {
        let mut registered = ArtifactRefs::default();
        registered.update_refs(&models(1));
        registered.pushed(DIGEST);
        registered.update_refs(&Models::default());
        assert!(!registered.is_orphaned(DIGEST), "the second version is still to come");
        registered.update_refs(&models(1));
        registered.pushed(DIGEST);
        registered.update_refs(&models(2));
        registered.update_refs(&Models::default());
        assert!(registered.is_orphaned(DIGEST));
    }
}
