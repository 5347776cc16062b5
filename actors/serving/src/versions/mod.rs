//! Supervises the versions that are loaded on this node with a tree of actors, and monitors their health.

pub mod crashes;
pub(super) mod example_input;
pub(super) mod extra_instances;
mod for_service;
pub(crate) mod freed_memory;
pub(super) mod golden_requests;
pub(super) mod health_monitor;
pub mod host;
pub(super) mod in_flight_ages;
pub(super) mod instance;
pub(super) mod instance_failures;
pub(super) mod instance_thread;
mod local_instance;
mod local_instances;
pub mod local_versions;
pub(super) mod node_response;
mod opening;
mod replacement;
pub mod request_timer;
mod restore;
pub(super) mod served_version;
mod split_run;
pub(super) mod supervisor;
#[cfg(test)]
pub(crate) mod testing;
pub(super) mod version_actor;
pub(super) mod version_health;
pub(super) mod version_liveness;
pub(super) mod warm_up;
mod worker;
