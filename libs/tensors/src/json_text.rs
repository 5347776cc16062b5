//! Walks through JSON text without building a tree. The syntax is checked first, so the walk only has to find
//! where each value ends. A value keeps its exact text, and may be `NaN`, `Infinity` or `-Infinity` as in Python.

use std::borrow::Cow;

use serde::de::IgnoredAny;

use crate::{json_syntax, python_json};

#[derive(Debug, thiserror::Error)]
pub enum SyntaxError {
    #[error("the body is not UTF-8: {0}")]
    NotUtf8(#[from] std::str::Utf8Error),
    #[error("the body is not JSON: {0}")]
    NotJson(#[from] serde_json::Error),
}

/// The text of one well-formed value, without white space around it.
#[derive(Debug, Clone, Copy)]
pub struct Json<'a>(pub(crate) &'a str);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JsonKind {
    Null,
    Boolean,
    Number,
    String,
    List,
    Object,
}

impl JsonKind {
    pub fn describe(self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Boolean => "a boolean",
            Self::Number => "a number",
            Self::String => "a string",
            Self::List => "a list",
            Self::Object => "an object",
        }
    }
}

impl<'a> Json<'a> {
    pub const NULL: Self = Self("null");

    /// Checks the syntax, without recursion. An error gives the position, and nothing of the text.
    pub fn parse(body: &'a [u8]) -> Result<Self, SyntaxError> {
        let text = body_text(body)?;
        if !json_syntax::is_well_formed(text.as_bytes()) {
            // serde_json produces the error message.
            python_json::from_slice::<IgnoredAny>(text.as_bytes())?;
        }
        Ok(Self(text.trim_ascii()))
    }

    #[inline]
    pub fn text(self) -> &'a str {
        self.0
    }

    /// Whether a number is written without a point or an exponent.
    pub fn is_integer(self) -> bool {
        self.0.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-')
    }

    #[inline]
    pub fn kind(self) -> JsonKind {
        match self.0.as_bytes().first() {
            Some(b'{') => JsonKind::Object,
            Some(b'[') => JsonKind::List,
            Some(b'"') => JsonKind::String,
            Some(b't' | b'f') => JsonKind::Boolean,
            Some(b'n') => JsonKind::Null,
            _ => JsonKind::Number,
        }
    }

    /// `None` if the value is not a string, or has half of a surrogate pair.
    #[inline]
    pub fn as_str(self) -> Option<Cow<'a, str>> {
        let inner = self.0.strip_prefix('"')?.strip_suffix('"')?;
        if inner.bytes().any(|byte| byte == b'\\') {
            serde_json::from_str(self.0).ok().map(Cow::Owned)
        } else {
            Some(Cow::Borrowed(inner))
        }
    }

    /// The elements of a list; none for any other value.
    pub fn elements(self) -> JsonValues<'a> {
        JsonValues(self.0.strip_prefix('[').unwrap_or_default())
    }

    /// The keys and values of an object; none for any other value.
    pub fn entries(self) -> JsonEntries<'a> {
        JsonEntries(JsonValues(self.0.strip_prefix('{').unwrap_or_default()))
    }
}

/// A body without its byte order mark.
pub(crate) fn body_text(body: &[u8]) -> Result<&str, std::str::Utf8Error> {
    str::from_utf8(body).map(|text| text.strip_prefix('\u{feff}').unwrap_or(text))
}

pub struct JsonEntries<'a>(JsonValues<'a>);

impl<'a> Iterator for JsonEntries<'a> {
    type Item = (Cow<'a, str>, Json<'a>);

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        let values = &mut self.0;
        let start = values.next_start().filter(|start| values.0.as_bytes()[*start] == b'"')?;
        let end = json_syntax::plain_text_end(values.0.as_bytes(), start + 1);
        // Most keys have no escapes, and end at the first special character.
        let key = if values.0.as_bytes().get(end) == Some(&b'"') {
            let key = values.0.get(start + 1..end)?;
            values.0 = values.0.get(end + 1..)?;
            Cow::Borrowed(key)
        } else {
            let key = values.next()?;
            key.as_str().unwrap_or(Cow::Borrowed(key.0))
        };
        Some((key, values.next()?))
    }
}

