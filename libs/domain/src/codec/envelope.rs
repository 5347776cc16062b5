//! The frame around all persistent data. It identifies the content's type and detects corruption without
//! decoding the content.
//!
//! Layout of envelope version 1, with big-endian integers:
//!
//! | offset | bytes | what |
//! |---|---|---|
//! | 0 | 2 | magic `SL` |
//! | 2 | 1 | envelope version, 1 |
//! | 3 | 2 | type number of what is inside (see [`crate::codec`]) |
//! | 5 | 2 | its schema version |
//! | 7 | 1 | class: 0 audit, 1 telemetry; the other bits are zero |
//! | 8 | 4 | length of the payload in bytes |
//! | 12 | 4 | CRC32C of bytes 0–11 and the payload |
//! | 16 | … | payload: the context of the entry, then the stored value |
//!
//! The context is the metadata of a Raft log entry, such as its time and sender. The envelope version fixes its layout.

use bytes::Bytes;

use crate::codec::{self, CodecError, Stored};
use crate::{
    Command, EntryContext, Event, EventClass, FeatureLevel, LogIndex, LogTime, Principal, RequestId, WallTime,
};

pub const HEADER_BYTES: usize = 16;
pub const PAYLOAD_BYTES_MAX: usize = codec::MESSAGE_BYTES_MAX;

const MAGIC: [u8; 2] = *b"SL";
const ENVELOPE_VERSION: u8 = 1;

/// Reasons why bytes are not an envelope, or not one that this binary can open.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EnvelopeError {
    /// There are fewer bytes than a header has, or than the header declares.
    #[error("envelope is cut off: {needed} bytes are needed, {found} are there")]
    CutOff {
        /// Number of bytes according to the header.
        needed: usize,
        /// Number of bytes that are there.
        found: usize,
    },
    /// There are more bytes than the header declares.
    #[error("envelope is followed by {0} bytes that do not belong to it")]
    Leftover(usize),
    #[error("envelope begins with {0:02x?} instead of 'SL'")]
    Magic([u8; 2]),
    /// The envelope was written by a newer binary.
    #[error("envelope has version {0}, this binary reads version 1; update starling on this node")]
    Version(u8),
    /// The envelope has a class or flag from a newer binary.
    #[error(
        "envelope has class and flags {0:#04x}, which this binary does not know; update starling on this node"
    )]
    Class(u8),
    #[error("envelope claims a payload of {0} bytes, more than the limit of 16 MiB")]
    TooLong(usize),
    /// The bytes have changed since they were written.
    #[error("envelope is damaged: its checksum is {found:08x} instead of {expected:08x}")]
    Checksum {
        /// Checksum in the header.
        expected: u32,
        /// Checksum of the bytes.
        found: u32,
    },
    /// The content cannot be decoded.
    #[error(transparent)]
    Content(#[from] CodecError),
}

/// A frame with a correct checksum. Its content is not decoded yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Frame<'a> {
    /// Type number of the content.
    pub number: u16,
    /// Schema version of the content.
    pub version: u16,
    /// Determines how long the content is kept.
    pub class: EventClass,
    /// Context and stored value.
    pub payload: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Reads the frame at the start of `bytes`. Returns it with its length in bytes.
    pub fn read(bytes: &'a [u8]) -> Result<(Self, usize), EnvelopeError> {
        let cut_off = |needed| EnvelopeError::CutOff { needed, found: bytes.len() };
        let (header, rest) = bytes.split_first_chunk().ok_or_else(|| cut_off(HEADER_BYTES))?;
        let header = FrameHeader::read(header)?;
        let payload =
            rest.get(..header.payload_bytes).ok_or_else(|| cut_off(HEADER_BYTES + header.payload_bytes))?;
        header.check(payload)?;
        let frame = Self { number: header.number, version: header.version, class: header.class, payload };
        Ok((frame, HEADER_BYTES + header.payload_bytes))
    }

    /// Reads a frame that must fill `bytes` exactly.
    pub fn read_exact(bytes: &'a [u8]) -> Result<Self, EnvelopeError> {
        let (frame, used) = Self::read(bytes)?;
        if used < bytes.len() {
            return Err(EnvelopeError::Leftover(bytes.len() - used));
        }
        Ok(frame)
    }

    /// Appends the frame's bytes.
    pub fn write(&self, to: &mut Vec<u8>) {
        let begin = to.len();
        to.extend_from_slice(&MAGIC);
        to.push(ENVELOPE_VERSION);
        to.extend_from_slice(&self.number.to_be_bytes());
        to.extend_from_slice(&self.version.to_be_bytes());
        to.push(class_byte(self.class));
        to.extend_from_slice(&(self.payload.len() as u32).to_be_bytes());
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&to[begin..]), self.payload);
        to.extend_from_slice(&checksum.to_be_bytes());
        to.extend_from_slice(self.payload);
    }
}

/// The header of a frame whose payload has not been checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameHeader {
    number: u16,
    version: u16,
    class: EventClass,
    pub payload_bytes: usize,
    checksum: u32,
    /// CRC32C of bytes 0–11. The check of the payload continues from it.
    header_checksum: u32,
}

