//! Reads the description that the runner gives of a loaded model (`Runs.describe` in `starling_runner/serving/runs.py`).
//!
//! Compiled model files store this JSON, so a new field needs a default.

use std::sync::Arc;

use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;
use starling_domain::Signature;
use starling_domain::models::{DataType, TensorSpec};

use crate::Notes;
use crate::error::bounded;
use crate::tensor::input_rules::InputRules;

/// Appears in the engine note if the model has reproduced its training predictions. The engine note is the line that
/// shows users which engine runs a version.
pub const EQUALS_TRAINING: &str = "equal to the training predictions";

pub(crate) struct Description {
    /// The description as the runner sent it.
    pub json: Bytes,
    /// The signature inferred from the sample and its predictions.
    pub declared: Signature,
    pub input_rules: InputRules,
    /// Reason why the rows of a call may change each other's predictions; `None` if the model is known or
    /// declared to treat them independently.
    pub may_mix_rows: Option<String>,
    /// Describes a bug fix that may make the model predict differently than in an earlier Starling release.
    pub correction: Option<String>,
    pub feature_names: Vec<String>,
    pub mlflow_form: Option<String>,
    /// For each output, the JSON list of the classes that its columns represent.
    pub classes: Vec<Option<Arc<str>>>,
    /// See [`crate::json_outputs`].
    pub json_outputs: Vec<String>,
    /// Whether the outputs that the sample did not produce are JSON too.
    pub has_json_extras: bool,
    pub notes: Notes,
    /// Says which libraries have saved the model in other versions than those that run it.
    writers: Option<String>,
    /// Python and the imported packages, with their versions.
    pub packages: String,
    /// Each package as `name==version` on a line, if Starling has installed the environment.
    pub environment: Option<String>,
    /// Whether one call keeps all the threads of its process busy.
    pub has_own_threads: bool,
    /// Whether the model is known or declared to keep nothing between calls.
    pub is_stateless: bool,
    /// Whether its `model.py` has switched health probes off.
    pub refuses_probes: bool,
    /// Number of sample rows on which the model has reproduced its training predictions; 0 if none were supplied.
    pub trained_rows: u16,
    /// Whether the process waits to be asked for its offers of native calls.
    pub has_offers: bool,
    /// The class and the method, if this describes such an offer.
    pub offered_call: String,
    /// The result of exporting the model to run without Python; `None` if no export was tried.
    pub(super) plan: Option<DescribedPlan>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum DescribedPlan {
    /// The export succeeded. The file name is ignored, because it is always the same.
    File(serde::de::IgnoredAny),
    Prevented(String),
}

#[derive(Deserialize)]
struct Described {
    inputs: Vec<DescribedTensor>,
    outputs: Vec<DescribedTensor>,
    input_rules: InputRules,
    may_mix_rows: Option<String>,
    correction: Option<String>,
    feature_names: Vec<String>,
    mlflow_form: Option<String>,
    #[serde(default)]
    json_outputs: Vec<String>,
    #[serde(default)]
    has_json_extras: bool,
    #[serde(flatten)]
    notes: Notes,
    writers: Option<String>,
    #[serde(default)]
    packages: String,
    environment: Option<Vec<String>>,
    #[serde(default)]
    has_own_threads: bool,
    #[serde(default)]
    is_stateless: bool,
    #[serde(default)]
    refuses_probes: bool,
    #[serde(default)]
    trained_rows: u16,
    #[serde(default)]
    has_offers: bool,
    #[serde(default)]
    offered_call: String,
    plan: Option<DescribedPlan>,
}

#[derive(Deserialize)]
struct DescribedTensor {
    name: String,
    datatype: String,
    shape: Vec<i64>,
    #[serde(default)]
    optional: bool,
    classes: Option<Value>,
}

impl Description {
    pub(crate) fn read(json: Bytes) -> Result<Self, String> {
        let read: Described =
            serde_json::from_slice(&json).map_err(|error| format!("its description is corrupt: {error}"))?;
        let classes = read.outputs.iter().map(|it| Some(it.classes.as_ref()?.to_string().into())).collect();
        let specs = |all: Vec<DescribedTensor>| all.into_iter().map(spec).collect::<Result<Vec<_>, _>>();
        let inputs = specs(read.inputs)?;
        let outputs = specs(read.outputs)?;
        Ok(Self {
            json,
            declared: Signature {
                inputs,
                outputs,
                batchable: !read.input_rules.takes_messages,
                matrix: None,
            },
            input_rules: read.input_rules,
            may_mix_rows: read.may_mix_rows,
            correction: read.correction,
            feature_names: read.feature_names,
            mlflow_form: read.mlflow_form,
            classes,
            json_outputs: read.json_outputs,
            has_json_extras: read.has_json_extras,
            notes: read.notes.bounded(),
            writers: read.writers.map(bounded),
            packages: bounded(read.packages),
            environment: read.environment.map(|packages| packages.join("\n")),
            has_own_threads: read.has_own_threads,
            is_stateless: read.is_stateless,
            refuses_probes: read.refuses_probes,
            trained_rows: read.trained_rows,
            has_offers: read.has_offers,
            offered_call: read.offered_call,
            plan: read.plan,
        })
    }

    /// The end of the engine note, about the training predictions and the libraries' versions. May be empty.
    pub(crate) fn trained_note(&self) -> String {
        let compared = match self.trained_rows {
            0 => String::new(),
            1 => format!("; {EQUALS_TRAINING} on 1 row"),
            rows => format!("; {EQUALS_TRAINING} on {rows} rows"),
        };
        compared + &self.writers.as_ref().map(|writers| format!("; {writers}")).unwrap_or_default()
    }
}

fn spec(tensor: DescribedTensor) -> Result<TensorSpec, String> {
    let DescribedTensor { name, datatype, shape, optional, .. } = tensor;
    let data_type =
        DataType::from_name(&datatype).ok_or_else(|| format!("'{name}' has an unknown type: {datatype}"))?;
    Ok(TensorSpec { name, data_type, shape, optional })
}
