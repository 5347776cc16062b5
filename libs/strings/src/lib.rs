//! Quotes a user's text for SQL or the shell, and formats texts, lists and counts for display.

use std::borrow::Cow;
use std::fmt::Display;

use itertools::Itertools;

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

/// Lists at most `max` names and counts the others, as in `a, b and 3 more`.
pub fn list_first(names: impl IntoIterator<Item = impl Display>, max: usize) -> String {
    let mut names = names.into_iter().fuse();
    let first = names.by_ref().take(max).join(", ");
    match names.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

/// Like [`list_first`], but with `separator` also before the count, as in `a; b; and 3 more`.
pub fn join_first(parts: impl IntoIterator<Item = impl Display>, max: usize, separator: &str) -> String {
    let mut parts = parts.into_iter().fuse();
    let first = parts.by_ref().take(max).join(separator);
    match parts.count() {
        0 => first,
        more => format!("{first}{separator}and {more} more"),
    }
}

/// Formats a count such as `2,000`.
pub fn with_commas(number: u64) -> String {
    if number < 1_000 {
        number.to_string()
    } else {
        format!("{},{:03}", with_commas(number / 1_000), number % 1_000)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_text_is_cut_between_characters_and_only_if_it_is_too_long() {
        for (text, max, expected) in [
            ("", 0, ""),
            ("", 4, ""),
            ("🐦", 0, ""),
            ("🐦", 1, "🐦"),
            ("🐦🐦", 1, "…"),
            ("🐦🐦🐦", 2, "🐦…"),
            ("🐦🐦🐦", 3, "🐦🐦🐦"),
            ("füür", 4, "füür"),
            ("füüür", 4, "füü…"),
        ] {
            assert_eq!(shorten(text, max), expected, "{text} {max}");
        }
    }

    #[test]
    fn a_list_counts_only_what_it_leaves_out() {
        let names = ["a", "b", "c"];
        assert_eq!(
            [1, 2, 3, 4].map(|max| list_first(names, max)),
            ["a and 2 more", "a, b and 1 more", "a, b, c", "a, b, c"]
        );
        assert_eq!([2, 3].map(|max| join_first(names, max, "; ")), ["a; b; and 1 more", "a; b; c"]);
        assert_eq!([list_first([""; 0], 2), join_first([""; 0], 2, "; ")], ["", ""]);
    }

    #[test]
    fn a_count_has_a_comma_before_every_third_digit() {
        assert_eq!([0, 999, 1_000, 12_003_040].map(with_commas), ["0", "999", "1,000", "12,003,040"]);
    }

    #[test]
    fn only_words_that_need_quotes_get_them() {
        assert_eq!(["a=b/c.d", "", "a b", "it's"].map(shell_word), ["a=b/c.d", "''", "'a b'", r"'it'\''s'"]);
    }

    /// The alphabet spells no command, so that a mistake in the quoting runs nothing.
    fn word() -> impl Strategy<Value = String> {
        r#"(''|[-_:,=@+%'"\\$`!*?#~;&|(){} \t\nQü🐦]){0,8}"#
    }

    proptest! {
        #[test]
        fn words_come_back_from_the_shell_unchanged(words in prop::collection::vec(word(), 1..8)) {
            let quoted = Vec::from_iter(words.iter().map(|word| shell_word(word))).join(" ");
            let script = format!(r"printf '%s\000' {quoted}");
            let output = Command::new("sh").arg("-c").arg(&script).output().unwrap();
            prop_assert_eq!(String::from_utf8(output.stdout).unwrap(), words.join("\0") + "\0", "{}", script);
        }
    }
}
