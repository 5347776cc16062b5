//! `kind: Template`: the plan of a rollout whose model and versions are not known yet.

use std::borrow::Cow;
use std::convert::Infallible;

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::Deserialize;
use serde_json::{Value, json};
use starling_domain::codec::FEATURE_LEVEL_MIN;
use starling_domain::rollouts::spec::SIMILAR_OUTPUTS_SINCE;
use starling_domain::rollouts::{RolloutSpec, check_plan};
use starling_domain::{FeatureLevel, ModelName, Ordinal, State, VersionLabel};
use starling_resources::signals::{Monitored, Probe, Signal};
use starling_resources::{FieldError, Kind, Subject};
use starling_rollouts::manifest::reader;
use starling_rollouts::manifest::rollout::{RolloutForm, VersionChoice, plan};
use starling_rollouts::manifest::values::{at, describe_value};

/// Rollout fields that a template must not set. `fence` (the atomic traffic switch) is a setting of the model.
const FORBIDDEN_FIELDS: [&str; 5] = ["model", "from", "to", "newInputs", "fence"];

/// The `spec` of a rollout without `model`, `from` and `to`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(transparent)]
pub struct Template(Value);

/// The default is a canary with the default gates, which need no feedback.
impl Default for Template {
    fn default() -> Self {
        let steps = json!([{ "weight": "10%", "pause": "2m" }, { "weight": "50%", "pause": "2m" }, { "weight": "100%" }]);
        Self(json!({ "strategy": { "canary": { "steps": steps } } }))
    }
}

impl Template {
    /// Returns the plan that brings this version into the route of its model.
    pub fn plan(
        &self,
        model: &ModelName,
        to: &VersionLabel,
    ) -> Result<RolloutSpec<VersionChoice>, FieldError> {
        let Value::Object(fields) = &self.0 else {
            return Err(FieldError::new(
                "spec",
                format!("is {} and must be an object", describe_value(&self.0)),
            ));
        };
        if let Some(field) = FORBIDDEN_FIELDS.iter().find(|field| fields.contains_key(**field)) {
            let problem = "is not for templates, which serve any model and version";
            return Err(FieldError::new(format!("spec.{field}"), problem));
        }
        let mut fields = fields.clone();
        fields.insert("model".to_owned(), model.as_str().into());
        fields.insert("to".to_owned(), to.as_str().into());
        let rollout = Value::Object(fields);
        let read = reader::read::<RolloutForm>(&rollout, &rollout).and_then(plan);
        // `to` is a valid label, so an error in that field means that the strategy compares several versions.
        at("spec", read).map_err(|error| match error.path.as_str() {
            "spec.to" => {
                let problem = "must be blueGreen, canary or shadow, which try one version";
                FieldError::new("spec.strategy", problem)
            }
            _ => error,
        })
    }

    /// Returns the plan for a placeholder model and version, to validate and summarize the template.
    fn example(&self) -> Result<RolloutSpec, FieldError> {
        let invalid = |error: &dyn std::fmt::Display| FieldError::new("spec", error.to_string());
        let model = "any".parse::<ModelName>().map_err(|error| invalid(&error))?;
        let to = "new".parse::<VersionLabel>().map_err(|error| invalid(&error))?;
        // Any two ordinals do: 2 for the new version, and 1 for the unnamed one that it replaces.
        let ordinal = |version: &VersionChoice| Ordinal::new(if version.is_some() { 2 } else { 1 });
        let Ok(plan) = self.plan(&model, &to)?.resolved(|version| Ok::<_, Infallible>(ordinal(version)));
        Ok(plan)
    }
}

impl Monitored for Template {
    const SIGNALS: &'static [(Signal, Probe)] = &[];
}

impl Kind for Template {
    const NAME: &'static str = "Template";
    const PLURAL: &'static str = "templates";

