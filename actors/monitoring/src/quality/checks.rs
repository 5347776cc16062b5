//! Checks a model's `quality` settings against its inference logging (`capture`), its inputs and its outputs.
//!
//! The settings name logged values by paths. The path `outputs.probabilities[2]` has a group, a name and an element, of
//! which only the name is required. The groups are `inputs`, `outputs`, `parameters` and `kept` (pass-through fields).
//!
//! The join key matches predictions with their labels. The unit identifies what is predicted repeatedly, such as a
//! customer. Segments are the fields by which a report is broken down.

use itertools::Itertools;
use starling_domain::{Model, State, Version};
use starling_engine::outputs::output_ref::OutputRef;
use starling_resources::FieldError;
use starling_resources::suggestions::did_you_mean;
use starling_serving::request_schema::RequestSchema;

use super::custom::NOT_FOR_RANKERS;
use super::elements::Elements;
use super::meaning::OutputSemantics;
use super::{LabelSource, Quality, document_of};
use crate::alerts::AlertCondition;
use crate::inference_log::{Capture, names};

/// The columns that the inference log has for every model, and that can be a join key or a segment.
const BUILT_IN_COLUMNS: [&str; 10] = [
    "decision",
    "request_id",
    "key",
    "principal",
    "version",
    "epoch",
    "rollout",
    "arm",
    "node",
    "answered_by",
];
/// Maximum number of names that a message lists.
const LISTED_MAX: usize = 12;

/// The paths in errors are those of a Model manifest, such as `quality.after`.
impl Quality {
    /// The join key, the unit and the segments, as pairs of setting and path, such as `("unit", "customer_id")`.
    pub(super) fn logged_fields(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let others = [("unit", self.unit.as_slice()), ("segments", self.segments.as_slice())];
        let settings = self.table().map(LabelSource::logged_key).into_iter().chain(others);
        settings.flat_map(|(field, names)| names.iter().map(move |name| (field, name.as_str())))
    }

    /// The outputs that the settings name, as pairs of setting and path, such as `("score", "probabilities[2]")`.
    pub(super) fn outputs(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let outputs = [("score", &self.score), ("prediction", &self.prediction)];
        outputs.into_iter().filter_map(|(field, name)| Some((field, name.as_deref()?)))
    }

    /// The `score` setting without its `outputs.` prefix.
    pub fn score_name(&self) -> Option<&str> {
        self.score.as_deref().map(|score| score.strip_prefix("outputs.").unwrap_or(score))
    }

    /// Checks that the inference log has everything that is needed, for long enough.
    pub fn check_capture(&self, capture: Option<&Capture>) -> Result<(), FieldError> {
        let Some(capture) = capture else {
            let problem = "needs inference logging; add `capture: {}` to the model's manifest";
            return Err(FieldError::new("quality", problem));
        };
        if let Some(retention) = capture.retention
            && let Some(after) = self.after
            && retention.0 <= after.0
        {
            let problem = format!(
                "is {after}, but `capture.retention` is only {retention}, so predictions would be deleted before their labels are complete; make the retention longer than `after`"
            );
            return Err(invalid("after", problem));
        }
        for (field, path) in self.logged_fields().chain(self.outputs()) {
            if names::is_match(&capture.drop, field_name(path)) {
                return Err(invalid(
                    field,
                    format!("names '{path}', which `capture.drop` keeps out of the inference log"),
                ));
            }
        }
        match self.outputs().find(|(_, path)| names::is_match(&capture.hash, field_name(path))) {
            Some((field, path)) => {
                Err(invalid(field, format!("names '{path}', which `capture.hash` logs only as a hash")))
            }
            None => Ok(()),
        }
    }

    /// Like [`Self::check_capture`], with the `capture` that the model has in the cluster.
    pub fn check_logging(&self, state: &State, model: &str) -> Result<(), FieldError> {
        self.check_capture(document_of(state, model).as_ref())
    }

