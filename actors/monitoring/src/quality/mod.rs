//! `kind: Quality`: where the labels of a model are, and how they are compared with its predictions. The resource has
//! the name of its model, and is written as the model's `quality`.
//!
//! ```text
//! inference log ─┬─► worker process ─► report ─┬─► `starling quality`, web UI
//! labels ────────┘                             └─► monitor, on the leader ─► alerts, `starling status`
//! ```
//!
//! A segment is the set of a version's predictions that share a field value, such as `country=DE`.

mod checks;
pub mod custom;
mod elements;
pub mod gate_checks;
pub mod meaning;
pub mod measure;
pub mod monitor;
pub mod response;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use jiff::Timestamp;
use schemars::JsonSchema;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use starling_domain::codec::FEATURE_LEVEL_MIN;
use starling_domain::models::{INPUT_FORMS_SINCE, PROVENANCE_SINCE};
use starling_domain::{FeatureLevel, ResourceKey, State};
use starling_resources::csv::Csv;
use starling_resources::document::spec_of;
use starling_resources::duration::ManifestDuration;
use starling_resources::locations::{check_table, covers};
use starling_resources::ranking::Ranking;
use starling_resources::{FieldError, Kind, OneOrMany, Subject};
use starling_statistics::quality::{LabelTable, Pick, QualityQuery, Task};

use self::custom::CustomMetricSpec;
use crate::explanations::ClassLabel;

const SEGMENTS_MAX: usize = 8;
const KEY_FIELDS_MAX: usize = 8;
const FEEDBACK: &str = "feedback";

/// How the quality of a model is measured. The resource has the name of its model.
#[derive(Debug, Clone, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Quality {
    /// A table with the true outcomes, or `feedback` for labels that are sent to the feedback API.
    pub labels: Labels,
    /// The output with the probability or the predicted number, or one column of it such as `probabilities[2]`.
    /// By default it is found by its name and type.
    #[serde(default)]
    pub score: Option<String>,
    /// The output with the predicted class, or one element of it such as `label[2]`. By default it is found by its
    /// name and type.
    #[serde(default)]
    pub prediction: Option<String>,
    /// By default the task follows from the outputs and the labels.
    #[serde(default)]
    pub task: Option<QualityTask>,
    /// The class that a high score stands for, or the label of an anomaly.
    #[serde(default)]
    pub positive: Option<ClassLabel>,
    /// Scores from this value on predict the positive class. By default the model's own class counts, or 0.5.
    #[serde(default)]
    pub threshold: Option<f64>,
    /// The classes that the columns of the score stand for, in their order.
    #[serde(default)]
    pub classes: Vec<ClassLabel>,
    /// The time after which the truth about a prediction is complete, such as `30d`. Younger predictions do not
    /// count yet.
    #[serde(default)]
    pub after: Option<ManifestDuration>,
    /// The label of predictions that have none, such as `0` if only frauds are reported. By default they are left
    /// out.
    #[serde(default)]
    pub missing: Option<ClassLabel>,
    /// Inputs or pass-through fields whose values are also measured separately, such as `country`. A field with more
    /// than 20 different numbers is divided into up to ten bins.
    #[serde(default)]
    pub segments: Vec<String>,
    /// The fields of `segments` whose numbers are categories and are never binned, such as `store_id`.
    #[serde(default)]
    pub categorical: Vec<String>,
    /// The input or pass-through field that names what is predicted repeatedly, such as `customer_id`. Confidence
    /// intervals allow for such repeats. By default it is the join key, and for feedback the logged routing key.
    #[serde(default)]
    pub unit: Option<String>,
    /// For a model with `rank`: the number of items that NDCG, MRR and the hit rate count. The default is `rank.top`.
    #[serde(default)]
    pub k: Option<u32>,
    /// Up to four metrics of your own, by name. Reports, gates and alerts can use them.
    #[serde(default, rename = "customMetrics")]
    pub custom_metrics: BTreeMap<String, CustomMetricSpec>,
}

