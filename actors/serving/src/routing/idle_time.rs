//! Decides after how long without a request a version is unloaded.

use std::sync::Arc;
use std::time::Duration;

use starling_domain::{Model, Ordinal, Phase, State, Version};

/// Maximum number of versions of one model that are loaded without being in its route.
pub const VERSIONS_KEPT_WARM_MAX: usize = 8;

/// The idle time of an outdated version, if its model has none.
const OUTDATED_IDLE_TIME: Duration = Duration::from_mins(10);

/// Whether the model's route or its rollout names the version.
pub fn has_traffic(state: &State, model: &Model, ordinal: Ordinal) -> bool {
    state.routes.get(model.name.as_str()).is_some_and(|route| route.names(ordinal))
        || state.rollouts.owner_of(&model.name).is_some_and(|rollout| rollout.versions().contains(&ordinal))
}

/// Whether the version has lost its traffic for good, so that only requests that name it keep it loaded.
pub fn is_outdated(state: &State, model: &Model, ordinal: Ordinal) -> bool {
    model.is_outdated(ordinal)
        && model.versions.get(&ordinal).is_some_and(|version| version.phase == Phase::Ready)
        && !has_traffic(state, model, ordinal)
}

/// Whether so many newer versions are kept warm that this one is not.
fn is_too_old(state: &State, model: &Model, ordinal: Ordinal) -> bool {
    let is_warm = |version: &&Arc<Version>| {
        may_be_loaded(version)
            && !has_traffic(state, model, version.ordinal)
            && !is_outdated(state, model, version.ordinal)
    };
    let mut newer = model.versions.values().rev().take_while(|it| it.ordinal > ordinal).filter(is_warm);
    model.versions.len() > VERSIONS_KEPT_WARM_MAX
        && !has_traffic(state, model, ordinal)
        && newer.nth(VERSIONS_KEPT_WARM_MAX - 1).is_some()
}

pub(crate) fn may_be_loaded(version: &&Arc<Version>) -> bool {
    !matches!(version.phase, Phase::Failed(_) | Phase::Retired)
}

/// The time without a request after which a version is unloaded; zero if it stays loaded.
pub fn idle_time(state: &State, model: &Model, ordinal: Ordinal) -> Duration {
    match model.idle_millis {
        0 if is_outdated(state, model, ordinal) || is_too_old(state, model, ordinal) => OUTDATED_IDLE_TIME,
        millis => Duration::from_millis(millis),
    }
}
