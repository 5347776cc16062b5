//! Durations on the command line, and the times of a history.

use std::time::Duration;

/// One second in the unit of a history.
pub const SECOND_NS: u64 = 1_000_000_000;
/// The history of a run is kept in memory, which limits its length.
const RUN_MAX: Duration = Duration::from_hours(6);

/// Parses the length of a run, such as `90s`, `2m` or `1h`. A bare number means seconds.
pub fn parse(text: &str) -> Result<Duration, String> {
    let duration = starling_timing::duration::parse_or_seconds(text);
    let duration = duration.ok_or_else(|| format!("'{text}' is not a duration such as 90s, 2m or 1h"))?;
    if duration < Duration::from_secs(1) || duration > RUN_MAX {
        return Err("a run lasts between one second and six hours".to_owned());
    }
    Ok(duration)
}

/// Converts a time of a history to seconds.
pub fn seconds(ns: u64) -> f64 {
    ns as f64 / SECOND_NS as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_a_unit_and_a_limit() {
        assert_eq!(parse("2m"), Ok(Duration::from_mins(2)));
        assert_eq!(parse("10"), Ok(Duration::from_secs(10)));
        for invalid in ["", "m", "-1s", "500ms", "0s", "7h", "2 weeks", "99999999999999999999h"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}
