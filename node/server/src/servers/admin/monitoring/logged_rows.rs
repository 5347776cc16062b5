//! Reads single rows of the inference log with all their columns, and finds the version that answered each.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::RawValue;
use starling_domain::decision::Decision;
use starling_domain::{Model, State, Version};
use starling_monitoring::feedback::label::BATCH_NODE;
use starling_proto::admin::{AnswerFormat, QueryRequest};
use tokio::io::AsyncReadExt;
use tonic::{Code, Status};

use crate::node::Node;
use crate::servers::auth::auth_context::ModelPatterns;
use crate::servers::inference_log;

const RESULT_BYTES_MAX: u64 = 16 << 20;
/// Allows for the difference between the clocks of the nodes that received a push and a request.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(5);
const WITH_THUMBNAILS: &str =
    "* REPLACE (thumbnail(inputs) AS inputs, thumbnail(outputs) AS outputs, thumbnail(kept) AS kept)";

pub(super) struct LoggedRow {
    /// All columns, as a JSON object.
    pub columns: String,
    pub decision: Decision,
    pub row: u32,
    pub time: Timestamp,
    pub is_ok: bool,
    /// The label of the version that answered.
    version: String,
    /// Whether `time` is the time that a job's run was for, which may be long before the run.
    has_event_time: bool,
}

#[derive(Deserialize)]
struct KnownColumns {
    decision: String,
    row: u32,
    time: String,
    version: String,
    outcome: String,
    #[serde(default)]
    parameters: Value,
}

impl LoggedRow {
    fn parse(json: &RawValue) -> Result<Self, Status> {
        let KnownColumns { decision, row, time, version, outcome, parameters } =
            serde_json::from_str(json.get()).map_err(unreadable)?;
        let decision: Decision = decision.parse().map_err(unreadable)?;
        Ok(Self {
            columns: json.get().to_owned(),
            decision,
            row,
            time: time.parse().map_err(unreadable)?,
            is_ok: outcome == "OK",
            version,
            has_event_time: decision.node == BATCH_NODE && !parameters["event_time"].is_null(),
        })
    }

    /// The log has only the label of the version, which a later version may have taken.
    pub(super) fn version<'a>(&self, state: &'a State) -> Result<(&'a Arc<Model>, &'a Arc<Version>), Status> {
        let model = state.models.iter().find(|model| model.id == self.decision.model_id);
        let model = model.ok_or_else(|| Status::not_found("the model of this prediction was deleted"))?;
        let label = &self.version;
        let deleted =
            format!("version {label} of model '{}', which made the prediction, was deleted", model.name);
        let Some(version) = model.versions.values().find(|version| version.label.as_str() == label) else {
            return Err(Status::not_found(deleted));
        };

        let pushed_us = version.provenance.as_ref().map_or(0, |it| it.pushed_at.as_unix_micros());
        let logged_us = u64::try_from(self.time.as_microsecond()).unwrap_or_default();
        if !self.has_event_time && Duration::from_micros(pushed_us.saturating_sub(logged_us)) > CLOCK_SKEW_MAX
        {
            return Err(Status::not_found(format!("{deleted}; the present {label} was pushed later")));
        }
        Ok((model, version))
    }
}

/// Reads the rows that [`starling_monitoring::inference_log::NewestRows`] names, in its order. If they are too large
/// together, it returns only the first.
pub(super) async fn read(
    node: &Node,
    model: &str,
    keys: &[(i64, String, u32)],
    has_thumbnails: bool,
) -> Result<Vec<LoggedRow>, Status> {
    let (Some((newest, ..)), Some((oldest, ..))) = (keys.first(), keys.last()) else { return Ok(Vec::new()) };
    let columns = if has_thumbnails { WITH_THUMBNAILS } else { "*" };
    let rows =
        Vec::from_iter(keys.iter().map(|(_, id, row)| format!("decision = '{id}' AND \"row\" = {row}")));
    let sql = format!(
        "SELECT {columns} FROM \"{model}\" WHERE time BETWEEN to_timestamp_micros({oldest}) AND \
         to_timestamp_micros({newest}) AND ({}) ORDER BY time DESC, decision, \"row\"",
        rows.join(" OR ")
    );

    let (rows, _) = match query::<Box<RawValue>>(node, model, sql.clone()).await {
        Err(status) if status.code() == Code::ResourceExhausted && keys.len() > 1 => {
            query(node, model, format!("{sql} LIMIT 1")).await?
        }
        result => result?,
    };
    rows.iter().map(|json| LoggedRow::parse(json)).collect()
}

/// Runs a query that sees only this model. Returns its rows and its notes.
pub(super) async fn query<Row: DeserializeOwned>(
    node: &Node,
    model: &str,
    sql: String,
) -> Result<(Vec<Row>, Vec<String>), Status> {
    let models = ModelPatterns::new(vec![model.to_owned()]);
    let request = QueryRequest { sql, format: AnswerFormat::Json.into(), ..QueryRequest::default() };
    let mut result = Box::pin(inference_log::query(node, &models, request, None)).await?;

    let mut json = Vec::new();
    let size_bytes = (&mut result.file).take(RESULT_BYTES_MAX + 1).read_to_end(&mut json).await?;
    if size_bytes as u64 > RESULT_BYTES_MAX {
        return Err(Status::resource_exhausted(format!(
            "the logged row has more than {} MiB; read it with `starling query`",
            RESULT_BYTES_MAX >> 20
        )));
    }
    Ok((serde_json::from_slice(&json).map_err(unreadable)?, result.notes))
}

fn unreadable(error: impl std::fmt::Display) -> Status {
    Status::internal(format!("the logged row cannot be read: {error}"))
}
