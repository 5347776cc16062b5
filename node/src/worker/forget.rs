//! The part of `starling record-work` that serves `starling forget`.

use std::path::{Path, PathBuf};

use starling_control::record::worker_protocol::{
    MatchedDecisions, REWARDS, RowFilter, SHADOWS, labels_table,
};
use starling_control::record::{Hasher, journal};
use starling_proto::record::Entry;
use starling_proto::record::entry::Entry as OneOf;
use starling_rows::RowsError;
use starling_rows::record::table::RecordTable;
use starling_rows::record::{RowCondition, find as find_rows};

use super::record::read;

/// The condition also finds values that were recorded as hashes.
pub(super) fn condition(which: RowFilter) -> Result<RowCondition, RowsError> {
    let hasher = Hasher::new(&which.hash_key);
    let hasher = hasher.ok_or_else(|| RowsError::Refused("the cluster's id is no key".to_owned()))?;
    RowCondition::parse(&which.condition, move |value| hasher.hash(value))
}

/// Writes the decisions that match to a file, as JSON. Returns their number.
pub(super) async fn find(
    name: &str,
    tables: &[String],
    pieces: &[PathBuf],
    which: RowFilter,
    out: &Path,
) -> Result<u64, RowsError> {
    let tables = tables.iter().map(|table| RecordTable::at(table)).collect::<Result<Vec<_>, _>>()?;
    let mut rows = Vec::new();
    for piece in pieces {
        rows.extend(read(piece)?.remove(name));
    }
    let found = find_rows(&tables, &rows, &condition(which)?).await?;
    let count = found.decisions.len() as u64;
    let found = MatchedDecisions {
        is_recorded: found.is_recorded,
        missing: found.missing,
        decisions: found.decisions,
        request_ids: found.request_ids,
    };
    let found = serde_json::to_vec(&found).map_err(std::io::Error::from)?;
    std::fs::write(out, found)?;
    Ok(count)
}

/// Deletes requests from a file of the journal if any of their rows matches. Returns their number.
pub(super) async fn take_out(piece: &Path, name: &str, which: RowFilter) -> Result<u64, RowsError> {
    let rows: Vec<_> = read(piece)?.remove(name).into_iter().collect();
    let meant = find_rows(&[], &rows, &condition(which)?).await?;
    let is_meant = |entry: &Entry| {
        let (table, decision) = match &entry.entry {
            Some(OneOf::Prediction(one)) => (one.model.as_str(), &one.decision),
            Some(OneOf::Shadow(one)) => (SHADOWS, &one.decision),
            Some(OneOf::Reward(one)) => (REWARDS, &one.decision),
            Some(OneOf::Label(one)) => {
                let is_meant =
                    meant.decisions.contains(&one.decision) || meant.request_ids.contains(&one.request_id);
                return is_meant && labels_table(&one.model) == name;
            }
            None => return false,
        };
        table == name && meant.decisions.contains(decision)
    };
    Ok(journal::erase(piece, is_meant)?)
}
