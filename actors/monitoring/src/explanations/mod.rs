//! `kind: Factors`: explains predictions with SHAP values. The resource has the name of its model.
//!
//! A factor is the contribution of one input, or of a group of inputs, to a prediction. It is measured against
//! background data: reference rows that an SQL query selects from the inference log. Every node holds the background
//! data of each version, and computes the factors when it serves a request.

pub mod frozen;
pub mod worker_protocol;

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::Deserialize;
use starling_domain::State;
use starling_engine::explanations::{FactorOptions, FactorSign};
use starling_resources::reader::present;
use starling_resources::signals::{Monitored, Probe, Signal};
use starling_resources::{FieldError, Kind, Subject};

/// The largest allowed value of [`Factors::top`].
pub const TOP_MAX: u32 = 100;

/// How the predictions of a model are explained. The resource has the name of its model.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Factors {
    /// The maximum number of SHAP values for a prediction, the largest first.
    #[serde(default = "usual_top")]
    pub top: u32,
    /// A query for the background data that each prediction is compared with, such as
    /// `SELECT * FROM churn WHERE outputs.score < 0.5`.
    pub background: String,
    /// Inputs that count as one factor, by its name, such as `address: [zip, city]`.
    #[serde(default)]
    pub groups: BTreeMap<String, Vec<String>>,
    /// The output to explain, or a column of it such as `quantiles[2]`. The default is the probability output.
    #[serde(default, deserialize_with = "present")]
    pub output: Option<String>,
    /// The class to explain. The default is the second of two classes, or else the most likely one.
    #[serde(default, deserialize_with = "present")]
    pub class: Option<ClassLabel>,
    /// List only factors that raised (`positive`) or lowered (`negative`) the explained number.
    #[serde(default, deserialize_with = "present")]
    #[schemars(with = "Option<String>", extend("enum" = ["both", "positive", "negative"]))]
    pub direction: Option<FactorSign>,
}

/// A class as the model names it, or its index from 0 if the model names none.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "must be the name or the number of a class")]
pub enum ClassLabel {
    Text(String),
    Number(serde_json::Number),
    Boolean(bool),
}

impl ClassLabel {
    pub fn text(&self) -> String {
        match self {
            Self::Text(text) => text.clone(),
            Self::Number(number) => number.to_string(),
            Self::Boolean(boolean) => boolean.to_string(),
        }
    }
}

fn usual_top() -> u32 {
    4
}

impl Factors {
    pub fn options(&self) -> FactorOptions {
        let class = self.class.as_ref().map(ClassLabel::text);
        let output = self.output.clone();
        let groups = self.groups.clone();
        FactorOptions { output, class, direction: self.direction.unwrap_or_default(), groups }
    }

    /// Reports a group member that is neither an input of the model nor an element of one, such as `x[3]`.
    pub fn unknown_member(&self, inputs: &[&str]) -> Option<String> {
        let is_known = |member: &str| {
            let element = member.strip_suffix(']').and_then(|element| element.rsplit_once('['));
            inputs.contains(&member) || element.is_some_and(|(input, _)| inputs.contains(&input))
        };
        self.groups.iter().find_map(|(group, members)| {
            let unknown = members.iter().find(|member| !is_known(member.as_str()))?;
            let known = inputs.join(", ");
            Some(format!(
                "the group '{group}' names '{unknown}', which is not an input; the inputs are: {known}"
            ))
        })
    }
}

impl Monitored for Factors {
    const SIGNALS: &'static [(Signal, Probe)] = &[];
}

impl Kind for Factors {
    const NAME: &'static str = "Factors";
    const PLURAL: &'static str = "factors";

    fn check(&self) -> Result<(), FieldError> {
        if !(1..=TOP_MAX).contains(&self.top) {
            let problem = format!("is {} and must be from 1 to {TOP_MAX}", self.top);
            return Err(FieldError::new("spec.top", problem));
        }
        if self.background.trim().is_empty() {
            let problem =
                "is empty and must be a query on the inference log, such as SELECT * FROM churn".to_owned();
            return Err(FieldError::new("spec.background", problem));
        }
        let mut grouped = BTreeSet::new();
        for (name, inputs) in &self.groups {
            if inputs.is_empty() {
                let problem = "names no inputs".to_owned();
                return Err(FieldError::new(format!("spec.groups.{name}"), problem));
            }
            if let Some(duplicate) = inputs.iter().find(|input| !grouped.insert(input.as_str())) {
                let problem = format!("has '{duplicate}' a second time; an input belongs to one group");
                return Err(FieldError::new(format!("spec.groups.{name}"), problem));
            }
        }
        Ok(())
    }

    fn subject(name: &str, _: Option<Self>, _: &State) -> Subject {
        Subject::model(name)
    }

    fn summary(&self) -> String {
        let FactorOptions { output, class, direction, .. } = self.options();
        let sign =
            if direction == FactorSign::Both { String::new() } else { format!(" {}", direction.name()) };
        let output = output.map(|output| format!(" of {output}")).unwrap_or_default();
        let class = class.map(|class| format!(" for class {class}")).unwrap_or_default();
        format!("top {}{sign} SHAP values{output}{class}; background data: {}", self.top, self.background)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_invalid_spec_is_refused_with_its_path() {
        let read = |spec: serde_json::Value| serde_json::from_value::<Factors>(spec).unwrap();
        let all = "SELECT * FROM churn";
        let usual = read(json!({ "background": all }));
        assert_eq!(
            (usual.check(), usual.summary()),
            (Ok(()), "top 4 SHAP values; background data: SELECT * FROM churn".to_owned())
        );
        for (spec, refusal) in [
            (json!({ "top": 0, "background": all }), "spec.top: is 0 and must be from 1 to 100"),
            (
                json!({ "background": " " }),
                "spec.background: is empty and must be a query on the inference log, such as SELECT * FROM churn",
            ),
            (
                json!({ "background": all, "groups": { "address": [] } }),
                "spec.groups.address: names no inputs",
            ),
            (
                json!({ "background": all, "groups": { "address": ["zip", "city"], "place": ["city"] } }),
                "spec.groups.place: has 'city' a second time; an input belongs to one group",
            ),
        ] {
            assert_eq!(read(spec).check().unwrap_err().to_string(), refusal);
        }
    }

    #[test]
    fn the_fields_of_the_target_take_a_value_but_no_null() {
        let read = |field: &str, value: serde_json::Value| {
            serde_json::from_value::<Factors>(json!({ "background": "SELECT * FROM churn", field: value }))
        };
        for (field, value) in [("output", json!("risk")), ("class", json!(0)), ("direction", json!("both"))] {
            assert!(read(field, value).is_ok(), "{field}");
            assert!(read(field, json!(null)).is_err(), "{field}");
        }
        let summary = read("direction", json!("negative")).unwrap().summary();
        assert_eq!(summary, "top 4 negative SHAP values; background data: SELECT * FROM churn");
    }

    #[test]
    fn groups_name_inputs_of_the_model() {
        let unknown = |members: serde_json::Value| {
            let spec = json!({ "background": "SELECT * FROM churn", "groups": { "address": members } });
            serde_json::from_value::<Factors>(spec).unwrap().unknown_member(&["zip", "x"])
        };
        assert_eq!(unknown(json!(["zip", "x[3]"])), None);
        let refusal = "the group 'address' names 'zipp', which is not an input; the inputs are: zip, x";
        assert_eq!(unknown(json!(["zip", "zipp"])).as_deref(), Some(refusal));
    }
}