/// The label that counts, of several that follow a prediction within `after`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum LabelPick {
    /// The last one, which corrects earlier ones.
    Newest,
    /// The next one, as for a forecast that is made again and again.
    First,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum QualityTask {
    /// The labels are classes.
    Classification,
    /// The labels are quantities.
    Regression,
    /// The model predicts -1 for an anomaly and 1 for a normal row. This is the default for scikit-learn's detectors.
    AnomalyDetection,
}

/// Where the labels come from.
#[derive(Debug, Clone, Default, PartialEq, Eq, JsonSchema)]
#[schemars(untagged)]
pub enum Labels {
    /// Labels that are sent to the feedback API.
    #[schemars(with = "String", extend("enum" = ["feedback"]))]
    #[default]
    Feedback,
    /// Labels that are read from a table.
    Table(Box<LabelSource>),
}

/// A table of labels, in any storage location and format that batch jobs can read.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct LabelSource {
    /// Files, folders or patterns (`s3://…`, `gs://…`, `az://…` or an absolute path), or `db://NAME/TABLE`.
    pub from: OneOrMany,
    /// SQL that selects or converts the labels. A database runs it; files are the table `input`.
    #[serde(default)]
    pub query: Option<String>,
    /// The column with the label.
    pub column: String,
    /// The column with the join key, or a list such as `[store, day]`. Predictions have the key as inputs or as
    /// pass-through fields.
    pub by: OneOrMany,
    /// The fields of the inference log with the join key, if their names are not those in `by`.
    #[serde(default)]
    pub logged_as: Option<OneOrMany>,
    /// The column with the time of the outcome. A label then counts only for predictions that came before it.
    #[serde(default)]
    pub time: Option<String>,
    /// The zone of times and dates that have none, such as `Europe/Berlin`, also in the join key. The default for
    /// `time` is UTC.
    #[serde(default)]
    pub time_zone: Option<String>,
    /// Chooses among several labels that follow a prediction. By default the newest counts, with a warning if they
    /// differ.
    #[serde(default)]
    pub pick: Option<LabelPick>,
    /// The format of CSV files, as in a batch job.
    #[serde(default)]
    pub csv: Option<Csv>,
    /// Columns of text files that are text, whatever they look like.
    #[serde(default)]
    pub text: Option<Vec<String>>,
}

impl LabelSource {
    /// The fields of the join key in the inference log, with the setting that names them.
    fn logged_key(&self) -> (&'static str, &[String]) {
        match &self.logged_as {
            Some(logged_as) => ("labels.loggedAs", logged_as.as_slice()),
            None => ("labels.by", self.by.as_slice()),
        }
    }

    fn check(&self) -> Result<(), FieldError> {
        check_table(&self.from.all()).map_err(|problem| invalid("labels.from", problem))?;
        let by = self.by.as_slice();
        if !(1..=KEY_FIELDS_MAX).contains(&by.len()) {
            return Err(invalid("labels.by", format!("must name 1 to {KEY_FIELDS_MAX} columns")));
        }
        if let Some(twice) = repeated(by) {
            return Err(invalid("labels.by", format!("has '{twice}' twice")));
        }
        let (_, logged_fields) = self.logged_key();
        if logged_fields.len() != by.len() {
            return Err(invalid("labels.loggedAs", "must name one field for each column in `by`"));
        }
        if self.pick.is_some() && self.time.is_none() {
            return Err(invalid(
                "labels.pick",
                "needs `labels.time`, the column with the time of the outcome",
            ));
        }
        if let Some(zone) = self.time_zone.as_ref().filter(|zone| starling_timing::time_zone(zone).is_err()) {
            return Err(invalid(
                "labels.timeZone",
                format!("is '{zone}' and must be a zone such as Europe/Berlin"),
            ));
        }
        let csv = self.csv.as_ref().map_or(Ok(()), Csv::check);
        csv.map_err(|(key, problem)| invalid(&format!("labels.csv.{key}"), problem))
    }

