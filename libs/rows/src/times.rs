//! Reads dates and times by their value, so that their spelling does not matter. Arrow's casts to text write
//! every temporal type in a form that is read here.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::fmt::temporal::{DateTimeParser, Pieces};
use jiff::tz::TimeZone;

/// The length of a date such as `2026-01-05`.
pub const DATE_BYTES: usize = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WrittenTime {
    /// What the clock showed. A date is its midnight.
    pub local: DateTime,
    /// Set if the text has an offset or a zone.
    pub instant: Option<Timestamp>,
}

impl WrittenTime {
    /// Reads a whole date in ISO 8601, optionally with a time after `T` or a space. `20260105` is a number.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        if !matches!(text.as_bytes(), [b'0'..=b'9', _, _, _, b'-', _, _, b'-', ..]) {
            return None;
        }

        // Databases write the zone after a space, as in `12:00:00 UTC`.
        let (text, zone) = match text.rsplit_once(' ') {
            Some((time, name)) if time.len() > DATE_BYTES => (time, Some(zone(name)?)),
            _ => (text, None),
        };
        let parsed = Pieces::parse(text).ok()?;
        let local = parsed.date().to_datetime(parsed.time().unwrap_or_default());
        let zone = parsed.to_numeric_offset().map(TimeZone::fixed).or(zone);
        Some(Self { local, instant: zone.map(|zone| zone.to_timestamp(local)).transpose().ok()? })
    }

    /// `None` if neither the text nor the caller knows a zone. A repeated hour is its first occurrence, and a skipped
    /// hour moves forward.
    pub fn instant_in(self, zone: Option<&TimeZone>) -> Option<Timestamp> {
        self.instant.or_else(|| zone?.to_timestamp(self.local).ok())
    }

    /// The same text for all spellings of the same time.
    pub fn spelled(self, zone: Option<&TimeZone>) -> String {
        match self.instant_in(zone) {
            Some(instant) => {
                instant.display_with_offset(zone.unwrap_or(&TimeZone::UTC).to_offset(instant)).to_string()
            }
            None => self.local.to_string(),
        }
    }
}

/// Finds a zone by its name, or by an offset such as `+05:30`.
pub fn zone(name: &str) -> Option<TimeZone> {
    if name.starts_with(['+', '-']) {
        DateTimeParser::new().parse_time_zone(name).ok()
    } else {
        starling_timing::time_zone(name).ok()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use datafusion::arrow::array::{ArrayRef, AsArray, StringArray};
    use datafusion::arrow::compute::cast;
    use datafusion::arrow::datatypes::{DataType, TimeUnit};

    use super::*;

    fn spelled(text: &str, name: &str) -> Option<String> {
        Some(WrittenTime::parse(text)?.spelled(zone(name).as_ref()))
    }

    #[test]
    fn an_offset_is_comparable_with_a_local_time_only_in_a_zone() {
        let local = ["2026-07-01", "2026-07-01T00:00", " 2026-07-01 00:00:00.000"];
        let instants = [
            "2026-06-30T22:00:00Z",
            "2026-07-01 00:00:00+02",
            "2026-06-30 22:00:00 UTC",
            "2026-07-01 03:30:00 +05:30",
            "2026-07-01 00:00:00 Europe/Berlin",
        ];
        for text in local.into_iter().chain(instants) {
            assert_eq!(spelled(text, "Europe/Berlin").unwrap(), "2026-07-01T00:00:00+02:00", "{text}");
            let expected =
                if local.contains(&text) { "2026-07-01T00:00:00" } else { "2026-06-30T22:00:00+00:00" };
            assert_eq!(spelled(text, "").unwrap(), expected, "{text}");
        }
        assert_eq!(spelled("2026-10-25 02:30", "Europe/Berlin").unwrap(), "2026-10-25T02:30:00+02:00");
        assert_eq!(spelled("2026-03-29 02:30", "Europe/Berlin").unwrap(), "2026-03-29T03:30:00+02:00");
        for text in
            ["20260105", "2026-01", "2026-13-01", "2026-01-05-7", "2026-01-05 noon", "2026-01-05 12:00 sharp"]
        {
            assert_eq!(spelled(text, ""), None, "{text}");
        }
    }

    #[test]
    fn every_temporal_type_of_arrow_keeps_its_value() {
        let day: ArrayRef = Arc::new(StringArray::from(vec!["2026-07-01"]));
        let timestamp = |unit, zone: Option<&str>| DataType::Timestamp(unit, zone.map(Into::into));
        for data_type in [
            DataType::Date32,
            DataType::Date64,
            timestamp(TimeUnit::Second, None),
            timestamp(TimeUnit::Nanosecond, Some("Europe/Berlin")),
            timestamp(TimeUnit::Millisecond, Some("+02:00")),
        ] {
            let texts = cast(&cast(&day, &data_type).unwrap(), &DataType::Utf8).unwrap();
            let found = spelled(texts.as_string::<i32>().value(0), "Europe/Berlin");
            assert_eq!(found, spelled("2026-07-01", "Europe/Berlin"), "{data_type}");
        }
    }
}
