//! Reads the labels into memory, as the small side of the join, and finds the label of a prediction.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use datafusion::arrow::array::{Array, ArrayRef, AsArray, Int64Array, RecordBatch};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Float64Type, Int64Type, TimeUnit};
use futures::StreamExt;
use starling_reason::Reason;
use starling_statistics::quality::LabelTable;

use super::codes::Codes;
use super::keys::{FastMap, JoinKey, for_each_key, with_row};
use super::{Budget, HashFunction, integers};
use crate::RowsError;
use crate::mapping::UsedColumn;
use crate::mapping::plan::{alike, listed};
use crate::quality::plain;
use crate::quarantine::Quarantine;
use crate::record::query::Recording;
use crate::record::scan::feedback_labels;
use crate::source::{Selection, Source};

const DAY_US: i64 = 86_400_000_000;
/// Memory for one label: its entry, its slot in the hash table, and a value of its own.
const LABEL_BYTES: usize = 80;
/// The value of labels that contradict each other.
const CONFLICT: u32 = u32::MAX;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Value {
    Number(f64),
    Text(String),
}

impl Value {
    /// A text is kept twice: as a value, and in the index of texts.
    fn text_bytes(&self) -> usize {
        match self {
            Self::Number(_) => 0,
            Self::Text(text) => 2 * text.len(),
        }
    }

    pub(super) fn name(&self) -> String {
        match self {
            Self::Number(number) => number.to_string(),
            Self::Text(text) => text.clone(),
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    key: u64,
    /// Microseconds since 1970; 0 if the labels have no time.
    time: i64,
    /// Index into the values.
    value: u32,
    /// The time is a date, so the outcome happened at any time of that day.
    is_date: bool,
}

/// The result of looking for a prediction's label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LabelMatch {
    /// Index into the values.
    Label(u32),
    Nothing,
    /// The key has labels, but none in the time after the prediction.
    OtherTime,
    Conflict,
}

/// How the predictions are joined.
#[derive(Debug, Clone, Default)]
pub(super) struct JoinRules {
    /// The log or the label table has the key as a number.
    pub is_numeric: bool,
    /// The key identifies a request, which may have several rows.
    pub is_per_request: bool,
    /// The times of the predictions. Labels that can belong to none of them are not kept.
    pub times: Range<i64>,
    /// Longest time from a prediction to its label, in microseconds.
    pub after: i64,
}

#[derive(Default)]
pub(super) struct LabelIndex {
    pub rules: JoinRules,
    pub values: Vec<Value>,
    pub notes: Vec<String>,
    /// Number of labels that were read.
    pub count: u64,
    /// The labels say which row of a request they are for.
    pub has_rows: bool,
    /// The type of the key, if the format of the table has types.
    pub key_type: Option<DataType>,
    has_times: bool,
    /// Sorted by key and time.
    entries: Vec<Entry>,
    by_key: FastMap<u64, Range<u32>>,
    by_text: HashMap<String, u32>,
    /// The keys as they were read, in case the log has them as hashes.
    keys: Vec<ArrayRef>,
    by_hash: OnceLock<FastMap<u64, u64>>,
    incomplete: u64,
}

impl LabelIndex {
    pub(super) async fn of_table(
        table: &LabelTable,
        rules: JoinRules,
        budget: &Budget,
    ) -> Result<Self, RowsError> {
        let unreadable = |error: RowsError| {
            // The messages of a source name the flag of `starling run`.
            let said = |text: String| {
                format!("the labels cannot be read: {}", text.replace("--query", "labels.query"))
            };
            RowsError::Unusable(error.reason().map(said))
        };
        let quarantine = Arc::new(Quarantine::new(None, u64::MAX));
        let selection = Selection {
            from: table.from.clone(),
            query: table.query.clone(),
            texts: vec![table.by.to_lowercase()],
            ..Selection::default()
        };
        let source = Box::pin(Source::open(&selection, Arc::clone(&quarantine))).await.map_err(unreadable)?;
        let columns = source.columns();
        let names = || columns.iter().map(|column| column.name().as_str());
        let used = |setting: &str, name: &str, is_text: bool| {
            let problem = match alike(name, names()).map(|index| &columns[index]) {
                Some(column) if !column.data_type().is_nested() => {
                    return Ok(UsedColumn { name: column.name().clone(), is_text });
                }
                Some(_) => format!("the column '{name}' has several values in each row"),
                None => format!("the label table has no column '{name}'; it has {}", listed(names())),
            };
            Err(RowsError::Refused(format!("{setting}: {problem}")))
        };
        let mut wanted =
            vec![used("labels.by", &table.by, true)?, used("labels.column", &table.column, false)?];
        wanted.extend(table.time.as_ref().map(|time| used("labels.time", time, true)).transpose()?);
        let row = used("", "row", false).ok().filter(|_| rules.is_per_request);
        let mut labels =
            Self { rules, has_times: table.time.is_some(), has_rows: row.is_some(), ..Self::default() };
        wanted.extend(row);
        let mut batches = source.read(&wanted, &[]).await.map_err(unreadable)?;
        while let Some(batch) = batches.next().await {
            let batch = batch.map_err(unreadable)?.fed()?;
            let known = labels.values.len();
            let (keys, values) = (batch.column(0), labels.intern_all(batch.column(1))?);
            budget.take(labels.values[known..].iter().map(Value::text_bytes).sum())?;
            labels.rules.is_numeric |= keys.data_type().is_numeric();
            labels.key_type = Some(keys.data_type().clone());
            let times = labels.has_times.then(|| times(batch.column(2))).transpose()?;
            let rows = batch.columns().last().filter(|_| labels.has_rows);
            budget.take(keys.get_array_memory_size().min(keys.len() * LABEL_BYTES))?;
            labels.keys.push(Arc::clone(keys));
            labels.add(keys, rows, &values, times, budget)?;
        }
        if let Some(first) = quarantine.first() {
            let count = quarantine.count();
            labels.notes.push(format!("{count} rows of the label table cannot be read. The first: {first}"));
        }
        Ok(labels.indexed())
    }

