//! Parses sizes in the form that users write.

use bytesize::ByteSize;

const BINARY_UNITS: [(&str, u64); 4] =
    [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];

/// Parses `64MiB`, `512Mi`, `1.5 GB` or a bare number of bytes.
pub fn parse_bytes(text: &str) -> Option<u64> {
    let ByteSize(bytes) = text.replace(char::is_whitespace, " ").parse().ok()?;
    // `ByteSize` saturates, and reads `1.5` as one byte.
    let counts_bytes = !text.contains(|letter: char| letter.is_alphabetic() && !"bB".contains(letter));
    let splits_a_byte = counts_bytes && text.contains('.');
    (bytes < u64::MAX && !splits_a_byte).then_some(bytes)
}

/// Formats a size in the largest binary unit that is exact. [`parse_bytes`] can parse the result.
pub fn format_bytes(bytes: u64) -> String {
    match BINARY_UNITS.iter().find(|(_, size)| bytes.is_multiple_of(*size)) {
        Some((name, size)) => format!("{}{name}", bytes / size),
        None => format!("{bytes}B"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_binary_and_decimal_units() {
        assert_eq!(parse_bytes("64MiB"), Some(67_108_864));
        assert_eq!(parse_bytes("1 GB"), Some(1_000_000_000));
        assert_eq!(parse_bytes("65536"), Some(65_536));
        for (bytes, text) in [(2 << 30, "2GiB"), (1_536 << 20, "1536MiB"), (1_000_000_000, "1000000000B")] {
            assert_eq!((format_bytes(bytes), parse_bytes(text)), (text.to_owned(), Some(bytes)));
        }
    }

    #[test]
    fn sizes_may_have_fractions_short_units_and_any_case() {
        for (text, bytes) in [
            ("512Mi", 512 << 20),
            ("2G", 2_000_000_000),
            ("1.5GiB", 3 << 29),
            ("64 mib", 64 << 20),
            (" 3\u{a0}kB\n", 3_000),
            ("9007199254740993B", (1 << 53) + 1),
            ("16777215TiB", 16_777_215 << 40),
        ] {
            assert_eq!(parse_bytes(text), Some(bytes), "{text}");
        }
    }

    #[test]
    fn fractions_of_a_byte_and_sizes_out_of_range_are_refused() {
        for text in
            ["1.5", "1.5B", "-1", "99999999999TiB", "99999999999999999999", "", "MiB", "1.2.3MiB", "2 lots"]
        {
            assert_eq!(parse_bytes(text), None, "{text}");
        }
    }
}
