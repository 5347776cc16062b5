//! Divides a time range into periods, for the reports on quality and drift.
//! Names that end in `_us` hold microseconds since 1970.

use std::time::Duration;

use jiff::civil::{Date, DateTime};
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp};
use starling_proto::admin::Calendar;
pub use starling_statistics::quality::Period;

use crate::duration;

/// Maximum number of periods of a report on drift, each of which takes two queries.
const DRIFT_PERIODS_MAX: usize = 100;

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum PeriodError {
    #[error("there would be more than {0} periods; choose longer ones")]
    TooMany(usize),
    #[error("'{0}' is not a time zone such as Europe/Berlin or UTC")]
    Zone(String),
    #[error("every_ms and calendar exclude each other")]
    Both,
    #[error("this node does not support the requested calendar period")]
    UnknownCalendar,
}

/// How a time range is divided.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeriodLength {
    /// Periods of this length, counted back from the end of the range.
    Length(Duration),
    /// Days, weeks from Monday, or months.
    Calendar(Calendar),
}

const CALENDARS: [(&str, Calendar); 3] =
    [("day", Calendar::Day), ("week", Calendar::Week), ("month", Calendar::Month)];

/// Finds a time zone by its name, such as `Europe/Berlin`. An empty name stands for UTC.
pub fn time_zone(name: &str) -> Result<TimeZone, PeriodError> {
    if name.is_empty() {
        Ok(TimeZone::UTC)
    } else {
        starling_timing::time_zone(name).map_err(|_| PeriodError::Zone(name.to_owned()))
    }
}

/// Parses a time or a date. A time without a UTC offset is local to `zone`, and a date means the start of that day.
/// Returns `None` unless the result is after the start of 1970.
pub fn time_in(zone: &TimeZone, text: &str) -> Option<Timestamp> {
    let in_zone = || zone.to_timestamp(text.parse::<DateTime>().ok()?).ok();
    text.parse().ok().or_else(in_zone).filter(|time: &Timestamp| time.as_second() > 0)
}

impl PeriodLength {
    /// Parses the command line's `--every`: a duration such as `6h`, or `day`, `week` or `month`.
    pub fn parse(text: &str) -> Result<Self, String> {
        if let Some((_, calendar)) = CALENDARS.iter().find(|(name, _)| *name == text) {
            return Ok(Self::Calendar(*calendar));
        }
        match duration::millis(text) {
            Ok(0) => Err("must be more than 0".to_owned()),
            Ok(millis) => Ok(Self::Length(Duration::from_millis(millis))),
            Err(problem) => Err(format!("{problem}, nor day, week or month")),
        }
    }

    /// The text that [`Self::parse`] reads.
    pub fn text(self) -> String {
        match self {
            Self::Length(length) => {
                duration::from_millis(starling_timing::as_millis(length)).replace(' ', "")
            }
            Self::Calendar(calendar) => {
                let found = CALENDARS.iter().find(|(_, known)| *known == calendar);
                found.map(|(name, _)| (*name).to_owned()).unwrap_or_default()
            }
        }
    }

    /// Reads the fields `every_ms` and `calendar` of a request.
    pub fn from_wire(every_ms: u64, calendar: i32) -> Result<Option<Self>, PeriodError> {
        match (every_ms, Calendar::try_from(calendar).map_err(|_| PeriodError::UnknownCalendar)?) {
            (0, Calendar::Unspecified) => Ok(None),
            (millis, Calendar::Unspecified) => Ok(Some(Self::Length(Duration::from_millis(millis)))),
            (0, calendar) => Ok(Some(Self::Calendar(calendar))),
            _ => Err(PeriodError::Both),
        }
    }

    /// Returns the fields `every_ms` and `calendar` of a request. An unused one is 0.
    pub fn to_wire(every: Option<Self>) -> (u64, i32) {
        match every {
            None => (0, 0),
            Some(Self::Length(length)) => (starling_timing::as_millis(length), 0),
            Some(Self::Calendar(calendar)) => (0, calendar.into()),
        }
    }