impl FrameHeader {
    /// Checks all fields except the checksum.
    pub fn read(bytes: &[u8; HEADER_BYTES]) -> Result<Self, EnvelopeError> {
        // The letters stand for magic, type number, schema version, length and checksum.
        let [m0, m1, envelope, n0, n1, v0, v1, class, l0, l1, l2, l3, c0, c1, c2, c3] = *bytes;
        if [m0, m1] != MAGIC {
            return Err(EnvelopeError::Magic([m0, m1]));
        }
        if envelope != ENVELOPE_VERSION {
            return Err(EnvelopeError::Version(envelope));
        }
        let payload_bytes = u32::from_be_bytes([l0, l1, l2, l3]) as usize;
        if payload_bytes > PAYLOAD_BYTES_MAX {
            return Err(EnvelopeError::TooLong(payload_bytes));
        }
        Ok(Self {
            number: u16::from_be_bytes([n0, n1]),
            version: u16::from_be_bytes([v0, v1]),
            class: class_from_byte(class)?,
            payload_bytes,
            checksum: u32::from_be_bytes([c0, c1, c2, c3]),
            header_checksum: crc32c::crc32c(&bytes[..12]),
        })
    }

    fn check(&self, payload: &[u8]) -> Result<(), EnvelopeError> {
        let found = crc32c::crc32c_append(self.header_checksum, payload);
        if found == self.checksum {
            return Ok(());
        }
        Err(EnvelopeError::Checksum { expected: self.checksum, found })
    }
}

fn class_byte(class: EventClass) -> u8 {
    match class {
        EventClass::Audit => 0,
        EventClass::Telemetry => 1,
    }
}

fn class_from_byte(byte: u8) -> Result<EventClass, EnvelopeError> {
    match byte {
        0 => Ok(EventClass::Audit),
        1 => Ok(EventClass::Telemetry),
        other => Err(EnvelopeError::Class(other)),
    }
}

/// The content of a Raft entry: a command with the data that the leader added.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandEnvelope {
    pub log_time: LogTime,
    /// Wall clock of the leader, for display.
    pub wall_time: WallTime,
    pub principal: Principal,
    /// Id that the client gave to the request. Retries repeat it.
    pub request_id: RequestId,
    /// Feature level of the cluster as the leader knew it. It is only informational, since decisions depend
    /// on the level in the state.
    pub feature_level: FeatureLevel,
    /// Determines how long the resulting events are kept.
    pub class: EventClass,
    pub command: Command,
}

impl CommandEnvelope {
    pub fn encode(&self) -> Bytes {
        let Self { log_time, wall_time, principal, request_id, feature_level, class, command } = self;
        let context = (log_time, wall_time, principal, request_id, feature_level);
        encode(codec::freeze(&context), &codec::store_command(command), *class)
    }

    /// Expects exactly the bytes of one envelope. If the type is unknown, the caller must stop the node, since
    /// skipping the command would make its state differ from that of the others.
    pub fn decode(bytes: &[u8]) -> Result<Self, EnvelopeError> {
        let frame = Frame::read_exact(bytes)?;
        let (context, used) = codec::thaw_prefix("command context", frame.payload)?;
        let (log_time, wall_time, principal, request_id, feature_level) = context;
        let stored = frame.payload.get(used..).unwrap_or_default();
        let command = codec::restore_command(frame.number, frame.version, stored)?;
        let class = frame.class;
        Ok(Self { log_time, wall_time, principal, request_id, feature_level, class, command })
    }

    /// The context that the state needs to apply the entry at `log_index`.
    pub fn context(&self, log_index: LogIndex) -> EntryContext {
        EntryContext {
            log_index,
            log_time: self.log_time,
            wall_time: self.wall_time,
            principal: self.principal.clone(),
            request_id: self.request_id,
        }
    }
}

/// An entry of the event history: an event with its position in the Raft log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventEnvelope {
    /// Context of the log entry that caused the event.
    pub context: EntryContext,
    /// Index among the events of the entry, from 0.
    pub position: u32,
    /// Determines how long the event is kept.
    pub class: EventClass,
    pub event: Event,
}

impl EventEnvelope {
    pub fn encode(&self) -> Bytes {
        let EntryContext { log_index, log_time, wall_time, principal, request_id } = &self.context;
        // Index and position come first, so that a reader can skip events without decoding them.
        let context = (log_index, self.position, log_time, wall_time, principal, request_id);
        encode(codec::freeze(&context), &codec::store_event(&self.event), self.class)
    }

    /// Expects exactly the bytes of one envelope.
    pub fn decode(bytes: &[u8]) -> Result<Self, EnvelopeError> {
        Self::from_frame(&Frame::read_exact(bytes)?)
    }

    pub fn from_frame(frame: &Frame<'_>) -> Result<Self, EnvelopeError> {
        let (context, used) = codec::thaw_prefix("event context", frame.payload)?;
        let (log_index, position, log_time, wall_time, principal, request_id) = context;
        let context = EntryContext { log_index, log_time, wall_time, principal, request_id };
        let stored = frame.payload.get(used..).unwrap_or_default();
        let event = codec::restore_event(frame.number, frame.version, stored)?;
        Ok(Self { context, position, class: frame.class, event })
    }
}

fn encode(mut payload: Vec<u8>, stored: &Stored, class: EventClass) -> Bytes {
    payload.extend_from_slice(&stored.payload);
    let mut bytes = Vec::with_capacity(HEADER_BYTES + payload.len());
    Frame { number: stored.number, version: stored.version, class, payload: &payload }.write(&mut bytes);
    bytes.into()
}
