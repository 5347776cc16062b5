//! Compares drift with results of Evidently AI and SciPy.

use std::collections::BTreeMap;

use serde_json::Value;
use starling_statistics::drift::{ColumnValues, DriftMethod, drift};

fn values(input: &Value, whose: &str) -> ColumnValues {
    if let Some(numbers) = input[whose].as_array() {
        return ColumnValues::Numbers(numbers.iter().map(|number| number.as_f64().unwrap()).collect());
    }
    let counts = input[format!("{whose}_counts")].as_object().unwrap();
    let counts: BTreeMap<String, u64> =
        counts.iter().map(|(word, count)| (word.clone(), count.as_u64().unwrap())).collect();
    ColumnValues::Words(counts)
}

fn repeated(values: &ColumnValues, times: usize) -> ColumnValues {
    match values {
        ColumnValues::Numbers(numbers) => ColumnValues::Numbers(numbers.repeat(times)),
        ColumnValues::Words(words) => ColumnValues::Words(
            words.iter().map(|(word, count)| (word.clone(), count * times as u64)).collect(),
        ),
    }
}

#[test]
fn scores_are_those_of_the_reference() {
    let oracle: Value = serde_json::from_str(include_str!("../oracles/drift.json")).unwrap();
    let mut compared = 0;
    for case in oracle["cases"].as_array().unwrap() {
        let (input, Some(expected)) = (&case["input"], case["expected"].get("evidently")) else { continue };
        let (reference, current) = (values(input, "reference"), values(input, "current"));
        // Repeating all rows keeps distances the same. Above 1,000 rows, the distances decide.
        for times in [1, 3] {
            let found = drift(&repeated(&reference, times), &repeated(&current, times)).unwrap();
            let named = match found.measure {
                DriftMethod::KolmogorovSmirnov => "ks_p",
                DriftMethod::Wasserstein => "wasserstein_norm",
                DriftMethod::ChiSquared => "chisquare_p",
                DriftMethod::JensenShannon => "js_distance",
                DriftMethod::Proportions => continue,
            };
            if found.measure.is_test() && times > 1 {
                continue;
            }
            let expected = &expected[named];
            let score = expected["value"].as_f64().unwrap();
            assert!(
                (found.score - score).abs() < 1e-6 * score.max(1e-3),
                "{}, {named}: {found:?}, {score}",
                case["name"]
            );
            assert_eq!(expected["drift"], found.has_drifted, "{}, {named}", case["name"]);
            compared += 1;
        }
    }
    assert!(compared >= 9, "{compared}");
}
