//! Encodes commands, events, responses and the state in a format that stays readable forever. Only this file
//! names the serialisation library.
//!
//! The library writes values by position and without their types, so a changed struct would misread old bytes
//! unnoticed. Hence these rules:
//!
//! - Most types of [`crate`] derive how they are stored: their fields in order, and before them, for an enum,
//!   the index of the variant. Adding, moving or removing a field or a variant changes the storage format,
//!   and a golden test fails. Only new variants at the end of an enum leave old bytes as they are.
//! - Stored bytes never change. The format from before a change becomes a frozen struct, such as
//!   `SettingsV1`. The new format is a new version. `tests/golden/README.md` has the steps.
//! - `forms.rs` has the types that are not stored field by field.
//! - Every stored type has a number and a schema version, which precede its bytes. Numbers are only added and
//!   never reused.
//! - A value is written in the oldest version that can hold all of it, so that members which know only that
//!   version can still read it.
//! - Reading converts every version to the newest type, by pure steps.
//! - Every pair of number and version has a golden file.
//! - Every decode has a memory limit, counts allocations against it, and refuses leftover bytes.
//!
//! Layout: integers big-endian and of fixed width, lengths as `u64`, indexes of variants as `u32`.

mod additions;
mod commands;
pub mod envelope;
mod events;
mod forms;
mod numbers;
mod outcomes;
mod rewards;
mod settings;
mod snapshots;

pub use additions::{FEATURE_LEVEL_MIN, FEATURE_LEVEL_SUPPORTED};
use bincode::config::{BigEndian, Configuration, Fixint, Limit, NoLimit};
use bincode::error::DecodeError;
pub use bincode::{Decode, Encode};
use bytes::Bytes;
use numbers::{Numbered, PartReader};
use sha2::{Digest, Sha256};

use crate::{Command, Event, Outcome, State};

/// Largest command, event or response that can be read.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Memory limits for reading a small and a large state: see [`thaw_part_of_state`].
const SMALL_STATE_BYTES_MAX: usize = 1 << 30;
const LARGE_STATE_BYTES_MAX: usize = 1 << 36;
/// A value takes at most this many times the size of its bytes in memory.
const EXPANSION_MAX: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The bytes were written by a newer binary, or not by Starling. They must not be skipped, or this node
    /// would have a different state than the others.
    #[error(
        "stored {what} has type number {number:#06x}, which this binary does not know; update starling on this node"
    )]
    UnknownType {
        /// Command, event, response or state.
        what: &'static str,
        number: u16,
    },
    /// The type is known, but not this version of it.
    #[error(
        "stored {what} of type {number:#06x} has schema version {version}, which this binary does not know; update starling on this node"
    )]
    UnknownVersion {
        /// Command, event, response or state.
        what: &'static str,
        number: u16,
        version: u16,
    },
    /// The bytes do not fit the type they claim to be.
    #[error("stored {what} is damaged: {reason}")]
    Damaged {
        what: &'static str,
        /// The message of the decoder that detected the corruption.
        reason: String,
    },
}

/// A stored value: the number of its type, the version of that type, and its bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored {
    pub number: u16,
    pub version: u16,
    /// The fields, one after another.
    pub payload: Vec<u8>,
}

impl Stored {
    /// Appends the encoded fields that later schema versions have added. Each part raises the version by one.
    fn followed_by(mut self, parts: Vec<Vec<u8>>) -> Self {
        for mut part in parts {
            self.version += 1;
            self.payload.append(&mut part);
        }
        self
    }
}

/// Converts a command to a stored value, which the [`envelope`] module then wraps.
pub fn store_command(command: &Command) -> Stored {
    command.store()
}

pub fn restore_command(number: u16, version: u16, payload: &[u8]) -> Result<Command, CodecError> {
    PartReader { what: "command", number, version, payload }.restore()
}

/// Converts an event to a stored value, for an envelope.
pub fn store_event(event: &Event) -> Stored {
    event.store()
}

pub fn restore_event(number: u16, version: u16, payload: &[u8]) -> Result<Event, CodecError> {
    PartReader { what: "event", number, version, payload }.restore()
}

/// Encodes a command as number, version and fields.
pub fn encode_command(command: &Command) -> Bytes {
    join(command.store())
}

/// Decodes the bytes of [`encode_command`].
pub fn decode_command(bytes: &[u8]) -> Result<Command, CodecError> {
    split("command", bytes)?.restore()
}

/// Encodes an event as number, version and fields.
pub fn encode_event(event: &Event) -> Bytes {
    join(event.store())
}

/// Decodes the bytes of [`encode_event`].
pub fn decode_event(bytes: &[u8]) -> Result<Event, CodecError> {
    split("event", bytes)?.restore()
}

