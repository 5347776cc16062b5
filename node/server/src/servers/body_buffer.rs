//! Collects the chunks of a body. A body in one chunk is not copied. If there are many chunks, each is copied
//! about once.

use bytes::{Bytes, BytesMut};

#[derive(Debug, Default)]
pub(super) struct BodyBuffer {
    first: Bytes,
    /// All chunks, once there is more than one.
    gathered: BytesMut,
}

impl BodyBuffer {
    pub(super) fn push(&mut self, piece: Bytes) {
        if self.as_slice().is_empty() {
            self.first = piece;
            return;
        }
        if self.gathered.is_empty() {
            self.gathered.reserve(self.first.len() + piece.len());
            self.gathered.extend_from_slice(&std::mem::take(&mut self.first));
        }
        self.gathered.extend_from_slice(&piece);
    }

    pub(super) fn as_slice(&self) -> &[u8] {
        if self.gathered.is_empty() { &self.first } else { &self.gathered }
    }

    pub(super) fn len(&self) -> usize {
        self.as_slice().len()
    }

    pub(super) fn into_bytes(self) -> Bytes {
        if self.gathered.is_empty() { self.first } else { self.gathered.freeze() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_piece_is_not_copied() {
        let mut pieces = BodyBuffer::default();
        let whole = Bytes::from(vec![7; 100]);
        pieces.push(Bytes::new());
        pieces.push(whole.clone());
        assert_eq!(pieces.into_bytes().as_ptr(), whole.as_ptr());
    }

    #[test]
    fn many_pieces_are_moved_a_few_times_and_not_each_time() {
        let mut pieces = BodyBuffer::default();
        let mut moves = 0;
        for number in 0..100_000_u32 {
            let before = pieces.as_slice().as_ptr();
            pieces.push(Bytes::copy_from_slice(&[number as u8]));
            moves += u32::from(pieces.as_slice().as_ptr() != before);
        }
        assert!(moves < 50, "{moves}");
        let expected: Vec<u8> = (0..100_000_u32).map(|number| number as u8).collect();
        assert_eq!(pieces.into_bytes(), expected);
    }
}
