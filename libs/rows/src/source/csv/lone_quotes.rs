//! Follows the quotes of a CSV text, and detects those that do not enclose a text. A value that begins with a
//! quote and never closes it would swallow all values up to the next quote, so reading stops with an error
//! that names the line.

use memchr::{memchr, memchr_iter, memchr2};

/// State at the end of a text.
pub(super) struct End {
    /// Line of the quote that has begun a value and is not closed yet.
    pub open_quote: Option<u64>,
    /// Line in which the text ends.
    pub line: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Outside,
    /// `line` is where the quotes started. `has_crossed`: a delimiter or a line end has followed since.
    InQuotes {
        line: u64,
        has_crossed: bool,
    },
    /// After a quote. The next byte shows whether it has closed the text.
    AtQuote {
        line: u64,
        has_crossed: bool,
    },
}

/// Follows the quotes of a text that begins with a record, in line `line`. The error is the line of a quote
/// that encloses more than one value, and whose closing quote is in the middle of a text.
pub(super) fn follow(text: &[u8], delimiter: u8, mut line: u64) -> Result<End, u64> {
    let mut state = State::Outside;
    let mut begin = 0;
    // The offset up to which line ends have been added to `line`.
    let mut counted = 0;
    while let Some(byte) = text.get(begin) {
        match state {
            State::Outside => {
                let Some(quote) = memchr(b'"', &text[begin..]).map(|offset| begin + offset) else { break };
                let before = if quote == 0 { b'\n' } else { text[quote - 1] };
                if before == delimiter || matches!(before, b'\n' | b'\r') {
                    line += memchr_iter(b'\n', &text[counted..quote]).count() as u64;
                    counted = quote;
                    state = State::InQuotes { line, has_crossed: false };
                }
                begin = quote + 1;
            }
            State::InQuotes { line, has_crossed } => {
                let end = memchr(b'"', &text[begin..]).map_or(text.len(), |offset| begin + offset);
                let has_crossed = has_crossed || memchr2(delimiter, b'\n', &text[begin..end]).is_some();
                state = if end < text.len() {
                    State::AtQuote { line, has_crossed }
                } else {
                    State::InQuotes { line, has_crossed }
                };
                begin = end + 1;
            }
            State::AtQuote { line, has_crossed } => {
                state = match byte {
                    b'"' => State::InQuotes { line, has_crossed },
                    b'\n' | b'\r' => State::Outside,
                    byte if *byte == delimiter => State::Outside,
                    _ if has_crossed => return Err(line),
                    _ => State::Outside,
                };
                // Only one byte is consumed: a quote after a delimiter begins the next value.
                begin += 1;
            }
        }
    }
    line += memchr_iter(b'\n', &text[counted..]).count() as u64;
    let open_quote = match state {
        State::InQuotes { line, .. } => Some(line),
        State::Outside | State::AtQuote { .. } => None,
    };
    Ok(End { open_quote, line })
}

/// Whether the lines have quotes that do not enclose a text.
pub(super) fn has_lone_quotes(lines: &str, delimiter: u8) -> bool {
    follow(lines.as_bytes(), delimiter, 1).is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_quotes_that_take_in_other_values_are_refused() {
        for (text, expected) in [
            ("id,text\n1,\"Great film,5\n2,bad\n3,\"Nice\" one\n", Some(2)),
            ("1,\"a \"\"b\"\", c\"\n\"d\ne\",2\n", None),
            ("1,\"Nice\" one\n2,5\" pipe\n3,\"\",\"x\"\n", None),
            ("1,\"a,b\" c\n", Some(1)),
            ("\"a\",\"b\",\"c,d\"\r\n\"e\",\"f\",\"g\"", None),
        ] {
            assert_eq!(follow(text.as_bytes(), b',', 1).err(), expected, "{text}");
        }
    }

    #[test]
    fn a_quote_is_open_until_its_pair() {
        for (text, open_quote, line) in [
            ("1,2\n3,\"a\nb", Some(8), 9),
            ("1,2\n3,\"a\"\"\n", Some(8), 9),
            ("1,\"2\"", None, 7),
            ("5\" pipe\n", None, 8),
        ] {
            let end = follow(text.as_bytes(), b',', 7).ok();
            assert_eq!(end.map(|end| (end.open_quote, end.line)), Some((open_quote, line)), "{text}");
        }
    }
}
