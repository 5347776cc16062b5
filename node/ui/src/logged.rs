//! Queries the inference log for the web UI.

use futures::StreamExt;
use serde_json::{Map, Value};
use starling_proto::admin::query_response::Part;
use starling_proto::admin::{AnswerFormat, QueryRequest};
use tonic::Status;

use super::admin_client::AdminApi;

const RESULT_BYTES_MAX: usize = 16 << 20;

/// A row by the names of its columns.
pub(super) type LoggedRow = Map<String, Value>;

/// Starts a worker process and takes seconds, so it runs only on a user's request.
pub(super) async fn rows(api: &AdminApi, sql: String) -> Result<Vec<LoggedRow>, Status> {
    let mut parts =
        api.query(QueryRequest { sql, format: AnswerFormat::Json.into(), keep_nan: false }).await?;
    let mut answer = Vec::new();
    while let Some(part) = parts.next().await {
        let Some(Part::Chunk(chunk)) = part?.part else { continue };
        if answer.len() + chunk.len() > RESULT_BYTES_MAX {
            return Err(Status::resource_exhausted(
                "the result is too large for the web UI; use `starling query`",
            ));
        }
        answer.extend_from_slice(&chunk);
    }
    serde_json::from_slice(&answer)
        .map_err(|error| Status::internal(format!("the result cannot be read: {error}")))
}

/// Formats a name as an SQL identifier.
pub(super) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stays_a_name() {
        assert_eq!(quoted("churn-eu"), "\"churn-eu\"");
        assert_eq!(quoted("a\" OR \"b"), "\"a\"\" OR \"\"b\"");
    }
}
