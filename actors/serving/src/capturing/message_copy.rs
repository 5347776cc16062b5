//! Copies a message for another thread. A clone has several allocations for each tensor, and these cost much more
//! when another core frees them. So a small message is encoded into one buffer instead.

use bytes::Bytes;
use prost::Message;

/// With more contents than these, copying them would cost more than a clone, which shares them.
const ENCODED_CONTENTS_MAX: u64 = 16 << 10;

#[derive(Debug)]
pub struct MessageCopy<M>(Form<M>);

#[derive(Debug)]
enum Form<M> {
    Encoded(Vec<u8>),
    /// With the size of its contents.
    Cloned(Box<M>, u64),
}

impl<M: Message + Clone + Default> MessageCopy<M> {
    pub(super) fn of(message: &M, content_bytes: u64) -> Self {
        Self(match content_bytes {
            ..=ENCODED_CONTENTS_MAX => Form::Encoded(message.encode_to_vec()),
            _ => Form::Cloned(Box::new(message.clone()), content_bytes),
        })
    }

    /// Approximate size in memory.
    pub(super) fn bytes(&self) -> u64 {
        match &self.0 {
            Form::Encoded(encoded) => encoded.len() as u64,
            Form::Cloned(_, bytes) => *bytes,
        }
    }

    pub fn into_message(self) -> M {
        match self.0 {
            // These messages are not recursive, so whatever was encoded can be decoded.
            Form::Encoded(encoded) => M::decode(Bytes::from(encoded)).unwrap_or_default(),
            Form::Cloned(message, _) => *message,
        }
    }
}
