//! Reads a JSON list of rows in one pass. Rows usually repeat their keys byte for byte, and then only their values
//! have to be parsed.

use crate::decimals::{leading_decimal, short_decimal};
use crate::json_syntax::{checked_scalar_end, next_token, string_end, value_end};
use crate::json_text::{Json, JsonKind, JsonValues, body_text};

/// If the first row has more keys than this, every row is parsed in full.
const KEYS_MAX: usize = 1 << 14;

/// A JSON value, and its number if the fast parser [`short_decimal`] can read it.
#[derive(Debug, Clone, Copy)]
pub struct Cell<'a> {
    pub json: Json<'a>,
    pub(crate) decimal: Option<f64>,
}

impl<'a> Cell<'a> {
    /// `None` unless the whole text is a number of JSON that [`short_decimal`] reads.
    #[inline(always)]
    pub fn from_decimal(text: &'a str) -> Option<Self> {
        let (decimal, end) = json_decimal(text.as_bytes())?;
        (end == text.len()).then_some(Self { json: Json(text), decimal: Some(decimal) })
    }
}

impl<'a> From<Json<'a>> for Cell<'a> {
    #[inline(always)]
    fn from(json: Json<'a>) -> Self {
        Self { json, decimal: short_decimal(json.text().as_bytes()) }
    }
}

pub enum Record<'r, 'a> {
    /// The values of an object with the same keys as the first one, in the same order. All of them are scalars.
    Repeated(&'r [Cell<'a>]),
    Other(Json<'a>),
}

/// A syntax error without details. Call [`Json::parse`] to get its cause and position.
#[derive(Debug, thiserror::Error)]
#[error("the body is not JSON")]
pub struct Malformed;

/// The elements of a list that has at least one.
#[derive(Clone)]
pub struct Records<'a> {
    pub first: Json<'a>,
    /// The text after the last element that was read.
    rest: &'a str,
    /// Whether the syntax of `rest` is known to be right.
    is_checked: bool,
    /// The texts around the values of the first element, such as `, "age": `. Empty if no row can repeat them.
    separators: Vec<Separator<'a>>,
    cells: Vec<Cell<'a>>,
}

impl<'a> Records<'a> {
    /// `None` unless the value is a list with an element.
    pub fn new(list: Json<'a>) -> Option<Self> {
        let mut elements = list.elements();
        let first = elements.next()?;
        Some(Self::from_first(first, elements.0, true))
    }

    /// `None` unless the body begins like a list of objects. Its syntax is checked while it is read.
    pub fn from_body(body: &'a [u8]) -> Option<Self> {
        // Most other bodies are objects, which should not pay for a second check of their UTF-8.
        if body.first() == Some(&b'{') {
            return None;
        }
        let text = body_text(body).ok()?;
        let (b'[', bracket) = next_token(text.as_bytes(), 0)? else { return None };
        let (b'{', start) = next_token(text.as_bytes(), bracket + 1)? else { return None };
        let (first, rest) = split_value(&text[start..])?;
        Some(Self::from_first(first, rest, false))
    }

    fn from_first(first: Json<'a>, rest: &'a str, is_checked: bool) -> Self {
        let has_more = rest.trim_ascii_start().starts_with(',');
        let separators = if has_more { separators(first).unwrap_or_default() } else { Vec::new() };
        let cells = vec![Json::NULL.into(); separators.len().saturating_sub(1)];
        Self { first, rest, is_checked, separators, cells }
    }

    /// The number of unread elements, if all are as long as the first.
    pub fn estimate_remaining(&self) -> usize {
        self.rest.len() / self.first.text().len()
    }

