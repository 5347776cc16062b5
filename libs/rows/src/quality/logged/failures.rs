//! Counts the live requests that each version of a comparison has failed to serve.

use datafusion::arrow::array::AsArray;
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::DataType;
use parking_lot::Mutex;
use starling_statistics::quality::AssignedRequests;

use super::codes::Codes;
use super::{Pair, QualityMeasurement, integers};
use crate::RowsError;
use crate::inference_log::scan::{LogField, RowGroup, for_each_batch};

/// A request has failed if the version that a rollout assigned did not serve it, even if another did.
/// Returns the counts of both versions, the baseline first.
pub(super) fn count<Loader>(
    measurement: &QualityMeasurement<'_>,
    Pair { versions: compared_versions, ordinals, .. }: &Pair<Loader>,
    groups: &[RowGroup],
) -> Result<[AssignedRequests; 2], RowsError> {
    let dictionary_fields = ["outcome", "version"].map(|name| LogField::column(name).with_dictionary());
    let fields = [["time", "decision"].map(LogField::column), dictionary_fields].concat();
    let period = measurement.query.from_us..measurement.query.until_us;
    let totals = Mutex::new([AssignedRequests::default(); 2]);
    for_each_batch(groups, &fields, |_, batch| {
        let [time, decision, outcome, version] = &batch.fields[..] else { return Ok(()) };
        // A field has one array for each type that it has in the file. These columns have a single type, so a batch
        // is skipped only if its file lacks one of them.
        let ([time], [decision], [outcome], [version]) =
            (&time[..], &decision[..], &outcome[..], &version[..])
        else {
            return Ok(());
        };
        let times = integers(time)?;
        let prediction_ids = cast(decision, &DataType::Utf8)?;
        let serving_versions = Codes::new(version)?;
        let prediction_ids = prediction_ids.as_string::<i32>();
        let is_ok = Codes::new(outcome)?.is_any_of(&["OK"]);
        let is_answered_by =
            compared_versions.each_ref().map(|version| serving_versions.is_any_of(&[version]));
        // The rows of one request are adjacent in the log and share a prediction id. Only the first is counted.
        let starts_request =
            |row: usize| row == 0 || prediction_ids.value(row - 1) != prediction_ids.value(row);
        let rows = (0..batch.rows).filter(|row| period.contains(&times.value(*row)) && starts_request(*row));
        let assigned = rows.filter_map(|row| {
            let ordinal = (measurement.assignment_of)(prediction_ids.value(row))?.ordinal?;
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
