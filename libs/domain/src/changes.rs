//! Finds the differences between two states. States share their unchanged parts, so the time depends on the
//! size of the change and not on the number of models.

use std::collections::BTreeSet;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use super::{ModelName, State};

impl State {
    /// Names of the models that differ from an older state in their versions, placement, route or rollout.
    /// New and deleted models are included.
    pub fn models_changed_since(&self, older: &Self) -> BTreeSet<ModelName> {
        let models = self.models.changed_since(&older.models);
        let routes = self.routes.changed_since(&older.routes);
        let rollouts = self.rollouts.changed_since(&older.rollouts);
        models.chain(routes).chain(rollouts).cloned().collect()
    }
}

/// Entries that only one of the maps has. A key whose value has changed appears twice, once with each value.
pub fn differences<'a, K: Ord, V: PartialEq>(
    older: &'a OrdMap<K, V>,
    newer: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    let entries = |item: DiffItem<'a, 'a, K, V>| match item {
        DiffItem::Add(key, value) | DiffItem::Remove(key, value) => [Some((key, value)), None],
        DiffItem::Update { old, new } => [Some(old), Some(new)],
    };
    older.diff(newer).flat_map(entries).flatten()
}
