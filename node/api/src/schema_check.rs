//! Messages between a node and the process that checks a stream's output schemas with its schema registry.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The hidden subcommand of the process.
pub const COMMAND: &str = "schema-check-work";

#[derive(Debug, Serialize, Deserialize)]
pub struct SchemaCheckRequest {
    /// The file with the Kafka and registry properties.
    pub properties: PathBuf,
    /// Addresses of the input and the output topic.
    pub topics: (String, String),
    /// The field of a message that holds the row, from the job's `value` setting.
    pub part: Option<String>,
    pub keep: Option<Vec<String>>,
    pub stable: CheckedVersion,
    pub candidates: Vec<CheckedVersion>,
}

/// The signature of a version.
#[derive(Debug, Serialize, Deserialize)]
pub struct CheckedVersion {
    pub label: String,
    pub inputs: Vec<CheckedTensor>,
    pub outputs: Vec<CheckedTensor>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct CheckedTensor {
    pub name: String,
    pub datatype: String,
    pub shape: Vec<i64>,
    /// The shape of an output in a trial prediction; `None` if there was none.
    pub trial_shape: Option<Vec<i64>>,
    /// The classes of an output in that prediction, as a JSON list. A signature does not have them.
    pub classes: Option<String>,
    /// Whether the output is a list too, in addition to a field for each class.
    pub keeps_list: bool,
}

/// The result of the process. The texts are empty if there is nothing to report.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SchemaCheckReply {
    /// The reason why a candidate's predictions would become dead letters.
    pub refusal: String,
    /// The reason why the registry gave no verdict.
    pub failure: String,
    pub warnings: Vec<String>,
}
