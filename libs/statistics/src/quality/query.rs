//! Describes which logged predictions are measured, and how they are joined with their labels.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{CustomQuery, Period, Task};

/// Fields of the inference log are named as in SQL (`inputs.country`, `request_id`), or without their prefix.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct QualityQuery {
    /// The table with the labels; `None` for labels that were sent as feedback.
    pub labels: Option<LabelTable>,
    /// Predictions from this time on are measured, in microseconds since 1970.
    pub from_us: i64,
    /// Predictions from this time on are not measured.
    pub until_us: i64,
    /// The current time. A prediction counts once it is `after` older than this.
    pub now_us: i64,
    /// Also report these periods. They are fewer than 2¹⁵, in ascending order, and cover the time range.
    pub periods: Vec<Period>,
    /// The time after which the ground truth for a prediction is complete.
    pub after: Option<Duration>,
    /// The label of predictions that have none; `None` leaves them out.
    pub missing: Option<String>,
    /// The output with the score or the predicted number, or one column of it, counted from 1:
    /// `probabilities[2]`. By default it is found by its name and type.
    pub score: Option<String>,
    /// The class whose column of `score` counts, wherever a version has it.
    pub score_class: Option<String>,
    /// Without `score`: the outputs in which the known versions have their scores.
    pub version_scores: BTreeSet<String>,
    /// The output with the predicted class, or one element of it. By default it is found by its name and type.
    pub prediction: Option<String>,
    /// The outputs of the model that `capture.drop` keeps out of the inference log.
    #[serde(default)]
    pub dropped_outputs: BTreeSet<String>,
    /// By default the task follows from the outputs and the labels. Both kinds of classification mean the same
    /// here: the number of classes decides between them.
    pub task: Option<Task>,
    /// Whether every version is read as an anomaly detector, which predicts -1 for an anomaly and 1 for a normal row.
    #[serde(default)]
    pub is_anomaly_detection: bool,
    /// Without `task`: the versions that are read as anomaly detectors.
    #[serde(default)]
    pub detectors: BTreeSet<String>,
    /// The positive class, as the labels or the model spell it. By default it follows from the model's predicted classes, or is
    /// the label that sorts last.
    pub positive: Option<String>,
    /// Scores from this value on predict the positive class. By default the model's own class counts, or 0.5.
    pub threshold: Option<f64>,
    /// The classes that the columns of the score represent. By default they follow from the model's predicted
    /// classes, or are 0, 1, 2 and so on.
    pub classes: Vec<String>,
    /// Without `classes`: the classes that the outputs of each version are known to have.
    pub version_classes: BTreeMap<String, Vec<ScoreClasses>>,
    /// The zone of each time input that has one, in the newest version that takes the input.
    #[serde(default)]
    pub input_zones: BTreeMap<String, String>,
    /// The field whose value makes predictions dependent, such as a customer. By default it is the join key.
    pub unit: Option<String>,
    /// Also report each value of these fields, or each bin of those with many numbers.
    pub segments: Vec<String>,
    /// The segment fields whose numbers are never binned.
    pub categorical: Vec<String>,
    /// Report the largest segments in each period too, and not only over the entire time.
    pub has_segments_by_period: bool,
    /// Labels of the versions to report; empty for all.
    pub versions: Vec<String>,
    /// Set if the returned lists of a ranker are measured, and not its single rows.
    pub ranking: Option<RankingQuery>,
    pub custom_metrics: Vec<CustomQuery>,
}

/// An output that is a matrix with named classes, or one element of such a matrix.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ScoreClasses {
    pub output: String,
    /// The number of columns of the matrix, and their classes. The list of a picked element may be empty.
    pub width: usize,
    pub classes: Vec<String>,
    /// The class of the element.
    pub picked: Option<String>,
    /// The model itself predicts the positions of these classes.
    pub is_declared: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RankingQuery {
    /// The number of items that count, from the top.
    pub k: usize,
}

impl QualityQuery {
    /// The time range that ends now and is as long as `from_us..until_us`. Its predictions can reveal a broken model
    /// before their labels have arrived.
    #[must_use]
    pub fn recent(&self) -> Range<i64> {
        self.now_us.saturating_sub(self.until_us.saturating_sub(self.from_us))..self.now_us
    }
}

/// A table of labels, in any location and format that batch jobs can read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LabelTable {
    /// Files, folders or patterns, or one table of a database.
    pub from: Vec<String>,
    /// SQL that selects the labels, as in a batch job.
    pub query: Option<String>,
    /// The column with the label.
    pub column: String,
    /// The columns with the join key.
    pub by: Vec<String>,
    /// For each of these columns, its field in the inference log.
    pub logged_as: Vec<String>,
    /// The column with the time of the outcome.
    pub time: Option<String>,
    /// The zone of times that have none. Without it, the time of the outcome is in UTC.
    pub time_zone: Option<String>,
    /// `None` picks the newest, and warns if this matters.
    pub pick: Option<Pick>,
    /// The format of CSV files, as in `starling run --csv KEY=VALUE`.
    pub csv: Vec<(String, String)>,
    /// Columns of text files that are text, whatever they look like.
    pub text: Vec<String>,
}

/// The label that counts, of several that follow a prediction in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Pick {
    Newest,
    First,
}
