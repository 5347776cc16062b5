//! Compares drift with results of Evidently AI and SciPy.

use std::collections::BTreeMap;

use serde_json::Value;
use starling_statistics::drift::{Measure, Values, drift};

fn values(input: &Value, whose: &str) -> Values {
    if let Some(numbers) = input[whose].as_array() {
        return Values::Numbers(numbers.iter().map(|number| number.as_f64().unwrap()).collect());
    }
    let counts = input[format!("{whose}_counts")].as_object().unwrap();
    let counts: BTreeMap<String, u64> =
        counts.iter().map(|(word, count)| (word.clone(), count.as_u64().unwrap())).collect();
    Values::Words(counts)
}

fn repeated(values: &Values, times: usize) -> Values {
    match values {
        Values::Numbers(numbers) => Values::Numbers(numbers.repeat(times)),
        Values::Words(words) => {
            Values::Words(words.iter().map(|(word, count)| (word.clone(), count * times as u64)).collect())
        }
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
                Measure::KolmogorovSmirnov => "ks_p",
                Measure::Wasserstein => "wasserstein_norm",
                Measure::ChiSquared => "chisquare_p",
                Measure::JensenShannon => "js_distance",
                Measure::Proportions => continue,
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
