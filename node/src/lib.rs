//! A node: its configuration, its servers, and how it starts and stops.

pub mod config;
pub mod data_plane;
pub mod ready_file;
pub mod serve;
pub mod servers;
pub mod telemetry;
mod ui;
