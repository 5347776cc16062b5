//! Plans as the Python runner writes them. `tests/e2e/native_engine/test_native.py` compares them with the libraries.

use proptest::prelude::*;
use serde_json::{Value as Json, json};
use starling_trees::FeatureBytes;
use starling_trees::plan::{Column, Container, PlanFile, Refusal, RefusalKind, Value};

/// A classifier of `[age, plan]`. Its tree tests the scaled age, and then whether the plan is `pro`.
fn header_and_data() -> (Json, Vec<u8>) {
    let mut data = Vec::new();
    let mut section = |bytes: Vec<u8>| {
        data.extend(&bytes);
        json!([data.len() - bytes.len(), bytes.len()])
    };
    let integers = |all: &[i32]| all.iter().flat_map(|one| one.to_le_bytes()).collect();
    let floats = |all: &[f64]| all.iter().flat_map(|one| one.to_le_bytes()).collect();
    let trees = json!({
        "roots": section(integers(&[0])), "features": section(integers(&[0, 1])),
        "thresholds": section(floats(&[1.0, 0.5])), "gap_goes_left": section(vec![0, 0]),
        "left": section(integers(&[!0, !1])), "right": section(integers(&[1, !2])),
        "category_splits": [0, 0], "category_bits": [0, 0], "category_words": 0,
        "leaf_width": 2, "leaf_scores": section(integers(&[0, 0, 0])),
        "leaf_values": section(floats(&[2.0, 0.0, 1.0, 1.0, 0.5, 1.5])),
        "initial": ["0.0", "0.0"], "factors": ["1.0", "1.0"], "bases": ["0.0", "0.0"],
    });

    let age =
        json!([{ "fill": "50.0" }, { "add": "-30.0" }, { "divide": "10.0" }, "to_single", "refuse_infinite"]);
    let is_pro = json!({ "table": { "lookup": 0, "usual": "0.0", "others": [[1, "1.0"]] } });
    let features = json!([{ "source": { "number": 0 }, "ops": age }, { "source": is_pro, "ops": [] }]);
    let keys = json!({ "strings": ["basic", "pro"] });
    let header = json!({
        "library": "scikit-learn", "columns": 2,
        "lookups": [{ "column": 1, "keys": keys, "gap": 2, "unknown": null, "refuses_infinite": false }],
        "members": [{ "features": features, "predictor": { "trees": trees }, "steps": [] }],
        "outputs": [
            { "steps": ["best"], "labels": [section(vec![7]), section(vec![9])] },
            { "steps": [{ "divide": "2.0" }], "labels": null },
        ],
    });
    (header, data)
}

fn file(header: &Json, data: &[u8]) -> Vec<u8> {
    Container { magic: b"STARPLAN", format: 1 }.join(header.to_string().as_bytes(), data)
}

fn sound() -> PlanFile {
    let (header, data) = header_and_data();
    PlanFile::read(&file(&header, &data)).unwrap()
}

fn outputs(read: &PlanFile, rows: &[(f64, Option<&str>)]) -> Result<Vec<Vec<f64>>, Refusal> {
    let ages: Vec<[u8; 8]> = rows.iter().map(|row| row.0.to_le_bytes()).collect();
    let plans = Column::Texts(rows.iter().map(|row| row.1).collect());
    let columns = [Column::Numbers(FeatureBytes::Double { values: &ages, stride: 1 }), plans];
    let mut scores = Vec::new();
    read.plan.score(&columns, 0..rows.len(), &mut scores)?;
    Ok(read.plan.outputs.iter().map(|output| read.plan.output(output, &scores)).collect())
}

#[test]
fn rows_pass_through_features_trees_and_steps_in_batches_of_any_size() {
    let rows = [(40.0, Some("pro")), (41.0, None), (f64::NAN, Some("pro"))];
    let expected = [vec![0.0, 0.0, 1.0], vec![1.0, 0.0, 0.5, 0.5, 0.25, 0.75]];
    for times in [1, 200] {
        assert_eq!(
            outputs(&sound(), &rows.repeat(times)).unwrap(),
            expected.clone().map(|it| it.repeat(times))
        );
    }
}

#[test]
fn a_lookup_of_format_2_rounds_to_float32_and_later_formats_are_refused() {
    let (mut header, data) = header_and_data();
    let keys = json!({ "numbers": ["7.0", f64::from(0.1_f32).to_string()] });
    header["lookups"][0] = json!({ "column": 1, "keys": keys, "gap": null, "unknown": null, "refuses_infinite": true, "is_single": true });
    let file = |format| Container { magic: b"STARPLAN", format }.join(header.to_string().as_bytes(), &data);
    let read = PlanFile::read(&file(2)).unwrap();
    assert_eq!(read.plan.features_of(&[Value::Number(0.0), Value::Number(0.1)])[1], 1.0);
    assert!(read.probes()[1].refuses(Value::Number(0.100_001)));
    assert!(PlanFile::read(&file(5)).unwrap_err().to_string().contains("it has format 5"));
}

