//! Reads the model files of XGBoost and LightGBM. A damaged file is refused in time and memory that are proportional
//! to its size.

mod lightgbm;
mod ubjson;
mod xgboost;

pub use lightgbm::read_lightgbm;
pub use xgboost::read_xgboost;

use crate::{Ensemble, TreeError, invalid, unsupported};

const FEATURES_MAX: usize = 1 << 20;

/// The trees of a file, and what it says about its inputs and outputs.
#[derive(Debug, Clone)]
pub struct Booster {
    pub ensemble: Ensemble,
    pub feature_count: usize,
    /// `None` if the model was trained on a matrix without column names.
    pub feature_names: Option<Vec<String>>,
    /// The features that were trained on a pandas categorical, with their categories in the order of the codes.
    /// Sorted by feature.
    pub categories: Vec<(usize, CategoryValues)>,
    /// Whether the library predicts the index of the largest score, and not the scores.
    pub predicts_best_class: bool,
    /// Whether the file was saved by `XGBClassifier`.
    pub is_classifier: bool,
    /// Whether trees after the best iteration were left out.
    pub stops_early: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub enum CategoryValues {
    Strings(Vec<String>),
    Integers(Vec<i64>),
}

fn check_features(count: usize, names: Option<&Vec<String>>) -> Result<(), TreeError> {
    match names.map_or(count, Vec::len) {
        _ if count > FEATURES_MAX => Err(unsupported(format!("it has more than {FEATURES_MAX} features"))),
        0 => Err(invalid("it has no features")),
        named if named != count => Err(invalid(format!("it has {count} features and {named} feature names"))),
        _ => Ok(()),
    }
}
