//! The `env` of a model: variables and secrets that only its own processes get.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use starling_reason::Reason;

use crate::secrets;

/// Has the format of the `spec` of an `Env` document. Holds only the locations of secrets, never their values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelEnv(BTreeMap<String, EnvValue>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
enum EnvValue {
    Text(String),
    NodeVariable { env: String },
    NodeFile { file: PathBuf },
}

impl ModelEnv {
    /// Identifies the document, and depends on no secret's value.
    pub fn hash(&self) -> String {
        let digest = Sha256::digest(serde_json::to_vec(self).unwrap_or_default());
        hex::encode(&digest[..8])
    }

    /// Returns the variables with their current values. Blocking.
    pub(super) fn read(&self) -> Result<BTreeMap<String, String>, Reason> {
        let mut variables = BTreeMap::new();
        for (name, value) in &self.0 {
            let text = match value {
                EnvValue::Text(text) => Ok(text.clone()),
                EnvValue::NodeVariable { env } => secrets::read_variable(env),
                EnvValue::NodeFile { file } => secrets::read_file(file),
            };
            variables.insert(name.clone(), text.map_err(|error| format!("env.{name}: {error}"))?);
        }
        Ok(variables)
    }
}
