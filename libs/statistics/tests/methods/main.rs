//! Tests the statistical methods against other implementations, in simulations, and on the examples of the manual.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod bandit_policies;
mod bandit_regret;
mod oracle_bandits;
mod oracle_drift;
mod oracle_inference;
mod oracle_inference_cases;
mod simulations_cheating;
mod simulations_inference;
mod simulations_means;
mod simulations_power;
mod simulations_quality;
mod simulations_quality_gate;
mod simulations_units;
mod worked_examples;
