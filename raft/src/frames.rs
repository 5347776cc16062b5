//! Checksums for files. Appended records each have a length and a checksum, so that a torn write is noticed. A file
//! with a single message has only the checksum.

use prost::Message;

/// Bytes before each record: its length and its CRC32C.
pub const HEAD_BYTES: usize = 8;
pub const RECORD_BYTES_MAX: usize = 64 << 20;

/// Appends a record with its length and checksum.
pub fn push(content: &mut Vec<u8>, record: &[u8]) {
    let length = u32::try_from(record.len()).unwrap_or(u32::MAX);
    content.extend_from_slice(&length.to_le_bytes());
    content.extend_from_slice(&crc32c::crc32c(record).to_le_bytes());
    content.extend_from_slice(record);
}

/// Returns the record that begins at `offset`, or `None` if there is no complete one.
pub fn at(content: &[u8], offset: usize) -> Option<&[u8]> {
    let (length, rest) = content.get(offset..)?.split_first_chunk::<4>()?;
    let (crc, rest) = rest.split_first_chunk::<4>()?;
    let record = rest.get(..u32::from_le_bytes(*length) as usize)?;
    let is_intact = record.len() <= RECORD_BYTES_MAX && crc32c::crc32c(record) == u32::from_le_bytes(*crc);
    // An empty record would make a hole of zeroes look like records.
    (is_intact && !record.is_empty()).then_some(record)
}

/// Returns all records up to the first incomplete one.
pub fn all(content: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut offset = 0;
    std::iter::from_fn(move || {
        let record = at(content, offset)?;
        offset += HEAD_BYTES + record.len();
        Some(record)
    })
}

/// Returns the content of a file with a single message: its CRC32C, and then the message.
pub fn encode_file(message: &impl Message) -> Vec<u8> {
    let encoded = message.encode_to_vec();
    [&crc32c::crc32c(&encoded).to_le_bytes()[..], &encoded].concat()
}

/// Reads the result of [`encode_file`]. Returns `None` if it is corrupt.
pub fn decode_file<M: Message + Default>(content: &[u8]) -> Option<M> {
    let (crc, encoded) = content.split_first_chunk::<4>()?;
    if crc32c::crc32c(encoded) != u32::from_le_bytes(*crc) {
        return None;
    }
    M::decode(encoded).ok()
}
