//! Reads the ground truth labels, from a table or from feedback, into memory for the join with logged predictions.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::{Array, ArrayRef, AsArray, RecordBatch};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, FieldRef, Float64Type};
use futures::StreamExt;
use jiff::tz::TimeZone;
use starling_rows::RowsError;
use starling_rows::mapping::UsedColumn;
use starling_rows::mapping::plan::{listed, similar_names};
use starling_rows::quarantine::Quarantine;
use starling_rows::source::{CsvFormatOptions, Selection, Source};
use starling_rows::typing::is_missing;
use starling_statistics::quality::{LabelCounts, LabelTable, Pick, UnusableCause, UnusableLabels};

use super::codes::Codes;
use super::key_fields::KeyField;
use super::keys::{FastMap, combined, with_row};
use super::label_entries::{DAY_US, Entry, LabelEntries};
use super::label_times::{LabelTime, TimeReader};
use super::{Budget, integers};
use crate::quality::plain;
use crate::tables::query::LoggedTables;
use crate::tables::scan::feedback_labels;

/// Memory for one label: its entry, its slot in the hash table, and a value of its own.
const LABEL_BYTES: usize = 88;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Value {
    Number(f64),
    Text(String),
}

impl Value {
    /// A text is kept twice: as a value, and in the index of strings.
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

/// How the predictions are joined.
#[derive(Debug, Clone, Default)]
pub(super) struct JoinRules {
    /// For each field of the key, whether the inference log has it as a number.
    pub are_logged_as_numbers: Vec<bool>,
    /// For each field of the key, the zone of its times.
    pub zones: Vec<Option<TimeZone>>,
    /// The key identifies a request, which may have several rows.
    pub is_per_request: bool,
    /// The times of the predictions. Labels that can belong to none of them are not kept.
    pub times: Range<i64>,
    /// Longest time from a prediction to its label, in microseconds.
    pub after: i64,
    /// Strings that are labels even if they are words for a missing value.
    pub classes: Vec<String>,
}

#[derive(Default)]
pub(super) struct LabelIndex {
    pub rules: JoinRules,
    pub values: Vec<Value>,
    pub notes: Vec<String>,
    /// The labels specify which row of a request they are for.
    pub has_rows: bool,
    pub key_fields: Vec<KeyField>,
    /// `None` if the labels have no time.
    pub times: Option<TimeReader>,
    pub entries: LabelEntries,
    /// The labels that have been read so far.
    unsorted: Vec<Entry>,
    /// The counts that are known before the join.
    counts: LabelCounts,
    by_text: HashMap<String, u32>,
    /// The number of rows with each word for a missing value.
    missing_words: BTreeMap<String, u64>,
}

/// Replaces the flags of `starling run` in a message of a `Source` by the corresponding `labels` settings.
fn with_field_names(text: &str) -> String {
    text.replace("--query", "labels.query").replace("--text", "labels.text").replace("--csv ", "labels.csv: ")
}

fn unreadable(error: RowsError) -> RowsError {
    let describe = |text: String| format!("the labels cannot be read: {}", with_field_names(&text));
    RowsError::Unusable(error.reason().map(describe))
}

fn used_column(
    columns: &[FieldRef],
    setting: &str,
    name: &str,
    is_text: bool,
) -> Result<UsedColumn, RowsError> {
    let names = || columns.iter().map(|column| column.name().as_str());
    let problem = match similar_names(name, names()).map(|index| &columns[index]) {
        Some(column) if !column.data_type().is_nested() => {
            return Ok(UsedColumn::new(column.name(), is_text));
        }
        Some(_) if setting == "labels.column" => format!(
            "the column '{name}' has several values in each row; select one target with `labels.query`, and choose the same one with `score`, as in probabilities[2]"
        ),
        Some(_) => format!("the column '{name}' has several values in each row"),
        None => format!("the label table has no column '{name}'; it has {}", listed(names())),
    };
    Err(RowsError::Refused(format!("{setting}: {problem}")))
}

impl LabelIndex {
    fn new(rules: JoinRules) -> Self {
        let zones = rules.zones.iter().cloned().chain(std::iter::repeat(None));
        let fields = rules.are_logged_as_numbers.iter().zip(zones);
        let key_fields = fields.map(|(is_number, zone)| KeyField::new(*is_number, zone)).collect();
        Self { rules, key_fields, ..Self::default() }
    }

