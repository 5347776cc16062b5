use datafusion::arrow::array::StringArray;
use datafusion::arrow::datatypes::DataType::*;
use datafusion::arrow::datatypes::{Field, TimeUnit};
use datafusion::arrow::util::display::array_value_to_string;

use super::{Arc, ArrayRef, DataType, Float64Type, ListArray, StructArray, cast, convert};

fn outcome(values: &ArrayRef, to: &DataType) -> String {
    let Ok(converted) = convert(values, to) else { return "refused".to_owned() };
    assert_eq!(converted.values.data_type(), to);
    if converted.invalid.is_empty() {
        array_value_to_string(&converted.values, 0).unwrap()
    } else {
        "bad row".to_owned()
    }
}

#[test]
fn a_value_is_converted_without_loss_or_refused() {
    let time = |zone: Option<&str>| Timestamp(TimeUnit::Microsecond, zone.map(Into::into));
    for (text, from, to, expected) in [
        ("20.0", Utf8, Int64, "20"),
        (" -1.5e3", Utf8View, Int16, "-1500"),
        ("9007199254740993.0", Utf8, Int64, "9007199254740993"),
        ("18446744073709551615", Utf8, UInt64, "18446744073709551615"),
        ("9223372036854775808", Utf8, Int64, "refused"),
        ("1.0000000000000000001", Utf8, Int64, "refused"),
        ("1e99999999999", Utf8, Int64, "refused"),
        ("128", Utf8, Int8, "refused"),
        ("01067", Utf8, Int64, "refused"),
        ("01067", Utf8, Float64, "refused"),
        ("much", Utf8, Int64, "bad row"),
        ("NA", Utf8, Int64, ""),
        ("NA", LargeUtf8, Utf8, "NA"),
        ("9007199254740993", Utf8, Float64, "refused"),
        ("0.1", Utf8, Float32, "0.1"),
        ("0.123456789", Utf8, Float32, "refused"),
        ("19.990", Utf8, Decimal128(4, 2), "19.99"),
        ("19.999", Utf8, Decimal128(9, 2), "refused"),
        ("100", Utf8, Decimal128(4, 2), "refused"),
        ("TRUE", Utf8, Boolean, "true"),
        ("2", Utf8, Boolean, "refused"),
        ("9999-12-31", Utf8, Date32, "9999-12-31"),
        ("2026-12-01 00:30:00", Utf8, Date32, "refused"),
        ("2026-02-30", Utf8, Date32, "bad row"),
        ("2026-12-01T00:30:00+01:00", Utf8, time(None), "2026-11-30T23:30:00"),
        ("2026-12-01T00:30:00.0000001", Utf8, time(None), "refused"),
        ("2026-12-01T00:30:00", time(None), time(Some("+01:00")), "2026-12-01T01:30:00+01:00"),
        ("2026-12-01T00:30:00", time(None), Date32, "refused"),
        ("2026-12-01T00:30:00", time(None), Int64, "refused"),
        ("9999-12-31", Date32, Timestamp(TimeUnit::Nanosecond, None), "refused"),
        ("-0.0", Float64, Int64, "0"),
        ("20.5", Float64, Int64, "refused"),
        ("NaN", Float64, Int64, "refused"),
        ("NaN", Float64, Float32, "NaN"),
        ("0.1", Float64, Float32, "refused"),
        ("19.99", Float64, Decimal128(38, 18), "19.990000000000000000"),
        ("19.99", Decimal128(38, 18), Float64, "19.99"),
        ("19.990000000000000001", Decimal128(38, 18), Float64, "refused"),
        ("9223372036854775807", Int64, Float64, "refused"),
        ("-1", Int64, UInt64, "refused"),
        ("7", Int64, Utf8, "7"),
        ("", Float64, Date32, ""),
    ] {
        let values = cast(&StringArray::from(vec![Some(text), None]), &from).unwrap();
        assert_eq!(outcome(&values, &to), expected, "{text} from {from} to {to}");
    }
}

#[test]
fn lists_and_structs_are_converted_inside() {
    let lists = ListArray::from_iter_primitive::<Float64Type, _, _>([Some([Some(0.5)]), Some([Some(2.0)])]);
    let structs: ArrayRef =
        Arc::new(StructArray::try_from(vec![("a", Arc::new(lists) as ArrayRef)]).unwrap());
    let with_fields = |names: &[&str]| {
        Struct(names.iter().map(|name| Field::new(*name, DataType::new_list(Int64, true), true)).collect())
    };
    assert_eq!(outcome(&structs, &with_fields(&["a"])), "refused");
    assert_eq!(outcome(&structs.slice(1, 1), &with_fields(&["b", "a"])), "{b: , a: [2]}");
    assert_eq!(outcome(&structs.slice(1, 1), &with_fields(&["b"])), "refused");
}
