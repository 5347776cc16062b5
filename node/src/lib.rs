//! A node: its configuration, its servers, and how it starts and stops.

pub mod config;
pub mod data_plane;
pub mod deliveries;
pub mod embedding_mix;
pub mod example_request;
pub mod exit;
pub mod feedback_json;
pub mod image_request;
pub mod job_runs;
pub mod json_rows;
pub mod model_sources;
pub mod python;
pub mod ready_file;
pub mod rollout_text;
pub mod rollout_wire;
pub mod route_text;
pub mod schema_check;
pub mod scratch;
pub mod serve;
pub mod servers;
pub mod signature_diff;
pub mod telemetry;
mod ui;
pub mod version_settings;

pub use starling_control::percent;
