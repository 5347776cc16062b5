//! Serves Open Inference Protocol requests: routes each to a model version, and runs it on this node or on a
//! peer that has the version.
//!
//! The stages of a request are in [`request`].
//!
//! A core is a data-plane thread, which receives requests.

#[cfg(test)]
mod cluster_tests;
pub mod context;
pub mod default_streaks;
mod deferred_counts;
pub mod erasure;
pub mod explanations;
pub mod fault;
pub mod fence;
mod inference;
pub mod inference_log;
mod input_health;
pub mod lookups;
pub mod machine;
pub mod mlserver;
pub mod node_reports;
pub mod output_samples;
pub mod peers;
pub mod placement;
pub mod predicted_class;
mod queue_policy;
pub mod register_metrics;
pub mod request;
pub mod request_schema;
mod response_budget;
pub mod routing;
pub mod scheduling;
pub mod served_lists;
pub mod shadowing;
mod sharded;
pub mod spans;
pub mod task_supervisor;
pub mod timed_response;
pub mod traceparent;
pub mod traffic;
pub mod versions;

pub use context::{RequestContext, RoutingKey};
pub use placement::memory_budget::MemoryBudget;
pub use placement::node_ready::MissingVersion;
pub use request::decision_parameters::DecisionParameters;
pub use request::serve::{Inference, InferenceConfig, Prediction};
pub use scheduling::run_cost::MAX_BATCH_MAX;
pub use starling_engine::parameters::ParameterMap;
pub use traffic::run_statistics::FailureCounts;
pub use versions::host::{LoadedVersion, VersionHost};
pub use versions::request_timer::RequestTimer;
pub use versions::served_version::{INSTANCES_MAX, THREADS_MAX};
