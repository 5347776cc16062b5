//! Reads messages that have a field of the right name, type and size for each input. This skips the analysis
//! of columns, which takes longer than most models.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, SeqAccess, Visitor};
use serde_json::value::RawValue;

use crate::model::{ColumnSpec, Element, Tensor};

/// Larger numbers may become infinite as FP32.
const SINGLES_MAX: f64 = 1e38;

/// Fields of a message as their original text.
pub(super) type Fields<'a> = BTreeMap<Cow<'a, str>, &'a RawValue>;

/// Returns `None` if a field is missing, does not fit or needs a conversion.
pub(super) fn tensors(fields: &Fields<'_>, inputs: &[ColumnSpec]) -> Option<Vec<Tensor>> {
    let tensor = |input: &ColumnSpec| {
        let axes = input.row_axes();
        let values =
            axes.iter().try_fold(1, |all, length| (*length >= 0).then_some(all * *length as usize))?;
        let text = fields.get(input.name.as_str())?.get();
        let (mut raw, mut found) = (Vec::with_capacity(text.len()), 0);
        let read = Values { element: input.element, raw: &mut raw, found: &mut found, is_in_list: false };
        read.deserialize(&mut serde_json::Deserializer::from_str(text)).ok()?;
        let has_row_axis = axes.len() < input.shape.len();
        (found == values && has_row_axis).then(|| Tensor {
            name: input.name.clone(),
            element: input.element,
            shape: [&[1], axes].concat(),
            raw: raw.into(),
            classes: None,
        })
    };
    inputs.iter().map(tensor).collect()
}

/// Appends a value, or the values of a list, to the contents of a tensor.
struct Values<'a> {
    element: Element,
    raw: &'a mut Vec<u8>,
    found: &'a mut usize,
    is_in_list: bool,
}

impl Values<'_> {
    fn push(self, bytes: &[u8]) {
        self.raw.extend_from_slice(bytes);
        *self.found += 1;
    }

    fn unfit<E: Error>() -> E {
        E::custom("the value needs a conversion")
    }
}

impl<'de> DeserializeSeed<'de> for Values<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Values<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("values of the input's type")
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        if self.element != Element::Fp32 || value.abs() > SINGLES_MAX {
            return Err(Self::unfit());
        }
        self.push(&(value as f32).to_le_bytes());
        Ok(())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        if self.element != Element::Int64 {
            return self.visit_f64(value as f64);
        }
        self.push(&value.to_le_bytes());
        Ok(())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        match i64::try_from(value) {
            Ok(value) => self.visit_i64(value),
            Err(_) => self.visit_f64(value as f64),
        }
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<(), E> {
        let length = u32::try_from(value.len()).ok().filter(|_| self.element == Element::Bytes);
        let Some(length) = length else { return Err(Self::unfit()) };
        self.raw.extend_from_slice(&length.to_le_bytes());
        self.push(value.as_bytes());
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<(), A::Error> {
        // Nested lists are left to the general conversion, which checks their lengths.
        if self.is_in_list {
            return Err(Self::unfit());
        }
        let Self { element, raw, found, .. } = self;
        while values.next_element_seed(Values { element, raw, found, is_in_list: true })?.is_some() {}
        Ok(())
    }
}