    /// Feedback belongs to its prediction however late it was sent, so its time is not read.
    pub(super) async fn of_feedback(
        recording: &Recording,
        rules: JoinRules,
        budget: &Budget,
    ) -> Result<Self, RowsError> {
        let sent = Box::pin(feedback_labels(recording)).await?;
        let mut batches =
            sent.select_columns(&["decision", "row", "label", "value"])?.execute_stream().await?;
        let mut labels = Self { rules, has_rows: true, ..Self::default() };
        while let Some(batch) = batches.next().await {
            let batch: RecordBatch = batch?;
            let (names, numbers) = (labels.intern_all(batch.column(2))?, labels.intern_all(batch.column(3))?);
            let values: Vec<_> =
                names.into_iter().zip(numbers).map(|(name, number)| name.or(number)).collect();
            labels.add(batch.column(0), Some(batch.column(1)), &values, None, budget)?;
        }
        Ok(labels.indexed())
    }

    /// Returns the index of the value; `None` if the text stands for no label.
    pub(super) fn intern(&mut self, text: &str) -> Option<u32> {
        if let Some(index) = self.by_text.get(text) {
            return Some(*index);
        }
        let name = plain(text);
        self.values.push(match name.parse::<f64>() {
            Ok(number) if number.is_finite() => Value::Number(number),
            Err(_) if !name.is_empty() => Value::Text(name),
            _ => return None,
        });
        let index = self.values.len() as u32 - 1;
        self.by_text.insert(text.to_owned(), index);
        Some(index)
    }

    fn intern_all(&mut self, column: &ArrayRef) -> Result<Vec<Option<u32>>, RowsError> {
        if column.data_type().is_numeric() && !column.data_type().is_integer() {
            let mut seen: FastMap<u64, u32> = FastMap::default();
            let mut intern = |number: f64| {
                *seen.entry(number.to_bits()).or_insert_with(|| {
                    // Adding 0 turns -0 into 0.
                    self.values.push(Value::Number(number + 0.0));
                    self.values.len() as u32 - 1
                })
            };
            let numbers = cast(column, &DataType::Float64)?;
            let numbers = numbers.as_primitive::<Float64Type>().iter();
            return Ok(numbers
                .map(|number| number.filter(|number| number.is_finite()).map(&mut intern))
                .collect());
        }
        let codes = Codes::of(column)?;
        let by_code: Vec<Option<u32>> = codes.texts.iter().map(|text| self.intern(text?)).collect();
        Ok(codes.rows.iter().map(|code| by_code[code? as usize]).collect())
    }

    fn add(
        &mut self,
        keys: &ArrayRef,
        rows: Option<&ArrayRef>,
        values: &[Option<u32>],
        times: Option<(Int64Array, Vec<bool>)>,
        budget: &Budget,
    ) -> Result<(), RowsError> {
        let rows = rows.map(integers).transpose()?;
        let (before, mut complete) = (self.entries.len(), 0);
        let JoinRules { is_numeric, times: predicted, after, .. } = self.rules.clone();
        let useful = predicted.start.saturating_sub(DAY_US)..predicted.end.saturating_add(after);
        for_each_key(keys, is_numeric, |index, key, _| {
            let Some(value) = values[index] else { return };
            let (time, is_date) = match &times {
                Some((times, _)) if times.is_null(index) => return,
                Some((times, dates)) => (times.value(index), dates[index]),
                None => (0, false),
            };
            let key = match &rows {
                Some(rows) if rows.is_null(index) => return,
                Some(rows) => with_row(key.fingerprint(), rows.value(index)),
                None => key.fingerprint(),
            };
            complete += 1;
            if times.is_none() || useful.contains(&time) {
                self.entries.push(Entry { key, time, value, is_date });
            }
        })?;
        self.count += complete;
        self.incomplete += values.iter().flatten().count() as u64 - complete;
        budget.take((self.entries.len() - before) * LABEL_BYTES)
    }

