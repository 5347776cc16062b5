//! How a node starts and stops.

mod ready_file;
pub mod serve;
