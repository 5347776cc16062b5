//! Finds the training rows that statsmodels keeps in its fitted results. It searches bytes, and loads nothing.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::process::Command;

use lz4_flex::frame::FrameDecoder;
use regex::bytes::Regex;

use super::foreign_format::HEAD_BYTES;
use super::python_form::{has_compressed_pickle, head};
use super::unused_parts::{PICKLE_BYTES_MAX, pickle_head};

const MODEL: &str = r"statsmodels\.[a-z_]+\.";
/// A forecast continues its series, so it needs the rows.
const FORECASTER: &str = r"statsmodels\.tsa\.";
/// An attribute with rows, its memo, perhaps a new frame, and any opcode but that of `None`. `remove_data` leaves the
/// first in a formula's model, and the second in GEE.
const ROWS: &str =
    r"(?s-u)(\x0a|\x00)orig_endog(\x94|q.|r.{4})(\x95.{8})?[^N\x95]|(\x07|\x00)exog_li(\x94|q.|r.{4})\]";

/// Prints the first bytes of the pickle on its input. The arguments are a module of compression and the number of bytes.
const DECOMPRESS: &str = r"
import contextlib, importlib, sys
file = importlib.import_module(sys.argv[1]).open(sys.stdin.buffer)
with contextlib.suppress(Exception):
    if file.peek(1).startswith(b'\x80'):
        sys.stdout.buffer.write(file.read(int(sys.argv[2])))
";

#[derive(Clone, Copy)]
pub(super) enum TrainingRows {
    Found,
    /// This machine cannot decompress the file.
    Unknown,
}

/// `None` unless the file may be a pickle with results of statsmodels and their training rows. Blocking.
pub(super) fn training_rows(file: &Path) -> Option<TrainingRows> {
    let start = head(file, 2).unwrap_or_default();
    // The first bytes show whether a compressed file is a pickle.
    let bytes = match pickle_head(file, &start, HEAD_BYTES as u64) {
        Some(bytes) if !bytes.is_empty() => pickle_head(file, &start, PICKLE_BYTES_MAX)?,
        None if has_compressed_pickle(file) => match decompressed(file, &start) {
            Some(bytes) => bytes,
            None => return Some(TrainingRows::Unknown),
        },
        _ => return None,
    };

    let has = |pattern: &str| Regex::new(pattern).is_ok_and(|pattern| pattern.is_match(&bytes));
    // The rows of a large table push the attribute's name beyond the searched bytes.
    let is_truncated = bytes.len() as u64 == PICKLE_BYTES_MAX;
    (has(MODEL) && !has(FORECASTER) && (is_truncated || has(ROWS))).then_some(TrainingRows::Found)
}

/// The first bytes of a pickle in LZ4, bzip2, xz or LZMA, and no bytes for other content. All but LZ4 need Python, and
/// give `None` without it.
fn decompressed(file: &Path, start: &[u8]) -> Option<Vec<u8>> {
    let file = File::open(file).ok()?;
    if start.starts_with(&[0x04]) {
        let mut bytes = Vec::new();
        let _ = FrameDecoder::new(file).take(PICKLE_BYTES_MAX).read_to_end(&mut bytes);
        return Some(if bytes.starts_with(&[0x80]) { bytes } else { Vec::new() });
    }
    let module = if start.starts_with(b"B") { "bz2" } else { "lzma" };
    // `-I` keeps Python from importing the files of the working directory.
    let output = Command::new("python3")
        .args(["-I", "-c", DECOMPRESS, module])
        .arg(PICKLE_BYTES_MAX.to_string())
        .stdin(file)
        .output()
        .ok()?;
    output.status.success().then_some(output.stdout)
}
