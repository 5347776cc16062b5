//! The storage format of the entire state, for snapshots and for the digest. Each version from 3 on adds a
//! part after all older ones: see `additions.rs`.

use std::sync::Arc;

use super::additions::{STATE_NEWEST, add_parts, parts_of_state};
use super::numbers::{Numbered, PartReader};
use super::settings::SettingsV1;
use super::{CodecError, Stored, freeze};
use crate::{
    ArtifactDigest, Member, Model, ModelName, Ordinal, Phase, Signature, State, Version, VersionLabel,
};

const STATE: u16 = 0x0601;

/// Id, name, next ordinal, replicas and versions.
type StoredModel<V> = (u64, ModelName, Ordinal, u32, Vec<V>);
/// A version of a model with the settings of feature level 1.
type VersionV1 = (Ordinal, VersionLabel, ArtifactDigest, u64, Signature, SettingsV1, Phase);

impl Numbered for State {
    fn known() -> Vec<(u16, u16)> {
        (1..=STATE_NEWEST).map(|version| (STATE, version)).collect()
    }

    /// Equal states give equal bytes, even from binaries that know only the first version.
    fn store(&self) -> Stored {
        let members: Vec<_> = self.members.iter().collect();
        let removed: Vec<_> = self.members.removed().collect();
        let deleted_names: Vec<_> = self.models.deleted_names().collect();
        let routes: Vec<_> = self.routes.iter().collect();
        let requests: Vec<_> = self.requests.iter().collect();

        let added_parts = parts_of_state(self);
        let mut versions = self.models.iter().flat_map(|model| model.versions.values());
        // Use the oldest format version that can hold the state. `since` is the format version that added a part.
        let base_version = if versions.all(|version| version.settings.fit_feature_level_1()) { 1 } else { 2 };
        let needed = added_parts.iter().filter(|(_, is_needed, _)| *is_needed);
        let version = needed.map(|(since, ..)| *since).max().unwrap_or(base_version);

        let mut payload = freeze(&(&self.cluster, members, removed));
        payload.append(&mut match version {
            1 => freeze(&models(self, version_v1)),
            _ => freeze(&models(self, Arc::clone)),
        });
        payload.append(&mut freeze(&(deleted_names, routes, requests)));
        for (_, _, mut part) in added_parts.into_iter().filter(|(since, ..)| *since <= version) {
            payload.append(&mut part);
        }
        Stored { number: STATE, version, payload }
    }

    fn restore(reader: &mut PartReader<'_>) -> Result<Option<Self>, CodecError> {
        let (STATE, version @ 1..=STATE_NEWEST) = (reader.number, reader.version) else { return Ok(None) };

        let mut state = State { cluster: reader.next_of_state()?, ..State::default() };
        for member in reader.next_of_state::<Vec<Member>>()? {
            state.members.insert(member);
        }

        for (node_id, node_uuid) in reader.next_of_state::<Vec<_>>()? {
            state.members.remember_removed(node_id, node_uuid);
        }

        if version == 1 {
            let models: Vec<StoredModel<VersionV1>> = reader.next_of_state()?;
            models.into_iter().for_each(|model| state.models.insert(restored_model(model, from_version_v1)));
        } else {
            let models: Vec<StoredModel<Version>> = reader.next_of_state()?;
            models
                .into_iter()
                .for_each(|model| state.models.insert(restored_model(model, |version| version)));
        }

        for (name, next) in reader.next_of_state::<Vec<_>>()? {
            state.models.remember_deleted(name, next);
        }

        for (model, route) in reader.next_of_state::<Vec<_>>()? {
            state.routes.insert(model, route);
        }

        for (log_time, id, outcome) in reader.next_of_state::<Vec<_>>()? {
            state.requests.remember(id, log_time, outcome);
        }

        add_parts(&mut state, reader)?;
        Ok(Some(state))
    }
}

fn models<V>(state: &State, to_stored: impl Fn(&Arc<Version>) -> V) -> Vec<StoredModel<V>> {
    let stored = |live: &Arc<Model>| {
        let versions = live.versions.values().map(&to_stored).collect();
        (live.id, live.name.clone(), live.next_ordinal, live.replicas, versions)
    };
    state.models.iter().map(stored).collect()
}

fn restored_model<V>(model: StoredModel<V>, from_stored: impl Fn(V) -> Version) -> Model {
    let (id, name, next_ordinal, replicas, versions) = model;
    let versions = versions.into_iter().map(from_stored).map(|version| (version.ordinal, Arc::new(version)));
    Model { id, name, next_ordinal, replicas, idle_millis: 0, versions: versions.collect() }
}

fn version_v1(live: &Arc<Version>) -> VersionV1 {
    let Version { ordinal, label, digest, size_bytes, signature, settings, phase, .. } = Version::clone(live);
    (ordinal, label, digest, size_bytes, signature, settings.into(), phase)
}

fn from_version_v1(frozen: VersionV1) -> Version {
    let (ordinal, label, digest, size_bytes, signature, settings, phase) = frozen;
    let settings = settings.into();
    Version {
        ordinal,
        label,
        digest,
        size_bytes,
        signature,
        settings,
        phase,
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
    }
}
