//! Writes decoded rows as JSON objects.

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::arrow::array::{Array, AsArray, RecordBatch, UnionArray};
use datafusion::arrow::datatypes::{DataType, FieldRef, Float32Type, Float64Type};
use datafusion::arrow::error::ArrowError;
use datafusion::arrow::json::writer::{
    Encoder, EncoderFactory, EncoderOptions, LineDelimited, NullableEncoder, WriterBuilder, make_encoder,
};
use starling_rows::json_infinity::Infinities;

use crate::registry::codec::bytes_as_json;

/// The rows, each as a JSON object. They may have `NaN` and `Infinity`, as Python writes them.
pub(super) fn rows(batch: &RecordBatch) -> Result<Vec<Vec<u8>>, ArrowError> {
    let mut text = Vec::new();
    let builder =
        WriterBuilder::new().with_explicit_nulls(true).with_encoder_factory(Arc::new(AvroEncoderFactory));
    let mut writer = builder.build::<_, LineDelimited>(&mut text);
    writer.write(batch)?;
    writer.finish()?;
    Ok(text.split(|byte| *byte == b'\n').take(batch.num_rows()).map(<[u8]>::to_vec).collect())
}

/// Writes types for which the usual encoder has no representation, or one that changes their meaning.
#[derive(Debug)]
struct AvroEncoderFactory;

impl EncoderFactory for AvroEncoderFactory {
    fn make_default_encoder<'a>(
        &self,
        field: &'a FieldRef,
        array: &'a dyn Array,
        options: &'a EncoderOptions,
    ) -> Result<Option<NullableEncoder<'a>>, ArrowError> {
        Ok(match array.data_type() {
            DataType::Binary | DataType::FixedSizeBinary(_) => {
                Some(NullableEncoder::new(Box::new(Bytes(array)), array.nulls().cloned()))
            }
            DataType::Float32 | DataType::Float64 => {
                Some(NullableEncoder::new(Box::new(Floats(array)), array.nulls().cloned()))
            }
            DataType::Union(fields, _) => {
                let union = array.as_union();
                let mut branches = BTreeMap::new();
                for (branch, field) in fields.iter() {
                    branches.insert(branch, make_encoder(field, union.child(branch), options)?);
                }
                Some(NullableEncoder::new(Box::new(Branches { union, branches }), None))
            }
            _ => Infinities.make_default_encoder(field, array, options)?,
        })
    }
}

struct Floats<'a>(&'a dyn Array);

impl Encoder for Floats<'_> {
    fn encode(&mut self, row: usize, out: &mut Vec<u8>) {
        let single = self.0.as_primitive_opt::<Float32Type>().map(|values| values.value(row));
        // Writing into memory does not fail.
        match single.map_or_else(|| self.0.as_primitive::<Float64Type>().value(row), f64::from) {
            number if number.is_nan() => out.extend_from_slice(b"NaN"),
            f64::INFINITY => out.extend_from_slice(b"Infinity"),
            f64::NEG_INFINITY => out.extend_from_slice(b"-Infinity"),
            // An `f32` is not widened, because 0.1 would be written as 0.10000000149011612.
            _ if single.is_some() => drop(serde_json::to_writer(out, &single)),
            number => drop(serde_json::to_writer(out, &number)),
        }
    }
}

struct Bytes<'a>(&'a dyn Array);

impl Encoder for Bytes<'_> {
    fn encode(&mut self, row: usize, out: &mut Vec<u8>) {
        let bytes = match self.0.as_binary_opt::<i32>() {
            Some(values) => values.value(row),
            None => self.0.as_fixed_size_binary().value(row),
        };
        // Writing into memory does not fail.
        drop(serde_json::to_writer(out, &bytes_as_json(bytes)));
    }
}

/// The value that a union has in a row, without the name of its type.
struct Branches<'a> {
    union: &'a UnionArray,
    branches: BTreeMap<i8, NullableEncoder<'a>>,
}

impl Encoder for Branches<'_> {
    fn encode(&mut self, row: usize, out: &mut Vec<u8>) {
        let branch = self.union.type_id(row);
        let row = self.union.value_offset(row);
        match self.branches.get_mut(&branch) {
            Some(branch) if !branch.is_null(row) => branch.encode(row, out),
            _ => out.extend_from_slice(b"null"),
        }
    }
}
