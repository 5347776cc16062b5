//! Replays rows that a query has fetched from a cluster. The query uses only SQL that all releases support.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use datafusion::arrow::array::{Array, AsArray, RecordBatch, StringArray};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Int64Type};
use starling_rows::model::{RowModel, Tensor};
use starling_rows::scoring::RowReceiver;
use starling_rows::{RowsError, single_request};
use starling_tensors::names::letters;

use super::feeds::Feeds;
use super::windows::Windows;
use super::{ChosenRow, ReplayedModel, SkippedRows, condition, replay, requests};
use crate::tables::scan::{LogField, LogFiles, RowGroup};

/// Fetched rows of the inference log. The chosen rows are those whose predictions are wanted.
pub struct FetchedLog {
    log: LogFiles,
    groups: Vec<RowGroup>,
    chosen: Vec<ChosenRow>,
    /// The prediction id of each chosen row.
    decisions: Vec<String>,
}

impl FetchedLog {
    /// The query for the newest `limit` served rows that match the `condition`. It also fetches the other
    /// rows of their requests if the model needs them.
    pub fn query(
        replayed: &ReplayedModel,
        table: &str,
        last: Duration,
        condition: Option<&str>,
        limit: usize,
    ) -> String {
        let recent = recent(last);
        let condition = condition.map(|condition| format!(" AND ({condition})")).unwrap_or_default();
        let chosen = format!(
            r#"FROM "{table}" WHERE outcome = 'OK' AND {recent}{condition} ORDER BY time DESC, decision, "row" LIMIT {limit}"#
        );
        let columns = r#"time, decision, "row", inputs, "parameters""#;
        if !replayed.needs_complete_requests() {
            return format!("SELECT {columns}, true AS is_chosen {chosen}");
        }
        let requests = format!(
            r#"SELECT decision AS chosen_id, array_agg("row") AS chosen_rows FROM (SELECT time, decision, "row" {chosen}) GROUP BY decision"#
        );
        format!(
            r#"SELECT {columns}, array_has(chosen_rows, "row") AS is_chosen FROM ({requests}) JOIN "{table}" ON decision = chosen_id WHERE {recent}"#
        )
    }

    /// The query for the number of rows that [`Self::query`] would choose without a limit.
    pub fn count_query(table: &str, last: Duration, condition: &str) -> String {
        format!(
            r#"SELECT count(*) AS n FROM "{table}" WHERE outcome = 'OK' AND {} AND ({condition})"#,
            recent(last)
        )
    }

