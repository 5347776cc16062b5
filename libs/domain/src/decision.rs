//! The prediction id: an opaque string that encodes a routing decision, that is, which version a request got
//! and why. The decision can be explained, and its reward credited, without a lookup.
//!
//! Format 1, fixed forever: the byte `format (1)`, then as LEB128 varints the node, boot, sequence, model id,
//! epoch, rule (0 for none, else index + 1), enrollment bucket and arm bucket (each 0 for none, else bucket +
//! 1), then a check byte (the low byte of the xxh3 of all bytes before it). The bytes are written as
//! base64url without padding, which gives about 30 characters. Varints are the shortest possible and spare
//! bits are zero, so a decision has exactly one id.
//!
//! Format 2, also fixed, is for decisions that contain the version that a rollout assigned. After the arm
//! bucket come the version's ordinal and the log time in milliseconds. It is written from feature level
//! [`super::rollouts::BY_DECISION_SINCE`] on.

use std::fmt;
use std::str::FromStr;

use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use super::bucket::Bucket;
use super::{Epoch, LogTime, NodeId, Ordinal};
use crate::codec::{Decode, Encode};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Decision {
    /// The node that routed the request, called the decision's home.
    pub node: NodeId,
    /// The node's boot number, which increases with each start, at the time of the decision.
    pub boot: u32,
    /// Counts the node's decisions since that boot.
    pub sequence: u64,
    /// See [`super::Model::id`].
    pub model_id: u64,
    /// The revision of the route that chose the version.
    pub epoch: Epoch,
    /// Index of the matching rule; `None` if no rule matched.
    pub rule: Option<u16>,
    /// Bucket that decided whether the request takes part in an experiment.
    pub enrolment: Option<Bucket>,
    /// Bucket that decided which arm the request got.
    pub arm: Option<Bucket>,
    /// The version that a rollout assigned, and when. With it a reward can be credited even if the weights of
    /// its epoch are no longer known.
    pub drawn: Option<VersionAssignment>,
}

/// A rollout's assignment of a request to a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct VersionAssignment {
    /// The version that was chosen to serve the request.
    pub version: Ordinal,
    /// Log time in milliseconds.
    pub at_millis: u64,
}

impl VersionAssignment {
    pub fn new(version: Ordinal, at: LogTime) -> Self {
        Self { version, at_millis: at.as_micros() / 1_000 }
    }

    /// Log time of the assignment, to the millisecond.
    pub fn at(&self) -> LogTime {
        LogTime::from_micros(self.at_millis.saturating_mul(1_000))
    }
}

/// Position of a decision in the order in which its node made them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Encode, Decode, Serialize)]
pub struct DecisionNumber {
    /// The node's boot number.
    pub boot: u32,
    /// Counts the node's decisions since that boot.
    pub sequence: u64,
}

impl DecisionNumber {
    /// Lower than the number of any decision.
    pub const NONE: Self = Self { boot: 0, sequence: 0 };
    /// Higher than the number of any decision.
    pub const ALL: Self = Self { boot: u32::MAX, sequence: u64::MAX };
}

/// The string that is not a valid prediction id, truncated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not a decision id; it comes from the response parameter starling_decision")]
pub struct InvalidDecision(pub String);

const FORMAT: u8 = 1;
const FORMAT_WITH_ASSIGNMENT: u8 = 2;
const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
/// Format, six varints of 64 bits, one of 32, rule, two buckets, check byte.
const BYTES_MAX: usize = 1 + 6 * 10 + 5 + 3 + 2 * 3 + 1;
const TEXT_BYTES_MAX: usize = (BYTES_MAX * 4).div_ceil(3);
/// Maximum number of characters of an invalid id that an error repeats.
const DISPLAYED_CHARACTERS_MAX: usize = 100;

impl Decision {
    pub fn number(&self) -> DecisionNumber {
        DecisionNumber { boot: self.boot, sequence: self.sequence }
    }

    /// Appends the id to a text without any other allocation.
    pub fn encode_into(&self, to: &mut String) {
        let mut bytes = Bytes { buffer: [0; BYTES_MAX], length: 0 };
        bytes.push(if self.drawn.is_some() { FORMAT_WITH_ASSIGNMENT } else { FORMAT });
        bytes.push_varint(self.node.get());
        bytes.push_varint(u64::from(self.boot));
        bytes.push_varint(self.sequence);
        bytes.push_varint(self.model_id);
        bytes.push_varint(self.epoch.get());
        bytes.push_varint(self.rule.map_or(0, |index| u64::from(index) + 1));
        bytes.push_varint(self.enrolment.map_or(0, |bucket| u64::from(bucket.get()) + 1));
        bytes.push_varint(self.arm.map_or(0, |bucket| u64::from(bucket.get()) + 1));
        if let Some(VersionAssignment { version, at_millis }) = self.drawn {
            bytes.push_varint(version.get());
            bytes.push_varint(at_millis);
        }
        let check = check_byte(bytes.written());
        bytes.push(check);
        push_base64(bytes.written(), to);
    }

    /// Like `to_string`, with a single allocation.
    pub fn to_text(&self) -> String {
        let mut text = String::with_capacity(TEXT_BYTES_MAX);
        self.encode_into(&mut text);
        text
    }
}

impl fmt::Display for Decision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_text())
    }
}