    pub(super) async fn from_table(
        table: &LabelTable,
        rules: JoinRules,
        budget: &Budget,
    ) -> Result<Self, RowsError> {
        let quarantine = Arc::new(Quarantine::new(None, u64::MAX));
        let csv = CsvFormatOptions::new(table.csv.iter().map(|(key, value)| (key.as_str(), value.as_str())));
        let selection = Selection {
            from: table.from.clone(),
            query: table.query.clone(),
            texts: table.by.iter().chain(&table.text).map(|name| name.to_lowercase()).collect(),
            csv: csv.map_err(|reason| RowsError::Refused(format!("labels.csv: {reason}")))?,
            ..Selection::default()
        };
        let source = Box::pin(Source::open(&selection, Arc::clone(&quarantine))).await.map_err(unreadable)?;

        let columns = source.columns();
        let mut wanted = table
            .by
            .iter()
            .map(|by| used_column(&columns, "labels.by", by, true))
            .collect::<Result<Vec<_>, _>>()?;
        wanted.push(used_column(&columns, "labels.column", &table.column, false)?);

        // The time may also be a field of the key, and a column is read only once.
        let time =
            table.time.as_ref().map(|time| used_column(&columns, "labels.time", time, true)).transpose()?;
        let time = time.map(|time| {
            wanted.iter().position(|column| column.name == time.name).unwrap_or_else(|| {
                wanted.push(time);
                wanted.len() - 1
            })
        });

        // The column `row` is optional, so the error is discarded and needs no setting name.
        let row = if rules.is_per_request { used_column(&columns, "", "row", false).ok() } else { None };
        let mut labels = Self { has_rows: row.is_some(), ..Self::new(rules) };
        labels.times = time.map(|_| TimeReader::new(table.time_zone.as_deref())).transpose()?;
        labels
            .notes
            .extend(source.notes().iter().map(|note| format!("The label table: {}", with_field_names(note))));
        wanted.extend(row);

        let mut batches = source.read(&wanted, &[]).await.map_err(unreadable)?;
        while let Some(batch) = batches.next().await {
            let batch = batch.map_err(unreadable)?.fed()?;
            let known = labels.values.len();
            let keys = &batch.columns()[..table.by.len()];
            let values = labels.intern_all(batch.column(table.by.len()))?;
            budget.take(labels.values[known..].iter().map(Value::text_bytes).sum())?;

            let times = labels
                .times
                .as_mut()
                .zip(time)
                .map(|(reader, time)| reader.read(batch.column(time)))
                .transpose()?;

            let rows = if labels.has_rows { batch.columns().last() } else { None };
            for (field, keys) in labels.key_fields.iter_mut().zip(keys) {
                budget.take(keys.get_array_memory_size().min(keys.len() * LABEL_BYTES))?;
                field.batches.push(Arc::clone(keys));
            }

            labels.add(keys, rows, &values, times.as_deref(), budget)?;
        }

        if let Some(first) = quarantine.first() {
            let count = quarantine.count();
            labels.notes.push(format!("{count} rows of the label table cannot be read. The first: {first}"));
        }

        Ok(labels.indexed(table.pick))
    }

    /// Feedback belongs to its prediction however late it was sent, so its time is not read.
    pub(super) async fn from_feedback(
        recording: &LoggedTables,
        rules: JoinRules,
        budget: &Budget,
    ) -> Result<Self, RowsError> {
        let (sent, not_served) = Box::pin(feedback_labels(recording, &rules.times)).await?;
        let mut batches =
            sent.select_columns(&["decision", "row", "label", "value"])?.execute_stream().await?;
        let counts = LabelCounts { read: not_served, not_served, ..LabelCounts::default() };
        let mut labels = Self { has_rows: true, counts, ..Self::new(rules) };
        labels.notes.extend((not_served > 0).then(|| {
            format!("{not_served} labels are for items that their request has not returned. Check that feedback spells each id as the request did.")
        }));
        while let Some(batch) = batches.next().await {
            let batch: RecordBatch = batch?;
            let names = labels.intern_all(batch.column(2))?;
            let numbers = labels.intern_all(batch.column(3))?;
            let values: Vec<_> =
                names.into_iter().zip(numbers).map(|(name, number)| name.or(number)).collect();
            labels.add(&batch.columns()[..1], Some(batch.column(1)), &values, None, budget)?;
        }
        Ok(labels.indexed(None))
    }