    /// The query whose result [`Self::condition`] needs.
    pub fn columns_query(table: &str) -> String {
        format!(r#"SELECT * FROM "{table}" LIMIT 0"#)
    }

    /// Makes a user's condition read each field under all its spellings and number types.
    pub async fn condition(condition: &str, columns: &Path) -> Result<String, RowsError> {
        Ok(condition::over_all_fields(condition, &LogFiles::from_file(columns).await?.schemas()[0]))
    }

    /// Opens the result of [`Self::query`], as Parquet.
    pub async fn open(file: &Path) -> Result<Self, RowsError> {
        let log = LogFiles::from_file(file).await?;
        let groups = log.row_groups(i64::MIN..i64::MAX).await?;
        let mut chosen = Vec::new();
        let mut decisions = Vec::new();
        for (group, rows) in (0..).zip(&groups) {
            for batch in rows.read(&["is_chosen", "time", "decision"].map(LogField::column), None).await? {
                let batch = batch?;
                let [is_chosen, times, ids] = &batch.fields.concat()[..] else {
                    return Err(RowsError::file(
                        file.display(),
                        "the result is missing columns of the inference log",
                    ));
                };
                let is_chosen = cast(is_chosen, &DataType::Boolean)?;
                let times = cast(times, &DataType::Int64)?;
                let ids = cast(ids, &DataType::Utf8)?;
                for row in is_chosen.as_boolean().values().set_indices() {
                    let sent_at = Some(times.as_primitive::<Int64Type>().value(row));
                    chosen.push(ChosenRow { group, position: (batch.position + row) as u32, sent_at });
                    decisions.push(ids.as_string::<i32>().value(row).to_owned());
                }
            }
        }
        Ok(Self { log, groups, chosen, decisions })
    }

    /// Returns each required input with the time since which callers have sent it. An input that every version
    /// requires has always been sent. For any other, this is the time of its first logged value.
    pub async fn sent_inputs(&self, versions: &[Arc<dyn RowModel>]) -> Result<Vec<(String, i64)>, RowsError> {
        let required = versions.iter().flat_map(|version| version.inputs()).filter(|input| !input.optional);
        let mut counts = HashMap::<String, usize>::new();
        required.clone().for_each(|input| *counts.entry(letters(&input.name)).or_default() += 1);
        let mut sent = Vec::new();
        for name in required.map(|input| input.name.as_str()) {
            let since = if counts[&letters(name)] >= versions.len() {
                Some(i64::MIN)
            } else {
                self.first_time_of(name).await?
            };
            sent.extend(since.map(|since| (name.to_owned(), since)));
        }
        Ok(sent)
    }

    async fn first_time_of(&self, input: &str) -> Result<Option<i64>, RowsError> {
        let fields = [LogField::column("time"), LogField::named("inputs", input)];
        let mut first = None;
        for group in &self.groups {
            for batch in group.read(&fields, None).await? {
                let batch = batch?;
                let Some(times) = batch.fields[0].first() else { continue };
                let times = cast(times, &DataType::Int64)?;
                let with_value =
                    (0..batch.rows).filter(|row| batch.fields[1].iter().any(|it| it.is_valid(*row)));
                first = with_value.map(|row| times.as_primitive::<Int64Type>().value(row)).chain(first).min();
            }
        }
        Ok(first)
    }

    /// Names an input of the model that no fetched row has. The text quotes no value.
    pub fn missing_input(&self, replayed: &ReplayedModel) -> Option<String> {
        Feeds::new(&self.log, replayed).err().map(|error| error.to_string())
    }

    /// Gives the `receiver` the prediction id and the predictions of each chosen row.
    pub async fn replay(
        &self,
        replayed: &ReplayedModel,
        receiver: &mut impl RowReceiver,
    ) -> Result<SkippedRows, RowsError> {
        if self.chosen.is_empty() {
            return Ok(SkippedRows::default());
        }
        let mut receiver = WithIds { decisions: &self.decisions, receiver };
        Box::pin(replay(replayed, &self.log, &self.groups, &self.chosen, &mut receiver)).await
    }

    /// Converts up to `rows_max` chosen rows to one request per row. Rows that do not fit the model are left out.
    pub async fn each_alone(
        &self,
        replayed: &ReplayedModel,
        rows_max: usize,
    ) -> Result<Vec<Vec<Tensor>>, RowsError> {
        let requests = requests::each_alone(&self.chosen[..rows_max.min(self.chosen.len())]);
        let mut request_inputs = Vec::new();
        if requests.is_empty() {
            return Ok(request_inputs);
        }
        let feeds = Feeds::new(&self.log, replayed)?;
        let mut windows = Windows::new(&self.groups, &feeds.fields, &requests);
        while let Some(window) = windows.next().await? {
            for group in feeds.inputs(&window, &mut SkippedRows::default())? {
                request_inputs.extend(single_request::rows_alone(
                    &group.rows,
                    replayed.model.inputs(),
                    &group.feeds,
                )?);
            }
        }
        Ok(request_inputs)
    }
}

fn recent(last: Duration) -> String {
    format!("time > now() - interval '{} seconds'", last.as_secs())
}

/// Replaces each row's index by its prediction id.
struct WithIds<'a, Receiver> {
    decisions: &'a [String],
    receiver: &'a mut Receiver,
}

impl<Receiver: RowReceiver> RowReceiver for WithIds<'_, Receiver> {
    async fn receive(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        let indexes = rows.column(0).as_primitive::<Int64Type>().values().iter();
        let ids = StringArray::from_iter_values(indexes.map(|index| &self.decisions[*index as usize]));
        let names = rows.schema_ref().fields().iter().map(|field| field.name().as_str());
        let others = names.zip(rows.columns().iter().cloned()).skip(1);
        self.receiver
            .receive(RecordBatch::try_from_iter(
                [("decision", Arc::new(ids) as _)].into_iter().chain(others),
            )?)
            .await
    }
}
