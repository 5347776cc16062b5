//! Finds the version to which a model would be rolled back.

use std::cmp::Reverse;

use super::{Model, TrafficLoss};
use crate::rollouts::{RolloutOutcome, RolloutPhase};
use crate::{Ordinal, Rollout, RolloutName, State};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RollbackTarget {
    pub ordinal: Ordinal,
    /// The rollout to undo in order to return to the version; `None` if the route must be changed directly.
    pub rollout: Option<RolloutName>,
}

impl State {
    /// Returns the first that exists: the stable version of a running rollout, the version that an undo would restore,
    /// the oldest version of a traffic split, or the version that lost its traffic last. The last two skip versions
    /// for which `fails` is true. That depends on a node's metrics, so `decide` and `evolve` must not call this.
    pub fn rollback_target(&self, model: &Model, fails: impl Fn(Ordinal) -> bool) -> Option<RollbackTarget> {
        if model.versions.len() <= 1 {
            return None;
        }

        let route = self.routes.get(model.name.as_str())?;
        let to_stable_version = |rollout: &Rollout| RollbackTarget {
            ordinal: rollout.stable(),
            rollout: Some(rollout.name.clone()),
        };
        if let Some(running) = self.rollouts.owner_of(&model.name) {
            return Some(to_stable_version(running));
        }

        let can_be_undone = |rollout: &&Rollout| {
            matches!(rollout.phase, RolloutPhase::Finished { ending: RolloutOutcome::Promoted, .. })
                && rollout.after == route.weights
                && route.weight_of(rollout.stable()) == 0
                && rollout.before.iter().all(|(ordinal, _)| model.versions.contains_key(ordinal))
        };
        let promotions =
            self.rollouts.for_model(model.name.as_str()).map(|rollout| &**rollout).filter(can_be_undone);

        if let Some(last) = promotions.max_by_key(|rollout| rollout.started_at) {
            return Some(to_stable_version(last));
        }

        let oldest_serving =
            route.weights.iter().map(|(ordinal, _)| *ordinal).find(|ordinal| !fails(*ordinal));
        if let Some(ordinal) = oldest_serving
            && route.weights.len() > 1
        {
            return Some(RollbackTarget { ordinal, rollout: None });
        }

        // A version was withdrawn if an older one that works has traffic, or lost it later. The second case needs no
        // check, because that older version is preferred anyway.
        let (_, Reverse(ordinal)) = model
            .versions
            .iter()
            .take_while(|(ordinal, _)| oldest_serving.is_none_or(|serving| **ordinal < serving))
            .filter_map(|(ordinal, version)| Some((version.standing?, *ordinal)))
            .filter(|(standing, ordinal)| standing.loss != TrafficLoss::Refused && !fails(*ordinal))
            .map(|(standing, ordinal)| (standing.since, Reverse(ordinal)))
            .max()?;
        Some(RollbackTarget { ordinal, rollout: None })
    }
}
