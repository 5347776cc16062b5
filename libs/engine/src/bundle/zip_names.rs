//! Lists the entries of a ZIP archive. Their names show which library has written it.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::path::Path;

use zip::ZipArchive;

/// `ZipArchive` reads the whole directory of an archive. This is enough for 80,000 tensors.
const READ_BYTES_MAX: u64 = 8 << 20;

/// Empty if the file is not a complete archive, has too many entries, or cannot be read. Blocking.
pub(super) fn zip_names(file: &Path) -> Vec<String> {
    File::open(file).ok().and_then(read_names).unwrap_or_default()
}

fn read_names(file: impl Read + Seek) -> Option<Vec<String>> {
    let mut file = BufReader::new(LimitedFile { file, bytes_left: READ_BYTES_MAX });
    // `ZipArchive` would also accept a file of another kind that ends with an archive.
    let mut magic = [0; 4];
    file.read_exact(&mut magic).ok()?;
    if magic != *b"PK\x03\x04" {
        return None;
    }
    Some(ZipArchive::new(file).ok()?.file_names().flatten().map(String::from).collect())
}

/// Unlike [`io::Take`], it limits the bytes that are read, and not their positions.
struct LimitedFile<F> {
    file: F,
    bytes_left: u64,
}

impl<F: Read> Read for LimitedFile<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.by_ref().take(self.bytes_left).read(buffer)?;
        self.bytes_left -= count as u64;
        Ok(count)
    }
}

impl<F: Seek> Seek for LimitedFile<F> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    /// A ZIP64 archive with only the fields that lead to its names. `ZipWriter` is too slow for a million entries.
    fn archive_with(entries: u64) -> Vec<u8> {
        let mut bytes = b"PK\x03\x04".to_vec();
        bytes.resize(30, 0);
        let directory_start = bytes.len() as u64;
        let mut entry = [0; 46];
        entry[..4].copy_from_slice(b"PK\x01\x02");
        entry[28] = 7;
        for number in 0..entries {
            bytes.extend_from_slice(&entry);
            bytes.extend_from_slice(format!("{number:07}").as_bytes());
        }

        // The ZIP64 end record, its locator, and the ordinary end record that refers to them.
        let directory_end = bytes.len() as u64;
        bytes.extend_from_slice(b"PK\x06\x06\x2c\0\0\0\0\0\0\0\x2d\0\x2d\0\0\0\0\0\0\0\0\0");
        for number in [entries, entries, directory_end - directory_start, directory_start] {
            bytes.extend(number.to_le_bytes());
        }
        bytes.extend_from_slice(b"PK\x06\x07\0\0\0\0");
        bytes.extend(directory_end.to_le_bytes());
        bytes.extend_from_slice(b"\x01\0\0\0PK\x05\x06\0\0\0\0");
        bytes.extend([0xff; 12]);
        bytes.extend([0; 2]);
        bytes
    }

    /// Also checks how many bytes are read.
    fn count_names(archive: &[u8]) -> usize {
        let mut file = LimitedFile { file: Cursor::new(archive), bytes_left: u64::MAX };
        let names = read_names(&mut file).unwrap_or_default();
        assert!(u64::MAX - file.bytes_left <= 8 << 20);
        names.len()
    }

    #[test]
    fn a_large_network_has_its_names_unless_it_is_truncated_or_inside_another_file() {
        let archive = archive_with(80_000);
        assert_eq!(count_names(&archive), 80_000);
        assert_eq!(count_names(&[b"\x80\x02".as_slice(), archive.as_slice()].concat()), 0);
        for length in [0, 4, archive.len() / 2, archive.len() - 1] {
            assert_eq!(count_names(&archive[..length]), 0, "{length}");
        }
    }

    #[test]
    fn a_million_entries_give_no_names() {
        assert_eq!(count_names(&archive_with(1_000_000)), 0);
    }
}