    /// Reads the next element, starting with the second.
    pub fn next_record(&mut self) -> Result<Option<Record<'_, 'a>>, Malformed> {
        let (token, at) = next_token(self.rest.as_bytes(), 0).ok_or(Malformed)?;
        let text = match (token, next_token(self.rest.as_bytes(), at + 1)) {
            (b']', None) => return Ok(None),
            (b',', Some((_, start))) => &self.rest[start..],
            _ => return Err(Malformed),
        };
        if let Some(rest) = self.read_repeated(text) {
            self.rest = rest;
            return Ok(Some(Record::Repeated(&self.cells)));
        }
        let split = if self.is_checked {
            let mut values = JsonValues(text);
            values.next().map(|value| (value, values.0))
        } else {
            split_value(text)
        };
        let (value, rest) = split.ok_or(Malformed)?;
        self.rest = rest;
        Ok(Some(Record::Other(value)))
    }

    /// Fills `cells` if the text begins with a row like the first, and returns what follows it.
    fn read_repeated(&mut self, text: &'a str) -> Option<&'a str> {
        let json = text.as_bytes();
        let mut at = 0;
        for (separator, cell) in self.separators.iter().zip(&mut self.cells) {
            let start = separator.skip(json, at)?;
            let (end, decimal) = if *json.get(start)? == b'"' {
                (string_end(json, start)?, None)
            } else if let Some((decimal, length)) = json_decimal(&json[start..]) {
                (start + length, Some(decimal))
            } else {
                (checked_scalar_end(json, start)?, None)
            };
            *cell = Cell { json: Json(text.get(start..end)?), decimal };
            at = end;
        }
        text.get(self.separators.last()?.skip(json, at)?..)
    }
}

/// The text between two values. A short one is compared as an integer, which saves a call of `memcmp`.
#[derive(Clone)]
struct Separator<'a> {
    text: &'a [u8],
    /// The first 16 bytes, little-endian, and the bits that they occupy.
    prefix: u128,
    mask: u128,
}

impl<'a> Separator<'a> {
    fn new(text: &'a [u8]) -> Self {
        let prefix = text.iter().rfold(0, |prefix, byte| prefix << 8 | u128::from(*byte));
        let mask = text.iter().fold(0, |mask, _| mask << 8 | 0xff);
        Self { text, prefix, mask }
    }

    /// Returns where the separator ends, if `json` has it at this offset.
    #[inline(always)]
    fn skip(&self, json: &[u8], offset: usize) -> Option<usize> {
        let rest = json.get(offset..)?;
        let is_found = match rest.first_chunk::<16>() {
            Some(next) if self.text.len() <= next.len() => {
                u128::from_le_bytes(*next) & self.mask == self.prefix
            }
            _ => rest.starts_with(self.text),
        };
        is_found.then_some(offset + self.text.len())
    }
}

/// Checks the value at the beginning of a text, and returns it with what follows it.
fn split_value(text: &str) -> Option<(Json<'_>, &str)> {
    let (value, rest) = text.split_at_checked(value_end(text.as_bytes())?)?;
    Some((Json(value), rest))
}