    fn check(&self) -> Result<(), FieldError> {
        check_plan(&self.example()?).map_err(|(path, problem)| {
            let problem = problem.for_field(&path);
            FieldError::new(path, problem)
        })
    }

    fn needs(&self) -> FeatureLevel {
        // Older nodes cannot read a template that names the gate. As a default, it is left out of their plans.
        let steps = self.0.pointer("/strategy/canary/steps").and_then(Value::as_array).into_iter().flatten();
        let mut gates = steps.chain([&self.0]).filter_map(|it| it["gates"].as_array()).flatten();
        let is_new = gates.any(|gate| gate == "similarOutputs" || gate.get("similarOutputs").is_some());
        if is_new { SIMILAR_OUTPUTS_SINCE } else { FEATURE_LEVEL_MIN }
    }

    fn subject(_: &str, _: Option<Self>, _: &State) -> Subject {
        Subject::Cluster
    }

    fn summary(&self) -> String {
        self.example().map(|plan| plan.strategy_name().to_owned()).unwrap_or_default()
    }
}

impl JsonSchema for Template {
    fn schema_name() -> Cow<'static, str> {
        "Template".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let mut schema = RolloutForm::json_schema(generator);
        if let Some(Value::Object(fields)) = schema.get_mut("properties") {
            fields.retain(|field, _| !FORBIDDEN_FIELDS.contains(&field.as_str()));
        }
        schema.insert("required".to_owned(), json!(["strategy"]));
        schema.insert("description".to_owned(), json!("A rollout for any model and version."));
        schema
    }
}

#[cfg(test)]
mod tests {
    use starling_domain::rollouts::spec::{GateTest, Strategy};

    use super::*;

    fn template(spec: Value) -> Template {
        serde_json::from_value(spec).unwrap()
    }

    #[test]
    fn a_template_is_the_plan_of_a_rollout_for_any_version() {
        let careful = template(json!({
            "strategy": { "canary": { "steps": [{ "weight": "10%", "pause": "5m" }, { "weight": "100%" }] } },
            "gates": [{ "errorRate": { "max": "1%" } }],
            "notify": ["ops"],
        }));
        assert_eq!(careful.check(), Ok(()));
        assert_eq!(careful.summary(), "canary");
        let plan = careful.plan(&"churn".parse().unwrap(), &"mlflow-2".parse().unwrap()).unwrap();
        assert_eq!((plan.model.as_str(), plan.from), ("churn", None));
        let Strategy::Canary { to, steps } = plan.strategy else { panic!("no canary") };
        assert_eq!((to, steps.len()), (Some("mlflow-2".parse().unwrap()), 2));
        assert!(matches!(plan.gates[0].test, GateTest::ErrorRate { .. }));
        assert_eq!(plan.webhooks, ["contact:ops"]);
    }

    #[test]
    fn an_invalid_template_is_rejected_when_it_is_declared() {
        let steps = |steps: Value| json!({ "strategy": { "canary": { "steps": steps } } });
        for (spec, expected) in [
            (
                steps(json!([{ "weight": "50%" }, { "weight": "10%" }])),
                "spec.strategy.canary.steps: steps must grow from one to the next and end with 100 %",
            ),
            (
                json!({ "strategy": { "canary": { "steps": [] } }, "to": "v2" }),
                "spec.to: is not for templates, which serve any model and version",
            ),
            (
                json!({ "strategy": { "bandit": { "arms": { "v1": "50%", "v2": "50%" } } } }),
                "spec.strategy: must be blueGreen, canary or shadow, which try one version",
            ),
            (
                json!({ "strategy": { "canary": { "steps": [{ "weight": "all" }] } } }),
                "spec.strategy.canary.steps[0].weight: 'all' is not a percentage from 0 to 100 with at most 4 decimals, as in 90% or 2.5%",
            ),
        ] {
            assert_eq!(template(spec).check().unwrap_err().to_string(), expected);
        }
    }
}
