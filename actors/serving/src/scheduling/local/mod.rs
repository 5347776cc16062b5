//! Local instances: each core of the data plane has a session, and runs the requests that it receives,
//! together with others that have arrived there.
//!
//! They complement the dedicated instances of a version and never replace them. The ordinary queue takes
//! every request that a core cannot run, because its session is being replaced, a run had to be ended, or the
//! request came on another thread. The sessions of the cores are in `versions/local_instances.rs`.

pub mod core;
mod long_runs;
mod mode;
pub mod reply_queues;
mod usual_size;

pub(crate) use long_runs::{LongRuns, POLL_INTERVAL};
pub(crate) use mode::{Mode, ModeInput, choose};
pub(crate) use usual_size::UsualSize;
