//! The top of the control plane: automations, the retention of versions, notifications, teams, and the catalog that lists
//! all kinds of resources and starts their controllers.

pub mod automations;
pub mod catalog;
pub mod notifier;
pub mod retention;
pub mod teams;
pub mod upstream;

/// [`test_states`] is shared with the tests of `starling-serving`.
#[cfg(test)]
use starling_serving::routing;
#[cfg(test)]
#[path = "../../serving/src/routing/test_states.rs"]
#[allow(dead_code)]
mod test_states;
