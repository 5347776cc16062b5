//! Statistical methods for experiments, rollout gates and bandits. They are pure functions of sums, without
//! clock, random numbers or I/O. The caller writes the results to the Raft log. They are never recomputed when
//! the log is applied, because floating-point functions may differ between platforms.
//!
//! Every formula names its paper, and is tested against results of other implementations (`tests/oracles/`).

pub mod apportion;
pub mod auc;
pub mod bandits;
pub mod confidence;
pub mod correction;
pub mod distribution;
pub mod drift;
mod error;
pub mod experiment;
pub mod input_health;
pub mod quality;
mod quantity;
mod root;
pub mod sample_ratio;
pub mod sums;
pub mod verdict;

pub use error::InferenceError;
pub use quantity::{Alpha, Interval, Probability};

/// With fewer independent units, such as users, the normal approximations do not hold, and nothing is concluded.
pub const UNITS_MIN: usize = 20;
