//! Recognises the format of a file by its first bytes, not by its name.

use serde::{Deserialize, Serialize};

use super::csv::CsvFormatOptions;
use super::parquet::{arrow_file, avro_file};
use super::text::opened::{ByteSource, OpenedText, peek};
use super::text::workbook;
use crate::quarantine::ENCODING_ADVICE;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
pub(super) enum InputFormat {
    Parquet,
    /// Converted to Parquet before it is read.
    Arrow,
    /// Converted to Parquet before it is read.
    Avro,
    #[strum(to_string = "CSV")]
    Csv,
    #[strum(to_string = "JSON")]
    Ndjson,
    /// Each file is one row.
    #[strum(to_string = "an image")]
    Images,
}

/// Files that could be mistaken for text tables, with advice for the user.
const NON_TABLE_FORMATS: [(&[u8], &str); 4] = [
    (b"ORC", "it is an ORC file; write it as Parquet"),
    (b"SQLite format 3", "it is an SQLite database; export the table as CSV"),
    (b"BZh", "it is compressed with bzip2; unpack it, or use gzip or zstd"),
    (b"\xfd7zXZ", "it is compressed with xz; unpack it, or use gzip or zstd"),
];
const HEAD_BYTES: u64 = 16;
/// Number of bytes checked for control characters.
const TEXT_BYTES: usize = 4096;

/// A source whose format is known. It can still be read from its beginning.
pub(super) struct RecognisedSource {
    pub format: InputFormat,
    /// Text is decoded to UTF-8.
    pub source: ByteSource,
    /// Reports which sheet of a workbook is read.
    pub note: Option<String>,
}

/// Returns only the format. A workbook counts as CSV and is not opened, which would take as long as reading its rows.
pub(super) fn recognise(source: ByteSource, form: &CsvFormatOptions) -> Result<InputFormat, String> {
    let (head, source) = peek(source, HEAD_BYTES).map_err(|error| error.to_string())?;
    if workbook::is_workbook(&head) {
        Ok(InputFormat::Csv)
    } else {
        Ok(recognise_source(source, form)?.format)
    }
}

/// `form` may name the encoding of a text, or the sheet of a workbook.
pub(super) fn recognise_source(
    source: ByteSource,
    form: &CsvFormatOptions,
) -> Result<RecognisedSource, String> {
    let (head, source) = peek(source, HEAD_BYTES).map_err(|error| error.to_string())?;
    if head.starts_with(b"PAR1") {
        return Ok(RecognisedSource { format: InputFormat::Parquet, source, note: None });
    }
    if arrow_file::is_arrow(&head) {
        return Ok(RecognisedSource { format: InputFormat::Arrow, source, note: None });
    }
    if avro_file::is_avro(&head) {
        return Ok(RecognisedSource { format: InputFormat::Avro, source, note: None });
    }

    // A CSV header may begin with the magic bytes of another format, as `ORCID` begins with `ORC`.
    let is_text = head.iter().all(|byte| byte.is_ascii_graphic() || byte.is_ascii_whitespace());
    if let Some((_, reason)) = NON_TABLE_FORMATS.iter().find(|(begin, _)| !is_text && head.starts_with(begin))
    {
        return Err((*reason).to_owned());
    }

    let mut text = OpenedText::new(source, form).map_err(|error| error.to_string())?;
    let begin = &text.sample[..text.sample.len().min(TEXT_BYTES)];

    // Text tables contain tabs and line ends, but hardly any other control characters.
    let controls = begin.iter().filter(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace()).count();
    if controls * 100 > begin.len() {
        let encoding = match begin {
            [1..=255, 0, ..] => "utf-16le",
            [0, 1..=255, ..] => "utf-16be",
            _ => return Err("the file is neither text nor Parquet; write the table as Parquet".to_owned()),
        };
        return Err(format!("it is not UTF-8; {}", ENCODING_ADVICE.replace("windows-1252", encoding)));
    }

    let first = text.sample.trim_ascii_start().first().copied();
    let format = match first {
        None => return Err("it is empty".to_owned()),
        Some(b'{') => InputFormat::Ndjson,
        Some(b'[') => {
            return Err("the file is a JSON list, but not of objects; write each row as an object".to_owned());
        }
        Some(b'/' | b'#' | b'`') if is_json_below_comments(begin) => {
            return Err(
                "it has JSON below a comment or a code fence; remove the lines that are not JSON".to_owned()
            );
        }
        Some(_) => InputFormat::Csv,
    };

    let note = text.note.take();
    Ok(RecognisedSource { format, source: text.read(), note })
}

fn is_json_below_comments(text: &[u8]) -> bool {
    let mut lines = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    let first = lines.find(|line| line.first().is_some_and(|byte| !b"/#`".contains(byte)));
    first.is_some_and(|line| line.starts_with(b"{\"") || line.starts_with(b"[{"))
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    #[test]
    fn file_formats_are_detected_from_the_first_bytes() {
        let detected = |bytes: &'static [u8]| {
            recognise_source(Box::new(Cursor::new(bytes)), &CsvFormatOptions::default())
                .map(|detected| detected.format)
        };
        assert_eq!(detected(b"PAR1...."), Ok(InputFormat::Parquet));
        assert_eq!(detected(b"\xef\xbb\xbf\n{\"a\": 1}"), Ok(InputFormat::Ndjson));
        assert_eq!(detected(b"a,b\n"), Ok(InputFormat::Csv));
        assert_eq!(detected(b"ORCID,b\n"), Ok(InputFormat::Csv));
        assert_eq!(detected(b"ARROW1.."), Ok(InputFormat::Arrow));
        assert_eq!(detected(b"Obj\x01...."), Ok(InputFormat::Avro));
        assert!(detected(b"PK\x03\x04....").is_err());
        assert_eq!(detected(b"[{\"a\": 1}]"), Ok(InputFormat::Ndjson));
        assert!(detected(b"[1, 2]").is_err_and(|reason| reason.contains("not of objects")));
        assert!(detected(b"\x80\x05\x95\x9a\x04\0\0").is_err_and(|reason| reason.contains("neither text")));
        assert!(
            detected(b"// rows\n{\"a\": 1}").is_err_and(|reason| reason.contains("JSON below a comment"))
        );
        assert_eq!(detected(b" \n"), Err("it is empty".to_owned()));
    }

    #[test]
    fn formats_keep_their_names() {
        use InputFormat::{Arrow, Avro, Csv, Images, Ndjson, Parquet};
        let names = [Parquet, Arrow, Avro, Csv, Ndjson, Images].map(|format| format.to_string());
        assert_eq!(names, ["Parquet", "Arrow", "Avro", "CSV", "JSON", "an image"]);
    }
}
