//! Finds the models that are affected by changes of the state and of the nodes' reports, so that nothing has to
//! go through all models.

use std::collections::{BTreeSet, HashMap};

use starling_domain::{ModelName, State};

use super::readiness_view::ReadinessView;
use crate::request_schema::declared::ENV_KIND;

/// The last state that the owner has seen. The default is empty, so all models count as changed.
#[derive(Debug, Default)]
pub(super) struct ModelChanges {
    state: State,
    view: ReadinessView,
    /// Reports name models only by their ids.
    names: HashMap<u64, ModelName>,
}

impl ModelChanges {
    /// Returns the models that have changed since the last call, including deleted ones.
    pub(super) fn take(&mut self, state: &State, view: &ReadinessView) -> BTreeSet<ModelName> {
        let mut changed = state.models_changed_since(&self.state);
        for name in &changed {
            if let Some(before) = self.state.models.get(name.as_str()) {
                self.names.remove(&before.id);
            }
            if let Some(model) = state.models.get(name.as_str()) {
                self.names.insert(model.id, name.clone());
            }
        }
        if !state.resources.is_same(&self.state.resources) {
            changed.extend(
                envs(state).symmetric_difference(&envs(&self.state)).filter_map(|it| it.0.parse().ok()),
            );
        }
        let reported = view.changed_since(&self.view);
        changed.extend(reported.iter().filter_map(|version| self.names.get(&version.model_id)).cloned());
        self.state.clone_from(state);
        self.view.clone_from(view);
        changed
    }
}

/// The `Env` documents, each with the name of its model.
fn envs(state: &State) -> BTreeSet<(&str, &str)> {
    let documents = ENV_KIND.parse().ok().into_iter().flat_map(|kind| state.resources.for_kind(&kind));
    documents.map(|it| (it.key.name.as_str(), &*it.document)).collect()
}
