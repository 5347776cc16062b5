//! Opens a text file as a stream of UTF-8, whatever its compression and encoding, with a sample from its
//! beginning.

use std::io::{self, Cursor, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flate2::read::MultiGzDecoder;
use starling_tensors::encoding::utf8;

use crate::source::csv::CsvFormatOptions;
use crate::source::json::objects_on_lines;
use crate::source::text::workbook::{self, Workbook};
use crate::storage::FileHandle;

const SAMPLE_BYTES: u64 = 1 << 20;
/// Number of positions in a large file that are sampled besides its beginning.
const PROBES: u64 = 32;
const PROBE_BYTES: u64 = 1 << 15;
/// Number of bytes that identify a compressed file or a workbook.
const MARK_BYTES: u64 = 4;

pub(in crate::source) type ByteSource = Box<dyn Read + Send>;

/// A text file with a sample of its beginning.
pub(in crate::source) struct OpenedText {
    pub sample: Vec<u8>,
    /// The sample is the entire text.
    pub complete: bool,
    /// The text was made from a sheet of a workbook.
    pub is_workbook: bool,
    /// Another sheet has the same columns, and the user has chosen none.
    pub has_equal_sheet: bool,
    /// Hint for the user about how the file is read.
    pub note: Option<String>,
    rest: ByteSource,
}

impl OpenedText {
    /// Adds the compressed bytes read to `bytes_read`. `form` may name the encoding or a sheet.
    pub(in crate::source) fn open(
        file: &FileHandle,
        form: &CsvFormatOptions,
        bytes_read: &Arc<AtomicU64>,
    ) -> io::Result<Self> {
        Self::new(Box::new(CountingReader { source: file.open()?, bytes_read: Arc::clone(bytes_read) }), form)
    }

    pub(in crate::source) fn new(source: ByteSource, form: &CsvFormatOptions) -> io::Result<Self> {
        let (head, source) = peek(decompressed(source)?, MARK_BYTES)?;
        let is_workbook = workbook::is_workbook(&head);
        let (source, note, has_equal_sheet) = match source {
            source if is_workbook => {
                let book = workbook::as_csv(source, form.sheet.as_deref())?;
                let note = if form.sheet.is_none() { other_sheets_note(&book) } else { None };
                (book.csv, note, book.is_ambiguous)
            }
            _ if form.sheet.is_some() => {
                let reason = "--csv sheet names a sheet, but this file is not a workbook";
                return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
            }
            source => (Box::new(utf8(source, form.encoding)) as ByteSource, None, false),
        };
        let mut rest = objects_on_lines::on_lines(with_line_feeds(source)?)?;
        let mut sample = Vec::new();
        rest.by_ref().take(SAMPLE_BYTES).read_to_end(&mut sample)?;
        Ok(Self {
            complete: (sample.len() as u64) < SAMPLE_BYTES,
            sample,
            is_workbook,
            has_equal_sheet,
            note,
            rest,
        })
    }

    /// The entire text from its beginning, including the sample.
    pub(in crate::source) fn read(self) -> ByteSource {
        Box::new(Cursor::new(self.sample).chain(self.rest))
    }

    /// The complete lines of the sample.
    pub(in crate::source) fn sampled_lines(&self) -> &[u8] {
        match self.sample.iter().rposition(|byte| matches!(byte, b'\n' | b'\r')) {
            Some(last) if !self.complete => &self.sample[..=last],
            _ => &self.sample,
        }
    }
}

/// Lines from all over an uncompressed file that is larger than the sample; nothing for other files.
pub(in crate::source) fn scattered_lines(file: &FileHandle) -> io::Result<Vec<String>> {
    let size = file.size();
    if size <= SAMPLE_BYTES {
        return Ok(Vec::new());
    }
    let head = file.read_at(0, MARK_BYTES)?;
    // The first bytes of gzip, zstd, and UTF-16 in both byte orders.
    let is_encoded =
        matches!(head[..], [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd] | [0xff, 0xfe, ..] | [0xfe, 0xff, ..]);
    if head.contains(&0) || is_encoded || workbook::is_workbook(&head) {
        return Ok(Vec::new());
    }
    let offset = |number: u64| SAMPLE_BYTES + (size - SAMPLE_BYTES) / PROBES * number;
    let mut lines = Vec::new();
    for offset in (0..PROBES).map(offset) {
        let bytes = file.read_at(offset, PROBE_BYTES)?;
        let text = String::from_utf8_lossy(&bytes);
        let complete = text.split_once('\n').and_then(|(_, text)| text.rsplit_once('\n'));
        lines.extend(complete.map(|(lines, _)| lines.to_owned()));
    }
    Ok(lines)
}

/// The first bytes of a source, and the source, which can still be read from its beginning.
pub(in crate::source) fn peek(mut source: ByteSource, bytes: u64) -> io::Result<(Vec<u8>, ByteSource)> {
    let mut head = Vec::new();
    source.by_ref().take(bytes).read_to_end(&mut head)?;
    let rewound = Cursor::new(head.clone()).chain(source);
    Ok((head, Box::new(rewound)))
}

/// Recognises compression by the first bytes, not by the name of the file.
fn decompressed(source: ByteSource) -> io::Result<ByteSource> {
    let (head, source) = peek(source, MARK_BYTES)?;
    Ok(match head[..] {
        [0x1f, 0x8b, ..] => Box::new(MultiGzDecoder::new(source)),
        [0x28, 0xb5, 0x2f, 0xfd] => Box::new(zstd::Decoder::new(source)?),
        _ => source,
    })
}

fn other_sheets_note(Workbook { sheet, others, .. }: &Workbook) -> Option<String> {
    (!others.is_empty()).then(|| {
        let others = others.join(", ");
        format!("only its sheet {sheet} is read; the others with rows are {others}; --csv sheet=NAME chooses another")
    })
}

/// Replaces the line ends of old Macintosh files, so that their lines can be counted and sampled.
fn with_line_feeds(source: ByteSource) -> io::Result<ByteSource> {
    let (head, source) = peek(source, SAMPLE_BYTES)?;
    let has_only_returns = !head.contains(&b'\n') && head.contains(&b'\r');
    Ok(if has_only_returns { Box::new(LineFeeds(source)) } else { source })
}

struct LineFeeds(ByteSource);

impl Read for LineFeeds {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        buffer[..count].iter_mut().filter(|byte| **byte == b'\r').for_each(|byte| *byte = b'\n');
        Ok(count)
    }
}

