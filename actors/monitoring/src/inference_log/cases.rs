//! Reads complete rows from the inference log, with the inputs that a replay needs.
//! These rows are called cases. A replay runs a version on their inputs again.
//!
//! A model's capture is its logging configuration, whose `drop` and `hash` lists name the fields to redact. A value of
//! a matrix may appear under the tensor's name or under a column's.

use std::collections::HashSet;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use prost::Message;
use starling_domain::models::TensorSpec;
use starling_domain::{State, Version};
use starling_proto::admin::AnswerFormat;
use starling_proto::record::Cases;
use tempfile::TempDir;

use super::names;
use super::node_log::{
    InferenceLog, InferenceLogError, InferenceLogInner, InferenceLogQuery, captures, work,
};
use super::worker_protocol::{LogWork, RowFilter};

/// Complete rows of a model's inference log. Dropping them deletes the file.
pub struct LoggedCases {
    file: PathBuf,
    _folder: TempDir,
}

impl InferenceLog {
    /// Returns the rows of this model that the query gives. It must begin with `SELECT *`.
    pub async fn rows(&self, model: &str, sql: String) -> Result<LoggedCases, InferenceLogError> {
        self.record.rows(model, sql).await
    }
}

impl InferenceLogInner {
    pub(super) async fn rows(&self, model: &str, sql: String) -> Result<LoggedCases, InferenceLogError> {
        // Other users of this machine must not read the predictions.
        let folder = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir()?;
        let out = folder.path().join("rows");
        let format = AnswerFormat::Parquet;
        let query = InferenceLogQuery {
            sql,
            format,
            out: out.clone(),
            sees_all: false,
            may_quote: false,
            keeps_nan: true,
            requires_all_rows: false,
            events: None,
        };
        self.query(query, |name| name == model).await?;
        Ok(LoggedCases { file: out, _folder: folder })
    }
}

impl LoggedCases {
    /// The Parquet file with the rows.
    pub fn file(&self) -> &Path {
        &self.file
    }

    /// Returns the rows that can be converted to these input tensors. The result may be empty.
    pub async fn cases(&self, inputs: Vec<TensorSpec>) -> Result<Cases, InferenceLogError> {
        take(&self.file, None, inputs).await
    }
}

/// Reads cases from the Parquet file `rows` in the worker process, except those that match `left_out`.
pub(super) async fn take(
    rows: &Path,
    left_out: Option<RowFilter>,
    inputs: Vec<TensorSpec>,
) -> Result<Cases, InferenceLogError> {
    let folder = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir()?;
    let out = folder.path().join("cases");
    work(&LogWork::TakeCases { rows: rows.to_owned(), left_out, inputs, out: out.clone() }).await?;
    let cases = tokio::fs::read(out).await?;
    Cases::decode(&*cases).map_err(|error| InferenceLogError::Failed(error.to_string()))
}

/// Inputs of a version whose values the inference log has.
pub fn recorded_inputs(state: &State, model: &str, version: &Version) -> Vec<TensorSpec> {
    let redacted = redacted_inputs(state, model, version);
    let specs = version.signature.inputs.iter().filter(|spec| !redacted.contains(spec.name.as_str()));
    specs.cloned().collect()
}

/// Inputs of a version that the model's capture drops, or of which it keeps a hash only.
pub(super) fn redacted_inputs<'a>(state: &State, model: &str, version: &'a Version) -> HashSet<&'a str> {
    let inputs = version.signature.inputs.iter().map(|spec| spec.name.as_str());
    let Some((_, capture)) = captures(state).find(|(name, _)| name == model) else { return HashSet::new() };
    let declared = [capture.drop, capture.hash].concat();
    names::matching(&names::with_columns(&declared, &version.signature.matrix), inputs)
}

/// The names of a model's inputs, outputs and parameters whose values must be hidden: those in `drop` and `hash`.
/// Hiding a matrix also hides its columns, and hiding a column also hides its matrix.
/// Match them with [`names::is_match`].
pub fn redacted_names(state: &State, model: &str) -> Vec<String> {
    let Some((_, capture)) = captures(state).find(|(name, _)| name == model) else { return Vec::new() };
    let versions = state.models.get(model).into_iter().flat_map(|model| model.versions.values());
    let matrices = Vec::from_iter(versions.filter_map(|version| version.signature.matrix.as_ref()));
    let mut all =
        names::with_columns(&[capture.drop, capture.hash].concat(), matrices.iter().copied()).into_owned();
    for matrix in matrices {
        if matrix.columns.iter().any(|column| names::is_match(&all, column)) {
            all.push(matrix.input.name.clone());
        }
    }
    all
}