    /// Checks that the model has the fields and outputs that are named.
    pub fn check_names(&self, state: &State, model: &Model) -> Result<(), FieldError> {
        if !self.custom_metrics.is_empty() && self.ranking(state, model.name.as_str()).is_some() {
            return Err(FieldError::new("quality.customMetrics", NOT_FOR_RANKERS));
        }
        if self.threshold.is_some()
            && let Some(stable) = state.stable_version(model)
        {
            self.require_positive(&stable).map_err(|error| invalid("threshold", error.problem))?;
        }
        // `k` is the cutoff of ranking metrics, such as NDCG@k.
        match (self.k, self.ranking(state, model.name.as_str())) {
            (Some(_), None) => return Err(invalid("k", "is for a model with `rank`")),
            (Some(k), Some(ranking)) if k > ranking.top => {
                return Err(invalid(
                    "k",
                    format!("is {k}, and only the {} items of `rank.top` are shown", ranking.top),
                ));
            }
            _ => {}
        }
        let schema = RequestSchema::from_state(state, model, None);
        let signatures = || model.versions.values().map(|version| &version.signature);
        let inputs = signatures().flat_map(|signature| &signature.inputs).map(|input| input.name.as_str());
        let fields =
            schema.fields.iter().map(|field| field.name.as_str()).chain(inputs).unique().collect_vec();
        let outputs = signatures().flat_map(|signature| &signature.outputs);
        let outputs = outputs.map(|output| output.name.as_str()).unique().collect_vec();
        let logs_key =
            document_of::<Capture>(state, model.name.as_str()).is_some_and(|capture| capture.key.is_some());
        // A model may have no versions yet, or versions that do not declare their outputs.
        if outputs.is_empty() {
            return Ok(());
        }
        self.check_among(&fields, &outputs, logs_key)?;
        self.check_live_elements(state, model)
    }

    /// Like [`Self::check_elements`] for the live version, unless the model is measured as a ranker.
    pub(super) fn check_live_elements(&self, state: &State, model: &Model) -> Result<(), FieldError> {
        match state.stable_version(model) {
            Some(stable) if self.ranking(state, model.name.as_str()).is_none() => {
                self.check_elements(&stable)
            }
            _ => Ok(()),
        }
    }

    /// Fails unless the settings choose one number and one class in each row of the version.
    pub(super) fn check_elements(&self, version: &Version) -> Result<(), FieldError> {
        let semantics = OutputSemantics::from_version(self, version);
        Elements::new(self, &version.signature.outputs, semantics.score()).check()
    }

    /// The outputs of a version that `capture.drop` keeps out of the inference log.
    pub fn dropped_outputs(state: &State, model: &Model, version: &Version) -> Vec<String> {
        let Some(capture) = document_of::<Capture>(state, model.name.as_str()) else { return Vec::new() };
        let outputs = version.signature.outputs.iter().map(|spec| spec.name.clone());
        outputs.filter(|name| names::is_match(&capture.drop, name)).collect()
    }

    /// Fails if the version names two classes, and neither is the positive one.
    pub(super) fn require_positive(&self, version: &Version) -> Result<(), FieldError> {
        let reason = OutputSemantics::from_version(self, version).no_positive();
        reason.map_or(Ok(()), |reason| Err(FieldError::new("quality", reason)))
    }

    /// Checks that the model's live version can have the metric of an alert.
    pub fn check_alert(state: &State, model: &Model, condition: &AlertCondition) -> Result<(), FieldError> {
        let name = model.name.as_str();

        match Self::from_model(state, name).zip(state.stable_version(model)) {
            Some((quality, version))
                if condition.needs_positive()
                    && condition.covers_model(name)
                    && quality.ranking(state, name).is_none() =>
            {
                let problem =
                    |error: FieldError| format!("in the `quality` of model {name}, {}", error.problem);
                quality
                    .require_positive(&version)
                    .map_err(|error| FieldError::new("spec.when", problem(error)))
            }
            _ => Ok(()),
        }
    }

    /// Checks each path against the model's request `fields` and `outputs`. `logs_key` is true if the routing key is
    /// logged.
    fn check_among(&self, fields: &[&str], outputs: &[&str], logs_key: bool) -> Result<(), FieldError> {
        if let Some((field, path)) = self.outputs().find(|(_, path)| !is_among(outputs, path)) {
            let problem = format!("names '{path}', which is not an output of the model");
            return Err(invalid(
                field,
                format!("{problem}; its outputs are {}", list_with_suggestion(outputs, path)),
            ));
        }

        for (field, path) in self.logged_fields() {
            // Brackets select an element, unless they are part of the name of a field or an output.
            let names_element =
                path.ends_with(']') && !fields.iter().chain(outputs).any(|known| path.ends_with(known));
            let is_known = match split(path) {
                // Any caller may add a parameter.
                ("parameters", _) => true,
                (_, name) if names_element => {
                    let problem =
                        format!("names an element of '{name}'; it must name a field with one value per row");
                    return Err(invalid(field, problem));
                }
                // A path without a group names a field, an output, or else a built-in column.
                ("", _) if is_among(fields, path) || is_among(outputs, path) => true,
                ("", "key") if !logs_key => {
                    return Err(invalid(
                        field,
                        "names the routing key, which is logged only with `capture.key`",
                    ));
                }
                ("", name) => BUILT_IN_COLUMNS.contains(&name),
                ("outputs", _) => is_among(outputs, path),
                _ => is_among(fields, path),
            };

            if !is_known {
                let name = field_name(path);
                let problem = format!(
                    "names '{path}', which is not in the inference log; add `passThrough: [{name}]` to the model and send it with each request, or write parameters.{name} for a request parameter. Requests have {}",
                    list_with_suggestion(fields, path)
                );
                return Err(invalid(field, problem));
            }
        }
        Ok(())
    }
}

