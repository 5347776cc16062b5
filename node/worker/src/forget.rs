//! Finds and erases logged rows for `starling forget` and `starling explain`, in the worker process `starling record-work`.

use std::path::{Path, PathBuf};

use starling_inference_log::tables::table::InferenceLogTable;
use starling_inference_log::tables::{
    FoundRequest, NewestMatches, RowCondition, SearchResult, find as find_rows,
    find_newest as find_newest_rows, matches_in,
};
use starling_monitoring::inference_log::worker_protocol::{MatchedDecisions, MatchedRequest, RowFilter};
use starling_monitoring::inference_log::{Hasher, NewestRows, journal};
use starling_rows::RowsError;

use super::inference_log::{read, table_of};

/// Parses the filter's SQL condition. The result also matches values that were logged as hashes.
pub(super) fn condition(which: RowFilter) -> Result<RowCondition, RowsError> {
    let hasher = Hasher::new(&which.hash_keys);
    RowCondition::parse(&which.condition, move |value| hasher.all_hashes(value))
}

/// Writes the matching requests to a file as JSON, by prediction id (`decision`). Returns their number.
pub(super) async fn find(
    name: &str,
    tables: &[String],
    segments: &[PathBuf],
    which: RowFilter,
    out: &Path,
) -> Result<u64, RowsError> {
    let tables = tables.iter().map(|table| InferenceLogTable::at(table)).collect::<Result<Vec<_>, _>>()?;
    let mut rows = Vec::new();
    for segment in segments {
        rows.extend(read(segment)?.remove(name));
    }

    let condition = condition(which)?;
    let SearchResult { is_recorded, missing, requests, with_lost_key, unsearched_jobs } =
        find_rows(&tables, &rows, &condition).await?;
    let count = requests.len() as u64;
    let matched =
        |(decision, FoundRequest { request_id, time, rows, item_keys, has_other_rows, upstream })| {
            (
                decision,
                MatchedRequest {
                    request_id,
                    time,
                    count: rows.len() as u64,
                    rows: has_other_rows.then_some(rows),
                    item_keys,
                    upstream,
                },
            )
        };
    let requests = requests.into_iter().map(matched).collect();

    let ids = condition.ids();
    let found = MatchedDecisions { is_recorded, missing, requests, ids, with_lost_key, unsearched_jobs };
    std::fs::write(out, serde_json::to_vec(&found).map_err(std::io::Error::from)?)?;
    Ok(count)
}

/// Writes [`NewestRows`] to a file as JSON. Returns the number of all matching rows.
pub(super) async fn find_newest(
    tables: &[String],
    which: RowFilter,
    row: Option<u32>,
    limit: usize,
    out: &Path,
) -> Result<u64, RowsError> {
    let tables = tables.iter().map(|table| InferenceLogTable::at(table)).collect::<Result<Vec<_>, _>>()?;
    let NewestMatches { count, rows, search } =
        find_newest_rows(&tables, &condition(which)?, row, limit).await?;

    let mut notes =
        Vec::from_iter(search.missing.iter().map(|name| format!("no logged row has the column {name}")));
    let unsearched: u64 = search.with_lost_key.iter().map(|(count, ..)| count).sum();
    if unsearched > 0 {
        notes.push(format!(
            "up to {unsearched} rows cannot be searched, because their hashes are from a key that the restored backup lacks"
        ));
    }

    let rows = rows.into_iter().map(|(time, decision, row)| (time.0, decision, row)).collect();
    let found = NewestRows { matches: count, rows, notes };
    std::fs::write(out, serde_json::to_vec(&found).map_err(std::io::Error::from)?)?;
    Ok(count)
}

/// Deletes matching entries from a file of the journal. Returns the number of their rows. An entry cannot be divided,
/// so one that also has rows that do not match must be written to its table first, unless the file is quarantined.
pub(super) async fn delete_entries(segment: &Path, name: &str, which: RowFilter) -> Result<u64, RowsError> {
    let unreadable = |error| RowsError::Storage { path: "the journal".to_owned(), reason: error };
    let matches = match read(segment)?.remove(name) {
        Some(rows) => {
            matches_in(&rows, &condition(which)?).await.map_err(|error| unreadable(error.reason()))?
        }
        None => Vec::new(),
    };

    // `matches` has a flag for each row of the table `name`, in journal order. Each entry consumes those of its rows.
    let mut matches = matches.into_iter();

    let mut erased = 0;
    let mut waiting = 0;
    journal::erase(segment, |entry| {
        let Some((_, rows)) = table_of(entry).filter(|(table, _)| table == name) else { return false };
        let matching = matches.by_ref().take(rows).filter(|matches| *matches).count();
        let is_erased = matching > 0 && (matching == rows || journal::is_quarantined(segment));
        if is_erased {
            erased += matching as u64;
        } else {
            waiting += matching as u64;
        }
        is_erased
    })?;

    if waiting > 0 {
        let reason =
            "share their requests with other rows, and can be erased only once the tables can be written";
        return Err(RowsError::Refused(format!("{waiting} rows in the journal {reason}")));
    }

    Ok(erased)
}
