//! Checks that a rollout can succeed, and that a version fits its model's callers and streams before it gets traffic.

pub(crate) mod consumers;
mod cutover;
pub(crate) mod downstream;
pub(crate) mod new_inputs;
pub(crate) mod plan_checks;
pub(crate) mod recent_fields;
pub(crate) mod rollback;
pub(crate) mod signature_compatibility;
mod soundness;
pub(crate) mod stream_schemas;
pub(crate) mod traffic_rule;
