//! Records what the clients of a real Starling cluster see, and checks that history. This crate causes no
//! faults: they come from `starling-chaos`, or from the user.

pub mod checks;
pub mod client;
pub mod credentials;
pub mod duration;
pub mod event;
pub mod fault;
pub mod history;
pub mod operation;
pub mod page;
pub mod recorder;
pub mod stream_history;
pub mod workload;
