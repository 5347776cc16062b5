//! `kind: Env`, which holds the `env` of a model. The engine reads it when it loads one of the model's Python versions.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::de::Error;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use starling_domain::State;
use starling_engine::is_reserved_variable;
use starling_serving::request_schema::declared::ENV_KIND;

use crate::signals::{Monitored, Probe, Signal};
use crate::{FieldError, Kind, Secret, Subject};

const VARIABLES_MAX: usize = 64;

/// Environment variables for the processes of a Python model, by name. The resource has the name of its model.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct Env(BTreeMap<String, EnvValue>);

/// A string, or a secret that each node reads when it starts a process.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema)]
#[schemars(untagged)]
enum EnvValue {
    Text(String),
    Secret(Secret),
}

impl<'de> Deserialize<'de> for EnvValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Value::deserialize(deserializer)? {
            Value::String(text) if text.contains('\0') => {
                Err(D::Error::custom("must not contain a NUL character"))
            }
            Value::String(text) => Ok(Self::Text(text)),
            value @ Value::Object(_) => {
                Secret::deserialize(value).map(Self::Secret).map_err(D::Error::custom)
            }
            // YAML has already turned `1.10` into 1.1.
            _ => Err(D::Error::custom(
                "must be a string, { env: NAME } or { file: /PATH }; put a number or a boolean in quotes",
            )),
        }
    }
}

impl Monitored for Env {
    const SIGNALS: &'static [(Signal, Probe)] = &[];
}

impl Kind for Env {
    const NAME: &'static str = ENV_KIND;
    const PLURAL: &'static str = "envs";

    fn check(&self) -> Result<(), FieldError> {
        if self.0.len() > VARIABLES_MAX {
            let problem = format!("has {} variables, and {VARIABLES_MAX} is the limit", self.0.len());
            return Err(FieldError::new("spec", problem));
        }

        for name in self.0.keys() {
            let is_name = name.starts_with(|first: char| !first.is_ascii_digit())
                && name.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_');
            let problem = if !is_name {
                "must be a name of letters, digits and _ that does not begin with a digit"
            } else if is_reserved_variable(name) {
                "is set by Starling, or taken from the node's environment to run or install models; choose another name"
            } else {
                continue;
            };
            return Err(FieldError::new(format!("spec.{}", name.escape_debug()), problem));
        }
        Ok(())
    }

    fn subject(name: &str, _: Option<Self>, _: &State) -> Subject {
        Subject::DataOf(Some(name.to_owned()))
    }

    fn summary(&self) -> String {
        let names = Vec::from_iter(self.0.keys().map(String::as_str));
        if names.is_empty() { "no variables".to_owned() } else { names.join(", ") }
    }
}