struct CountingReader {
    source: ByteSource,
    bytes_read: Arc<AtomicU64>,
}

impl Read for CountingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        self.bytes_read.fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    const TEXT: &str = "name,price\r\nMüller,5 €\r\n";

    fn read(bytes: Vec<u8>) -> String {
        let mut text = String::new();
        OpenedText::new(Box::new(Cursor::new(bytes)), &CsvFormatOptions::default())
            .unwrap()
            .read()
            .read_to_string(&mut text)
            .unwrap();
        text
    }

    #[test]
    fn one_text_is_the_same_however_it_was_saved() {
        let marked = format!("\u{feff}{TEXT}");
        let utf16 = |text: &str, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
        gzip.write_all(marked.as_bytes()).unwrap();
        for (saved_as, bytes) in [
            ("UTF-8", TEXT.into()),
            ("UTF-8 with a mark", marked.clone().into()),
            ("UTF-16 BE with a mark", utf16(&marked, u16::to_be_bytes)),
            ("gzip", gzip.finish().unwrap()),
            ("zstd", zstd::encode_all(TEXT.as_bytes(), 0).unwrap()),
        ] {
            assert_eq!(read(bytes), TEXT, "{saved_as}");
        }
        for short in ["", "7", "ab"] {
            assert_eq!(read(short.into()), short);
        }
    }
}
