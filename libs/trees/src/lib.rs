//! Scores gradient-boosted trees and random forests on the CPU.
//!
//! An [`Ensemble`] is the one representation of trees: [`formats`] reads it from the files of XGBoost and LightGBM,
//! a [`Scorer`] compiles it for prediction, and SHAP values are computed from it. A [`plan`] adds the steps
//! that a Python library puts before and after its trees, and other kinds of models. This crate does no I/O.

mod ensemble;
pub mod formats;
mod groups;
mod heap;
mod kernels;
mod link;
pub mod plan;

pub use ensemble::{Branch, Categories, Ensemble, Precision, Score, Split, SplitTest, Weight};
pub use kernels::{FeatureBytes, InstructionSet, Scorer};
pub use link::{Link, best_class};

/// Reason why trees cannot be scored here.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TreeError {
    /// The file is corrupt, and no engine should load it.
    #[error("{0}")]
    Invalid(String),
    /// The model may be sound, and its own library can run it.
    #[error("{0}")]
    Unsupported(String),
}

fn invalid(reason: impl Into<String>) -> TreeError {
    TreeError::Invalid(reason.into())
}

pub fn unsupported(reason: impl Into<String>) -> TreeError {
    TreeError::Unsupported(reason.into())
}
