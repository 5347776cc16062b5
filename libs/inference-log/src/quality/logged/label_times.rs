//! Reads the time column of a label table, which specifies when each label was observed.

use datafusion::arrow::array::{Array, ArrayRef, AsArray, Int64Array};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Int64Type, TimeUnit};
use jiff::Timestamp;
use jiff::civil::Time;
use jiff::tz::{Offset, TimeZone};
use starling_reason::Reason;
use starling_rows::RowsError;
use starling_rows::times::{DATE_BYTES, WrittenTime};

pub(super) const MINUTE_US: i64 = 60_000_000;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LabelTime {
    /// Microseconds since 1970.
    pub micros: i64,
    /// For a date, the length of that day in its zone; the outcome happened at any time of it. Otherwise 0.
    pub day_minutes: u16,
}

/// Reads times, and remembers what could explain labels that come too early.
#[derive(Debug, Default)]
pub(super) struct TimeReader {
    /// The zone of times that have none; `None` for UTC.
    zone: Option<TimeZone>,
    has_midnights: bool,
    has_other_times: bool,
    has_times_without_zone: bool,
}

impl TimeReader {
    pub(super) fn new(zone: Option<&str>) -> Result<Self, RowsError> {
        let zone = zone.map(starling_timing::time_zone).transpose();
        let zone = zone.map_err(|error| RowsError::Refused(format!("labels.timeZone: {error}")))?;
        Ok(Self { zone, ..Self::default() })
    }

    pub(super) fn read(&mut self, column: &ArrayRef) -> Result<Vec<Option<LabelTime>>, RowsError> {
        let advice = "`labels.query` can convert it, for example with to_timestamp()";
        let (is_date, has_zone) = match column.data_type() {
            DataType::Timestamp(_, zone) => (false, zone.is_some()),
            DataType::Date32 | DataType::Date64 => (true, false),
            number if number.is_numeric() => {
                let problem = format!("labels.time: the column has numbers and not timestamps; {advice}");
                return Err(RowsError::Refused(problem));
            }
            _ => return self.read_texts(&cast(column, &DataType::Utf8)?, advice),
        };
        Ok(in_micros(column)?.iter().map(|micros| Some(self.time(micros?, is_date, has_zone))).collect())
    }

    fn read_texts(&mut self, texts: &ArrayRef, advice: &str) -> Result<Vec<Option<LabelTime>>, RowsError> {
        let time = |text: Option<&str>| match (text, text.and_then(WrittenTime::parse)) {
            (Some(text), Some(time)) => {
                let micros = time.instant_in(Some(&TimeZone::UTC)).map(Timestamp::as_microsecond);
                Ok(micros
                    .map(|micros| self.time(micros, text.trim().len() == DATE_BYTES, time.instant.is_some())))
            }
            (Some(text), None) if !starling_rows::typing::is_missing(text) => {
                let describe = |value: &str| {
                    format!(
                        "labels.time: {value} is not a time such as 2025-03-01 or 2025-03-01T14:30:00Z; {advice}"
                    )
                };
                Err(RowsError::Unusable(Reason::quoting(describe("a value"), describe(&format!("'{text}'")))))
            }
            _ => Ok(None),
        };
        texts.as_string::<i32>().iter().map(time).collect()
    }

    /// If the time has no zone, the caller must have parsed `micros` as UTC.
    fn time(&mut self, micros: i64, is_date: bool, has_zone: bool) -> LabelTime {
        let Ok(written) = Timestamp::from_microsecond(micros).map(|time| Offset::UTC.to_datetime(time))
        else {
            return LabelTime { micros, day_minutes: 0 };
        };
        let is_midnight = written.time() == Time::midnight();
        self.has_midnights |= is_midnight && !is_date;
        self.has_other_times |= !is_midnight;
        self.has_times_without_zone |= !has_zone;
        let zone = if has_zone { None } else { self.zone.as_ref() };
        let in_zone = |time| {
            zone.map_or_else(|| Offset::UTC.to_timestamp(time), |zone| zone.to_timestamp(time))
                .ok()
                .map(Timestamp::as_microsecond)
        };
        let begin = in_zone(written).unwrap_or(micros);
        let end = is_date.then(|| in_zone(written.tomorrow().ok()?)).flatten().unwrap_or(begin);
        LabelTime { micros: begin, day_minutes: ((end - begin) / MINUTE_US) as u16 }
    }

    /// A likely reason why labels seem to be older than their predictions, as a sentence.
    pub(super) fn likely_fault(&self) -> Option<&'static str> {
        if self.has_midnights && !self.has_other_times {
            return Some(
                "All their times are midnight, so they are probably dates without a time; `labels.query` can cast them to DATE, which covers the whole day.",
            );
        }
        (self.has_times_without_zone && self.zone.is_none())
            .then_some("Their times have no zone and are read as UTC; `labels.timeZone` sets it.")
    }
}

fn in_micros(column: &ArrayRef) -> Result<Int64Array, RowsError> {
    let times = cast(column, &DataType::Timestamp(TimeUnit::Microsecond, None))?;
    Ok(cast(&times, &DataType::Int64)?.as_primitive::<Int64Type>().clone())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use datafusion::arrow::array::StringArray;

    use super::*;

    #[test]
    fn the_zone_applies_only_to_times_without_one() {
        let cases = [
            ("2025-07-01 12:00:00", "2025-07-01T10:00:00Z"),
            ("2025-01-01T12:00:00.5", "2025-01-01T11:00:00.5Z"),
            ("2025-07-01", "2025-06-30T22:00:00Z"),
            ("2025-07-01T12:00:00Z", "2025-07-01T12:00:00Z"),
            ("2025-07-01 12:00:00-05:00", "2025-07-01T17:00:00Z"),
        ];
        let texts: ArrayRef = Arc::new(StringArray::from_iter_values(cases.map(|(text, _)| text)));
        let times = TimeReader::new(Some("Europe/Berlin")).unwrap().read(&texts).unwrap();
        for (time, (text, expected)) in times.into_iter().zip(cases) {
            assert_eq!(
                Timestamp::from_microsecond(time.unwrap().micros).unwrap().to_string(),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn a_date_spans_the_length_of_its_day_in_the_zone() {
        let texts = ["2025-03-30", "2025-10-26", "2025-10-27", "2025-10-26 12:00:00"];
        let texts: ArrayRef = Arc::new(StringArray::from_iter_values(texts));
        for (zone, hours) in [(Some("Europe/Berlin"), [23, 25, 24, 0]), (None, [24, 24, 24, 0])] {
            let times = TimeReader::new(zone).unwrap().read(&texts).unwrap();
            assert_eq!(Vec::from_iter(times.iter().flatten().map(|time| time.day_minutes / 60)), hours);
        }
    }
}
