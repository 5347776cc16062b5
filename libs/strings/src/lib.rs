//! Quotes a user's text for SQL or the shell, and shortens it for display.

use std::borrow::Cow;

pub fn sql_string(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

pub fn sql_identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// One word for a POSIX shell. It is quoted only if it must be.
pub fn shell_word(text: &str) -> Cow<'_, str> {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "-_./:,=@+%".contains(character);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.into();
    }
    format!("'{}'", text.replace('\'', r"'\''")).into()
}

/// At most `max` characters, of which the last is `…` if any were cut.
pub fn shorten(text: &str, max: usize) -> Cow<'_, str> {
    if text.chars().nth(max).is_none() {
        return text.into();
    }
    text.chars().take(max.saturating_sub(1)).chain((max > 0).then_some('…')).collect()
}
