//! Reads messages that have a field of the right name, type and size for each input. This skips the analysis
//! of columns, which takes longer than most models.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, SeqAccess, Visitor};
use serde_json::value::RawValue;
use starling_tensors::{Scalar, TensorBuilder, coercion, element_count};

use crate::model::{ColumnSpec, Element, Tensor};

/// Fields of a message as their original text.
pub(super) type Fields<'a> = BTreeMap<Cow<'a, str>, &'a RawValue>;

/// Returns `None` if a field is missing, does not fit or needs a conversion.
pub(super) fn tensors(fields: &Fields<'_>, inputs: &[ColumnSpec]) -> Option<Vec<Tensor>> {
    let tensor = |input: &ColumnSpec| {
        let axes = input.row_axes();
        let (values, text) = (element_count(axes)?, fields.get(input.name.as_str())?.get());
        // For other types, the general conversion has rules of its own.
        let element = Some(input.element)
            .filter(|element| matches!(element, Element::Fp32 | Element::Int64 | Element::Bytes))?;
        let mut builder = TensorBuilder::new(element, coercion::NONE, values.min(text.len()));
        let read = Values { builder: &mut builder, is_in_list: false };
        read.deserialize(&mut serde_json::Deserializer::from_str(text)).ok()?;
        let has_row_axis = axes.len() < input.shape.len();
        let raw = (builder.count() == values && has_row_axis).then(|| builder.finish().ok())??.raw.into();
        Some(Tensor { name: input.name.clone(), element, shape: [&[1], axes].concat(), raw, classes: None })
    };
    inputs.iter().map(tensor).collect()
}

/// Appends a value, or the values of a list, to the contents of a tensor.
struct Values<'a> {
    builder: &'a mut TensorBuilder,
    is_in_list: bool,
}

impl Values<'_> {
    fn push<E: Error>(self, value: Scalar<'_>) -> Result<(), E> {
        self.builder.push(value).map_err(|_| Self::unfit())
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
        self.push(Scalar::Float(value))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.push(Scalar::Integer(value.into()))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.push(Scalar::Integer(value.into()))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<(), E> {
        self.push(Scalar::Text(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut values: A) -> Result<(), A::Error> {
        // Nested lists are left to the general conversion, which checks their lengths.
        if self.is_in_list {
            return Err(Self::unfit());
        }
        while values.next_element_seed(Values { builder: self.builder, is_in_list: true })?.is_some() {}
        Ok(())
    }
}
