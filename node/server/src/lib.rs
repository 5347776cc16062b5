//! The gRPC, REST and metrics servers of a node, with the operations that they offer, its configuration and its
//! telemetry.

// The futures of a request are nested more deeply than the compiler allows by default.
#![recursion_limit = "256"]

mod caller;
pub mod config;
pub mod data_plane;
mod error;
pub mod node;
mod other_nodes;
mod proposals;
pub mod quality;
mod releases;
pub mod servers;
mod stored_versions;
pub mod telemetry;
