//! Small files that are written and read as a whole: a checksum, followed by a protobuf message.

use prost::Message;

use super::disk::FileStore;
use super::segments::SegmentError;

pub(super) fn checked(message: &impl Message) -> Vec<u8> {
    let content = message.encode_to_vec();
    let mut bytes = crc32c::crc32c(&content).to_le_bytes().to_vec();
    bytes.extend_from_slice(&content);
    bytes
}

/// Returns `None` if there is no such file.
pub(super) fn read_checked<M: Message + Default>(
    disk: &impl FileStore,
    name: &str,
) -> Result<Option<M>, SegmentError> {
    let bytes = match disk.read(name) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        other => other?,
    };
    let (crc, content) = bytes.split_first_chunk::<4>().ok_or_else(|| damaged(name))?;
    if crc32c::crc32c(content) != u32::from_le_bytes(*crc) {
        return Err(damaged(name));
    }
    M::decode(content).map(Some).map_err(|_| damaged(name))
}

pub(super) fn damaged(name: &str) -> SegmentError {
    SegmentError::Damaged { name: name.to_owned(), byte: 0 }
}
