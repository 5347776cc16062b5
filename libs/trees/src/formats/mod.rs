//! Reads the model files of XGBoost and LightGBM. A corrupt file is refused in time and memory that are
//! proportional to its size.

mod lightgbm;
mod stated;
mod ubjson;
mod xgboost;

pub use lightgbm::read_lightgbm;
pub use xgboost::read_xgboost;

use serde::Deserialize;

use crate::{Ensemble, TreeError, invalid, unsupported};

const FEATURES_MAX: usize = 1 << 20;

/// The trees of a file, and the metadata of its inputs and outputs.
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
    /// The categorical features whose categories the file does not have, so that they take codes. Sorted.
    pub coded_features: Vec<usize>,
    /// The file's lists of categories, if it leaves open which features they belong to. `categories` then has the
    /// likely pairs, if there are any.
    pub unpaired_categories: Vec<CategoryValues>,
    /// The labels of a classifier's classes, unless they are 0, 1, 2 and so on.
    pub labels: Option<CategoryValues>,
    /// Whether the library sorts the scores of each row, so that quantiles cannot cross.
    pub sorts_scores: bool,
    /// A number that means a missing value. XGBoost compares it in single precision.
    pub missing: Option<f32>,
    /// The reason why predictions may differ from those of an earlier release of Starling.
    pub correction: Option<&'static str>,
    /// The reason why the trees may not predict what the library does. Earlier releases served such files, so
    /// the caller decides.
    pub mismatch_reason: Option<TreeError>,
    /// A sentence for the user, if the release that wrote the file is newer than the tested ones.
    pub warning: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(untagged)]
pub enum CategoryValues {
    Strings(Vec<String>),
    Integers(Vec<i64>),
}

impl CategoryValues {
    pub fn count(&self) -> usize {
        match self {
            Self::Strings(all) => all.len(),
            Self::Integers(all) => all.len(),
        }
    }

    /// Whether each value is its own position.
    fn are_codes(&self) -> bool {
        matches!(self, Self::Integers(all) if all.iter().copied().eq(0..all.len() as i64))
    }
}

fn check_features(count: usize, names: Option<&Vec<String>>) -> Result<(), TreeError> {
    match names.map_or(count, Vec::len) {
        _ if count > FEATURES_MAX => Err(unsupported(format!("it has more than {FEATURES_MAX} features"))),
        0 => Err(invalid("it has no features")),
        named if named != count => Err(invalid(format!("it has {count} features and {named} feature names"))),
        _ => Ok(()),
    }
}
