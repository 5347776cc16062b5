//! Computes the rows of the SQL table `ground_truth`: the label of each prediction that a quality report measures.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use datafusion::arrow::array::{
    ArrayRef, BooleanArray, Float64Array, Int64Array, RecordBatch, StringArray, UInt32Array,
};
use datafusion::arrow::compute::{cast, take};
use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef, TimeUnit, TimestampMicrosecondType};
use datafusion::parquet::arrow::ArrowWriter;
use datafusion::parquet::errors::ParquetError;
use datafusion::parquet::file::properties::{EnabledStatistics, WriterProperties};
use parking_lot::Mutex;
use starling_rows::RowsError;
use starling_statistics::quality::QualityQuery;

use super::label_entries::LabelMatch;
use super::label_join::{LabelJoin, MatchCounts};
use super::labels::Value;
use super::{HashFunction, join_notes, near_misses};
use crate::tables::query::{LoggedTables, spare_bytes};
use crate::tables::scan::{LogBatch, LogField, LogFiles, for_each_batch};

pub(crate) const PREDICTED_AT: &str = "predicted_at";
const ROW_GROUP_ROWS: usize = 1 << 17;

/// The sources of the labels of the models that a query may read.
pub struct LabelSources {
    /// The settings of each model; the time ranges are ignored. The labels of any other model come from feedback.
    pub queries: BTreeMap<String, QualityQuery>,
    /// The error for each model whose label table this node may not read.
    pub refusals: BTreeMap<String, String>,
    pub hash: HashFunction,
    /// Limits this process for good to the locations of label tables. No table of the log can be opened afterwards.
    pub confine: Box<dyn Fn() + Send + Sync>,
}

pub(crate) fn schema() -> SchemaRef {
    let columns = [
        ("model", DataType::Utf8),
        ("decision", DataType::Utf8),
        ("row", DataType::Int32),
        (PREDICTED_AT, DataType::Timestamp(TimeUnit::Microsecond, Some("UTC".into()))),
        ("label", DataType::Utf8),
        ("value", DataType::Float64),
        ("is_default", DataType::Boolean),
    ];
    Arc::new(Schema::new(columns.map(|(name, data_type)| Field::new(name, data_type, true)).to_vec()))
}

impl LabelSources {
    pub(crate) fn has_table(&self, model: &str) -> bool {
        self.queries.get(model).is_some_and(|query| query.labels.is_some())
    }

    /// Writes the rows for the predictions of these `times` to a Parquet file. Returns their number, and notes. Only
    /// the labels of one model are in memory at a time.
    pub(crate) async fn write(
        &self,
        recordings: &[LoggedTables],
        times: Range<i64>,
        path: &Path,
    ) -> Result<(u64, Vec<String>), RowsError> {
        let mut logs = Vec::new();
        for recording in recordings {
            if let Some(refusal) = self.refusals.get(&recording.model) {
                return Err(RowsError::Refused(refusal.clone()));
            }
            logs.push((recording, LogFiles::open(&recording.tables).await?));
        }
        logs.retain(|(_, log)| !log.is_empty());
        // Feedback is stored in the log, so it is read before `confine`.
        logs.sort_by_key(|(recording, _)| self.has_table(&recording.model));

        let writer = Mutex::new(LabelFile::create(path)?);
        let mut notes = Vec::new();
        for (recording, log) in logs {
            let model = recording.model.as_str();
            if self.has_table(model) {
                (self.confine)();
            }
            let settings = self.queries.get(model).cloned();
            let settings =
                settings.unwrap_or_else(|| QualityQuery { now_us: i64::MAX, ..QualityQuery::default() });
            let query = QualityQuery { from_us: times.start, until_us: times.end, ..settings };

            let join = Box::pin(LabelJoin::open(&query, recording, &log, &self.hash, times.clone())).await?;
            let matches = Export::new(model, &join).write(&writer)?;
            let own = describe(&query, &join, &matches)?;
            notes.extend(own.into_iter().map(|note| format!("ground_truth of {model}: {note}")));
        }
        Ok((writer.into_inner().finish()?, notes))
    }
}

/// A Parquet file that one query reads once. Compression, statistics and dictionaries would only cost time.
struct LabelFile {
    writer: ArrowWriter<File>,
    bytes_max: u64,
}

impl LabelFile {
    fn create(path: &Path) -> Result<Self, RowsError> {
        let properties = WriterProperties::builder()
            .set_statistics_enabled(EnabledStatistics::None)
            .set_dictionary_enabled(false)
            .set_max_row_group_row_count(Some(ROW_GROUP_ROWS));
        let writer = ArrowWriter::try_new(File::create(path)?, schema(), Some(properties.build()));
        Ok(Self { writer: writer.map_err(unwritable)?, bytes_max: spare_bytes(path)? })
    }

    fn write(&mut self, rows: &RecordBatch) -> Result<(), RowsError> {
        if self.writer.bytes_written() as u64 > self.bytes_max {
            let reason = format!("the disk has no space for `ground_truth`; limit its `{PREDICTED_AT}`");
            return Err(RowsError::Refused(reason));
        }
        self.writer.write(rows).map_err(unwritable)
    }