/// Encodes a response as number, version and fields.
pub fn encode_outcome(outcome: &Outcome) -> Bytes {
    join(outcome.store())
}

/// Decodes the bytes of [`encode_outcome`].
pub fn decode_outcome(bytes: &[u8]) -> Result<Outcome, CodecError> {
    split("answer", bytes)?.restore()
}

/// Encodes a state in its canonical form: equal states have equal bytes.
pub fn encode_state(state: &State) -> Vec<u8> {
    join(state.store()).into()
}

/// Decodes the bytes of [`encode_state`].
pub fn decode_state(bytes: &[u8]) -> Result<State, CodecError> {
    split("state", bytes)?.restore()
}

/// SHA-256 of the state's canonical bytes, which `cluster verify` compares.
pub fn state_digest(state: &State) -> [u8; 32] {
    Sha256::digest(encode_state(state)).into()
}

/// Kind, number and version of every type that this binary can read. Each has a golden file.
pub fn known_types() -> Vec<(&'static str, u16, u16)> {
    let kinds = [
        ("command", Command::known()),
        ("event", Event::known()),
        ("outcome", Outcome::known()),
        ("state", State::known()),
    ];
    let with_kind =
        |(kind, known): (_, Vec<_>)| known.into_iter().map(move |(number, version)| (kind, number, version));
    kinds.into_iter().flat_map(with_kind).collect()
}

/// Stores the type `$live` in the encoding of the type `$form`. The first closure converts `&$live` for encoding, and
/// the second converts a decoded `$form` back, which may fail.
macro_rules! stored_as {
    ($live:ident as $form:ty, |$this:ident| $to:expr, |$frozen:pat_param| $from:expr) => {
        impl bincode::Encode for $live {
            fn encode<E: bincode::enc::Encoder>(
                &self,
                encoder: &mut E,
            ) -> Result<(), bincode::error::EncodeError> {
                let $this = self;
                bincode::Encode::encode(&$to, encoder)
            }
        }

        impl<Context> bincode::Decode<Context> for $live {
            fn decode<D: bincode::de::Decoder<Context = Context>>(
                decoder: &mut D,
            ) -> Result<Self, bincode::error::DecodeError> {
                let thaw = |$frozen: $form| -> Result<Self, CodecError> { $from };
                thaw(bincode::Decode::decode(decoder)?).map_err($crate::codec::to_decode_error)
            }
        }

        bincode::impl_borrow_decode!($live);
    };
}
use stored_as;

/// Stores only some fields of a struct, and reads the others as the given values. The enclosing type has to
/// store the others itself. For example, `stored_without!(Point { x, y } label: None)` stores only `x` and `y`.
macro_rules! stored_without {
    ($live:ident $(<$generic:ident>)? { $($field:ident),* } $($other:ident: $value:expr),*) => {
        impl $(<$generic: bincode::Encode>)? bincode::Encode for $live $(<$generic>)? {
            fn encode<E: bincode::enc::Encoder>(
                &self,
                encoder: &mut E,
            ) -> Result<(), bincode::error::EncodeError> {
                $( self.$field.encode(encoder)?; )*
                Ok(())
            }
        }

        impl<C $(, $generic: bincode::Decode<C>)?> bincode::Decode<C> for $live $(<$generic>)? {
            fn decode<D: bincode::de::Decoder<Context = C>>(
                decoder: &mut D,
            ) -> Result<Self, bincode::error::DecodeError> {
                Ok(Self { $( $field: bincode::Decode::decode(decoder)?, )* $( $other: $value ),* })
            }
        }

        impl<'de, C $(, $generic: bincode::BorrowDecode<'de, C>)?> bincode::BorrowDecode<'de, C>
            for $live $(<$generic>)?
        {
            fn borrow_decode<D: bincode::de::BorrowDecoder<'de, Context = C>>(
                decoder: &mut D,
            ) -> Result<Self, bincode::error::DecodeError> {
                Ok(Self { $( $field: bincode::BorrowDecode::borrow_decode(decoder)?, )* $( $other: $value ),* })
            }
        }
    };
}
use stored_without;

type Layout<L> = Configuration<BigEndian, Fixint, L>;

const fn layout() -> Layout<NoLimit> {
    bincode::config::standard().with_big_endian().with_fixed_int_encoding()
}

const fn message_layout() -> Layout<Limit<MESSAGE_BYTES_MAX>> {
    layout().with_limit::<MESSAGE_BYTES_MAX>()
}

/// Encodes a value in the storage layout. [`thaw`] decodes it.
#[expect(clippy::expect_used, reason = "wrong bytes must never be written in silence")]
pub fn freeze<T: Encode>(value: &T) -> Vec<u8> {
    bincode::encode_to_vec(value, layout())
        .expect("integers, texts and collections have no way to fail to be encoded into memory")
}

