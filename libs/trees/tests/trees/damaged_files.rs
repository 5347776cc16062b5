use proptest::prelude::*;
use serde_json::{Value, json};
use starling_trees::formats::{Booster, read_lightgbm, read_xgboost};
use starling_trees::{FeatureBytes, Scorer, TreeError};

const LIGHTGBM: &str = "tree\nversion=v4\nnum_class=1\nnum_tree_per_iteration=1\nmax_feature_idx=1\nobjective=binary sigmoid:1
feature_names=age plan\nfeature_infos=[0:1] -1:0:1\ntree_sizes=200\n\nTree=0\nnum_leaves=3\nnum_cat=1\nsplit_feature=1 0\nthreshold=0 0.5\ndecision_type=1 2
left_child=1 -1\nright_child=-2 -3\nleaf_value=1 2 3\ncat_boundaries=0 1\ncat_threshold=1\nis_linear=0\n\nend of trees\n
parameters:\n[categorical_feature: 1]\nend of parameters\n\npandas_categorical:[[\"free\", \"paid\"]]\n";

fn xgboost() -> Value {
    let tree = json!({
        "left_children": [1, 3, -1, -1, -1], "right_children": [2, 4, -1, -1, -1], "split_indices": [1, 0, 0, 0, 0],
        "split_conditions": [0.0, 0.5, 2.0, 1.0, 3.0], "default_left": [1, 0, 0, 0, 0], "split_type": [1, 0, 0, 0, 0],
        "categories": [1], "categories_nodes": [0], "categories_segments": [0], "categories_sizes": [1],
    });
    let cats =
        json!({ "enc": [{ "offsets": [], "values": [] }, { "offsets": [0, 1, 2], "values": [97, 98] }] });
    let model = json!({ "gbtree_model_param": { "num_trees": "1" }, "tree_info": [0], "trees": [tree], "cats": cats });
    let learner = json!({
        "feature_names": ["age", "plan"], "feature_types": ["float", "c"],
        "gradient_booster": { "name": "gbtree", "model": model },
        "learner_model_param": { "base_score": "[5E-1]", "num_class": "0", "num_feature": "2" },
        "objective": { "name": "binary:logistic" },
    });
    json!({ "learner": learner, "version": [3, 2, 0] })
}

fn ubjson(value: &Value) -> Vec<u8> {
    let length = |length: usize| [&b"L"[..], &(length as u64).to_be_bytes()].concat();
    let text = |text: &str| [length(text.len()), text.into()].concat();
    match value {
        Value::Object(fields) => {
            let fields = fields.iter().flat_map(|(key, value)| [text(key), ubjson(value)].concat());
            [b"{".into(), fields.collect::<Vec<u8>>(), b"}".into()].concat()
        }
        Value::Array(items) => {
            [b"[#".into(), length(items.len()), items.iter().flat_map(ubjson).collect()].concat()
        }
        Value::String(string) => [b"S".into(), text(string)].concat(),
        number if number.is_i64() => [b'i', number.as_i64().unwrap() as u8].into(),
        number => [&b"d"[..], &(number.as_f64().unwrap() as f32).to_be_bytes()].concat(),
    }
}

type Reader = fn(&[u8]) -> Result<Booster, TreeError>;

fn files() -> [(Reader, Vec<u8>); 3] {
    [
        (read_lightgbm, LIGHTGBM.into()),
        (read_xgboost, xgboost().to_string().into()),
        (read_xgboost, ubjson(&xgboost())),
    ]
}

fn refusal(read: Result<Booster, TreeError>) -> String {
    match read {
        Err(TreeError::Invalid(reason)) => reason,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_files_of_these_tests_are_sound_and_hold_the_same_tree() {
    for (read, file) in files() {
        let booster = read(&file).unwrap();
        let scores = [[0.0, 0.0], [0.0, 1.0], [1.0, 0.0]].map(|row| booster.ensemble.scores(&row)[0]);
        assert_eq!((scores, booster.categories[0].0), ([1.0, 2.0, 3.0], 1));
    }
}

#[test]
fn a_file_that_ends_within_its_trees_is_refused_as_cut_off() {
    for (read, file) in files() {
        let end = if file.starts_with(b"tree") { LIGHTGBM.find("end of trees").unwrap() } else { file.len() };
        for length in 2..end {
            assert_eq!(refusal(read(&file[..length])), "the file is truncated", "{length}");
        }
    }
}

#[test]
fn cycles_and_indices_out_of_range_are_named() {
    for (from, to, expected) in [
        ("left_child=1 -1", "left_child=1 1", "cycle"),
        ("left_child=1 -1", "left_child=1 0", "cycle"),
        ("left_child=1 -1", "left_child=1 -4", "leads to no node"),
        ("split_feature=1 0", "split_feature=1 2", "tests feature 2 of 2"),
        ("num_leaves=3", "num_leaves=2000000000", "has 3 numbers instead of 2000000000"),
        ("cat_boundaries=0 1", "cat_boundaries=0 9", "no categories"),
        ("tree_sizes=200", "tree_sizes=200 200", "number of its trees"),
    ] {
        let reason = refusal(read_lightgbm(LIGHTGBM.replace(from, to).as_bytes()));
        assert!(reason.contains(expected), "{to}: {reason}");
    }
    for (from, to, expected) in [
        ("[1,3,-1,-1,-1]", "[1,0,-1,-1,-1]", "cycle"),
        ("[1,3,-1,-1,-1]", "[1,5,-1,-1,-1]", "leads to no node"),
        ("[1,3,-1,-1,-1]", "[1,3,-1]", "different lengths"),
        ("\"split_indices\":[1,0", "\"split_indices\":[1,2", "tests feature 2 of 2"),
        ("\"trees\":[", "\"trees\":[{},", "missing field"),
        ("\"tree_info\":[0]", "\"tree_info\":[1]", "belongs to no output"),
        ("\"num_class\":\"0\"", "\"num_class\":\"4000000000\"", "4000000000 outputs"),
    ] {
        let reason = refusal(read_xgboost(xgboost().to_string().replace(from, to).as_bytes()));
        assert!(reason.contains(expected), "{to}: {reason}");
    }
    let twice = LIGHTGBM.replace("feature: 1]", "feature: 1,1]").replace("]]", "], [7, 8]]");
    assert_eq!(read_lightgbm(twice.as_bytes()).unwrap().unpaired_categories.len(), 2);
}

#[test]
fn a_lightgbm_file_that_ends_after_its_trees_is_known_to_be_cut_off() {
    // The command line of LightGBM writes nothing after the parameters.
    let complete = LIGHTGBM.find("\n\npandas").unwrap()..=LIGHTGBM.find("pandas").unwrap();
    for length in
        (LIGHTGBM.find("end of trees").unwrap()..LIGHTGBM.len() - 1).filter(|it| !complete.contains(it))
    {
        let read = read_lightgbm(&LIGHTGBM.as_bytes()[..length]);
        let read = read.and_then(|booster| booster.mismatch_reason.clone().map_or(Ok(booster), Err));
        assert_eq!(refusal(read), "the file is truncated", "{length}");
    }
}

#[test]
fn a_small_ubjson_file_cannot_stand_for_a_huge_or_deep_one() {
    for (value, expected) in [
        (b"[$d#L\x7f\xff\xff\xff\xff\xff\xff\xff".to_vec(), "truncated"),
        (b"[$Z#i\x01 ".to_vec(), "not nested"),
        (vec![b'['; 100_000], "not nested"),
    ] {
        let reason = refusal(read_xgboost(&[b"{i\x01x".to_vec(), value].concat()));
        assert!(reason.contains(expected), "{reason}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 20_000, rng_seed: proptest::test_runner::RngSeed::Fixed(7), ..ProptestConfig::default() })]

    #[test]
    fn a_mutated_file_is_refused_or_scored_like_its_trees(
        format in 0_usize..3,
        mutations in prop::collection::vec((any::<prop::sample::Index>(), 0_usize..3, prop_oneof![
            any::<u8>().prop_map(|byte| vec![byte]),
            prop::sample::select(vec!["", "0", "1", "2", "9", "-", "-1", "4294967295", "1e99", "NaN", " 1", ",1"]).prop_map(Vec::from),
        ]), 1..3),
    ) {
        static FILES: std::sync::LazyLock<[(Reader, Vec<u8>); 3]> = std::sync::LazyLock::new(files);
        let (read, mut file) = FILES[format].clone();
        for (at, removed, inserted) in mutations {
            let at = at.index(file.len() - removed);
            file.splice(at..at + removed, inserted);
        }
        let Ok(Booster { ensemble, feature_count, .. }) = read(&file) else { return Ok(()) };
        let values = [1.0_f64.to_le_bytes()];
        let mut found = Vec::new();
        let columns = vec![FeatureBytes::Double { values: &values, stride: 1 }; feature_count];
        Scorer::new(&ensemble).unwrap().score(&columns, 0..1, &mut found);
        for (found, expected) in found.into_iter().zip(ensemble.scores(&vec![1.0; feature_count])) {
            prop_assert!(!expected.is_finite() || (found - expected).abs() <= 1e-6 * expected.abs().max(1.0));
        }
    }
}