impl FromStr for Decision {
    type Err = InvalidDecision;

    fn from_str(text: &str) -> Result<Self, InvalidDecision> {
        parse(text.as_bytes())
            .ok_or_else(|| InvalidDecision(text.chars().take(DISPLAYED_CHARACTERS_MAX).collect()))
    }
}

fn parse(text: &[u8]) -> Option<Decision> {
    let mut buffer = [0; BYTES_MAX];
    let bytes = decode_base64(text, &mut buffer)?;
    let (check, content) = bytes.split_last()?;
    if *check != check_byte(content) {
        return None;
    }
    let (format, mut rest) = content.split_first()?;
    if ![FORMAT, FORMAT_WITH_ASSIGNMENT].contains(format) {
        return None;
    }
    let decision = Decision {
        node: NodeId::new(take_varint(&mut rest)?),
        boot: take_varint(&mut rest)?.try_into().ok()?,
        sequence: take_varint(&mut rest)?,
        model_id: take_varint(&mut rest)?,
        epoch: Epoch::new(take_varint(&mut rest)?),
        rule: take_rule(&mut rest)?,
        enrolment: take_bucket(&mut rest)?,
        arm: take_bucket(&mut rest)?,
        drawn: if *format == FORMAT { None } else { Some(take_assignment(&mut rest)?) },
    };
    rest.is_empty().then_some(decision)
}

/// `None` if the bytes are invalid, and `Some(None)` if no rule matched. [`take_bucket`] works the same way.
fn take_rule(rest: &mut &[u8]) -> Option<Option<u16>> {
    match take_varint(rest)?.checked_sub(1) {
        None => Some(None),
        Some(index) => Some(Some(index.try_into().ok()?)),
    }
}

fn take_bucket(rest: &mut &[u8]) -> Option<Option<Bucket>> {
    match take_varint(rest)?.checked_sub(1) {
        None => Some(None),
        Some(bucket) => Some(Some(Bucket::new(bucket.try_into().ok()?)?)),
    }
}

fn take_assignment(rest: &mut &[u8]) -> Option<VersionAssignment> {
    Some(VersionAssignment { version: Ordinal::new(take_varint(rest)?), at_millis: take_varint(rest)? })
}

/// Takes a LEB128 varint from the front of `rest`. Accepts only the shortest encoding of a number.
pub(crate) fn take_varint(rest: &mut &[u8]) -> Option<u64> {
    let mut value = 0_u64;
    let mut shift = 0;
    loop {
        let (byte, after) = rest.split_first()?;
        *rest = after;
        let bits = u64::from(byte & 0x7f);
        let beyond_64_bits = shift > 63 || (shift == 63 && bits > 1);
        let padded = *byte == 0 && shift > 0;
        if beyond_64_bits || padded {
            return None;
        }
        value |= bits << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
        shift += 7;
    }
}

fn check_byte(content: &[u8]) -> u8 {
    (xxh3_64(content) & 0xff) as u8
}

struct Bytes {
    buffer: [u8; BYTES_MAX],
    length: usize,
}

impl Bytes {
    fn push(&mut self, byte: u8) {
        self.buffer[self.length] = byte;
        self.length += 1;
    }

    fn push_varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.push((value & 0x7f) as u8 | 0x80);
            value >>= 7;
        }
        self.push(value as u8);
    }

    fn written(&self) -> &[u8] {
        &self.buffer[..self.length]
    }
}

fn push_base64(bytes: &[u8], to: &mut String) {
    for group in bytes.chunks(3) {
        let bits = match *group {
            [a, b, c] => u32::from(a) << 16 | u32::from(b) << 8 | u32::from(c),
            [a, b] => u32::from(a) << 16 | u32::from(b) << 8,
            [a] => u32::from(a) << 16,
            _ => 0,
        };
        for digit in 0..=group.len() {
            let index = (bits >> (18 - 6 * digit)) & 0x3f;
            to.push(char::from(ALPHABET[index as usize]));
        }
    }
}

/// `None` if the text has an invalid character, an impossible length, or spare bits that are set.
fn decode_base64<'a>(text: &[u8], buffer: &'a mut [u8; BYTES_MAX]) -> Option<&'a [u8]> {
    if text.len() > TEXT_BYTES_MAX || text.len() % 4 == 1 {
        return None;
    }
    let mut length = 0;
    for group in text.chunks(4) {
        let mut bits = 0_u32;
        for (digit, character) in group.iter().enumerate() {
            bits |= u32::from(sextet(*character)?) << (18 - 6 * digit);
        }
        let complete_bytes = group.len() - 1;
        let spare_bits = bits & (0xff_ffff >> (8 * complete_bytes));
        if spare_bits != 0 {
            return None;
        }
        let [_, decoded @ ..] = bits.to_be_bytes();
        buffer.get_mut(length..length + complete_bytes)?.copy_from_slice(&decoded[..complete_bytes]);
        length += complete_bytes;
    }
    Some(&buffer[..length])
}

fn sextet(character: u8) -> Option<u8> {
    match character {
        b'A'..=b'Z' => Some(character - b'A'),
        b'a'..=b'z' => Some(character - b'a' + 26),
        b'0'..=b'9' => Some(character - b'0' + 52),
        b'-' => Some(62),
        b'_' => Some(63),
        _ => None,
    }
}
