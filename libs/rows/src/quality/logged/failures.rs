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
pub(super) fn count<Loader>(
    measurement: &QualityMeasurement<'_>,
    Pair { versions: labels, ordinals, .. }: &Pair<Loader>,
    groups: &[RowGroup],
) -> Result<[AssignedRequests; 2], RowsError> {
    let coded = ["outcome", "version"].map(|name| LogField::column(name).with_dictionary());
    let fields = [["time", "decision"].map(LogField::column), coded].concat();
    let period = measurement.query.from_us..measurement.query.until_us;
    let totals = Mutex::new([AssignedRequests::default(); 2]);
    for_each_batch(groups, &fields, |_, batch| {
        let [time, decision, outcome, version] = &batch.fields[..] else { return Ok(()) };
        let ([time], [decision], [outcome], [version]) =
            (&time[..], &decision[..], &outcome[..], &version[..])
        else {
            return Ok(());
        };
        let times = integers(time)?;
        let ids = cast(decision, &DataType::Utf8)?;
        let versions = Codes::new(version)?;
        let ids = ids.as_string::<i32>();
        let is_ok = Codes::new(outcome)?.is_any_of(&["OK"]);
        let is_answered_by = labels.each_ref().map(|version| versions.is_any_of(&[version]));
        let starts_request = |row: usize| row == 0 || ids.value(row - 1) != ids.value(row);
        let rows = (0..batch.rows).filter(|row| period.contains(&times.value(*row)) && starts_request(*row));
        let assigned = rows.filter_map(|row| {
            let ordinal = (measurement.assignment_of)(ids.value(row))?.ordinal?;
            Some((row, ordinals.iter().position(|own| *own == ordinal)?))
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