pub(super) fn invalid(field: &str, problem: impl Into<String>) -> FieldError {
    FieldError::new(format!("quality.{field}"), problem)
}

/// Splits `outputs.probabilities[2]` into `outputs` and `probabilities`. The first part may be empty.
fn split(path: &str) -> (&str, &str) {
    // No names are known here, so brackets at the end always count as an element.
    let is_known_output = |_: &str| false;
    let full_name = OutputRef::parse(path, is_known_output).output;
    let grouped = full_name.split_once('.');
    grouped
        .filter(|(group, _)| ["inputs", "outputs", "kept", "parameters"].contains(group))
        .unwrap_or(("", full_name))
}

/// The path without its group and its element.
fn field_name(path: &str) -> &str {
    let (_, name) = split(path);
    name
}

fn is_among(known: &[&str], path: &str) -> bool {
    // The element may be a class whose name contains brackets, as in `scores[a[1]]`, so also cut at the first bracket.
    let before_element = path.split('[').next().unwrap_or(path);
    let possible_names = [path, field_name(path), field_name(before_element)].map(str::to_owned);
    known.iter().any(|name| names::is_match(&possible_names, name))
}

fn list_with_suggestion(known: &[&str], path: &str) -> String {
    let more = if known.len() > LISTED_MAX { " and more" } else { "" };
    let suggestion = did_you_mean(field_name(path), known.iter().copied());
    format!("{}{more}{suggestion}", known[..known.len().min(LISTED_MAX)].join(", "))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn quality(by: &str, score: &str) -> Quality {
        let labels = json!({ "from": "/outcomes.csv", "column": "churned", "by": by });
        serde_json::from_value(json!({ "labels": labels, "score": score, "after": "30d" })).unwrap()
    }

    #[test]
    fn the_inference_log_must_have_the_key_and_the_score_until_the_labels_are_complete() {
        let check = |capture: Value| {
            let capture: Option<Capture> = serde_json::from_value(capture).unwrap();
            quality("customer_id", "outputs.probabilities[2]").check_capture(capture.as_ref())
        };
        assert_eq!(check(json!({ "retention": "31d", "hash": ["customer_id"] })), Ok(()));
        for (capture, expected) in [
            (Value::Null, "quality: needs inference logging"),
            (json!({ "retention": "7d" }), "quality.after: is 30d, but `capture.retention` is only 7d"),
            (
                json!({ "drop": ["Customer ID"] }),
                "quality.labels.by: names 'customer_id', which `capture.drop`",
            ),
            (
                json!({ "hash": ["probabilities"] }),
                "quality.score: names 'outputs.probabilities[2]', which `capture.hash`",
            ),
        ] {
            let refusal = check(capture).unwrap_err().to_string();
            assert!(refusal.starts_with(expected), "{refusal}");
        }
    }

    #[test]
    fn the_key_and_the_score_must_exist() {
        let check =
            |by, score| quality(by, score).check_among(&["age", "customer_id"], &["probabilities"], false);
        for by in ["customer_id", "kept.customer_id", "request_id", "parameters.order"] {
            assert_eq!(check(by, "probabilities[2]"), Ok(()), "{by}");
        }
        for (by, score, expected) in [
            ("order", "probabilities", "add `passThrough: [order]` to the model"),
            ("age[3]", "probabilities", "names an element of 'age'"),
            ("key", "probabilities", "logged only with `capture.key`"),
            ("customer_id", "probabilites", "its outputs are probabilities; did you mean 'probabilities'?"),
        ] {
            let refusal = check(by, score).unwrap_err().to_string();
            assert!(refusal.contains(expected), "{refusal}");
        }
    }
}
