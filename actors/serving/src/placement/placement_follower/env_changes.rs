//! Gives loaded Python versions a changed `env`. A second copy loads with the new values and then takes the requests.
//! If it does not load, the first keeps serving.

use std::sync::Arc;
use std::time::Duration;

use starling_domain::ModelName;
use starling_engine::ModelEnv;
use tokio::time::Instant;

use super::entry::{Entry, Phase};
use super::{Done, LOADS_AT_ONCE, POLL_INTERVAL, PlacementFollower, QUIESCE, Work};
use crate::placement::load::{load_copy, with_node_defaults};
use crate::placement::placement_plan::{LoadOrder, PlacementInput, Urgency};
use crate::placement::readiness_view::LoadFailure;
use crate::request_schema::declared;
use crate::routing::routing_table::VersionId;
use crate::versions::host::LoadedVersion;

/// A secret's file may appear later.
const RETRY_WAIT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) enum EnvChange {
    #[default]
    None,
    Loading,
    Failed {
        env: ModelEnv,
        reason: String,
        retry_at: Instant,
    },
}

/// The outcome of loading a second copy.
pub(super) struct Replacement {
    old: Arc<LoadedVersion>,
    env: ModelEnv,
    new: Result<Arc<LoadedVersion>, LoadFailure>,
}

impl PlacementFollower {
    /// Begins to replace the version if it has another `env` than its model. Returns when to call this again.
    pub(super) fn follow_env(
        &self,
        work: &mut Work,
        input: &PlacementInput<'_>,
        id: VersionId,
        entry: &mut Entry,
        now: Instant,
    ) -> Option<Instant> {
        let Phase::Loaded { version: old, release_at: None, .. } = &entry.phase else { return None };
        let loaded_env = old.env()?;
        let model = input.state.models.get(entry.key.model.as_str())?;
        let version = Arc::clone(model.versions.get(&id.ordinal)?);
        let env = declared::env(input.state, model.name.as_str());
        match &entry.env_change {
            EnvChange::Loading => return None,
            EnvChange::Failed { env: failed, retry_at, .. } if *failed == env && now < *retry_at => {
                return Some(*retry_at);
            }
            _ if *loaded_env == env => {
                entry.env_change = EnvChange::None;
                return None;
            }
            _ if work.replacements_running >= LOADS_AT_ONCE => return Some(now + POLL_INTERVAL),
            _ => {}
        }

        tracing::info!(model = %model.name, version = %version.label, "loading version with the changed env");
        entry.env_change = EnvChange::Loading;
        work.replacements_running += 1;
        let settings = with_node_defaults(version.settings, self.max_run_time);
        let order = LoadOrder {
            id,
            key: entry.key.clone(),
            version,
            urgency: Urgency::Needed,
            memory_priority: entry.memory_priority,
            // A variable must not change the packages.
            may_fall_back: input.view.node(input.this_node).is_some_and(|own| own.has_fallen_back(id)),
            env: env.clone(),
        };
        let copy = load_copy(self.artifacts.clone(), self.host.clone(), order, settings, self.load_timeout);
        let old = Arc::clone(old);
        work.spawn(model.name.clone(), id, async move {
            // A panic must not count as a failure of the copy that serves.
            let new = tokio::spawn(copy)
                .await
                .unwrap_or_else(|panic| Err(LoadFailure::new(panic.to_string(), false)));
            Done::Replacement(Box::new(Replacement { old, env, new }))
        });
        None
    }

    pub(super) fn finish_replacement(
        &self,
        work: &mut Work,
        model: ModelName,
        id: VersionId,
        done: Replacement,
    ) {
        let Replacement { old, env, new } = done;
        work.replacements_running -= 1;
        work.changed.insert(model.clone());
        let Some(entry) = work.entry(&model, id) else { return };
        entry.env_change = EnvChange::None;
        let Phase::Loaded { version, .. } = &mut entry.phase else { return };
        match new {
            _ if !Arc::ptr_eq(version, &old) => {}
            Ok(new) => {
                *version = Arc::clone(&new);
                self.local.insert(id, &new);
                self.explaining.release(id);
                work.measuring.add(model, id, new.processes());
                old.retire_after(QUIESCE);
            }
            Err(LoadFailure { reason, .. }) => {
                tracing::warn!(%model, ordinal = %id.ordinal, %reason, "version keeps its earlier env");
                entry.env_change = EnvChange::Failed { env, reason, retry_at: Instant::now() + RETRY_WAIT };
            }
        }
    }
}
