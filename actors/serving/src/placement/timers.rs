//! Per-model timers for replanning when no event occurs.

use std::collections::{BTreeSet, HashMap};

use starling_domain::ModelName;
use tokio::time::Instant;

/// At most one timer for each model.
#[derive(Debug, Default)]
pub(super) struct Timers {
    by_model: HashMap<ModelName, Instant>,
    in_order: BTreeSet<(Instant, ModelName)>,
}

impl Timers {
    /// Replaces the timer of a model. `None` removes it.
    pub(super) fn set(&mut self, model: &ModelName, due: Option<Instant>) {
        if let Some(before) = self.by_model.remove(model) {
            self.in_order.remove(&(before, model.clone()));
        }
        if let Some(due) = due {
            self.by_model.insert(model.clone(), due);
            self.in_order.insert((due, model.clone()));
        }
    }

    /// Time of the earliest timer.
    pub(super) fn next(&self) -> Option<Instant> {
        self.in_order.first().map(|(due, _)| *due)
    }

    /// Removes the timers that are due, and returns their models.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<ModelName> {
        let due = self.in_order.iter().take_while(|(due, _)| *due <= now);
        let models: Vec<ModelName> = due.map(|(_, model)| model.clone()).collect();
        for model in &models {
            self.set(model, None);
        }
        models
    }
}

/// Sleeps until a time, or forever.
pub(super) async fn sleep_until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}
