//! Startup and shutdown of a node.

mod ready_file;
pub mod serve;
