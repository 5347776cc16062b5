//! Compares drift with results of Evidently AI and SciPy.

use std::collections::BTreeMap;

use serde_json::Value;
use starling_statistics::drift::ColumnValues;
use starling_statistics::drift::summary::Summary;

fn values(input: &Value, whose: &str) -> ColumnValues {
    if let Some(numbers) = input[whose].as_array() {
        return ColumnValues::Numbers(numbers.iter().map(|number| number.as_f64().unwrap()).collect());
    }
    let counts = input[format!("{whose}_counts")].as_object().unwrap();
    let counts: BTreeMap<String, u64> =
        counts.iter().map(|(word, count)| (word.clone(), count.as_u64().unwrap())).collect();
    ColumnValues::Categories(counts)
}

fn repeated(values: &ColumnValues, times: usize) -> ColumnValues {
    match values {
        ColumnValues::Numbers(numbers) => ColumnValues::Numbers(numbers.repeat(times)),
        ColumnValues::Categories(words) => ColumnValues::Categories(
            words.iter().map(|(word, count)| (word.clone(), count * times as u64)).collect(),
        ),
    }
}

#[test]
fn distances_are_those_of_the_reference() {
    const BINS: usize = 64;
    let oracle: Value = serde_json::from_str(include_str!("../oracles/drift.json")).unwrap();
    let mut compared = 0;
    for case in oracle["cases"].as_array().unwrap() {
        let (input, Some(expected)) = (&case["input"], case["expected"].get("evidently")) else { continue };
        // Repeating all rows keeps distances the same. Above 1,000 rows, the distances decide.
        let reference = repeated(&values(input, "reference"), 10);
        let found = Summary::new(&reference, BINS).drift(2_000, &values(input, "current")).unwrap().unwrap();
        // Within a bin, the summary does not know the distribution.
        let (distance, lost) = match reference {
            ColumnValues::Numbers(_) => (&expected["ks_statistic"], 1.2 / BINS as f64),
            ColumnValues::Categories(_) => (&expected["js_distance"]["value"], 0.0),
        };
        let distance = distance.as_f64().unwrap();
        let allowed = distance - lost - 1e-6..distance + 1e-6;
        assert!(allowed.contains(&found.score), "{}: {found:?}, {distance}", case["name"]);
        compared += 1;
    }
    assert_eq!(compared, 6);
}