    fn to_label_table(&self) -> LabelTable {
        let (_, logged_fields) = self.logged_key();
        let csv = self.csv.iter().flat_map(Csv::pairs);
        LabelTable {
            from: self.from.all(),
            query: self.query.clone(),
            column: self.column.clone(),
            by: self.by.all(),
            logged_as: logged_fields.to_vec(),
            time: self.time.clone(),
            time_zone: self.time_zone.clone(),
            pick: self.pick.map(|pick| if pick == LabelPick::First { Pick::First } else { Pick::Newest }),
            csv: csv.map(|(key, value)| (key.to_owned(), value)).collect(),
            text: self.text.clone().unwrap_or_default(),
        }
    }
}

fn repeated(names: &[String]) -> Option<&String> {
    names.iter().enumerate().find(|(index, name)| names[..*index].contains(name)).map(|(_, name)| name)
}

/// Written by hand, because the errors of `#[serde(untagged)]` would not say which field of a table is wrong.
impl<'de> Deserialize<'de> for Labels {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(LabelsVisitor)
    }
}

struct LabelsVisitor;

const LABELS_FORMAT: &str =
    "'feedback' or a table such as { from: s3://lake/outcomes/, column: churned, by: customer_id }";

impl<'de> Visitor<'de> for LabelsVisitor {
    type Value = Labels;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(LABELS_FORMAT)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Labels, E> {
        if text == FEEDBACK {
            Ok(Labels::Feedback)
        } else {
            Err(E::custom(format!("is '{text}' and must be {LABELS_FORMAT}")))
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Labels, A::Error> {
        Box::deserialize(MapAccessDeserializer::new(map)).map(Labels::Table)
    }
}

impl Quality {
    /// Returns `None` if the model has no `quality`, or if a newer binary has written it.
    pub fn from_model(state: &State, model: &str) -> Option<Self> {
        document_of(state, model)
    }

    /// Returns the model's `rank` settings if its quality is measured with ranking metrics. Setting `task` turns that
    /// off: each returned item is then measured as a separate classification or regression.
    pub fn ranking(&self, state: &State, model: &str) -> Option<Ranking> {
        if self.task.is_none() { Ranking::from_model(state, model) } else { None }
    }

    fn table(&self) -> Option<&LabelSource> {
        match &self.labels {
            Labels::Feedback => None,
            Labels::Table(table) => Some(table),
        }
    }

    /// The addresses of the label table; none if the labels come from feedback.
    pub fn label_addresses(&self) -> Vec<String> {
        self.table().map(|table| table.from.all()).unwrap_or_default()
    }

    /// The SQL that selects the labels from the label table.
    pub fn label_query(&self) -> Option<&str> {
        self.table()?.query.as_deref()
    }

    /// Returns an address of the label table that lies in none of the storage locations of a node.
    pub fn unreadable_address(&self, locations: &[String]) -> Option<String> {
        let is_covered = |address: &String| locations.iter().any(|location| covers(location, address));
        self.label_addresses().into_iter().find(|address| !is_covered(address))
    }

    /// The query for a time range of length `last`, which ends `after` before now. The labels of newer predictions may
    /// not be complete yet.
    pub fn query(&self, now: Timestamp, last: Duration) -> QualityQuery {
        let micros = |duration: Duration| i64::try_from(duration.as_micros()).unwrap_or(i64::MAX);
        let after = self.after.map(|after| after.0);
        let now_us = now.as_microsecond();
        let until_us = now_us.saturating_sub(after.map_or(0, micros)).max(0);
        QualityQuery {
            labels: self.table().map(LabelSource::to_label_table),
            from_us: until_us.saturating_sub(micros(last)).max(0),
            until_us,
            now_us,
            after,
            missing: self.missing.as_ref().map(ClassLabel::text),
            score: self.score.clone(),
            prediction: self.prediction.clone(),
            task: self.task.map(|task| match task {
                QualityTask::Classification => Task::Multiclass,
                QualityTask::Regression => Task::Regression,
                QualityTask::AnomalyDetection => Task::Binary,
            }),
            is_anomaly_detection: self.task == Some(QualityTask::AnomalyDetection),
            positive: self.positive.as_ref().map(ClassLabel::text),
            threshold: self.threshold,
            classes: self.classes.iter().map(ClassLabel::text).collect(),
            unit: self.unit.clone(),
            segments: self.segments.clone(),
            categorical: self.categorical.clone(),
            custom_metrics: self.custom_queries(),
            ..QualityQuery::default()
        }
    }
}

fn document_of<K: Kind>(state: &State, model: &str) -> Option<K> {
    let key = ResourceKey { kind: K::NAME.parse().ok()?, name: model.parse().ok()? };
    spec_of(state.resources.get(&key)?)
}

fn invalid(field: &str, problem: impl Into<String>) -> FieldError {
    FieldError::new(format!("spec.{field}"), problem)
}

impl Kind for Quality {
    const NAME: &'static str = "Quality";
    const PLURAL: &'static str = "qualities";

    fn needs(&self) -> FeatureLevel {
        if self.task == Some(QualityTask::AnomalyDetection) {
            return PROVENANCE_SINCE;
        }
        let is_only_for_keys = |table: &LabelSource| table.time_zone.is_some() && table.time.is_none();
        if self.table().is_some_and(is_only_for_keys) { INPUT_FORMS_SINCE } else { FEATURE_LEVEL_MIN }
    }

    fn check(&self) -> Result<(), FieldError> {
        self.check_custom_metrics()?;
        let mut names = self.logged_fields().chain(self.outputs()).collect::<Vec<_>>();
        if let Some(table) = self.table() {
            table.check()?;
            names.push(("labels.column", table.column.as_str()));
            names.extend(table.by.as_slice().iter().map(|by| ("labels.by", by.as_str())));
            names.extend(table.time.as_deref().map(|time| ("labels.time", time)));
        }

        if let Some((field, _)) = names.iter().find(|(_, name)| name.trim().is_empty()) {
            return Err(invalid(field, "is empty and must be a name"));
        }
        if self.segments.len() > SEGMENTS_MAX {
            return Err(invalid("segments", format!("has more than {SEGMENTS_MAX} fields")));
        }
        if let Some(twice) = repeated(&self.segments) {
            return Err(invalid("segments", format!("has '{twice}' twice")));
        }
        if let Some(stray) = self.categorical.iter().find(|name| !self.segments.contains(name)) {
            return Err(invalid("categorical", format!("has '{stray}', which is not in `segments`")));
        }
        let has_time = self.table().is_some_and(|table| table.time.is_some());
        if has_time && self.after.is_some_and(|after| after.0.is_zero()) {
            return Err(invalid(
                "after",
                "is 0s, so no outcome in `labels.time` can follow its prediction in time",
            ));
        }
        if self.missing.is_some() && self.after.is_none() {
            let problem =
                "needs `after`; without it, a label that has not arrived yet would count as missing";
            return Err(invalid("missing", problem));
        }
        if self.k == Some(0) || (self.k.is_some() && self.task.is_some()) {
            return Err(invalid("k", "must be 1 or more, and is for rankings, which have no `task`"));
        }

        if self.task == Some(QualityTask::AnomalyDetection) && !self.classes.is_empty() {
            return Err(invalid("classes", "does not apply to `task: anomalyDetection`; remove it"));
        }

        let classification_fields = [
            ("prediction", self.prediction.is_some()),
            ("positive", self.positive.is_some()),
            ("threshold", self.threshold.is_some()),
            ("classes", !self.classes.is_empty()),
        ];

        let is_regression = self.task == Some(QualityTask::Regression);
        match classification_fields.iter().find(|(_, is_set)| is_regression && *is_set) {
            Some((field, _)) => Err(invalid(field, "does not apply to `task: regression`")),
            None => Ok(()),
        }
    }

    fn subject(name: &str, _: Option<Self>, _: &State) -> Subject {
        Subject::DataOf(Some(name.to_owned()))
    }

    fn summary(&self) -> String {
        let labels = self.table().map_or_else(
            || "labels from feedback".to_owned(),
            |table| {
                format!(
                    "{} of {} by {}",
                    table.column,
                    table.from.all().join(", "),
                    table.by.all().join(", ")
                )
            },
        );
        let after = self.after.map(|after| format!(", after {after}")).unwrap_or_default();
        let segments = if self.segments.is_empty() { "" } else { "; segments: " };
        format!("{labels}{after}{segments}{}", self.segments.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use starling_resources::{Document, KindInfo};

    use super::*;

    fn read(spec: Value) -> Result<String, String> {
        let metadata = json!({ "name": "churn" });
        let document =
            json!({ "apiVersion": "starling/v1", "kind": "Quality", "metadata": metadata, "spec": spec });
        let read = Document::read(document, &[KindInfo::new::<Quality>()]);
        read.map(|document| document.summary).map_err(|error| error.to_string())
    }

    fn table(from: &str) -> Value {
        json!({ "from": from, "column": "churned", "by": "customer_id" })
    }

    fn with(field: &str, value: Value) -> Value {
        let mut labels = table("/outcomes.csv");
        labels[field] = value;
        json!({ "labels": labels })
    }

    #[test]
    fn labels_come_from_a_table_or_from_feedback() {
        assert_eq!(read(json!({ "labels": "feedback" })).unwrap(), "labels from feedback");
        let spec = json!({ "labels": table("s3://lake/outcomes/"), "after": "30d", "segments": ["country"] });
        assert_eq!(
            read(spec).unwrap(),
            "churned of s3://lake/outcomes/ by customer_id, after 30d; segments: country"
        );
    }

    #[test]
    fn a_mistake_is_reported_with_its_field() {
        for (spec, expected) in [
            (json!({}), "spec.labels: is missing"),
            (
                json!({ "labels": "s3://lake/" }),
                "spec.labels: is 's3://lake/' and must be 'feedback' or a table",
            ),
            (json!({ "labels": { "from": "/a.csv", "column": "y" } }), "spec.labels.by: is missing"),
            (json!({ "labels": { "colum": "y" } }), "spec.labels.colum: is not known here"),
            (json!({ "labels": table("a.csv") }), "spec.labels.from: is 'a.csv' and must be s3://"),
            (json!({ "labels": table("kafka://b:9092/a") }), "spec.labels.from: must be a table"),
            (json!({ "labels": "feedback", "segments": ["a", "a"] }), "spec.segments: has 'a' twice"),
            (with("by", json!([])), "spec.labels.by: must name 1 to 8 columns"),
            (with("by", json!(["day", "day"])), "spec.labels.by: has 'day' twice"),
            (with("loggedAs", json!(["a", "b"])), "spec.labels.loggedAs: must name one field for each"),
            (with("pick", json!("first")), "spec.labels.pick: needs `labels.time`"),
            (with("csv", json!({ "decimal": ";" })), "spec.labels.csv.decimal: must be"),
            (json!({ "labels": "feedback", "missing": 0 }), "spec.missing: needs `after`"),
            (
                json!({ "labels": "feedback", "task": "regression", "threshold": 0.3 }),
                "spec.threshold: does not apply",
            ),
        ] {
            let refusal = read(spec).unwrap_err();
            assert!(refusal.starts_with(expected), "{refusal}");
        }
    }

    #[test]
    fn the_range_ends_with_the_newest_predictions_whose_labels_are_complete() {
        let quality: Quality =
            serde_json::from_value(json!({ "labels": "feedback", "after": "30s" })).unwrap();
        let query = quality.query(Timestamp::from_second(100).unwrap(), Duration::from_secs(50));
        assert_eq!((query.from_us, query.until_us), (20_000_000, 70_000_000));
    }
}
