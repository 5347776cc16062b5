//! One prediction, from its routing to its answer: requests of the Open Inference Protocol are answered on this
//! node or on one that has the version.
//!
//! ```text
//! serve → router → host → queue → batcher → session        (this node)
//!               ↘ forward                                   (another node)
//! ```

#[cfg(test)]
mod cluster_tests;
mod deferred_counts;
pub mod erasure;
pub mod explanations;
pub mod fault;
pub mod fence;
pub mod inference_log;
pub mod lookups;
pub mod machine;
pub mod node_reports;
pub mod peers;
pub mod placement;
mod queue_policy;
pub mod register_metrics;
pub mod request;
pub mod request_schema;
pub mod routing;
pub mod scheduling;
pub mod shadowing;
pub mod spans;
pub mod task_supervisor;
#[cfg(test)]
#[allow(dead_code)]
pub(crate) mod test_states;
pub mod timed_response;
pub mod traceparent;
pub mod traffic;
pub mod versions;

#[cfg(test)]
mod testing;

pub use placement::memory_budget::MemoryBudget;
pub use placement::node_ready::MissingVersion;
pub use request::decision_parameters::{DecisionParameters, ParameterMap};
pub use request::serve::{COUNT_WITH, Inference, InferenceConfig, Prediction};
pub use routing::request_context::{RequestContext, RoutingKey};
pub use scheduling::run_cost::MAX_BATCH_MAX;
pub use traffic::run_statistics::FailureCounts;
pub use versions::host::{LoadedVersion, VersionHost};
pub use versions::request_timer::RequestTimer;
pub use versions::served_version::{INSTANCES_MAX, THREADS_MAX};
