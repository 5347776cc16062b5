//! The leader's work on rollouts: it looks at the counts of all nodes, decides the next step, and says what
//! that step waits for. This module also explains why a request got its version.

pub mod bandit_look;
mod behind_fence;
pub mod controller;
mod describe;
mod desk;
pub mod experiment_look;
pub mod explain;
mod explain_words;
mod gate_history;
mod gate_words;
pub mod gates;
mod gates_seen;
pub mod guarded;
mod last_look;
pub mod lookback;
pub mod measures;
pub mod metrics;
mod missing;
pub(crate) mod notify;
pub(crate) mod past_plan;
pub mod plan;
mod presence;
pub mod report;
pub(crate) mod reward_scale;
pub mod rounds;
mod shares;
#[cfg(test)]
mod testing;
pub(crate) mod waiting;

pub use controller::{DryRunError, RolloutController};
pub use desk::RolloutDesk;
pub use gate_history::{GateSeries, verdict_wire};
pub use report::{
    Asked, CopiesReport, Difference, DryRun, GateNumbers, GateReport, GateVerdict, NextStep, RolloutReport,
    VersionReport,
};
