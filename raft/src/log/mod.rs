//! Stores the Raft log, the history of its events, and the newest snapshots.

pub mod checkpoints;
pub mod history;
pub(crate) mod history_transfer;
pub mod log_store;
pub mod snapshot_file;
pub mod snapshot_stream;
pub(crate) mod snapshots;
