//! Extra value formats that batch tables and Kafka messages accept but requests do not, because their producers
//! cannot correct and resend them.

use std::fmt;

/// Further words for a missing number: PostgreSQL, MySQL and Hive write `\N`, people type `-`, and SAS writes `.`.
const MISSING_NUMBERS: [&str; 6] = ["\\N", "?", "-", ".", "n.a.", "#DIV/0!"];

/// Whether the word means a missing number. Type inference still treats a column with such a word as text.
pub fn is_missing_number(text: &str) -> bool {
    MISSING_NUMBERS.contains(&text.trim())
}

/// An element of a [`written_list`]. It is displayed with all digits if it is an integer.
#[derive(Debug, Clone, Copy)]
pub struct WrittenNumber<'a> {
    pub nearest: f64,
    word: &'a str,
}

impl fmt::Display for WrittenNumber<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_integer = self.word.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-');
        if is_integer { f.write_str(self.word) } else { write!(f, "{}", self.nearest) }
    }
}

/// Parses `[1, 2]`, NumPy's `[1 2]` and nested lists, into a flat list.
pub fn written_list(text: &str) -> Option<Vec<WrittenNumber<'_>>> {
    let is_separator = |c: char| matches!(c, '[' | ']' | '(' | ')' | ',') || c.is_whitespace();
    // Some programs truncate long strings, also in the middle of a number.
    let is_closed = text.matches(['[', '(']).count() == text.matches([']', ')']).count();
    let words = text.split(is_separator).filter(|word| !word.is_empty());
    let numbers = words.map(|word| Some(WrittenNumber { nearest: word.parse().ok()?, word }));
    if is_closed { numbers.collect() } else { None }
}

/// Axes of the value for a single row of an input with this shape. A first axis of any other fixed length than 1
/// belongs to the value.
pub fn row_axes(shape: &[i64]) -> &[i64] {
    match shape {
        [-1 | 1, inner @ ..] => inner,
        all_axes => all_axes,
    }
}

/// Shape of a row's value that has `count` elements in lists of the lengths `nesting`, if it fits an input of this shape.
pub fn row_shape(shape: &[i64], count: usize, nesting: &[usize]) -> Option<Vec<i64>> {
    let axes = row_axes(shape);
    let fixed_elements: i64 = axes.iter().filter(|axis| **axis >= 0).product();
    let dynamic_axes = axes.iter().filter(|axis| **axis < 0).count();
    let count = count as i64;
    let nested: Vec<i64> = nesting.iter().map(|length| *length as i64).collect();
    match dynamic_axes {
        _ if shape.is_empty() => Some(nested),
        0 => (count == fixed_elements).then(|| axes.to_vec()),
        1 if fixed_elements > 0 && count % fixed_elements == 0 => {
            Some(axes.iter().map(|axis| if *axis < 0 { count / fixed_elements } else { *axis }).collect())
        }
        _ => {
            let fits = nested.len() == axes.len()
                && nested.iter().product::<i64>() == count
                && axes.iter().zip(&nested).all(|(axis, length)| *axis < 0 || axis == length);
            fits.then_some(nested)
        }
    }
}
