//! Counts the live requests that each version of a comparison has failed to serve.

use std::ops::Range;

use datafusion::arrow::array::AsArray;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::DataType;
use parking_lot::Mutex;
use starling_rows::RowsError;
use starling_statistics::quality::AssignedRequests;

use super::codes::Codes;
use super::{SplitAssignment, integers};
use crate::tables::scan::{LogField, RowGroup, for_each_batch};

/// A request has failed if the version that a rollout assigned did not serve it, even if another did.
/// Returns the counts of both versions, the baseline first.
pub(super) fn count(
    groups: &[RowGroup],
    period: Range<i64>,
    compared_versions: &[String; 2],
    ordinals: [u64; 2],
    assignment_of: fn(&str) -> Option<SplitAssignment>,
) -> Result<[AssignedRequests; 2], RowsError> {
    let dictionary_fields = ["outcome", "version"].map(|name| LogField::column(name).with_dictionary());
    let fields = Vec::from_iter(
        ["time", "decision", "row"].map(LogField::column).into_iter().chain(dictionary_fields),
    );
    let totals = Mutex::new([AssignedRequests::default(); 2]);
    for_each_batch(groups, &fields, |_, batch| {
        let [time, decision, position, outcome, version] = &batch.fields[..] else { return Ok(()) };

        // A field has one array for each type that it has in the file. These columns have a single type, so a batch
        // is skipped only if its file lacks one of them.
        let ([time], [decision], [position], [outcome], [version]) =
            (&time[..], &decision[..], &position[..], &outcome[..], &version[..])
        else {
            return Ok(());
        };

        let times = integers(time)?;
        let positions = integers(position)?;
        let prediction_ids = cast(decision, &DataType::Utf8)?;
        let serving_versions = Codes::new(version)?;
        let prediction_ids = prediction_ids.as_string::<i32>();
        let is_ok = Codes::new(outcome)?.is_any_of(&["OK"]);
        let is_answered_by =
            compared_versions.each_ref().map(|version| serving_versions.is_any_of(&[version]));

        // A request may span several batches or files, so only its first row is counted.
        let rows =
            (0..batch.rows).filter(|row| period.contains(&times.value(*row)) && positions.value(*row) == 0);
        let assigned = rows.filter_map(|row| {
            let ordinal = assignment_of(prediction_ids.value(row))?.ordinal?;
            let side = ordinals.iter().position(|compared| *compared == ordinal)?;
            Some((row, side))
        });
        let assigned = Vec::from_iter(assigned);
        let mut totals = totals.lock();
        for (row, side) in assigned {
            totals[side].all += 1;
            totals[side].failed += u64::from(!(is_ok[row] && is_answered_by[side][row]));
        }
        Ok(())
    })?;

    Ok(totals.into_inner())
}

#[cfg(test)]
mod tests {
    use std::iter::repeat_n;
    use std::sync::Arc;

    use datafusion::arrow::array::{ArrayRef, Int32Array, Int64Array, RecordBatch, StringArray};
    use datafusion::parquet::arrow::ArrowWriter;
    use starling_rows::source::BATCH_ROWS;

    use super::*;
    use crate::tables::scan::LogFiles;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_request_that_spans_batches_and_row_groups_counts_once() {
        let rows = BATCH_ROWS + 1;
        let repeated =
            |text: &str| -> ArrayRef { Arc::new(StringArray::from_iter_values(repeat_n(text, rows))) };
        let request = |id: &str, outcome: &str| {
            let columns: [(&str, ArrayRef); 5] = [
                ("time", Arc::new(Int64Array::from_value(1, rows))),
                ("decision", repeated(id)),
                ("row", Arc::new(Int32Array::from_iter_values(0..rows as i32))),
                ("outcome", repeated(outcome)),
                ("version", repeated("v2")),
            ];
            RecordBatch::try_from_iter(columns).unwrap()
        };
        let failed = request("a", "INTERNAL");
        let served = request("b", "OK");
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut writer = ArrowWriter::try_new(file.reopen().unwrap(), failed.schema(), None).unwrap();
        for group in [failed, served.slice(0, 1), served.slice(1, rows - 1)] {
            writer.write(&group).unwrap();
            writer.flush().unwrap();
        }
        writer.close().unwrap();

        let groups = LogFiles::from_file(file.path()).await.unwrap().row_groups(0..2).await.unwrap();
        let versions = ["v1", "v2"].map(str::to_owned);
        let to_candidate = |_: &str| Some(SplitAssignment { bucket: 0, ordinal: Some(2) });
        let counts = count(&groups, 0..2, &versions, [1, 2], to_candidate).unwrap();
        assert_eq!(counts.map(|requests| (requests.all, requests.failed)), [(0, 0), (2, 1)]);
    }
}
