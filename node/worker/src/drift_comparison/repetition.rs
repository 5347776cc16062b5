//! Corrects the sample sizes of drift tests, which assume independent rows. If a column has the same value in all
//! rows of a request, the p-values count requests instead of rows.

use std::collections::BTreeSet;
use std::fmt::Display;

use starling_inference_log::features;
use starling_rows::RowsError;
use starling_statistics::drift::Divisors;
use starling_strings::sql_identifier;
use tempfile::NamedTempFile;

use super::{LoggedRows, ROWS_MAX, ROWS_MIN, Sample, SelectedColumns, SqlColumn, path_of, refers_to_column};
use crate::ScoringError;

pub(super) const TOO_FEW_REQUESTS: &str =
    "it is the same in all rows of a request, and there are too few requests";
/// The column alias of the prediction id (`decision`), which identifies a request.
const REQUEST: &str = "(request)";
const PROBED_PER_REQUEST: usize = 10;
const PROBED_MAX: usize = 5_000;

/// How the rows of one period depend on each other.
pub(super) struct Repetition {
    /// The columns that are the same in all rows of a request.
    pub(super) columns: BTreeSet<String>,
    has_few_requests: bool,
    /// The number of rows in the request that a row belongs to, averaged over all rows; 1 if rows count as independent.
    request_rows: f64,
    /// The fraction of the period's rows that is in the sample.
    sampled_share: f64,
}

impl Repetition {
    fn repeats(&self, column: &str) -> bool {
        self.columns.iter().any(|name| refers_to_column(name, column))
    }

    /// The number by which the sample size is divided. `None` if the column cannot be compared.
    ///
    /// It is the expected number of sampled rows in the request of a sampled row. If requests have 11 rows and half of
    /// all rows are sampled, that is the row itself and 5 of the other 10, so 6 rows count as one observation.
    fn divisor(&self, column: &str) -> Option<f64> {
        if self.has_few_requests && self.repeats(column) {
            return None;
        }
        Some(1.0 + self.sampled_share * (self.request_rows - 1.0))
    }

    pub(super) fn against_period(&self, earlier: &Self, column: &str) -> Option<Divisors> {
        Some(Divisors { reference: earlier.divisor(column)?, current: self.divisor(column)? })
    }

    /// The divisors for a comparison with a training table, which is assumed to repeat the same columns as
    /// requests.
    pub(super) fn against_table(&self, rows: u64, column: &str) -> Option<Divisors> {
        // The table must still count as at least `ROWS_MIN` independent rows.
        let limit = if self.repeats(column) { rows as f64 / ROWS_MIN as f64 } else { 1.0 };
        Some(Divisors { reference: self.request_rows.min(limit).max(1.0), current: self.divisor(column)? })
    }
}

impl<Query, Error> LoggedRows<'_, Query>
where
    Query: AsyncFn(String) -> Result<NamedTempFile, Error>,
    Error: From<ScoringError> + From<RowsError> + Display,
{
    /// Finds the columns that repeat within requests, from the first rows of some requests.
    pub(super) async fn find_repetition(
        &self,
        selected: &SelectedColumns<'_>,
        sample: &Sample,
    ) -> Result<Repetition, Error> {
        if !sample.source.has_batches {
            return self.repetition(BTreeSet::new(), sample).await;
        }
        let request = sql_identifier(REQUEST);
        let mut sql = format!(
            "SELECT decision AS {request}, {} FROM {} AND \"row\" < {PROBED_PER_REQUEST}",
            selected.wildcards, sample.source.sql
        );
        if !selected.columns.iter().all(SqlColumn::is_plain) {
            let mut columns = vec![request];
            let without_files = selected.columns.iter().filter(|column| !column.has_files);
            columns.extend(
                without_files
                    .map(|column| format!("{} AS {}", column.expression, sql_identifier(&column.name))),
            );
            sql = format!("SELECT {} FROM ({sql})", columns.join(", "));
        }
        let probe = (self.query)(format!("{sql} LIMIT {PROBED_MAX}")).await?;
        self.repetition(features::repeating(path_of(&probe), REQUEST).await?, sample).await
    }

    /// Measures the sizes of the requests in a period whose repeating `columns` are already known.
    pub(super) async fn repetition(
        &self,
        columns: BTreeSet<String>,
        sample: &Sample,
    ) -> Result<Repetition, Error> {
        let rows = sample.source.rows as f64;
        let sampled_share = (ROWS_MAX as f64 / rows).min(1.0);
        let independent = Repetition { columns, has_few_requests: false, request_rows: 1.0, sampled_share };
        if independent.columns.is_empty() || sample.files.is_empty() {
            return Ok(independent);
        }
        let sizes = format!("(SELECT count(*) AS size FROM {} GROUP BY decision)", sample.source.sql);
        let [requests, squares] = self.numbers(["count(*)", "sum(size * size)"], &sizes).await?;
        Ok(if requests < ROWS_MIN as f64 {
            Repetition { has_few_requests: true, ..independent }
        } else {
            // In an average over rows, a request of size n contributes the value n for each of its n rows.
            Repetition { request_rows: squares / rows, ..independent }
        })
    }
}
