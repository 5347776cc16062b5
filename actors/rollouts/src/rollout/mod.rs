//! Runs rollouts on the leader: evaluates the counts of all nodes, decides the next step, and reports what
//! that step waits for. This module also explains why a request got its version.
//! `plan` and `gates` decide the step, and `controller` takes it.
//!
//! A run is one execution of a rollout, identified by the index of the Raft log entry that started it.

pub mod approvals;
pub mod bandit_analysis;
mod class_agreement;
pub mod controller;
mod describe;
pub mod experiment_analysis;
pub mod explain;
mod explain_text;
mod fence_wait;
mod final_analysis;
mod gate_history;
mod gate_history_file;
mod gate_history_store;
mod gate_text;
pub mod gates;
pub mod guardrails;
pub mod job_replay;
pub mod lookback;
pub mod measures;
pub mod metrics;
mod missing_rewards;
pub mod non_finite;
pub mod notify;
pub mod past_plan;
pub mod plan;
mod presence;
pub mod quality_gate;
pub mod quality_watch;
pub mod report;
pub mod rounds;
mod sample_ratio;
mod similar_outputs;
mod tasks;
#[cfg(test)]
mod testing;

pub use controller::{DryRunError, RolloutController};
pub use gate_history::{GateSeries, verdict_wire};
pub use report::{
    ArmDifference, CopiesReport, DryRun, GateNumbers, GateReport, GateRequirement, GateVerdict, NextStep,
    RolloutReport, VersionReport,
};
pub use tasks::RolloutTasks;
