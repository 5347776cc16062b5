//! The names of the quality metrics, and the kinds of model that they apply to.

use serde::{Deserialize, Serialize};
use strum::VariantArray;

use super::CustomMetric;

/// The kind of prediction that a model makes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Task {
    Binary,
    Multiclass,
    Regression,
    Ranking,
}

impl Task {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Binary => "binary",
            Self::Multiclass => "multiclass",
            Self::Regression => "regression",
            Self::Ranking => "ranking",
        }
    }

    /// The metrics of this task in the order in which they are shown, without [`Metric::Coverage`].
    #[must_use]
    pub fn metrics(self) -> &'static [Metric] {
        use Metric::*;
        match self {
            Self::Binary => {
                &[Auc, AveragePrecision, Accuracy, Precision, Recall, F1, LogLoss, Brier, Calibration]
            }
            Self::Multiclass => &[Auc, AveragePrecision, Accuracy, Precision, Recall, F1, LogLoss, Brier],
            Self::Regression => &[Mae, Rmse, Mape, R2, Bias],
            Self::Ranking => &[Ndcg, Mrr, HitRate],
        }
    }
}

/// With more than two classes, AUC, average precision, precision, recall and F1 are unweighted means over the classes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Metric {
    /// Area under the ROC curve.
    Auc,
    Accuracy,
    Precision,
    Recall,
    F1,
    LogLoss,
    Brier,
    /// Sum of the predicted probabilities divided by the number of positive labels; 1 is ideal.
    Calibration,
    /// Mean absolute error.
    Mae,
    /// Root of the mean squared error.
    Rmse,
    /// Mean of prediction minus label; 0 is ideal.
    Bias,
    /// The discounted gains of the first k items, as a share of those of their best order.
    Ndcg,
    /// The mean of one over the rank of the first item with a gain, among the first k.
    Mrr,
    /// The share of the requests whose first k items have a gain.
    HitRate,
    /// Share of the predictions that have a label.
    Coverage,
    /// The mean of the precisions at the scores of the positive rows.
    AveragePrecision,
    /// Mean absolute error as a share of the label, over the labels that are not 0.
    Mape,
    /// 1 minus the squared errors as a share of those of always predicting the mean label.
    R2,
    /// A user-defined metric, whose name is in the report's `custom_names`.
    #[serde(untagged)]
    Custom(CustomMetric),
}

/// The built-in metrics, in the order in which they are shown. The derive cannot leave out [`Metric::Custom`].
impl VariantArray for Metric {
    const VARIANTS: &'static [Self] = &[
        Self::Auc,
        Self::AveragePrecision,
        Self::Accuracy,
        Self::Precision,
        Self::Recall,
        Self::F1,
        Self::LogLoss,
        Self::Brier,
        Self::Calibration,
        Self::Mae,
        Self::Rmse,
        Self::Mape,
        Self::R2,
        Self::Bias,
        Self::Ndcg,
        Self::Mrr,
        Self::HitRate,
        Self::Coverage,
    ];
}

impl Metric {
    /// The name, the title, the ideal value, and whether the metric is a share.
    const fn facts(self) -> (&'static str, &'static str, Ideal, bool) {
        match self {
            Self::Auc => ("auc", "AUC", Ideal::Larger, true),
            Self::AveragePrecision => ("averagePrecision", "Average precision", Ideal::Larger, true),
            Self::Accuracy => ("accuracy", "Accuracy", Ideal::Larger, true),
            Self::Precision => ("precision", "Precision", Ideal::Larger, true),
            Self::Recall => ("recall", "Recall", Ideal::Larger, true),
            Self::F1 => ("f1", "F1", Ideal::Larger, true),
            Self::LogLoss => ("logLoss", "Log loss", Ideal::Smaller, false),
            Self::Brier => ("brier", "Brier score", Ideal::Smaller, false),
            Self::Calibration => ("calibration", "Calibration", Ideal::At(1.0), false),
            Self::Mae => ("mae", "MAE", Ideal::Smaller, false),
            Self::Rmse => ("rmse", "RMSE", Ideal::Smaller, false),
            Self::Mape => ("mape", "MAPE", Ideal::Smaller, false),
            Self::R2 => ("r2", "R²", Ideal::Larger, false),
            Self::Bias => ("bias", "Bias", Ideal::At(0.0), false),
            Self::Ndcg => ("ndcg", "NDCG", Ideal::Larger, true),
            Self::Mrr => ("mrr", "MRR", Ideal::Larger, true),
            Self::HitRate => ("hitRate", "Hit rate", Ideal::Larger, true),
            Self::Custom(custom) => (
                "customMetric",
                "Custom metric",
                if custom.is_better_if_larger { Ideal::Larger } else { Ideal::Smaller },
                false,
            ),
            Self::Coverage => ("labelCoverage", "Label coverage", Ideal::Larger, true),
        }
    }

    /// The name in manifests, flags, JSON and alerts.
    #[must_use]
    pub const fn name(self) -> &'static str {
        let (name, ..) = self.facts();
        name
    }

    /// The name in headings.
    #[must_use]
    pub const fn title(self) -> &'static str {
        let (_, title, ..) = self.facts();
        title
    }

    #[must_use]
    pub const fn ideal(self) -> Ideal {
        let (_, _, ideal, _) = self.facts();
        ideal
    }

    /// Whether the metric is a share of rows or pairs, such as accuracy.
    #[must_use]
    pub const fn is_share(self) -> bool {
        let (.., is_share) = self.facts();
        is_share
    }

    /// Whether the metric is computed from the predicted classes, and not from scores.
    #[must_use]
    pub const fn uses_predicted_classes(self) -> bool {
        matches!(
            self,
            Self::Accuracy
                | Self::Precision
                | Self::Recall
                | Self::F1
                | Self::Custom(CustomMetric { reads_prediction: true, .. })
        )
    }

    /// Whether the metric of a binary classifier changes if the other class is the positive one.
    #[must_use]
    pub const fn needs_positive(self) -> bool {
        use Metric::*;
        matches!(self, Precision | Recall | F1 | AveragePrecision | Calibration | Custom(_))
    }

    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::VARIANTS.iter().copied().find(|metric| metric.name() == name)
    }

    /// `None` for calibration and bias, which can be too large as well as too small.
    #[must_use]
    pub fn is_better_if_larger(self) -> Option<bool> {
        match self.ideal() {
            Ideal::Larger => Some(true),
            Ideal::Smaller => Some(false),
            Ideal::At(_) => None,
        }
    }
}

/// The direction or value in which a metric is best.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Ideal {
    Larger,
    Smaller,
    At(f64),
}

impl Ideal {
    /// Turns a value into one that is larger for a worse model.
    #[must_use]
    pub fn loss(self, value: f64) -> f64 {
        match self {
            Self::Larger => -value,
            Self::Smaller => value,
            Self::At(ideal) => (value - ideal).abs(),
        }
    }
}
