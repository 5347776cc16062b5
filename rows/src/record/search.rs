//! Finds the rows that a condition matches, before they are forgotten.

use std::collections::BTreeSet;

use datafusion::arrow::array::AsArray;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Schema};
use datafusion::prelude::{DataFrame, SessionConfig, SessionContext};
use futures::StreamExt;

use super::condition::{RowCondition, refusal};
use super::query::{context, files_table};
use super::requests::RecordRows;
use super::table::RecordTable;
use crate::RowsError;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct SearchResult {
    /// Whether the model has a table or a piece of the journal.
    pub is_recorded: bool,
    /// Columns in the condition that none of the tables has.
    pub missing: BTreeSet<String>,
    /// Decisions with at least one matching row.
    pub decisions: BTreeSet<String>,
    /// The ids that clients gave the requests with a matching row.
    pub request_ids: BTreeSet<String>,
}

/// Searches the tables, and the rows that are not in a table yet. Fails if the condition would miss hashed
/// values or values of other types.
pub async fn find(
    tables: &[RecordTable],
    pieces: &[RecordRows],
    condition: &RowCondition,
) -> Result<SearchResult, RowsError> {
    let mut found = SearchResult::default();
    for table in tables {
        let Some((files, schema)) = table.files().await? else { continue };
        let rows = context(table.folder())?.read_table(files_table(files, schema)?)?;
        found.add(&rows, condition).await?;
    }
    for piece in pieces {
        // An error here is a fault of the journal, not of the condition.
        let rows = piece.batch(&Schema::empty()).map_err(|error| RowsError::storage("the journal", error))?;
        let mut config = SessionConfig::new();
        config.options_mut().sql_parser.enable_ident_normalization = false;
        found.add(&SessionContext::new_with_config(config).read_batch(rows)?, condition).await?;
    }
    Ok(found)
}

impl SearchResult {
    pub(super) async fn add(&mut self, rows: &DataFrame, condition: &RowCondition) -> Result<(), RowsError> {
        let meant = condition.of(rows.schema().inner())?;
        let are_missing = |column: &String| !self.is_recorded || self.missing.contains(column);
        self.missing = meant.missing.into_iter().filter(are_missing).collect();
        self.is_recorded = true;
        for (column, is_hash) in meant.hashes {
            let hashes = rows.clone().filter(rows.parse_sql_expr(&is_hash)?)?.limit(0, Some(1))?;
            if hashes.count().await? > 0 {
                return Err(refusal(&column, "has hashed values"));
            }
        }
        let matching = rows.clone().filter(rows.parse_sql_expr(&meant.sql)?)?;
        let has_request_ids = rows.schema().has_column_with_unqualified_name("request_id");
        let columns: &[&str] = if has_request_ids { &["decision", "request_id"] } else { &["decision"] };
        let mut matching = matching.select_columns(columns)?.distinct()?.execute_stream().await?;
        while let Some(batch) = matching.next().await {
            for (column, found) in batch?.columns().iter().zip([&mut self.decisions, &mut self.request_ids]) {
                let texts = cast(column, &DataType::Utf8)?;
                found.extend(texts.as_string::<i32>().iter().flatten().map(str::to_owned));
            }
        }
        Ok(())
    }
}
