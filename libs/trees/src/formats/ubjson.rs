//! Reads Universal Binary JSON, the default format of XGBoost, with serde.

use serde::de::value::{BorrowedStrDeserializer, Error};
use serde::de::{DeserializeSeed, Error as _, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

const NESTING_MAX: usize = 32;

pub(super) fn from_slice<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T, Error> {
    T::deserialize(&mut Reader { rest: bytes, marker: None, nesting: 0 })
}

struct Reader<'de> {
    rest: &'de [u8],
    /// The type of the next value, if it is known already.
    marker: Option<u8>,
    nesting: usize,
}

fn truncated_error() -> Error {
    Error::custom("the file is truncated")
}

impl<'de> Reader<'de> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let (bytes, rest) = self.rest.split_first_chunk().ok_or_else(truncated_error)?;
        self.rest = rest;
        Ok(*bytes)
    }

    /// Consumes `byte` if it comes next, and returns whether it did.
    fn skip(&mut self, byte: u8) -> bool {
        let is_next = self.rest.first() == Some(&byte);
        self.rest = &self.rest[usize::from(is_next)..];
        is_next
    }

    fn marker(&mut self) -> Result<u8, Error> {
        self.marker.take().map_or_else(|| self.take().map(|[marker]| marker), Ok)
    }

    fn integer(&mut self, marker: u8) -> Result<i64, Error> {
        Ok(match marker {
            b'i' => i8::from_be_bytes(self.take()?).into(),
            b'U' | b'C' => u8::from_be_bytes(self.take()?).into(),
            b'I' => i16::from_be_bytes(self.take()?).into(),
            b'l' => i32::from_be_bytes(self.take()?).into(),
            b'L' => i64::from_be_bytes(self.take()?),
            other => return Err(Error::custom(format!("byte {other:#04x} is not a type of UBJSON"))),
        })
    }

    /// Reads a length, which cannot exceed the bytes that are left.
    fn length(&mut self) -> Result<usize, Error> {
        let [marker] = self.take()?;
        let length = usize::try_from(self.integer(marker)?).ok();
        length.filter(|length| *length <= self.rest.len()).ok_or_else(truncated_error)
    }

    fn text(&mut self) -> Result<&'de str, Error> {
        let length = self.length()?;
        let (text, rest) = self.rest.split_at(length);
        self.rest = rest;
        str::from_utf8(text).map_err(Error::custom)
    }

    /// Reads the header of an array or object, visits its items, and checks that all were read.
    fn container<T>(
        &mut self,
        end: u8,
        visit: impl FnOnce(&mut Items<'_, 'de>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        // The optional header gives the type of all items after `$`, and their number after `#`.
        let marker = if self.skip(b'$') { Some(self.marker()?) } else { None };
        let remaining = if self.skip(b'#') { Some(self.length()?) } else { None };
        self.nesting += 1;
        // Items that take no bytes (null, true and false) would let a small file expand to billions of them.
        if self.nesting > NESTING_MAX || matches!(marker, Some(b'Z' | b'T' | b'F')) {
            return Err(Error::custom("it is not nested as XGBoost nests its models"));
        }
        let mut items = Items { reader: self, marker, remaining, end };
        let value = visit(&mut items)?;
        if items.has_next() {
            return Err(Error::custom("a list has too many items"));
        }
        self.nesting -= 1;
        Ok(value)
    }
}

struct Items<'a, 'de> {
    reader: &'a mut Reader<'de>,
    /// The type of all items, if the header states one.
    marker: Option<u8>,
    /// The number of unread items. `None` if the header has no count, and the byte `end` follows the last item.
    remaining: Option<usize>,
    end: u8,
}

impl<'de> Items<'_, 'de> {
    /// Returns whether another item follows, and counts it as read.
    fn has_next(&mut self) -> bool {
        if self.remaining.is_none() && self.reader.skip(self.end) {
            self.remaining = Some(0);
        }
        let has_next = self.remaining != Some(0);
        self.remaining = self.remaining.map(|remaining| remaining.saturating_sub(1));
        has_next
    }

    fn value<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.reader.marker = self.marker;
        seed.deserialize(&mut *self.reader)
    }
}

impl<'de> SeqAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.has_next().then(|| self.value(seed)).transpose()
    }
}

impl<'de> MapAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.has_next()
            .then(|| seed.deserialize(BorrowedStrDeserializer::new(self.reader.text()?)))
            .transpose()
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.value(seed)
    }
}

impl<'de> Deserializer<'de> for &mut Reader<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.marker()? {
            b'Z' => visitor.visit_unit(),
            b'T' => visitor.visit_bool(true),
            b'F' => visitor.visit_bool(false),
            b'd' => visitor.visit_f32(f32::from_be_bytes(self.take()?)),
            b'D' => visitor.visit_f64(f64::from_be_bytes(self.take()?)),
            b'S' => visitor.visit_borrowed_str(self.text()?),
            b'[' => self.container(b']', |items| visitor.visit_seq(items)),
            b'{' => self.container(b'}', |items| visitor.visit_map(items)),
            marker => visitor.visit_i64(self.integer(marker)?),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.marker()? {
            b'Z' => visitor.visit_none(),
            marker => {
                self.marker = Some(marker);
                visitor.visit_some(self)
            }
        }
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct
        newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any
    }
}
