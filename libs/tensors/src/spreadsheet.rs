//! Protects strings from being run as formulas when a spreadsheet opens a CSV file.

use std::borrow::Cow;

/// Puts an apostrophe before a text that would be a formula.
pub fn marked(text: &str) -> Cow<'_, str> {
    if is_formula(text) { format!("'{text}").into() } else { text.into() }
}

/// Telephone numbers and dates may begin with a sign too, but they are harmless.
pub fn is_formula(text: &str) -> bool {
    match text.as_bytes() {
        [b'=' | b'@' | b'\t' | b'\r', _, ..] => true,
        [b'+' | b'-', rest @ ..] => {
            rest.iter().any(|byte| !byte.is_ascii_digit() && !b" .,()/-".contains(byte))
                && text.parse::<f64>().is_err()
        }
        _ => false,
    }
}
