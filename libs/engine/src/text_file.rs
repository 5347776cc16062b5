//! Reads text files in UTF-8, or in UTF-16 with a byte-order mark. Other encodings are refused, never guessed.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use starling_tensors::encoding::utf8;

/// Reason why a text cannot be read. Its message follows "cannot be read: ".
#[derive(Debug, thiserror::Error)]
pub enum TextError {
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The text has more bytes than the caller accepts.
    #[error("it is larger than {0} bytes")]
    TooLarge(u64),
    /// The file has another encoding, or contains no text.
    #[error("line {line}, column {column} is not UTF-8; if this is a text, save it as UTF-8")]
    NotUnicode {
        /// Number of the line; the first is 1.
        line: usize,
        /// Number of the character in its line; the first is 1.
        column: usize,
    },
}

pub fn read_file(path: &Path, bytes_max: u64) -> Result<String, TextError> {
    read(File::open(path)?, bytes_max)
}

pub fn read(source: impl Read, bytes_max: u64) -> Result<String, TextError> {
    let mut bytes = Vec::new();
    utf8(source, None).take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        return Err(TextError::TooLarge(bytes_max));
    }
    // UTF-16 without a mark would pass for UTF-8.
    if bytes.iter().take(2).any(|byte| *byte == 0) {
        return Err(TextError::NotUnicode { line: 1, column: 1 });
    }
    String::from_utf8(bytes).map_err(|error| {
        let text = String::from_utf8_lossy(&error.as_bytes()[..error.utf8_error().valid_up_to()]);
        let last_line = text.rsplit('\n').next().unwrap_or_default();
        TextError::NotUnicode { line: text.matches('\n').count() + 1, column: last_line.chars().count() + 1 }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "name: Müller\r\nprice: 5 €\r\n";

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn one_text_is_the_same_however_windows_saves_it() {
        let marked = format!("\u{feff}{TEXT}");
        for (saved_as, bytes) in [
            ("UTF-8", TEXT.as_bytes().to_vec()),
            ("UTF-8 with a mark", marked.as_bytes().to_vec()),
            ("UTF-16 LE with a mark", utf16(&marked, u16::to_le_bytes)),
            ("UTF-16 BE with a mark", utf16(&marked, u16::to_be_bytes)),
        ] {
            assert_eq!(read(&bytes[..], 100).unwrap(), TEXT, "{saved_as}");
        }
        for short in ["", "7", "\u{feff}"] {
            assert_eq!(read(short.as_bytes(), 100).unwrap(), short.trim_start_matches('\u{feff}'));
        }
    }

    #[test]
    fn another_encoding_is_refused_with_its_position_and_a_remedy() {
        let refused = read(&b"a: 1\nname: M\xfcller"[..], 100).unwrap_err().to_string();
        assert_eq!(refused, "line 2, column 8 is not UTF-8; if this is a text, save it as UTF-8");
        assert!(matches!(read(&utf16(TEXT, u16::to_le_bytes)[..], 100), Err(TextError::NotUnicode { .. })));
    }

    #[test]
    fn no_more_is_read_than_its_reader_takes() {
        assert_eq!(read(io::repeat(b'a'), 10).unwrap_err().to_string(), "it is larger than 10 bytes");
        assert_eq!(read(io::repeat(b'a').take(10), 10).unwrap(), "aaaaaaaaaa");
    }
}
