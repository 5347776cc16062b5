//! Lists the entries of a ZIP archive. Their names show which library has written it.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

/// The directory is at the end of an archive. This is enough for 40,000 tensors.
const TAIL_BYTES: u64 = 4 << 20;
const DIRECTORY_END: &[u8] = b"PK\x05\x06";
const ENTRY_COUNT_AT: usize = 10;
const ENTRY: &[u8] = b"PK\x01\x02";
const NAME_LENGTH_AT: usize = 28;
const NAME_AT: usize = 46;

/// Empty if the file is not a complete archive, or cannot be read. Blocking.
pub(super) fn zip_names(file: &Path) -> Vec<String> {
    let tail = read_tail(file).unwrap_or_default();
    let mut suffixes = (0..tail.len()).rev().map(|start| &tail[start..]);
    let end = suffixes.find(|bytes| bytes.starts_with(DIRECTORY_END));
    // The search continues backwards for `count` entries. Any further ones belong to an archive inside this one.
    let count = end.and_then(|end| u16_at(end, ENTRY_COUNT_AT)).unwrap_or(0);
    suffixes.filter(|bytes| bytes.starts_with(ENTRY)).filter_map(entry_name).take(count).collect()
}

fn read_tail(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let mut magic = [0; 4];
    let mut tail = Vec::new();
    file.read_exact(&mut magic)?;
    if magic == *b"PK\x03\x04" {
        let start = file.metadata()?.len().saturating_sub(TAIL_BYTES);
        file.seek(SeekFrom::Start(start))?;
        file.read_to_end(&mut tail)?;
    }
    Ok(tail)
}

fn entry_name(entry: &[u8]) -> Option<String> {
    let length = u16_at(entry, NAME_LENGTH_AT)?;
    Some(String::from_utf8_lossy(entry.get(NAME_AT..NAME_AT + length)?).into_owned())
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<usize> {
    let number = bytes.get(offset..)?.first_chunk::<2>()?;
    Some(usize::from(u16::from_le_bytes(*number)))
}
