//! Finds the newest logged rows that match a condition, which is written as for `starling forget`.

use serde::{Deserialize, Serialize};

use super::losses::ALL_TIME;
use super::node_log::{InferenceLog, InferenceLogError, work};
use super::table_choice::TableChoice;
use super::worker_protocol::LogWork;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewestRows {
    /// The number of all matching rows.
    pub matches: u64,
    /// The time in microseconds since 1970, the prediction id and the position in the request. The newest is first.
    pub rows: Vec<(i64, String, u32)>,
    /// Warnings about rows that may be missing.
    pub notes: Vec<String>,
}

impl InferenceLog {
    /// Searches everything that any node has logged until now. `row` is a position in the request. The condition may
    /// name a person, so it is quoted only in the result.
    pub async fn find_newest(
        &self,
        model: &str,
        condition: String,
        row: Option<u32>,
        limit: usize,
    ) -> Result<NewestRows, InferenceLogError> {
        let log = &self.record;
        let mut notes = Vec::new();
        let copied = log.bring_up_to_date(&TableChoice::only([model]), &mut notes).await;
        notes.extend(log.note_on_losses(&[model], &ALL_TIME));
        if !copied.models.contains(model) && !log.recorded_models(&copied.locations)?.contains(model) {
            return Ok(NewestRows { notes, ..NewestRows::default() });
        }

        let file = tempfile::NamedTempFile::new()?;
        let tables = copied.tables(model);
        let which = log.which(condition);
        work(&LogWork::FindNewest { tables, which, row, limit, out: file.path().to_owned() }).await?;
        let mut found: NewestRows = serde_json::from_slice(&tokio::fs::read(file.path()).await?)
            .map_err(|error| InferenceLogError::Failed(error.to_string()))?;

        found.notes.extend(notes.into_iter().chain(log.note_on_deleted_copies(&copied)));
        let missing = log.missing() + copied.missing;
        if missing > 0 {
            found
                .notes
                .push(format!("{missing} predictions could not be recorded since their nodes started"));
        }
        Ok(found)
    }
}
