//! Finds the rows that a condition matches, to erase or to explain them.
//! The journal buffers logged requests in segments until they are added to a table.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use datafusion::arrow::array::{Array, AsArray, BooleanArray, RecordBatch};
use datafusion::arrow::compute::{cast, concat, prep_null_mask_filter};
use datafusion::arrow::datatypes::{DataType, Int64Type, Schema, UInt32Type};
use datafusion::functions::core::expr_fn::get_field;
use datafusion::functions_aggregate::expr_fn::{count, max, min};
use datafusion::logical_expr::{Expr, ident, lit};
use datafusion::prelude::{DataFrame, SessionConfig, SessionContext};
use futures::StreamExt;
use starling_rows::RowsError;
use starling_strings::sql_string;

use super::condition::{KEPT_PREFIX, RowCondition, TableCondition, refusal};
use super::missing::parse_condition;
use super::query::{context, files_table};
use super::requests::{InferenceLogRows, fields_of};
use super::reruns::JOB_ROWS_CONDITION;
use super::table::InferenceLogTable;

/// The parameters with the prediction ids of upstream calls begin with this.
const UPSTREAM_ID_PREFIX: &str = "starling_upstream_id_";

#[derive(Debug, Default, PartialEq, Eq)]
pub struct SearchResult {
    /// Whether the model has a table or a segment of the journal.
    pub is_recorded: bool,
    /// Columns in the condition that none of the tables has.
    pub missing: BTreeSet<String>,
    /// The requests with at least one matching row, by decision.
    pub requests: BTreeMap<String, FoundRequest>,
    /// For each table in which a compared column has hashes of an unknown key: the number of those rows, and the first
    /// and the last time.
    pub with_lost_key: Vec<(u64, i64, i64)>,
    /// The principals of the jobs with a run that has no value in a field that the condition needs.
    pub unsearched_jobs: BTreeSet<String>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct FoundRequest {
    /// The id that the client gave the request.
    pub request_id: Option<String>,
    /// Microseconds since 1970.
    pub time: i64,
    /// The matching rows.
    pub rows: BTreeSet<u32>,
    /// If the request ranked items: by row, the hashed id of each returned item. Labels name an item by this hash.
    pub item_keys: BTreeMap<u32, String>,
    pub has_other_rows: bool,
    /// The prediction ids of the request's upstream calls.
    pub upstream: BTreeSet<String>,
}

/// Searches the tables, and the rows that are not in a table yet. Fails if the condition would miss hashed
/// values or values of other types.
pub async fn find(
    tables: &[InferenceLogTable],
    segments: &[InferenceLogRows],
    condition: &RowCondition,
) -> Result<SearchResult, RowsError> {
    let mut result = SearchResult::default();
    for table in tables {
        let Some((files, schema)) = table.files().await? else { continue };
        let rows = context(table.folder())?.read_table(files_table(files, schema)?)?;
        result.add(&rows, condition).await?;
    }
    for segment in segments {
        result.add(&in_memory(batch_of(segment)?)?, condition).await?;
    }
    Ok(result)
}

#[derive(Debug, Default)]
pub struct NewestMatches {
    /// The number of all matching rows.
    pub count: u64,
    /// The time in microseconds since 1970, the decision and the position in the request.
    pub rows: BTreeSet<(Reverse<i64>, String, u32)>,
    /// Has no requests.
    pub search: SearchResult,
}

/// Like [`find`], but keeps only the `limit` newest rows, so any condition needs little memory. `row` is a position in
/// the request.
pub async fn find_newest(
    tables: &[InferenceLogTable],
    condition: &RowCondition,
    row: Option<u32>,
    limit: usize,
) -> Result<NewestMatches, RowsError> {
    let mut found = NewestMatches::default();
    for table in tables {
        let Some((files, schema)) = table.files().await? else { continue };
        let rows = context(table.folder())?.read_table(files_table(files, schema)?)?;
        let mut predicate = found.search.predicate(&rows, condition).await?;
        if let Some(row) = row {
            predicate = predicate.and(ident("row").eq(lit(i64::from(row))));
        }

        let columns = ["time", "decision", "row"].map(ident);
        let mut matching = rows.filter(predicate)?.select(columns)?.execute_stream().await?;
        while let Some(batch) = matching.next().await {
            let batch = batch?;
            found.count += batch.num_rows() as u64;
            let times = cast(batch.column(0), &DataType::Int64)?;
            let decisions = cast(batch.column(1), &DataType::Utf8)?;
            let positions = cast(batch.column(2), &DataType::UInt32)?;
            for index in 0..batch.num_rows() {
                found.rows.insert((
                    Reverse(times.as_primitive::<Int64Type>().value(index)),
                    decisions.as_string::<i32>().value(index).to_owned(),
                    positions.as_primitive::<UInt32Type>().value(index),
                ));
                if found.rows.len() > limit {
                    found.rows.pop_last();
                }
            }
        }
    }
    Ok(found)
}

/// Returns for each row of a segment of the journal whether it matches.
pub async fn matches_in(
    segment: &InferenceLogRows,
    condition: &RowCondition,
) -> Result<Vec<bool>, RowsError> {
    Ok(matches(batch_of(segment)?, condition).await?.values().iter().collect())
}

/// Returns for each row whether it matches. The result has no nulls.
pub(super) async fn matches(rows: RecordBatch, condition: &RowCondition) -> Result<BooleanArray, RowsError> {
    if rows.num_rows() == 0 {
        return Ok(BooleanArray::new_null(0));
    }
    let rows = in_memory(rows)?;
    let predicate = parse_condition(&rows, &checked(&rows, condition).await?.sql)?;
    let parts = rows.select(vec![predicate.alias("matches")])?.collect().await?;
    let parts: Vec<&dyn Array> = parts.iter().map(|part| part.column(0).as_ref()).collect();
    let all = cast(&concat(&parts)?, &DataType::Boolean)?;
    Ok(if all.null_count() > 0 { prep_null_mask_filter(all.as_boolean()) } else { all.as_boolean().clone() })
}

fn batch_of(segment: &InferenceLogRows) -> Result<RecordBatch, RowsError> {
    // An error here is a fault of the journal, not of the condition.
    segment.batch(&Schema::empty()).map_err(|error| RowsError::storage("the journal", error))
}

/// A single partition keeps the rows in their order.
fn in_memory(rows: RecordBatch) -> Result<DataFrame, RowsError> {
    let mut config = SessionConfig::new().with_target_partitions(1);
    config.options_mut().sql_parser.enable_ident_normalization = false;
    Ok(SessionContext::new_with_config(config).read_batch(rows)?)
}

/// Translates the condition for these rows. Fails if it would miss hashed values.
async fn checked(rows: &DataFrame, condition: &RowCondition) -> Result<TableCondition, RowsError> {
    let predicate = translated(rows, condition).await?;
    for (column, is_hash) in &predicate.hashes {
        let hashes = rows.clone().filter(parse_condition(rows, is_hash)?)?.limit(0, Some(1))?;
        if hashes.count().await? > 0 {
            return Err(refusal(column, "has hashed values"));
        }
    }
    Ok(predicate)
}

/// Translates the condition to SQL for these rows, which must be complete requests. A large request has its
/// parameters only in the first row, so a condition on them takes its result for all rows from that row.
pub(super) async fn translated(
    rows: &DataFrame,
    condition: &RowCondition,
) -> Result<TableCondition, RowsError> {
    let schema = rows.schema().inner();
    let mut parts = BTreeMap::new();
    for part in condition.for_table(schema)?.request_conditions {
        // Selects the ids of the requests in whose first row (`=`) or later rows (`>`) the part has this truth value.
        let decisions = |comparison: &str, truth: &str| {
            let condition =
                parse_condition(rows, &format!("\"row\" {comparison} 0 AND ({part}) IS {truth}"))?;
            rows.clone().filter(condition)?.select([ident("decision")])
        };

        // Lists the requests whose first row disagrees with a later one, and includes or excludes them by their ids.
        let mut sql = part.clone();
        for (first, others, id_clause) in
            [("TRUE", "NOT TRUE", "OR decision IN"), ("NOT TRUE", "TRUE", "AND decision NOT IN")]
        {
            // The rows that match are usually few, so they are the side that the join keeps in memory.
            let firsts = decisions("=", first)?;
            let later = decisions(">", others)?;
            let differing = if first == "TRUE" {
                firsts.intersect_distinct(later)
            } else {
                later.intersect_distinct(firsts)
            };
            let mut listed = Vec::new();
            for batch in differing?.collect().await? {
                let decisions = cast(batch.column(0), &DataType::Utf8)?;
                listed.extend(decisions.as_string::<i32>().iter().flatten().map(sql_string));
            }

            if !listed.is_empty() {
                sql = format!("({sql} {id_clause} ({}))", listed.join(", "));
            }
        }

        parts.insert(part, sql);
    }

    condition.with_parts(schema, &parts)
}

/// Returns the principal and the id of each job run with a row for which the condition holds.
async fn job_runs(rows: &DataFrame, condition: Expr) -> Result<BTreeSet<[String; 2]>, RowsError> {
    let has_run = fields_of(rows.schema().inner(), "parameters").iter().any(|field| field.name() == "run");
    let run = if has_run { get_field(ident("parameters"), "run") } else { lit("") };
    let matching = rows.clone().filter(parse_condition(rows, JOB_ROWS_CONDITION)?.and(condition))?;

    let mut runs = BTreeSet::new();
    for batch in matching.select([ident("principal"), run.alias("run")])?.distinct()?.collect().await? {
        let principals = cast(batch.column(0), &DataType::Utf8)?;
        let ids = cast(batch.column(1), &DataType::Utf8)?;
        for (principal, id) in principals.as_string::<i32>().iter().zip(ids.as_string::<i32>()) {
            runs.insert([principal.unwrap_or_default().to_owned(), id.unwrap_or_default().to_owned()]);
        }
    }
    Ok(runs)
}

impl SearchResult {
    /// Translates the condition for these rows, and notes the columns and hashes that it cannot search.
    async fn predicate(&mut self, rows: &DataFrame, condition: &RowCondition) -> Result<Expr, RowsError> {
        let predicate = checked(rows, condition).await?;
        let is_missing_everywhere = |column: &String| !self.is_recorded || self.missing.contains(column);
        self.missing = predicate.missing.into_iter().filter(is_missing_everywhere).collect();
        self.is_recorded = true;

        if !predicate.lost_keys.is_empty() {
            let lost = rows.clone().filter(parse_condition(rows, &predicate.lost_keys.join(" OR "))?)?;
            let time = || ident("time");
            for batch in
                lost.aggregate(vec![], vec![count(time()), min(time()), max(time())])?.collect().await?
            {
                let value = |column| {
                    cast(batch.column(column), &DataType::Int64)
                        .map(|it| it.as_primitive::<Int64Type>().value(0))
                };
                if value(0)? > 0 {
                    self.with_lost_key.push((value(0)?.unsigned_abs(), value(1)?, value(2)?));
                }
            }
        }

        Ok(parse_condition(rows, &predicate.sql)?)
    }

