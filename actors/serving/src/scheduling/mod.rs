//! Request scheduling on this node: queues, batching, and the local instances of the cores.

pub mod admission;
pub(super) mod batch_size;
pub(super) mod batcher;
pub(crate) mod for_service;
pub mod load_gate;
pub mod local;
pub mod queue;
pub(super) mod run_cost;
pub(super) mod run_slot;
pub(super) mod wait_estimator;
pub(super) mod watch_signal;