/// Decodes a value, which must take up all bytes.
pub fn thaw<T: Decode<()>>(what: &'static str, bytes: &[u8]) -> Result<T, CodecError> {
    let (value, used) = thaw_prefix(what, bytes)?;
    refuse_leftover(what, bytes.len() - used)?;
    Ok(value)
}

/// Decodes a value from the beginning of the bytes. Returns it with the number of bytes it took.
pub fn thaw_prefix<T: Decode<()>>(what: &'static str, bytes: &[u8]) -> Result<(T, usize), CodecError> {
    bincode::decode_from_slice(bytes, message_layout()).map_err(|error| damaged(what, error))
}

/// Decodes a part of a state. It may have any size, since a node that could not read its own state could never
/// start again. The memory limit therefore grows in steps with the number of bytes, so that a corrupt length field in
/// a small state still cannot cause an unlimited allocation.
fn thaw_part_of_state<T: Decode<()>>(bytes: &[u8]) -> Result<(T, usize), CodecError> {
    thaw_of_any_size::<T, SMALL_STATE_BYTES_MAX, LARGE_STATE_BYTES_MAX>(bytes)
}

fn thaw_of_any_size<T: Decode<()>, const SMALL: usize, const LARGE: usize>(
    bytes: &[u8],
) -> Result<(T, usize), CodecError> {
    let decoded = match bytes.len().saturating_mul(EXPANSION_MAX) {
        needed if needed <= SMALL => bincode::decode_from_slice(bytes, layout().with_limit::<SMALL>()),
        needed if needed <= LARGE => bincode::decode_from_slice(bytes, layout().with_limit::<LARGE>()),
        _ => bincode::decode_from_slice(bytes, layout()),
    };
    decoded.map_err(|error| damaged("state", error))
}

fn refuse_leftover(what: &'static str, leftover: usize) -> Result<(), CodecError> {
    if leftover == 0 {
        return Ok(());
    }
    Err(CodecError::Damaged { what, reason: format!("{leftover} bytes are left over") })
}

/// Unwraps an error of [`to_decode_error`], and reports any other as corruption.
fn damaged(what: &'static str, error: DecodeError) -> CodecError {
    let reason = error.to_string();
    match error {
        DecodeError::Io { inner, .. } => inner.downcast().unwrap_or(CodecError::Damaged { what, reason }),
        _ => CodecError::Damaged { what, reason },
    }
}

/// Wraps an error so that it can pass through the library. Only this variant of the library's error can hold
/// another error.
fn to_decode_error(error: CodecError) -> DecodeError {
    DecodeError::Io { inner: std::io::Error::other(error), additional: 0 }
}

fn invalid(what: &'static str) -> impl Fn(crate::identifiers::InvalidName) -> CodecError {
    move |error| CodecError::Damaged { what, reason: error.to_string() }
}

fn stored<T: Encode>(number: u16, version: u16, fields: &T) -> Stored {
    Stored { number, version, payload: freeze(fields) }
}

/// Writes the type number and the version in front of the payload. [`split`] reads them.
fn join(stored: Stored) -> Bytes {
    let mut bytes = Vec::with_capacity(4 + stored.payload.len());
    bytes.extend_from_slice(&stored.number.to_be_bytes());
    bytes.extend_from_slice(&stored.version.to_be_bytes());
    bytes.extend_from_slice(&stored.payload);
    bytes.into()
}

fn split<'a>(what: &'static str, bytes: &'a [u8]) -> Result<PartReader<'a>, CodecError> {
    let short = || CodecError::Damaged { what, reason: format!("{} bytes are too few", bytes.len()) };
    let (number, rest) = bytes.split_first_chunk::<2>().ok_or_else(short)?;
    let (version, payload) = rest.split_first_chunk::<2>().ok_or_else(short)?;
    let number = u16::from_be_bytes(*number);
    let version = u16::from_be_bytes(*version);
    Ok(PartReader { what, number, version, payload })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_any_size_round_trip_and_a_corrupt_length_allocates_no_memory() {
        let read = thaw_of_any_size::<Vec<u64>, 1_024, 65_536>;
        for length in [0, 1, 100, 1_000, 100_000] {
            let written: Vec<u64> = (0..length).collect();
            let bytes = freeze(&written);
            assert_eq!(read(&bytes).unwrap(), (written, bytes.len()));
        }
        let mut invalid = freeze(&vec![7_u64]);
        invalid[..8].copy_from_slice(&1_000_000_u64.to_be_bytes());
        assert!(matches!(read(&invalid), Err(CodecError::Damaged { what: "state", .. })));
    }
}
