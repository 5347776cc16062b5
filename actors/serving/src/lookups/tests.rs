//! Tests of key patterns, conversions and the list of defaults.
//! `tests/e2e/lookups/test_lookups.py` tests whole requests.

use starling_domain::models::DataType::{self, Bool, Bytes, Fp16, Fp32, Int64, Uint8};
use starling_proto::inference::InferParameter;
use starling_tensors::stored_values::InputBuilder;

use super::defaults::UsedDefaults;
use crate::request_schema::key_template::KeyTemplate;

fn tensor(data_type: DataType, shape: &[i64], rows: &[&str]) -> Option<(Vec<i64>, Vec<u8>)> {
    let mut column = InputBuilder::new(data_type, shape);
    let fits = rows.iter().all(|row| column.push(row.as_bytes()));
    let (shape, contents) = column.finish();
    fits.then_some((shape, contents.raw))
}

#[test]
fn a_key_has_the_ids_in_place_of_its_fields() {
    let template = KeyTemplate::parse("shop:{shop}:{item}:v2").unwrap();
    assert_eq!(template.fields, ["shop", "item"]);
    assert_eq!(template.key(&["7".to_owned(), "{a}".to_owned()]), "shop:7:{a}:v2");
    for invalid in ["customer", "customer:{}", "customer:{id", "customer:{id}}", "{{id}}"] {
        assert_eq!(KeyTemplate::parse(invalid), None, "{invalid}");
    }
}

#[test]
fn stored_text_gets_the_type_and_shape_of_the_input() {
    let floats =
        |numbers: &[f32]| numbers.iter().flat_map(|number| number.to_le_bytes()).collect::<Vec<u8>>();
    assert_eq!(tensor(Fp32, &[-1], &["1.5", "true"]), Some((vec![2], floats(&[1.5, 1.0]))));
    assert_eq!(tensor(Fp32, &[-1, 1], &["2", "[3]"]), Some((vec![2, 1], floats(&[2.0, 3.0]))));
    assert_eq!(tensor(Fp32, &[-1, -1], &["[1, 2]"]), Some((vec![1, 2], floats(&[1.0, 2.0]))));
    assert_eq!(tensor(Fp32, &[2], &["[1, 2]"]), Some((vec![2], floats(&[1.0, 2.0]))));
    assert_eq!(tensor(Uint8, &[-1], &["41.0"]), Some((vec![1], vec![41])));
    assert_eq!(tensor(Bool, &[-1], &["True", "0"]), Some((vec![2], vec![1, 0])));
    assert_eq!(tensor(Bytes, &[-1], &["[a"]), Some((vec![1], b"\x02\0\0\0[a".to_vec())));
    assert_eq!(
        tensor(Int64, &[-1], &["9007199254740993"]).unwrap().1,
        9_007_199_254_740_993_i64.to_le_bytes()
    );
}

#[test]
fn a_value_that_would_change_does_not_fit() {
    let cases: [(DataType, &[i64], &[&str]); 9] = [
        (Fp32, &[-1], &["many"]),
        (Fp32, &[-1], &[""]),
        (Fp32, &[-1], &["1e300"]),
        (Fp16, &[-1], &["70000"]),
        (Int64, &[-1], &["1.5"]),
        (Uint8, &[-1], &["256"]),
        (Bool, &[-1], &["2"]),
        (Fp32, &[-1, 2], &["[1, 2, 3]"]),
        (Fp32, &[-1, -1], &["[1, 2]", "[1]"]),
    ];
    for (data_type, shape, rows) in cases {
        assert_eq!(tensor(data_type, shape, rows), None, "{rows:?}");
    }
    let mut column = InputBuilder::new(Uint8, &[-1, 2]);
    assert!(!column.push(b"[1, 300]") && column.push(b"[2, 3]"));
    assert_eq!(column.finish().1.raw, [2, 3]);
}

#[test]
fn the_lists_of_defaults_are_short() {
    let mut defaults = UsedDefaults::default();
    defaults.add("age", &[0, 3, 4], 9);
    defaults.add("tenure", &[], 9);
    defaults.add("income", &[4, 5], 9);
    let expected = [("starling_defaults", "age,income"), ("starling_default_rows", "0,3-5")];
    assert_eq!(defaults.names(), expected.map(|(name, list)| (name.to_owned(), InferParameter::text(list))));
    defaults.add("zip", &Vec::from_iter((0..10_000).step_by(2)), 10_000);
    let rows = defaults.names()[1].1.as_text().unwrap().to_owned();
    assert!(rows.len() < 2_100 && rows.ends_with(",..."), "{rows}");
}
