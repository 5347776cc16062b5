//! Frames, each with a length, a kind, the id of the request and a protobuf message.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use strum::VariantArray;

use super::CloseReason;

/// Length of the body (4 bytes), kind (1), id of the request (8); big-endian.
pub(super) const HEAD_BYTES: usize = 13;

/// Kind of a frame. The numbers are part of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
#[repr(u8)]
pub(super) enum FrameKind {
    /// The first frame, with a `ForwardHello`.
    Hello = 1,
    /// Accepts the connection, so that requests may follow. No body.
    Welcome = 2,
    /// A `ForwardRequest`.
    Request = 3,
    /// Cancels a request. No body.
    Cancel = 4,
    /// A `ForwardResponse`.
    Answer = 5,
    /// A `ForwardRefusal` of a request or of the connection.
    Refusal = 6,
    /// The sender accepts no new requests, but answers those in progress. No body.
    Leaving = 7,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DirectFrame {
    pub(super) kind: FrameKind,
    /// 0 if the frame does not belong to a request.
    pub(super) id: u64,
    pub(super) body: Bytes,
}

pub(super) fn framed(kind: FrameKind, id: u64, message: &impl Message) -> Bytes {
    let body_bytes = message.encoded_len();
    let mut frame = start_frame(kind, id, body_bytes);
    message.encode_raw(&mut frame);
    frame.freeze()
}

/// Encodes a frame without a body.
pub(super) fn bare(kind: FrameKind, id: u64) -> Bytes {
    start_frame(kind, id, 0).freeze()
}

/// Starts a frame whose body of `body_bytes` bytes is written later.
pub(super) fn start_frame(kind: FrameKind, id: u64, body_bytes: usize) -> BytesMut {
    let mut frame = BytesMut::with_capacity(HEAD_BYTES + body_bytes);
    frame.put_u32(u32::try_from(body_bytes).unwrap_or(u32::MAX));
    frame.put_u8(kind as u8);
    frame.put_u64(id);
    frame
}

/// Removes the first frame from the buffer, if it is complete.
pub(super) fn take(buffer: &mut BytesMut, body_bytes_max: usize) -> Result<Option<DirectFrame>, CloseReason> {
    let Some(mut head) = buffer.get(..HEAD_BYTES) else { return Ok(None) };
    let body_bytes = head.get_u32() as usize;
    let kind = head.get_u8();
    let id = head.get_u64();
    if body_bytes > body_bytes_max {
        return Err(CloseReason::Frame(format!("{body_bytes} bytes, and {body_bytes_max} are allowed")));
    }
    let Some(kind) = FrameKind::VARIANTS.iter().copied().find(|known| *known as u8 == kind) else {
        return Err(CloseReason::Frame(format!("kind {kind} is not known")));
    };
    if buffer.len() < HEAD_BYTES + body_bytes {
        return Ok(None);
    }
    buffer.advance(HEAD_BYTES);
    Ok(Some(DirectFrame { kind, id, body: buffer.split_to(body_bytes).freeze() }))
}

#[cfg(test)]
mod tests {
    use starling_proto::peer::ForwardHello;

    use super::*;

    fn hello() -> ForwardHello {
        ForwardHello { cluster_id: "c".into(), from: 7, to: 8 }
    }

    #[test]
    fn frames_are_read_from_chunks_of_any_size() {
        let sent = [framed(FrameKind::Hello, 0, &hello()), bare(FrameKind::Cancel, u64::MAX)].concat();
        for size in [1, 5, 13, sent.len()] {
            let mut buffer = BytesMut::new();
            let mut frames = Vec::new();
            for chunk in sent.chunks(size) {
                buffer.extend_from_slice(chunk);
                while let Some(frame) = take(&mut buffer, 100).unwrap() {
                    frames.push(frame);
                }
            }
            assert_eq!(frames.len(), 2, "in pieces of {size}");
            assert_eq!((frames[0].kind, frames[0].id), (FrameKind::Hello, 0));
            assert_eq!(ForwardHello::decode(frames[0].body.clone()).unwrap(), hello());
            assert_eq!(frames[1], DirectFrame { kind: FrameKind::Cancel, id: u64::MAX, body: Bytes::new() });
            assert!(buffer.is_empty());
        }
    }

    #[test]
    fn a_frame_is_refused_by_its_head() {
        let mut too_long = BytesMut::from(&[0, 0, 0, 101, 3, 0, 0, 0, 0, 0, 0, 0, 1][..]);
        assert!(take(&mut too_long, 100).unwrap_err().to_string().contains("101 bytes"));
        let mut unknown = BytesMut::from(&[0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 1][..]);
        assert!(take(&mut unknown, 100).unwrap_err().to_string().contains("kind 8"));
    }

    #[test]
    fn kinds_keep_their_numbers() {
        let kinds =
            Vec::from_iter(FrameKind::VARIANTS.iter().map(|kind| format!("{kind:?}={}", *kind as u8)));
        assert_eq!(kinds.join(" "), "Hello=1 Welcome=2 Request=3 Cancel=4 Answer=5 Refusal=6 Leaving=7");
    }
}
