//! Protects strings from being run as formulas when a spreadsheet opens a CSV file.

use std::borrow::Cow;

/// Puts an apostrophe before a text that would be a formula.
pub fn marked(text: &str) -> Cow<'_, str> {
    if is_formula(text) { format!("'{text}").into() } else { text.into() }
}

/// Identifiers, handles and telephone numbers may begin with a sign too. They are harmless, unless they could call a
/// function or a program.
pub fn is_formula(text: &str) -> bool {
    let Some(rest) = text.strip_prefix(['+', '-', '@', '\t', '\r']) else { return text.starts_with('=') };
    let is_harmless = |it: char| it.is_alphanumeric() || " +-_.,:/@()%$€£".contains(it);
    let may_call = rest.split_once(char::is_alphabetic).is_some_and(|(_, after)| after.contains('('));
    // Base64 is padded with `=`.
    may_call || !rest.trim_end_matches('=').chars().all(is_harmless)
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::{STANDARD, URL_SAFE};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn calls_are_marked_after_each_prefix_and_ordinary_values_stay() {
        for prefix in ["=", "+", "-", "@", "\t", "\r"] {
            for call in ["SUM(A1)", "1+SUM (A1)", "cmd|' /C calc'!A0", "2+cmd|x", "=1+1", "HYPERLINK(\"x\")"]
            {
                let text = format!("{prefix}{call}");
                assert_eq!(marked(&text), format!("'{text}"));
            }
        }
        for text in ["-ve", "@name", "+1 (555) 123 x4", "-1.5e-7", "-", "@timestamp", "-5 €", "a=b", ""] {
            assert_eq!(marked(text), text);
        }
    }

    proptest! {
        #[test]
        fn ids_in_base64_stay(first in 0xf8_u8..0xfc, rest: Vec<u8>) {
            let bytes = [&[first][..], &rest].concat();
            for id in [STANDARD.encode(&bytes), URL_SAFE.encode(&bytes)] {
                prop_assert!(id.starts_with(['+', '-']) && !is_formula(&id), "{id}");
            }
        }
    }
}