    /// Notes the jobs whose input did not have a field that the condition needs, because their rows may be about the
    /// person.
    async fn add_unsearched_jobs(
        &mut self,
        rows: &DataFrame,
        condition: &RowCondition,
        predicate: &Expr,
    ) -> Result<(), RowsError> {
        let schema = rows.schema().inner();
        let compared_fields = condition.for_table(schema)?.compared_fields;
        if !compared_fields.keys().any(|name| name.starts_with(KEPT_PREFIX)) {
            return Ok(());
        }

        let runs = job_runs(rows, lit(true)).await?;
        if runs.is_empty() {
            return Ok(());
        }

        let mut absent_fields: BTreeMap<[String; 2], BTreeSet<String>> = BTreeMap::new();
        for (name, columns) in compared_fields {
            let has_value = columns
                .iter()
                .fold("FALSE".to_owned(), |sql, column| format!("{sql} OR ({column} IS NOT NULL)"));
            let has_value = parse_condition(rows, &has_value)?;
            let with_value = job_runs(rows, has_value).await?;
            for run in runs.difference(&with_value) {
                absent_fields.entry(run.clone()).or_default().insert(name.clone());
            }
        }

        // Finds the runs with a row that would match if their absent fields had the wanted values.
        let distinct: BTreeSet<BTreeSet<String>> = absent_fields.values().cloned().collect();
        for absent in distinct {
            let Some(sql) = condition.assuming(schema, &absent)? else { continue };
            let may_match = parse_condition(rows, &sql)?.and(predicate.clone().is_not_true());
            let mut unsearched = job_runs(rows, may_match).await?;
            unsearched.retain(|run| absent_fields.get(run) == Some(&absent));
            self.unsearched_jobs.extend(unsearched.into_iter().map(|[principal, _]| principal));
        }
        Ok(())
    }

