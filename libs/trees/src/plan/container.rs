//! The file layout that plans (exported Python models) and compiled models share.
//!
//! ```text
//! magic (8 bytes) | format (u32) | length of the header (u32) | header (JSON) | data | SHA-256 of all before
//! ```
//!
//! Numbers are little-endian. The header names each part of the data by its offset and its length in bytes.

use sha2::{Digest, Sha256};

use crate::{TreeError, invalid, unsupported};

/// A header takes up to ten times its size in memory.
const HEADER_BYTES_MAX: usize = 64 << 20;

/// One kind of file. This release reads all formats up to `format`, which is the one that it writes.
pub struct Container {
    pub magic: &'static [u8; 8],
    pub format: u32,
}

impl Container {
    /// Returns the format, the header and the data.
    ///
    /// # Errors
    /// The file is corrupt, or has another format.
    pub fn split<'a>(&self, file: &'a [u8]) -> Result<(u32, &'a [u8], &'a [u8]), TreeError> {
        let truncated = || invalid("it is truncated");
        let (contents, checksum) = file.split_last_chunk::<32>().ok_or_else(truncated)?;
        let rest = contents.strip_prefix(self.magic).ok_or_else(truncated)?;
        if Sha256::digest(contents)[..] != checksum[..] {
            return Err(invalid("its checksum is wrong"));
        }
        let (format, rest) = rest.split_first_chunk().ok_or_else(truncated)?;
        let format = u32::from_le_bytes(*format);
        if !(1..=self.format).contains(&format) {
            return Err(unsupported(format!(
                "it has format {format}, and this release reads formats up to {}",
                self.format
            )));
        }
        let (length, rest) = rest.split_first_chunk().ok_or_else(truncated)?;
        let length = u32::from_le_bytes(*length) as usize;
        if length > HEADER_BYTES_MAX {
            return Err(unsupported(format!("its header is larger than {} MiB", HEADER_BYTES_MAX >> 20)));
        }
        let (header, data) = rest.split_at_checked(length).ok_or_else(truncated)?;
        Ok((format, header, data))
    }

    pub fn join(&self, header: &[u8], data: &[u8]) -> Vec<u8> {
        let length = (header.len() as u32).to_le_bytes();
        let mut file = [&self.magic[..], &self.format.to_le_bytes()[..], &length[..], header, data].concat();
        file.extend(Sha256::digest(&file));
        file
    }
}
