//! The gRPC, REST and metrics servers of a node, with the configuration and the telemetry that they need.

pub mod config;
pub mod data_plane;
pub mod servers;
pub mod telemetry;
