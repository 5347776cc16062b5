//! Chooses the version for a request, as a pure function of a routing table that is built from the Raft log.

pub(crate) mod catching_up;
pub mod decision_ids;
pub mod idle_time;
pub(crate) mod imported_numbers;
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