    async fn add_upstream_ids(&mut self, rows: &DataFrame, predicate: &Expr) -> Result<(), RowsError> {
        let parameters = fields_of(rows.schema().inner(), "parameters").iter().map(|field| field.name());
        let ids = parameters.filter(|name| name.starts_with(UPSTREAM_ID_PREFIX));
        let ids = Vec::from_iter(ids.map(|name| get_field(ident("parameters"), name.as_str())));
        if ids.is_empty() {
            return Ok(());
        }
        // A large request has its parameters only in the first row.
        let wanted = rows.clone().filter(predicate.clone().or(ident("row").eq(lit(0))))?;
        let mut batches = wanted.select([vec![ident("decision")], ids].concat())?.execute_stream().await?;
        while let Some(batch) = batches.next().await {
            let batch = batch?;
            let decisions = cast(batch.column(0), &DataType::Utf8)?;
            for ids in &batch.columns()[1..] {
                let ids = cast(ids, &DataType::Utf8)?;
                for (decision, id) in decisions.as_string::<i32>().iter().zip(ids.as_string::<i32>()) {
                    if let Some(request) = decision.and_then(|decision| self.requests.get_mut(decision)) {
                        request.upstream.extend(id.map(str::to_owned));
                    }
                }
            }
        }
        Ok(())
    }