    /// Returns the index of the value; `None` if the text means a missing label.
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

        let codes = Codes::new(column)?;
        let mut rows = vec![0; codes.texts.len()];
        codes.rows.iter().flatten().for_each(|code| rows[code as usize] += 1);

        let value = |(text, rows): (Option<&str>, u64)| {
            let text = text?.trim();
            if text.is_empty() || !is_missing(text) || self.rules.classes.iter().any(|class| class == text) {
                return self.intern(text);
            }
            *self.missing_words.entry(text.to_owned()).or_default() += rows;
            None
        };
        let by_code: Vec<Option<u32>> = codes.texts.iter().zip(rows).map(value).collect();

        Ok(codes.rows.iter().map(|code| by_code[code? as usize]).collect())
    }

    /// The fingerprints of a batch of the labels' keys, which has one column for each field.
    pub(super) fn fingerprints(&self, keys: &[ArrayRef]) -> Result<Vec<Option<u64>>, RowsError> {
        let mut all = None;
        for (field, keys) in self.key_fields.iter().zip(keys) {
            all = Some(combined(all, field.plain(std::slice::from_ref(keys), keys.len())?));
        }
        Ok(all.unwrap_or_default())
    }

    fn add(
        &mut self,
        keys: &[ArrayRef],
        rows: Option<&ArrayRef>,
        values: &[Option<u32>],
        times: Option<&[Option<LabelTime>]>,
        budget: &Budget,
    ) -> Result<(), RowsError> {
        let keys = self.fingerprints(keys)?;
        let rows = rows.map(integers).transpose()?;
        let before = self.unsorted.len();
        let JoinRules { times: predicted, after, .. } = &self.rules;

        // A label with only a date has the time at which its day began. The margin is two days, because a day is
        // longer than 24 hours when the clocks are put back.
        let matchable_times =
            predicted.start.saturating_sub(2 * DAY_US)..predicted.end.saturating_add(*after);
        for (index, (key, value)) in keys.into_iter().zip(values).enumerate() {
            let Some(value) = *value else { continue };
            let key = match &rows {
                Some(rows) => {
                    key.and_then(|key| rows.is_valid(index).then(|| with_row(key, rows.value(index))))
                }
                None => key,
            };
            self.counts.read += 1;
            match key.zip(times.map_or_else(|| Some(LabelTime::default()), |times| times[index])) {
                None => self.counts.incomplete += 1,
                Some((_, time)) if times.is_some() && !matchable_times.contains(&time.micros) => {
                    self.counts.outside_range += 1
                }
                Some((key, time)) => self.unsorted.push(Entry::new(key, time, value)),
            }
        }

        budget.take((self.unsorted.len() - before) * LABEL_BYTES)
    }

    fn indexed(mut self, pick: Option<Pick>) -> Self {
        let unsorted = std::mem::take(&mut self.unsorted);
        let after = self.times.as_ref().map(|_| self.rules.after);
        let all = unsorted.len();
        let values = &self.values;
        let are_same = |one: u32, other: u32| values.get(one as usize) == values.get(other as usize);
        self.entries = LabelEntries::new(unsorted, after, pick, are_same);
        self.counts.duplicates = (all - self.entries.len()) as u64;
        if self.counts.incomplete > 0 {
            let count = self.counts.incomplete;
            let missing_part = if self.times.is_some() { "key or time" } else { "key" };
            self.notes.push(format!("{count} labels are left out because they have no {missing_part}."));
        }
        self.notes.extend(self.missing_words.iter().map(|(word, rows)| {
            format!("{rows} rows have '{word}' as their label, which counts as no label; if it is a class, list it in `classes`.")
        }));
        self
    }

    /// Counts the labels that cannot be used, by cause. `causes` adds the counts that the caller has found
    /// after the join.
    pub(super) fn unusable(&self, usable: u64, causes: &[(UnusableCause, u64)]) -> UnusableLabels {
        let LabelCounts { not_served, too_late, .. } = self.counts();
        let own = [(UnusableCause::NotServed, not_served), (UnusableCause::TooLate, too_late)];
        UnusableLabels::new(usable, &[causes, &own].concat())
    }

    /// The numbers of labels by their outcome in the join.
    pub(super) fn counts(&self) -> LabelCounts {
        let mut counts = self.counts;
        self.entries.count(&mut counts);
        counts
    }
}
