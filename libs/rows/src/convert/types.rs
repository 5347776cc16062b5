//! Compares the types of columns without reading their values.

use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field, FieldRef};

/// The type without the variants that only exist in memory, such as dictionaries and large strings.
pub(crate) fn plain(data_type: &DataType) -> DataType {
    with_leaves(data_type, DataType::clone)
}

/// Whether readers of Parquet see the same type.
pub(crate) fn is_same(one: &DataType, other: &DataType) -> bool {
    let in_utc = |leaf: &DataType| match leaf {
        DataType::Timestamp(unit, Some(_)) => DataType::Timestamp(*unit, Some("UTC".into())),
        other => other.clone(),
    };
    let is_within = |from, to| fits(&with_leaves(from, in_utc), &with_leaves(to, in_utc));
    one == other || is_within(one, other) && is_within(other, one)
}

/// Whether [`super::convert`] accepts all values of the first type.
pub(crate) fn always_converts(from: &DataType, to: &DataType) -> bool {
    fits(&with_leaves(from, without_zone), &with_leaves(to, without_zone))
}

pub(super) fn without_zone(data_type: &DataType) -> DataType {
    match data_type {
        DataType::Timestamp(unit, _) => DataType::Timestamp(*unit, None),
        other => other.clone(),
    }
}

/// The plain type, with `change` applied to the single values in it.
fn with_leaves(data_type: &DataType, change: fn(&DataType) -> DataType) -> DataType {
    let field = |it: &FieldRef| {
        Arc::new(Field::new(it.name(), with_leaves(it.data_type(), change), it.is_nullable()))
    };
    match data_type {
        DataType::LargeUtf8 | DataType::Utf8View => DataType::Utf8,
        DataType::LargeBinary | DataType::BinaryView => DataType::Binary,
        DataType::Dictionary(_, values) => with_leaves(values, change),
        DataType::List(item) | DataType::LargeList(item) | DataType::FixedSizeList(item, _) => {
            DataType::List(field(item))
        }
        DataType::Struct(fields) => DataType::Struct(fields.iter().map(field).collect()),
        DataType::Map(entries, is_sorted) => DataType::Map(field(entries), *is_sorted),
        leaf => change(leaf),
    }
}

/// Whether every value of the first type can be cast to the second without loss.
pub(crate) fn fits(values: &DataType, column: &DataType) -> bool {
    use DataType::{Decimal128, Float32, Float64, Int8, Int16, Int32, Int64, List, Map, Null, Struct};
    match (values, column) {
        (Null, _)
        | (Int8, Int16 | Int32 | Int64 | Float32 | Float64)
        | (Int16, Int32 | Int64 | Float32 | Float64)
        | (Int32, Int64 | Float64)
        | (Float32, Float64) => true,
        (Decimal128(digits, scale), Decimal128(digits_kept, scale_kept)) => {
            let integer = |digits: u8, scale: i8| i16::from(digits) - i16::from(scale);
            scale <= scale_kept && integer(*digits, *scale) <= integer(*digits_kept, *scale_kept)
        }
        (List(values), List(column)) => fits(values.data_type(), column.data_type()),
        // Libraries use different field names for keys and values, so only the types are compared.
        (Map(values, is_sorted), Map(column, is_kept_sorted)) => {
            is_sorted == is_kept_sorted
                && match (values.data_type(), column.data_type()) {
                    (Struct(values), Struct(column)) => {
                        values.iter().zip(column).all(|(one, other)| fits(one.data_type(), other.data_type()))
                    }
                    _ => false,
                }
        }
        (Struct(values), Struct(column)) => {
            let is_same = |(one, other): (&FieldRef, &FieldRef)| {
                one.name() == other.name() && fits(one.data_type(), other.data_type())
            };
            values.len() == column.len() && values.iter().zip(column).all(is_same)
        }
        _ => values == column,
    }
}