    /// Returns the number of rows.
    fn finish(self) -> Result<u64, RowsError> {
        Ok(self.writer.close().map_err(unwritable)?.file_metadata().num_rows().unsigned_abs())
    }
}

fn unwritable(error: ParquetError) -> RowsError {
    RowsError::storage("ground_truth", error)
}

/// The notes on predictions and labels that have no row.
fn describe(
    query: &QualityQuery,
    join: &LabelJoin<'_>,
    matches: &MatchCounts,
) -> Result<Vec<String>, RowsError> {
    let labels = &join.labels;
    let mut notes = join_notes::build(query, labels, &labels.counts(), matches, &BTreeMap::new());
    notes.extend(join.superseded.note());
    notes.extend(near_misses::find(labels, &join.key, &join.groups)?.1);
    if matches.pending > 0 && query.after.is_some() {
        notes.push(format!("{} predictions are younger than `after`, and have no row yet.", matches.pending));
    }
    Ok(notes)
}

/// Turns the logged predictions of one model into rows of the table.
struct Export<'a> {
    model: &'a str,
    join: &'a LabelJoin<'a>,
    /// The columns `label` and `value` for each of the labels' values.
    names: StringArray,
    numbers: Float64Array,
}

impl<'a> Export<'a> {
    fn new(model: &'a str, join: &'a LabelJoin<'a>) -> Self {
        let values = &join.labels.values;
        let number = |value: &Value| if let Value::Number(number) = value { Some(*number) } else { None };
        let names = StringArray::from_iter_values(values.iter().map(Value::name));
        Self { model, join, names, numbers: values.iter().map(number).collect() }
    }

    fn write(&self, writer: &Mutex<LabelFile>) -> Result<MatchCounts, RowsError> {
        let mut fields = self.join.fields(true);
        fields.push(LogField::column("decision"));
        let matches = Mutex::new(MatchCounts::default());
        for_each_batch(&self.join.groups, &fields, |_, batch| match self.rows(&batch, &matches)? {
            Some(rows) => writer.lock().write(&rows),
            None => Ok(()),
        })?;
        Ok(matches.into_inner())
    }

    fn rows(&self, batch: &LogBatch, matches: &Mutex<MatchCounts>) -> Result<Option<RecordBatch>, RowsError> {
        let join = self.join;
        let Some(predictions) = join.read(batch)? else { return Ok(None) };
        let decisions = predictions.others.first().and_then(|types| types.first());
        let Some((decisions, row_indexes)) = decisions.zip(predictions.row_indexes.as_ref()) else {
            return Ok(None);
        };

        let times: &[i64] = predictions.times.values();
        let (measured, pending) = join.measured_rows(&predictions);
        let (_, label_matches) = join.look_up(predictions.key, Some(row_indexes), times, &measured)?;
        matches.lock().add(&label_matches, pending);

        let mut rows = Vec::new();
        let mut labels = Vec::new();
        let mut is_default = Vec::new();
        for (row, label_match) in measured.into_iter().zip(label_matches) {
            let Some(label) = join.label(label_match) else { continue };
            rows.push(row);
            labels.push(label);
            is_default.push(!matches!(label_match, Some(LabelMatch::Label { .. })));
        }

        let predicted_at = Int64Array::from_iter_values(rows.iter().map(|row| times[*row as usize]));
        let rows = UInt32Array::from(rows);
        let labels = UInt32Array::from(labels);
        let columns: Vec<ArrayRef> = vec![
            Arc::new(StringArray::from_iter_values(std::iter::repeat_n(self.model, rows.len()))),
            cast(&take(decisions, &rows, None)?, &DataType::Utf8)?,
            cast(&take(row_indexes, &rows, None)?, &DataType::Int32)?,
            Arc::new(predicted_at.reinterpret_cast::<TimestampMicrosecondType>().with_timezone("UTC")),
            take(&self.names, &labels, None)?,
            take(&self.numbers, &labels, None)?,
            Arc::new(BooleanArray::from(is_default)),
        ];
        Ok(Some(RecordBatch::try_new(schema(), columns)?))
    }
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::array::new_null_array;

    use super::*;

    #[test]
    fn a_file_that_outgrows_the_disk_is_refused_with_a_remedy() {
        let folder = tempfile::tempdir().unwrap();
        let mut file = LabelFile::create(&folder.path().join("labels.parquet")).unwrap();
        file.bytes_max = 100;
        let nulls = |field: &Arc<Field>| new_null_array(field.data_type(), ROW_GROUP_ROWS);
        let rows = RecordBatch::try_new(schema(), schema().fields().iter().map(nulls).collect()).unwrap();

        let refusal = (0..3).find_map(|_| file.write(&rows).err()).unwrap();
        assert!(refusal.to_string().contains("limit its `predicted_at`"), "{refusal}");
    }
}
