//! Tests the readers against the files and predictions that `tests/releases/record.py` has recorded for each
//! release.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::{Value, json};
use starling_trees::formats::{Booster, CategoryValues, read_lightgbm, read_xgboost};
use starling_trees::{TreeError, best_class};

#[derive(Deserialize)]
struct Recorded {
    rows: Vec<BTreeMap<String, Value>>,
    categories: BTreeMap<String, CategoryValues>,
    output: Vec<Value>,
    label: Option<Vec<Value>>,
}

fn releases() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases")
}

fn read(bytes: &[u8]) -> Result<Booster, TreeError> {
    if bytes.starts_with(b"tree") { read_lightgbm(bytes) } else { read_xgboost(bytes) }
}

fn changed(file: &str, changes: &[(&str, &str)]) -> Booster {
    let text = changes.iter().fold(fs::read_to_string(releases().join(file)).unwrap(), |text, (from, to)| {
        assert!(text.contains(from), "{from}");
        text.replace(from, to)
    });
    read(text.as_bytes()).unwrap()
}

fn state(booster: &Booster, categories: Value) -> Result<Booster, String> {
    let mut booster = booster.clone();
    booster.state_categories(&serde_json::from_value(categories).unwrap()).map(|()| booster)
}

fn predict(booster: &Booster, row: &BTreeMap<String, Value>) -> Vec<f64> {
    let number =
        |(feature, name): (usize, &String)| match booster.categories.iter().find(|it| it.0 == feature) {
            Some((_, CategoryValues::Strings(all))) => {
                all.iter().position(|it| row[name] == *it).map(|it| it as f64)
            }
            _ => row[name].as_f64().map(|number| booster.ensemble.precision.round(number)),
        };
    let numbers = booster.feature_names.iter().flatten().enumerate().map(number);
    let mut scores = booster.ensemble.predict(&numbers.map(|it| it.unwrap_or(f64::NAN)).collect::<Vec<_>>());
    if booster.sorts_scores {
        scores.sort_by(f64::total_cmp);
    }
    scores
}

fn check(file: &Path, recorded: &Recorded) {
    let name = file.display();
    let mut booster = read(&fs::read(file).unwrap()).unwrap_or_else(|error| panic!("{name}: {error}"));
    assert_eq!((&booster.mismatch_reason, &booster.warning), (&None, &None), "{name}");
    assert!(booster.unpaired_categories.is_empty(), "{name}");
    if !booster.coded_features.is_empty() {
        booster.state_categories(&recorded.categories).unwrap();
    }
    for (index, (row, output)) in recorded.rows.iter().zip(&recorded.output).enumerate() {
        let found = predict(&booster, row);
        let expected = output.as_array().map_or_else(|| std::slice::from_ref(output), Vec::as_slice);
        let is_close = |(found, expected): (&f64, &Value)| (found - expected.as_f64().unwrap()).abs() < 1e-5;
        assert!(
            found.len() == expected.len() && found.iter().zip(expected).all(is_close),
            "{name}: {found:?}, {output}"
        );
        if let Some(labels) = &recorded.label {
            let label = match &booster.labels {
                Some(CategoryValues::Strings(all)) => json!(all[best_class(&found)]),
                _ => json!(best_class(&found)),
            };
            assert_eq!(label, labels[index], "{name}");
        }
    }
}

#[test]
fn the_files_of_every_release_predict_what_that_release_predicted() {
    let entries = fs::read_dir(releases()).unwrap().map(|entry| entry.unwrap().path());
    let folders: Vec<_> = entries.filter(|path| path.is_dir() && !path.ends_with("__pycache__")).collect();
    assert!(folders.len() >= 18);
    for folder in folders {
        let recorded = fs::read(folder.join("predictions.json")).unwrap();
        for (file, recorded) in serde_json::from_slice::<BTreeMap<String, Recorded>>(&recorded).unwrap() {
            check(&folder.join(file), &recorded);
        }
    }
}

#[test]
fn a_newer_release_of_xgboost_gets_a_warning() {
    let warning = |to| changed("xgboost-3.4.1/quantiles.json", &[("[3,4,1]", to)]).warning;
    assert_eq!(warning("[3,4,9]"), None);
    assert!(warning("[3,10,0]").unwrap().starts_with("XGBoost 3.10 saved this model"));
}

#[test]
fn settings_that_only_old_classes_of_xgboost_store_are_not_ignored() {
    let old = |from, to| changed("xgboost-1.5.2/classifier.json", &[(from, to)]);
    let labels = r#"[\"low\", \"medium\", \"top\"]"#;
    assert_eq!(old(labels, "[1.0, 2.0, 3.0]").labels, Some(CategoryValues::Integers(vec![1, 2, 3])));
    assert!(old(labels, "[0.5, 1, 2]").mismatch_reason.is_some());
    let marked = old(r#"missing\": NaN"#, r#"missing\": -999"#);
    assert_eq!((marked.missing, marked.mismatch_reason), (Some(-999.0), None));
}

#[test]
fn integer_categories_that_fit_two_features_must_be_stated() {
    let stores = (r#"["Bern", "Genf", "Zug", "Z\u00fcrich"]"#, "[10, 20, 35, 77]");
    let file = "lightgbm-4.7.0/categories.txt";
    assert!(changed(file, &[stores]).unpaired_categories.is_empty());
    let booster = changed(file, &[stores, ("[-2.77:2.3799999999999999]", "[0:3]")]);
    assert_eq!(booster.unpaired_categories.len(), 1);
    let stated = state(&booster, json!({ "age": [10, 20, 35, 77] })).unwrap();
    assert_eq!((stated.categories.len(), stated.categories[0].0, stated.coded_features), (1, 0, vec![2]));
    assert!(state(&booster, json!({ "city": [20, 10, 35, 77] })).unwrap_err().contains("every list"));
}

#[test]
fn stated_categories_must_agree_with_the_file() {
    for (release, categories, expected) in [
        ("2.1.4", json!({ "town": ["a"] }), "no feature 'town'"),
        ("2.1.4", json!({ "age": ["a"] }), "'age' was not trained on these categories"),
        ("2.1.4", json!({ "city": ["a"] }), "the trees test at least"),
        ("2.1.4", json!({ "city": [1, 2, 3, 3] }), "a value twice"),
        ("3.4.1", json!({ "city": ["Genf", "Bern", "Zug", "Zürich"] }), "other categories for 'city'"),
    ] {
        let booster = read(&fs::read(releases().join(format!("xgboost-{release}/categories.ubj"))).unwrap());
        let reason = state(&booster.unwrap(), categories).unwrap_err();
        assert!(reason.contains(expected), "{reason}");
    }
}
