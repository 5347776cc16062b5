//! Splits a CSV text into blocks of complete records, which can be read at the same time.

use std::io::{self, ErrorKind, Read};

use memchr::{memchr_iter, memrchr_iter, memrchr2_iter};

use super::super::text::opened::ByteSource;
use super::dialect::CsvDialect;
use super::lone_quotes::{self, ADVICE, End};
use super::rewritten::RewritingReader;
use crate::RowsError;

const BLOCK_BYTES: usize = 1 << 20;
/// Minimum size of the last block. To be recognized, a table's last row must share a block with the footnotes below it.
const END_BYTES: usize = 64 << 10;
/// Largest size of a row. Without a limit, a quote that is never closed would load the rest of the file into
/// memory.
const ROW_BYTES_MAX: usize = 64 << 20;

pub(in crate::source) struct Block {
    pub text: Vec<u8>,
    /// Line in which the block begins, counted from 1.
    pub line: u64,
    pub is_first: bool,
    pub is_last: bool,
}

pub(in crate::source) struct CsvBlocks {
    source: ByteSource,
    delimiter: u8,
    /// If false, quotes are part of the strings.
    has_quotes: bool,
    /// Text after the newest block.
    rest: Vec<u8>,
    /// Line in which `rest` begins.
    line: u64,
    is_first: bool,
}

impl CsvBlocks {
    pub(in crate::source) fn new(source: ByteSource, dialect: &CsvDialect) -> Self {
        let delimiter = dialect.delimiter;
        let style = dialect.style;
        let source: ByteSource =
            if style.is_plain() { source } else { Box::new(RewritingReader::new(source, delimiter, style)) };
        let has_quotes = style.has_quotes;
        Self { source, delimiter, has_quotes, rest: Vec::new(), line: 1, is_first: true }
    }

    /// The next block; `None` at the end of the text.
    pub(in crate::source) fn next(&mut self) -> Result<Option<Block>, RowsError> {
        let mut text = std::mem::take(&mut self.rest);
        let line = self.line;
        let is_first = std::mem::take(&mut self.is_first);
        loop {
            text.reserve(BLOCK_BYTES);
            let read = self.source.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut text);
            if read.map_err(refused)? < BLOCK_BYTES {
                if let Some(line) = self.follow(&text)?.open_quote {
                    let reason = format!("a quote in line {line} is not closed; {ADVICE}");
                    return Err(RowsError::Refused(reason));
                }
                return Ok((!text.is_empty()).then_some(Block { text, line, is_first, is_last: true }));
            }
            if let Some(end) = self.end_of_records(&text[..text.len().saturating_sub(END_BYTES)])? {
                self.rest = text.split_off(end);
                self.line += memchr_iter(b'\n', &text).count() as u64;
                return Ok(Some(Block { text, line, is_first, is_last: false }));
            }
            if text.len() > ROW_BYTES_MAX {
                let reason = format!(
                    "a row has more than {} MiB; if a quote is not closed, {ADVICE}",
                    ROW_BYTES_MAX >> 20
                );
                return Err(RowsError::Refused(reason));
            }
        }
    }

    /// End of the last complete record; `None` if the first one continues past the end of the text. It includes
    /// the empty lines below the record, so that one block has all of them.
    fn end_of_records(&self, text: &[u8]) -> Result<Option<usize>, RowsError> {
        let begins_line = |offset: &usize| !matches!(text.get(*offset), None | Some(b'\n' | b'\r'));
        let mut end =
            memrchr2_iter(b'\n', b'\r', text).map(|offset| offset + 1).find(begins_line).unwrap_or(0);
        while end > 0 {
            let End { open_quote, line } = self.follow(&text[..end])?;
            let Some(begin) = open_quote else { return Ok(Some(end)) };
            // This line break is inside a quoted value. Try again at the start of the line that opens the quote.
            let lines = (line - begin) as usize;
            end = memrchr_iter(b'\n', &text[..end]).nth(lines).map_or(0, |offset| offset + 1);
        }
        Ok(None)
    }

    /// Tracks the quotes to find out whether `text` ends inside one. Fails if a stray quote swallows several values.
    fn follow(&self, text: &[u8]) -> Result<End, RowsError> {
        if !self.has_quotes {
            return Ok(End { open_quote: None, line: self.line });
        }
        lone_quotes::follow(text, self.delimiter, self.line).map_err(|line| {
            RowsError::Refused(format!(
                "the quote that begins a text in line {line} is not closed before other values; {ADVICE}"
            ))
        })
    }
}

fn refused(error: io::Error) -> RowsError {
    match error.kind() {
        // The content is invalid; reading it worked.
        ErrorKind::InvalidData => RowsError::unusable(error),
        _ => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::super::CsvFormatOptions;
    use super::*;

    fn blocks(text: &str) -> CsvBlocks {
        let dialect = CsvDialect::new("id,text\n1,a\n2,b\n", &[], &CsvFormatOptions::default()).unwrap();
        CsvBlocks::new(Box::new(Cursor::new(text.to_owned())), &dialect)
    }

    #[test]
    fn a_long_text_is_cut_only_between_its_rows() {
        // Most line ends are within quotes.
        let row = format!("7,\"{}\",\"x\ny\"\n", "a\n".repeat(300));
        let text = format!("id,text,more\n{}", row.repeat(4_000));
        let mut blocks = blocks(&text);
        let mut read = String::new();
        let mut count = 0;
        while let Some(block) = blocks.next().unwrap() {
            assert_eq!(block.line, read.matches('\n').count() as u64 + 1);
            read += str::from_utf8(&block.text).unwrap();
            assert!(read.ends_with("y\"\n"));
            assert_eq!(block.is_last, read.len() == text.len());
            assert!(block.text.len() >= END_BYTES);
            count += 1;
        }
        assert!(read == text && count == 3, "{count} blocks");
    }

    #[test]
    fn empty_lines_stay_in_the_block_of_the_row_above() {
        let text = format!("x\r\n{}", format!("1{}", "\r\n".repeat(500)).repeat(1_500));
        let mut blocks = blocks(&text);
        assert!(!blocks.next().unwrap().unwrap().is_last);
        assert!(blocks.next().unwrap().unwrap().text.starts_with(b"1\r\n"));
    }

    #[test]
    fn a_quote_that_is_not_closed_is_in_the_line_where_it_stands() {
        for text in ["a,b\n1,2\n\n3,\"4\n5,6\n", "a,b\r\n1,2\r\n\r\n3,\"4\r\n5,6\r\n"] {
            let refused = blocks(text).next().err().unwrap().to_string();
            assert_eq!(refused, format!("a quote in line 4 is not closed; {ADVICE}"));
        }
    }
}
