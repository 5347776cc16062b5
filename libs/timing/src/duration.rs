//! Parses the durations of flags, manifests and the configuration. Each caller writes its own error.

use std::time::Duration;

/// Microseconds in each unit.
const UNITS: [(&str, u64); 8] = [
    ("us", 1),
    ("ms", 1_000),
    ("s", 1_000_000),
    ("min", 60_000_000),
    ("m", 60_000_000),
    ("h", 3_600_000_000),
    ("d", 86_400_000_000),
    ("w", 604_800_000_000),
];

/// Parses `500us`, `1.5s`, `1h 30m`, `14d`, `2 hours` or `PT5M`. A number without a unit is refused, since its
/// meaning is unclear. The result fits into 64 bits of milliseconds.
pub fn parse(text: &str) -> Option<Duration> {
    let parse_with_jiff = || text.trim().parse::<jiff::SignedDuration>().ok()?.try_into().ok();
    sum_of_parts(text).or_else(parse_with_jiff).filter(|duration| u64::try_from(duration.as_millis()).is_ok())
}

/// Like [`parse`], and reads a bare number as seconds.
pub fn parse_or_seconds(text: &str) -> Option<Duration> {
    text.trim().parse().ok().map(Duration::from_secs).or_else(|| parse(text))
}

/// jiff has no days or weeks in a duration, and wants the units in descending order.
fn sum_of_parts(text: &str) -> Option<Duration> {
    let mut rest = Some(text.trim()).filter(|text| !text.is_empty())?;
    let mut micros = 0_u128;
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|letter: char| !letter.is_ascii_digit())?);
        let after = after.trim_start();
        let (unit, after) =
            after.split_at(after.find(|letter: char| !letter.is_ascii_alphabetic()).unwrap_or(after.len()));
        let (_, size) = UNITS.iter().find(|(name, _)| *name == unit)?;
        micros = micros.checked_add(u128::from(number.parse::<u64>().ok()?) * u128::from(*size))?;
        rest = after.trim_start();
    }
    Some(Duration::new(u64::try_from(micros / 1_000_000).ok()?, (micros % 1_000_000) as u32 * 1_000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_forms_of_flags_manifests_and_the_configuration_are_all_read() {
        for (text, micros) in [
            ("500us", 500),
            ("300ms", 300_000),
            (" 5 s ", 5_000_000),
            ("1.5s", 1_500_000),
            ("10min", 600_000_000),
            ("30s 1m", 90_000_000),
            ("2 hours", 7_200_000_000),
            ("PT5M", 300_000_000),
            ("1d12h", 129_600_000_000),
            ("2w", 1_209_600_000_000),
        ] {
            assert_eq!(parse(text), Some(Duration::from_micros(micros)), "{text}");
        }
        assert_eq!(parse("18446744073709551615ms"), Some(Duration::from_millis(u64::MAX)));
        for text in ["", "5", "m", "-1s", "1h ago", "1y", "99999999999999999999s", "400000000000w"] {
            assert_eq!(parse(text), None, "{text}");
        }
        assert_eq!(parse_or_seconds("5"), Some(Duration::from_secs(5)));
    }
}
