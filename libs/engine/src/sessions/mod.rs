//! Opens a model in its engine, and holds the sessions that run it.

mod call_watch;
pub mod local_model;
pub mod session;
pub mod session_options;
mod session_pool;
