//! The options of `--csv`: the user states the format of the files instead of relying on detection.

use encoding_rs::Encoding;

use super::super::text::encoding;
use crate::number_format::DecimalMark;

const KNOWN: &str = "delimiter, decimal, names, quotes, encoding, missing and sheet";
/// The delimiter of a file with one text on each line. No text contains it.
pub(in crate::source) const NO_DELIMITER: u8 = 0;

/// Format of CSV files. A field that is not set is recognised from the file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CsvFormatOptions {
    pub(in crate::source) delimiter: Option<u8>,
    pub(in crate::source) decimal: Option<DecimalMark>,
    /// Whether the first line has the column names.
    pub(in crate::source) names: Option<bool>,
    /// Whether quotes enclose a text. If not, they are part of it.
    pub(in crate::source) quotes: Option<bool>,
    pub(in crate::source) encoding: Option<&'static Encoding>,
    /// Additional words for a missing value.
    pub(in crate::source) missing: Vec<String>,
    /// The name of the sheet to read from a workbook.
    pub(in crate::source) sheet: Option<String>,
}

impl CsvFormatOptions {
    /// Reads pairs such as `delimiter` and `;`, from `--csv delimiter=';'` or from `csv:` in a job.
    pub fn new<'a>(specified: impl IntoIterator<Item = (&'a str, &'a str)>) -> Result<Self, String> {
        let mut form = Self::default();
        for (key, value) in specified {
            match key {
                "delimiter" => form.delimiter = Some(delimiter(value)?),
                "decimal" => form.decimal = Some(decimal(value)?),
                "names" => form.names = Some(yes_or_no(key, value)?),
                "quotes" => form.quotes = Some(yes_or_no(key, value)?),
                "encoding" => {
                    let known = encoding::named(value);
                    let unknown =
                        || format!("encoding: '{value}' is not known; use a name such as windows-1252");
                    form.encoding = Some(known.ok_or_else(unknown)?);
                }
                "sheet" => form.sheet = Some(value.to_owned()),
                "missing" => form.missing.push(value.to_owned()),
                _ => return Err(format!("unknown CSV option '{key}'; the options are {KNOWN}")),
            }
        }
        Ok(form)
    }
}

fn delimiter(value: &str) -> Result<u8, String> {
    match (value, value.as_bytes()) {
        ("tab" | "\\t", _) => Ok(b'\t'),
        ("none", _) => Ok(NO_DELIMITER),
        (_, [one]) if !one.is_ascii_alphanumeric() && *one != b'"' => Ok(*one),
        _ => Err(format!("delimiter: '{value}' is not valid; use one character such as ; or |, or tab")),
    }
}

fn decimal(value: &str) -> Result<DecimalMark, String> {
    match value {
        "." => Ok(DecimalMark::Point),
        "," => Ok(DecimalMark::Comma),
        _ => Err(format!("decimal: '{value}' is not a decimal mark; use a point or a comma")),
    }
}

fn yes_or_no(key: &str, value: &str) -> Result<bool, String> {
    match value {
        "yes" | "true" => Ok(true),
        "no" | "false" => Ok(false),
        _ => Err(format!("{key}: expected yes or no, got '{value}'")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_word_is_taken_or_refused_with_those_that_are() {
        let form = CsvFormatOptions::new([
            ("delimiter", "tab"),
            ("decimal", ","),
            ("names", "no"),
            ("missing", "-9"),
        ]);
        let expected = CsvFormatOptions {
            delimiter: Some(b'\t'),
            decimal: Some(DecimalMark::Comma),
            names: Some(false),
            missing: vec!["-9".to_owned()],
            ..CsvFormatOptions::default()
        };
        assert_eq!(form, Ok(expected));
        for (key, value, reason) in [
            ("delimiter", "ab", "delimiter: 'ab' is not valid; use one character such as ; or |, or tab"),
            ("decimal", ";", "decimal: ';' is not a decimal mark; use a point or a comma"),
            (
                "header",
                "no",
                "unknown CSV option 'header'; the options are delimiter, decimal, names, quotes, encoding, missing and sheet",
            ),
        ] {
            assert_eq!(CsvFormatOptions::new([(key, value)]), Err(reason.to_owned()));
        }
    }
}