    /// Merges the duplicates, and builds the hash table.
    fn indexed(mut self) -> Self {
        self.entries.sort_unstable_by_key(|entry| (entry.key, entry.time));
        self.entries.dedup_by(|next, kept| {
            let is_duplicate = (next.key, next.time) == (kept.key, kept.time);
            if is_duplicate && self.values.get(next.value as usize) != self.values.get(kept.value as usize) {
                kept.value = CONFLICT;
            }
            is_duplicate
        });
        self.by_key.reserve(self.entries.len());
        let mut start = 0;
        for entries in self.entries.chunk_by(|one, other| one.key == other.key) {
            let end = start + entries.len() as u32;
            self.by_key.insert(entries[0].key, start..end);
            start = end;
        }
        if self.incomplete > 0 {
            let lack = if self.has_times { "key or time" } else { "key" };
            self.notes.push(format!("{} labels are left out because they have no {lack}.", self.incomplete));
        }
        self
    }

    /// Finds the newest label of the key in the time after the prediction.
    pub(super) fn find(&self, key: u64, predicted_at: i64) -> LabelMatch {
        let Some(range) = self.by_key.get(&key) else { return LabelMatch::Nothing };
        let mut entries = &self.entries[range.start as usize..range.end as usize];
        if self.has_times {
            let end = predicted_at.saturating_add(self.rules.after);
            entries = &entries[..entries.partition_point(|entry| entry.time <= end)];
        }
        let is_later = |entry: &&Entry| {
            !self.has_times
                || entry.time.saturating_add(if entry.is_date { DAY_US } else { 0 }) > predicted_at
        };
        match entries.last().filter(is_later) {
            None => LabelMatch::OtherTime,
            Some(Entry { value: CONFLICT, .. }) => LabelMatch::Conflict,
            Some(entry) => LabelMatch::Label(entry.value),
        }
    }

    /// The fingerprint of the label key that has this hash. The keys are hashed on the first call.
    pub(super) fn unhashed(&self, hashed: u64, hash: &HashFunction) -> Option<u64> {
        let by_hash = self.by_hash.get_or_init(|| {
            let mut by_hash = FastMap::default();
            let mut add = |text: &[u8], key: JoinKey<'_>| {
                by_hash.insert(JoinKey::Text(hash(text).as_bytes()).fingerprint(), key.fingerprint());
            };
            for keys in &self.keys {
                // These keys were read before, so they cause no error.
                let _ = for_each_key(keys, self.rules.is_numeric, |_, key, written| match key {
                    JoinKey::Text(text) => add(text, key),
                    JoinKey::Whole(number) => {
                        let digits = number.to_string();
                        add(digits.as_bytes(), key);
                        written
                            .filter(|text| *text != digits.as_bytes())
                            .into_iter()
                            .for_each(|text| add(text, key));
                    }
                });
            }
            by_hash
        });
        by_hash.get(&hashed).copied()
    }

    pub(super) fn has_times(&self) -> bool {
        self.has_times
    }
}

/// Microseconds since 1970, and whether each time is only a date. A time without a zone is in UTC.
fn times(column: &ArrayRef) -> Result<(Int64Array, Vec<bool>), RowsError> {
    let in_micros = |column: &ArrayRef| -> Result<Int64Array, RowsError> {
        let times = cast(column, &DataType::Timestamp(TimeUnit::Microsecond, None))?;
        Ok(cast(&times, &DataType::Int64)?.as_primitive::<Int64Type>().clone())
    };
    let advice = "`labels.query` can convert it, for example with to_timestamp()";
    match column.data_type() {
        DataType::Timestamp(..) => Ok((in_micros(column)?, vec![false; column.len()])),
        DataType::Date32 | DataType::Date64 => Ok((in_micros(column)?, vec![true; column.len()])),
        number if number.is_numeric() => Err(RowsError::Refused(format!(
            "labels.time: the column has numbers and not timestamps; {advice}"
        ))),
        _ => {
            let texts = cast(column, &DataType::Utf8)?;
            let (times, texts) = (in_micros(&texts)?, texts.as_string::<i32>());
            let mut unread =
                texts.iter().zip(&times).filter_map(|(text, time)| text.filter(|_| time.is_none()));
            if let Some(text) = unread.find(|text| !text.trim().is_empty()) {
                let said = |value: &str| {
                    format!(
                        "labels.time: {value} is not a time such as 2025-03-01 or 2025-03-01T14:30:00Z; {advice}"
                    )
                };
                return Err(RowsError::Unusable(Reason::quoting(
                    said("a value"),
                    said(&format!("'{text}'")),
                )));
            }
            Ok((times, texts.iter().map(|text| text.is_some_and(|text| !text.contains(':'))).collect()))
        }
    }
}
