//! The names of encodings.

use encoding_rs::{Encoding, REPLACEMENT};

/// Names of encodings in Python and databases, without separators, each with its label on the web.
const OTHER_NAMES: [(&str, &str); 8] = [
    ("cp874", "windows-874"),
    ("cp932", "shift_jis"),
    ("cp936", "gbk"),
    ("cp949", "euc-kr"),
    ("cp950", "big5"),
    ("latin9", "iso-8859-15"),
    ("macroman", "macintosh"),
    ("utf8sig", "utf-8"),
];

/// Finds an encoding by its name on the web, in Python or on Windows: `windows-1252`, `latin-1`, `cp932`.
pub(in crate::source) fn named(label: &str) -> Option<&'static Encoding> {
    let bare: String = label.chars().filter(char::is_ascii_alphanumeric).collect();
    let bare = bare.to_ascii_lowercase().replace("windows", "cp");
    let other = OTHER_NAMES.iter().find(|(name, _)| *name == bare).map(|(_, label)| *label);
    let labels = [label, &label.replace('_', "-"), other.unwrap_or(&bare)];
    let found = labels.iter().find_map(|label| Encoding::for_label(label.as_bytes()));
    found.filter(|encoding| *encoding != REPLACEMENT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_are_found_by_the_names_people_use() {
        for (label, expected) in [
            ("windows-1252", Some("windows-1252")),
            ("Windows1250", Some("windows-1250")),
            ("latin1", Some("windows-1252")),
            ("Latin-1", Some("windows-1252")),
            ("cp1252", Some("windows-1252")),
            ("iso8859_15", Some("ISO-8859-15")),
            ("shift_jis", Some("Shift_JIS")),
            ("CP932", Some("Shift_JIS")),
            ("euc_kr", Some("EUC-KR")),
            ("koi8_r", Some("KOI8-R")),
            ("mac_roman", Some("macintosh")),
            ("utf-8-sig", Some("UTF-8")),
            ("klingon", None),
            ("iso-2022-kr", None),
            ("", None),
        ] {
            assert_eq!(named(label).map(Encoding::name), expected, "{label}");
        }
    }
}
