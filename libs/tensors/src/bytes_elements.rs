//! Reads and writes the raw contents of BYTES tensors. Each element is prefixed with its length in four bytes,
//! little-endian. Elements may hold any byte, including NUL.

use bytes::{BufMut, Bytes};

pub const LENGTH_BYTES: usize = 4;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadFraming {
    #[error("element {element} has no complete length of 4 bytes at byte {offset}")]
    Length { element: usize, offset: usize },
    #[error("element {element} declares {length} bytes, but {left} are left")]
    Content { element: usize, length: usize, left: usize },
    #[error("expected {expected} elements, got {got}")]
    Count { expected: usize, got: usize },
}

/// Checks the framing and the number of elements.
pub fn check(raw: &[u8], expected: usize) -> Result<(), BadFraming> {
    let mut rest = raw;
    let mut element = 0;
    while let Some((_, after)) = split_first(rest) {
        rest = after;
        element += 1;
    }
    match rest.split_first_chunk() {
        Some((length, left)) => Err(BadFraming::Content {
            element,
            length: u32::from_le_bytes(*length) as usize,
            left: left.len(),
        }),
        None if !rest.is_empty() => Err(BadFraming::Length { element, offset: raw.len() - rest.len() }),
        None if element != expected => Err(BadFraming::Count { expected, got: element }),
        None => Ok(()),
    }
}

/// Returns the first element and the contents after it; `None` if there is no complete element.
#[inline]
pub fn split_first(raw: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = raw.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

/// Returns the elements. Stops at the first error in the framing.
pub fn slices(mut raw: &[u8]) -> impl Iterator<Item = &[u8]> + Clone {
    std::iter::from_fn(move || {
        let (element, rest) = split_first(raw)?;
        raw = rest;
        Some(element)
    })
}

/// Like [`slices`], with elements that share the memory of `raw`.
pub fn split(raw: &Bytes) -> impl Iterator<Item = Bytes> + '_ {
    slices(raw).map(|element| raw.slice_ref(element))
}

/// Returns the offset of each element, and the end of the last one.
pub fn starts(raw: &[u8]) -> Vec<usize> {
    let ends = slices(raw).scan(0, |end, element| {
        *end += LENGTH_BYTES + element.len();
        Some(*end)
    });
    std::iter::once(0).chain(ends).collect()
}

/// Appends an element, which must be shorter than 4 GiB.
#[inline]
pub fn push(raw: &mut Vec<u8>, element: &[u8]) {
    raw.reserve(LENGTH_BYTES + element.len());
    raw.put_u32_le(element.len() as u32);
    raw.put_slice(element);
}

/// The contents of a tensor with one element.
pub fn single(element: impl AsRef<[u8]>) -> Vec<u8> {
    let mut raw = Vec::new();
    push(&mut raw, element.as_ref());
    raw
}

/// Joins elements, each after its length. Also returns the offset of each element, and the end of the last
/// one.
pub fn join<'a>(elements: impl Iterator<Item = &'a [u8]> + Clone) -> (Bytes, Vec<usize>) {
    let size = elements.clone().map(|element| LENGTH_BYTES + element.len()).sum();
    let mut raw = Vec::with_capacity(size);
    let mut starts = Vec::with_capacity(elements.clone().count() + 1);
    for element in elements {
        starts.push(raw.len());
        push(&mut raw, element);
    }
    starts.push(raw.len());
    (raw.into(), starts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_with_nul_and_without_utf8_survive() {
        let elements: [&[u8]; 4] = [b"ham", b"", b"a\0b", &[0xff, 0xfe]];
        let (raw, starts) = join(elements.iter().copied());
        assert_eq!(&raw[..7], b"\x03\0\0\0ham");
        assert_eq!(starts, [0, 7, 11, 18, 24]);
        assert_eq!(self::starts(&raw), starts);
        assert_eq!(check(&raw, 4), Ok(()));
        assert_eq!(split(&raw).collect::<Vec<_>>(), elements);
    }

    #[test]
    fn broken_framing_is_named() {
        assert_eq!(check(&[3, 0, 0], 1), Err(BadFraming::Length { element: 0, offset: 0 }));
        assert_eq!(
            check(&[9, 0, 0, 0, b'x'], 1),
            Err(BadFraming::Content { element: 0, length: 9, left: 1 })
        );
        assert_eq!(check(&[1, 0, 0, 0, b'x'], 2), Err(BadFraming::Count { expected: 2, got: 1 }));
        assert_eq!(check(&[], 0), Ok(()));
        assert_eq!(
            check(&[0xff, 0xff, 0xff, 0xff], 1).unwrap_err().to_string(),
            "element 0 declares 4294967295 bytes, but 0 are left"
        );
    }
}
