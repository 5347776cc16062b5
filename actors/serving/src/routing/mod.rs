//! Chooses the version for a request: the routing table, made from the log, and a pure function of it.

pub(crate) mod catching_up;
pub mod decision_ids;
pub mod idle_time;
pub mod lease;
pub mod routed_rollout;
pub mod routed_rules;
pub mod router;
pub mod routing_feed;
pub mod routing_table;
pub mod rule_matching;
#[cfg(test)]
#[allow(dead_code)]
pub(crate) mod test_states;
