//! Formats numbers and times for display.

use jiff::{SignedDuration, Timestamp};

/// Separates thousands, and never breaks a line.
const THIN_SPACE: char = '\u{202f}';
/// Smaller numbers have no separator.
const SEPARATED_MIN: u64 = 10_000;

/// A count such as `1284` or `28 950`.
pub(crate) fn count(number: u64) -> String {
    let digits = number.to_string();
    if number < SEPARATED_MIN {
        return digits;
    }
    let mut separated = String::with_capacity(digits.len() * 2);
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            separated.push(THIN_SPACE);
        }
        separated.push(digit);
    }
    separated
}

/// A measured number such as `1284`, `96.5` or `0.02`, which is 0 or more.
pub(crate) fn number(number: f64) -> String {
    match number {
        100.0.. => count(number.round() as u64),
        1.0.. => format!("{number:.1}"),
        1e-6.. => format!("{number:.*}", (-number.log10()).ceil() as usize),
        _ => "0".to_owned(),
    }
}

/// A measured share such as `41%`, `2.3%` or `99.56%`. Only none of something is `0%`, and only all of it `100%`.
pub(crate) fn percent(share: f64) -> String {
    let percent = share * 100.0;
    match percent {
        0.0 => "0%".to_owned(),
        0.0..0.0001 => "<0.0001%".to_owned(),
        99.5..99.9999 => format!("{percent:.*}%", 1 + (-(100.0 - percent).log10()).ceil() as usize),
        99.9999..100.0 => ">99.9999%".to_owned(),
        10.0.. => format!("{percent:.0}%"),
        _ => format!("{}%", number(percent)),
    }
}

/// A weight such as `12.5%`, in full.
pub(crate) fn weight(ppm: u32) -> String {
    format!("{}%", f64::from(ppm) / 10_000.0)
}

/// A latency such as `6.2 ms`.
pub(crate) fn latency(micros: f64) -> String {
    if micros < 1_000.0 { format!("{micros:.0} µs") } else { format!("{} ms", number(micros / 1_000.0)) }
}

/// A size such as `27.2 KiB`.
pub(crate) fn size(bytes: u64) -> String {
    let units = [("GiB", 1_u64 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    match units.into_iter().find(|(_, unit_bytes)| bytes >= *unit_bytes) {
        Some((unit, unit_bytes)) => format!("{} {unit}", number(bytes as f64 / unit_bytes as f64)),
        None => format!("{bytes} B"),
    }
}

/// A time such as `14 min`.
pub(crate) fn duration(time: SignedDuration) -> String {
    const MINUTE: i64 = 60;
    const HOUR: i64 = 60 * MINUTE;
    const DAY: i64 = 24 * HOUR;
    const TWO_DAYS: i64 = 2 * DAY;
    match time.as_secs().max(0) {
        seconds @ ..MINUTE => format!("{seconds} s"),
        seconds @ ..HOUR => format!("{} min", seconds / MINUTE),
        seconds @ ..DAY => format!("{} h", seconds / HOUR),
        seconds @ ..TWO_DAYS => format!("{} day", seconds / DAY),
        seconds => format!("{} days", seconds / DAY),
    }
}

/// The moment so many microseconds after the Unix epoch. 0 means none.
pub(crate) fn moment(unix_us: u64) -> Option<Timestamp> {
    let micros = i64::try_from(unix_us).ok().filter(|micros| *micros > 0)?;
    Timestamp::from_microsecond(micros).ok()
}

/// A count with its noun, such as `1 node` or `3 nodes`.
pub(crate) fn count_with_noun(number: usize, noun: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };
    format!("{} {noun}{plural}", count(number as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousands_are_separated_from_ten_thousand_on() {
        let formatted = [0, 9_999, 10_000, 28_950, 1_812_400].map(count);
        assert_eq!(formatted, ["0", "9999", "10\u{202f}000", "28\u{202f}950", "1\u{202f}812\u{202f}400"]);
    }

    #[test]
    fn numbers_have_the_digits_that_matter() {
        let formatted = [0.0, 0.018, 0.4, 6.24, 96.54, 511.4, 12_345.6].map(number);
        assert_eq!(formatted, ["0", "0.02", "0.4", "6.2", "96.5", "511", "12\u{202f}346"]);
        assert_eq!([0.0, 0.0002, 0.023, 0.412, 1.0].map(percent), ["0%", "0.02%", "2.3%", "41%", "100%"]);
        let extremes = [1e-9, 0.994, 448.0 / 450.0, 0.999_96, 1.0 - 1e-9].map(percent);
        assert_eq!(extremes, ["<0.0001%", "99%", "99.56%", "99.9960%", ">99.9999%"]);
        assert_eq!([1_000_000, 125_000, 0].map(weight), ["100%", "12.5%", "0%"]);
        assert_eq!([900, 27_826, 3 << 30].map(size), ["900 B", "27.2 KiB", "3.0 GiB"]);
        assert_eq!([850.0, 6_240.0, 24_000.0].map(latency), ["850 µs", "6.2 ms", "24.0 ms"]);
    }

    #[test]
    fn times_are_as_exact_as_people_need_them() {
        let formatted = [-5, 59, 840, 10_800, 86_400, 300_000].map(SignedDuration::from_secs).map(duration);
        assert_eq!(formatted, ["0 s", "59 s", "14 min", "3 h", "1 day", "3 days"]);
        assert_eq!([1, 3].map(|number| count_with_noun(number, "node")), ["1 node", "3 nodes"]);
    }
}