#[test]
fn a_logit_clips_its_probabilities() {
    let (mut header, data) = header_and_data();
    header["outputs"][1]["steps"] = json!([{ "divide": "2.0" }, { "logit": "0.125" }]);
    let read = PlanFile::read(&file(&header, &data)).unwrap();

    // The probabilities are 1 and 0, and then 0.25 and 0.75.
    let found = outputs(&read, &[(40.0, Some("pro")), (f64::NAN, Some("pro"))]).unwrap();
    let expected = [7.0_f64, 1.0 / 7.0, 1.0 / 3.0, 3.0].map(f64::ln);
    assert_eq!(found[1].len(), expected.len());
    assert!(found[1].iter().zip(expected).all(|(one, other)| (one - other).abs() < 1e-12), "{found:?}");
}

#[test]
fn a_refusal_names_its_column() {
    let refusal = |row| outputs(&sound(), &[(1.0, None), row]).unwrap_err();
    assert_eq!(refusal((1e40, None)), Refusal { column: 0, kind: RefusalKind::Infinite });
    assert_eq!(refusal((1.0, Some("max"))), Refusal { column: 1, kind: RefusalKind::UnknownCategory });
}

#[test]
fn probes_have_the_thresholds_in_the_units_of_the_input_and_all_categories() {
    let read = sound();
    let probes = read.probes();
    assert!(probes[0].numbers.contains(&40.0) && probes[0].refuses(Value::Number(f64::INFINITY)));
    assert_eq!(probes[1].categories, [Value::Text(Some("basic")), Value::Text(Some("pro"))]);
}

#[test]
fn only_an_output_that_is_a_sum_of_trees_gives_its_trees() {
    assert!(sound().take_trees(0).is_none());
    let mut read = sound();
    let features = read.plan.features_of(&[Value::Number(60.0), Value::Text(Some("pro"))]);
    assert_eq!(read.take_trees(1).unwrap().predict(&features), [0.25, 0.75]);
}

#[test]
fn a_changed_or_missing_byte_is_noticed() {
    let (header, data) = header_and_data();
    let bytes = file(&header, &data);
    for at in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[at] ^= 1;
        assert!(PlanFile::read(&changed).is_err() && PlanFile::read(&bytes[..at]).is_err(), "{at}");
    }
}

#[test]
fn a_small_file_cannot_stand_for_a_huge_one() {
    let (mut header, data) = header_and_data();
    header["members"] = vec![header["members"][0].clone(); 1_000].into();
    let refused = PlanFile::read(&file(&header, &data)).unwrap_err();
    assert!(refused.to_string().contains("its arrays overlap"), "{refused}");
}

pub(crate) fn integers_in(value: &mut Json) -> Vec<&mut Json> {
    match value {
        Json::Array(items) => items.iter_mut().flat_map(integers_in).collect(),
        Json::Object(fields) => fields.values_mut().flat_map(integers_in).collect(),
        Json::Number(_) => vec![value],
        _ => Vec::new(),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3_000))]

    #[test]
    fn damage_behind_a_right_checksum_is_refused_or_runs_without_a_panic(
        in_header in prop::collection::vec((any::<prop::sample::Index>(), prop_oneof![0..20_u64, any::<u64>()]), 0..3),
        in_data in prop::collection::vec((any::<prop::sample::Index>(), prop_oneof![0..4_u8, any::<u8>()]), 0..3),
        is_linear: bool,
        steps in prop::collection::vec(prop::sample::select(vec![
            json!({ "logit": "2.0" }),
            json!("link"), json!("softmax"), json!("with_complement"), json!("normalize"), json!("best"), json!({ "take": 1 }),
            json!({ "calibrate": [{ "isotonic": { "x": [0, 8], "y": [8, 8] } }, { "sigmoid": ["nan", "inf"] }] }),
        ]), 0..3),
    ) {
        let (mut header, mut data) = header_and_data();
        if is_linear {
            header["members"][0]["predictor"] = json!({ "linear": { "weights": [0, 32], "bases": ["0.0", "1.0"] } });
        }
        header["members"][0]["steps"] = steps.into();
        for (at, number) in in_header {
            **at.get_mut(&mut integers_in(&mut header)) = number.into();
        }
        for (at, byte) in in_data {
            *at.get_mut(&mut data) = byte;
        }
        if let Some(read) = PlanFile::read(&file(&header, &data)).ok().filter(|read| read.plan.takes(&[false, true])) {
            read.probes();
            let _ = outputs(&read, &[(41.0, Some("pro")), (f64::NAN, None)].repeat(20));
        }
    }
}