    async fn add(&mut self, rows: &DataFrame, condition: &RowCondition) -> Result<(), RowsError> {
        let predicate = self.predicate(rows, condition).await?;
        self.add_unsearched_jobs(rows, condition, &predicate).await?;

        let columns = ["decision", "request_id", "time", "row"].map(ident).into_iter();
        let columns =
            Vec::from_iter(columns.chain([super::labels::or_null(rows, "item_key", DataType::Utf8)]));
        let mut matching = rows.clone().filter(predicate.clone())?.select(columns)?.execute_stream().await?;
        let mut has_any = false;
        while let Some(batch) = matching.next().await {
            let batch = batch?;
            let decisions = cast(batch.column(0), &DataType::Utf8)?;

            let ids = cast(batch.column(1), &DataType::Utf8)?;
            let times = cast(batch.column(2), &DataType::Int64)?;
            let indexes = cast(batch.column(3), &DataType::Int64)?;
            let texts = decisions.as_string::<i32>().iter().zip(ids.as_string::<i32>());
            let numbers = times.as_primitive::<Int64Type>().iter().zip(indexes.as_primitive::<Int64Type>());
            for (((decision, request_id), (time, row)), item_key) in
                texts.zip(numbers).zip(batch.column(4).as_string::<i32>())
            {
                let request = self.requests.entry(decision.unwrap_or_default().to_owned()).or_default();
                request.request_id = request_id.map(str::to_owned);
                request.time = time.unwrap_or_default();
                let row = row.and_then(|row| u32::try_from(row).ok());
                request.rows.extend(row);
                request.item_keys.extend(row.zip(item_key.map(str::to_owned)));
                has_any = true;
            }
        }

        if !has_any {
            return Ok(());
        }

        self.add_upstream_ids(rows, &predicate).await?;

        // Marks the requests that also have rows that do not match. All rows of a request are in this table.
        let others = rows.clone().filter(predicate.is_not_true())?.select([ident("decision")])?;
        let mut others = others.execute_stream().await?;
        while let Some(batch) = others.next().await {
            for decision in cast(batch?.column(0), &DataType::Utf8)?.as_string::<i32>().iter().flatten() {
                if let Some(request) = self.requests.get_mut(decision) {
                    request.has_other_rows = true;
                }
            }
        }
        Ok(())
    }
}