    /// The periods that cover the range, the oldest first. The first and the last are shortened to fit the range.
    pub fn divide(
        self,
        range: Period,
        zone: &TimeZone,
        periods_max: usize,
    ) -> Result<Vec<Period>, PeriodError> {
        let mut periods = Vec::new();
        let mut until_us = range.until_us;
        while until_us > range.from_us {
            if periods.len() == periods_max {
                return Err(PeriodError::TooMany(periods_max));
            }
            // If no earlier start can be computed, this period takes the rest of the range, so that the loop ends.
            let start = self.start_before(until_us, zone).filter(|start| *start < until_us);
            let from_us = start.unwrap_or(range.from_us).max(range.from_us);
            periods.push(Period { from_us, until_us });
            until_us = from_us;
        }
        periods.reverse();
        Ok(periods)
    }

    /// Divides the range that has the length `last` and ends at `until_us`, for a report on drift.
    pub fn for_drift(
        self,
        last: Duration,
        until_us: i64,
        zone: &TimeZone,
    ) -> Result<Vec<Period>, PeriodError> {
        let from_us = until_us.saturating_sub(i64::try_from(last.as_micros()).unwrap_or(i64::MAX)).max(0);
        self.divide(Period { from_us, until_us }, zone, DRIFT_PERIODS_MAX)
    }

    /// The start of the period that ends at this time.
    fn start_before(self, until_us: i64, zone: &TimeZone) -> Option<i64> {
        let calendar = match self {
            Self::Length(length) => return until_us.checked_sub(i64::try_from(length.as_micros()).ok()?),
            Self::Calendar(calendar) => calendar,
        };
        // The end is exclusive, so a period that ends at midnight belongs to the day before.
        let day = zone.to_datetime(Timestamp::from_microsecond(until_us - 1).ok()?).date();
        let first: Date = match calendar {
            Calendar::Week => {
                day.checked_sub(Span::new().days(day.weekday().to_monday_zero_offset())).ok()?
            }
            Calendar::Month => day.first_of_month(),
            Calendar::Day | Calendar::Unspecified => day,
        };
        Some(first.to_zoned_datetime(zone.clone()).ok()?.timestamp().as_microsecond())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn starts(every: &str, zone: &str, from: &str, until: &str) -> Result<Vec<String>, PeriodError> {
        let zone = time_zone(zone)?;
        let [from_us, until_us] = [from, until].map(|time| time_in(&zone, time).unwrap().as_microsecond());
        let periods = PeriodLength::parse(every).unwrap().divide(Period { from_us, until_us }, &zone, 4)?;
        Ok(periods
            .iter()
            .map(|period| format!("{:.0}", Timestamp::from_microsecond(period.from_us).unwrap()))
            .collect())
    }

    #[test]
    fn calendar_periods_follow_the_clocks_of_the_zone_and_lengths_count_back() {
        let berlin = |every, from, until| starts(every, "Europe/Berlin", from, until).unwrap();
        assert_eq!(
            berlin("day", "2026-03-28T12:00", "2026-03-31"),
            ["2026-03-28T11:00:00Z", "2026-03-28T23:00:00Z", "2026-03-29T22:00:00Z"]
        );
        assert_eq!(
            berlin("week", "2026-12-21", "2027-01-02"),
            ["2026-12-20T23:00:00Z", "2026-12-27T23:00:00Z"]
        );
        assert_eq!(
            berlin("month", "2028-02-01", "2028-03-02"),
            ["2028-01-31T23:00:00Z", "2028-02-29T23:00:00Z"]
        );
        assert_eq!(
            berlin("1d", "2026-03-29", "2026-03-31"),
            ["2026-03-28T23:00:00Z", "2026-03-29T22:00:00Z"]
        );
        // This day began at one o'clock.
        assert_eq!(
            starts("day", "America/Sao_Paulo", "2018-11-03", "2018-11-05").unwrap(),
            ["2018-11-03T03:00:00Z", "2018-11-04T03:00:00Z"]
        );
        assert_eq!(starts("day", "", "2026-01-01", "2026-01-06"), Err(PeriodError::TooMany(4)));
    }
}
