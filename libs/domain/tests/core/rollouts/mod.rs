//! Tests the effect of rollouts on the state, and the reasons for which they are refused.

mod approving;
pub mod by_decision;
pub mod described;
mod ending;
mod experiments;
mod learning;
pub mod new_inputs;
mod owning;
pub mod quality;
mod quarantining;
pub mod rare_events;
mod refused_plans;
mod retiring;
mod stages;
pub mod steered;