/// The texts before, between and after a row's values. `None` unless the row is an object without lists or objects.
fn separators(row: Json<'_>) -> Option<Vec<Separator<'_>>> {
    let mut values = JsonValues(row.text().strip_prefix('{')?);
    let mut rest = row.text().as_bytes();
    let mut separators = Vec::new();
    // Keys and values alternate.
    while let Some(value) = values.nth(1) {
        if matches!(value.kind(), JsonKind::List | JsonKind::Object) || separators.len() == KEYS_MAX {
            return None;
        }
        let after_value = values.0.as_bytes();
        let value_start = rest.len() - after_value.len() - value.text().len();
        separators.push(Separator::new(&rest[..value_start]));
        rest = after_value;
    }
    separators.push(Separator::new(rest));
    Some(separators)
}

/// Like [`leading_decimal`], but `None` for `01` and `1.`, which JSON forbids, and for a number with an exponent.
#[inline(always)]
fn json_decimal(json: &[u8]) -> Option<(f64, usize)> {
    let (decimal, end) = leading_decimal(json)?;
    let first = usize::from(json[0] == b'-');
    // `&&` would add a branch on the first digit, which the CPU cannot predict.
    let has_leading_zero = (json[first] == b'0') & json.get(first + 1).is_some_and(u8::is_ascii_digit);
    let is_plain = !has_leading_zero && json[end - 1] != b'.' && !matches!(json.get(end), Some(b'e' | b'E'));
    is_plain.then_some((decimal, end))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Lists of objects that mostly repeat their keys, with up to one byte inserted, replaced or removed.
    fn bodies() -> impl Strategy<Value = Vec<u8>> {
        let values = [
            "0",
            "-0",
            "10",
            "-0.5",
            "1.25",
            "100.001",
            "1e5",
            "2.5E-3",
            "0.12345678901234567",
            "123456789012345",
            "null",
            "true",
            "NaN",
            "-Infinity",
            r#""""#,
            r#""é, }""#,
            r#""\"\u00e9""#,
            "[1]",
            "{}",
        ];

        let rows = prop::collection::vec(prop::array::uniform3(prop::sample::select(values.to_vec())), 1..6);
        let space = prop::sample::select(vec!["", " ", "\n\t"]);
        let byte = prop::option::of(prop::sample::select(b"-+.,:\"\\01eN{}[] \x0c\xff".to_vec()));
        (rows, space, any::<bool>(), any::<prop::sample::Index>(), 0..2_usize, byte).prop_map(
            |(rows, space, has_mark, at, removed, inserted)| {
                let object = |[a, b, c]: [&str; 3]| {
                    format!(r#"{{"a longer key":{space}{a},{space}"\n":{b},"é":{c}{space}}}"#)
                };
                let rows: Vec<_> = rows.into_iter().map(object).collect();
                let mark = if has_mark { "\u{feff}" } else { "" };
                let mut body = format!("{mark}[{space}{}{space}]{space}", rows.join(",")).into_bytes();
                let at = at.index(body.len());
                body.splice(at..at + removed, inserted);
                body
            },
        )
    }

    fn entries(row: Json<'_>) -> Vec<(String, &str)> {
        row.entries().map(|(key, value)| (key.into_owned(), value.text())).collect()
    }

    fn read(mut records: Records<'_>) -> Option<Vec<Vec<(String, &str)>>> {
        let mut rows = vec![entries(records.first)];
        while let Some(record) = records.next_record().ok()? {
            let row = match record {
                Record::Other(row) => entries(row),
                Record::Repeated(cells) => {
                    for Cell { json, decimal } in cells {
                        let parsed =
                            short_decimal(json.text().as_bytes()).map(|_| json.text().parse().unwrap());
                        assert_eq!(decimal.map(f64::to_bits), parsed.map(f64::to_bits));
                    }
                    rows[0]
                        .iter()
                        .zip(cells)
                        .map(|((key, _), cell)| (key.clone(), cell.json.text()))
                        .collect()
                }
            };
            rows.push(row);
        }
        Some(rows)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(10_000))]

        #[test]
        fn one_pass_reads_and_refuses_what_the_syntax_check_and_the_walk_do(body in bodies()) {
            let list = Json::parse(&body).ok();
            let expected: Option<Vec<_>> = list.map(|list| list.elements().map(entries).collect());
            prop_assert_eq!(&Records::from_body(&body).and_then(read), &expected);
            prop_assert_eq!(list.and_then(Records::new).and_then(read), expected);
        }

        #[test]
        fn a_decimal_is_a_short_number_that_serde_reads(text in r"-?[0-9]{1,3}(\.[0-9]{0,4})?|[-+0-9.e ]{0,8}") {
            let number = if text.contains([' ', 'e']) { None } else { serde_json::from_str::<f64>(&text).ok() };
            prop_assert_eq!(Cell::from_decimal(&text).and_then(|cell| cell.decimal), number);
        }
    }

    #[test]
    fn a_row_repeats_the_first_with_any_single_values_and_after_another_row() {
        let mut records =
            Records::from_body(br#"[{"a": 1, "b": "x"}, {"b": 1}, {"a": null, "b": 1e3},]"#).unwrap();
        assert!(matches!(records.next_record(), Ok(Some(Record::Other(_)))));
        assert!(matches!(records.next_record(), Ok(Some(Record::Repeated([_, _])))));
        assert!(records.next_record().is_err());
    }
}