/// Bytes that the search for the end of a list or an object skips at once.
const CHUNK_BYTES: usize = 32;

/// The values that follow an opening bracket. The keys of an object count as values. The field is the unread text.
pub struct JsonValues<'a>(pub(crate) &'a str);

impl JsonValues<'_> {
    #[inline(always)]
    fn next_start(&self) -> Option<usize> {
        self.0.bytes().position(|byte| !is_separator(byte))
    }
}

impl<'a> Iterator for JsonValues<'a> {
    type Item = Json<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Json<'a>> {
        let json = self.0.as_bytes();
        let start = self.next_start()?;
        let end = match json[start] {
            b']' | b'}' => return None,
            b'"' => json_syntax::string_end(json, start)?,
            b'[' | b'{' => start + container_bytes(&json[start..]),
            _ => json_syntax::scalar_end(json, start),
        };
        let value = self.0.get(start..end)?;
        self.0 = self.0.get(end..)?;
        Some(Json(value))
    }
}

#[inline]
const fn is_separator(byte: u8) -> bool {
    matches!(byte, b',' | b':' | b' ' | b'\n' | b'\r' | b'\t')
}

/// Length of the list or object at the beginning of a text.
fn container_bytes(json: &[u8]) -> usize {
    let mut at = 0;
    let mut depth = 0_usize;
    let mut is_in_string = false;
    while let Some(rest) = json.get(at..).filter(|rest| !rest.is_empty()) {
        if let Some(has_odd_quotes) = rest.first_chunk().and_then(quote_parity) {
            at += CHUNK_BYTES;
            is_in_string = is_in_string != has_odd_quotes;
            continue;
        }
        let end = at + rest.len().min(CHUNK_BYTES);
        while at < end {
            match json[at] {
                b'\\' => at += 1,
                b'"' => is_in_string = !is_in_string,
                _ if is_in_string => {}
                b'[' | b'{' => depth += 1,
                b']' | b'}' if depth == 1 => return at + 1,
                b']' | b'}' => depth -= 1,
                _ => {}
            }
            at += 1;
        }
    }
    at
}

/// Whether the number of quotes is odd; `None` if there may be a bracket or a backslash. The compiler vectorizes this.
#[inline]
fn quote_parity(chunk: &[u8; CHUNK_BYTES]) -> Option<bool> {
    let mut special = 0;
    let mut quotes = 0;
    for byte in chunk {
        // `[`, `\` and `]` differ from `{`, `|` and `}` in one bit.
        special |= u8::from(matches!(byte | 0x20, b'{'..=b'}'));
        quotes ^= u8::from(*byte == b'"');
    }
    (special == 0).then_some(quotes == 1)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;

    /// Long plain stretches are between the brackets, quotes and backslashes, inside and outside of strings.
    fn values() -> impl Strategy<Value = Value> {
        let text = || r#"([a-z ]{0,70}[\]\[{}|"\\é]{0,2}){0,3}"#;
        let leaf = prop_oneof![text().prop_map(Value::from), any::<i64>().prop_map(Value::from)];
        leaf.prop_recursive(3, 40, 8, move |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..8).prop_map(Value::from),
                prop::collection::vec((text(), inner), 0..8).prop_map(Value::from_iter),
            ]
        })
    }

    proptest! {
        #[test]
        fn the_elements_of_a_list_are_those_that_serde_has_written(all in prop::collection::vec(values(), 0..4)) {
            let body = serde_json::to_string(&all).unwrap();
            let found: Vec<&str> = Json::parse(body.as_bytes()).unwrap().elements().map(Json::text).collect();
            prop_assert_eq!(found, Vec::from_iter(all.iter().map(Value::to_string)));
        }

        #[test]
        fn the_entries_of_an_indented_object_are_those_that_serde_has_written(
            all in prop::collection::btree_map(r#"[a-z"\\é\n]{0,20}"#, values(), 0..4),
        ) {
            let body = serde_json::to_string_pretty(&all).unwrap();
            let entries = Json::parse(body.as_bytes()).unwrap().entries();
            let found = entries.map(|(key, value)| (key.into_owned(), serde_json::from_str(value.text()).unwrap()));
            prop_assert_eq!(Vec::<(String, Value)>::from_iter(found), Vec::from_iter(all));
        }
    }
}
