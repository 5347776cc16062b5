//! The columns that plans of format 3 compute from other columns.

use proptest::prelude::*;
use serde_json::{Value as Json, json};
use starling_trees::plan::{Column, Container, PlanFile, Refusal, RefusalKind};
use starling_trees::{FeatureBytes, TreeError};

use crate::plans::integers_in;

const NAN: f64 = f64::NAN;
const INF: f64 = f64::INFINITY;

fn block(column: usize, ops: &[&str]) -> Json {
    json!({ "source": { "number": column }, "ops": ops })
}

fn column(column: usize) -> Json {
    json!({ "block": block(column, &[]) })
}

fn expression(operation: impl Into<Json>, operands: &[Json]) -> Json {
    json!({ "expression": { "operation": operation.into(), "operands": operands } })
}

/// A plan with two inputs, whose output is one feature.
fn header(added: &[Json], feature: &Json) -> Json {
    json!({
        "library": "scikit-learn", "columns": 2, "lookups": [], "added": added, "outputs": [{ "steps": [], "labels": null }],
        "members": [{ "features": [feature], "predictor": "features", "steps": [] }],
    })
}

fn read_as(format: u32, header: &Json) -> Result<PlanFile, TreeError> {
    let container = Container { magic: b"STARPLAN", format };
    PlanFile::read(&container.join(header.to_string().as_bytes(), &2_f64.to_le_bytes()))
}

fn scores(file: &PlanFile, rows: &[[f64; 2]]) -> Result<Vec<f64>, Refusal> {
    let cells: Vec<_> = rows.as_flattened().iter().map(|cell| cell.to_le_bytes()).collect();
    let columns =
        [0, 1].map(|first| Column::Numbers(FeatureBytes::Double { values: &cells[first..], stride: 2 }));
    let mut scores = Vec::new();
    file.plan.score(&columns, 0..rows.len(), &mut scores)?;
    Ok(scores)
}

#[test]
fn each_operation_treats_nan_infinities_and_zeros_as_numpy_does() {
    let rows = [[3.0, 2.0], [NAN, 1.0], [0.0, NAN], [INF, INF], [-INF, 0.0], [-0.0, 0.0], [1.0, -0.0]];
    let operands = [column(0), column(1), json!({ "constant": "7.0" })];
    for (operation, count, expected) in [
        (json!("copy"), 1, [3.0, NAN, 0.0, INF, -INF, -0.0, 1.0]),
        (json!("add"), 2, [5.0, NAN, NAN, INF, -INF, 0.0, 1.0]),
        (json!("subtract"), 2, [1.0, NAN, NAN, NAN, -INF, -0.0, 1.0]),
        (json!("multiply"), 2, [6.0, NAN, NAN, INF, NAN, -0.0, -0.0]),
        (json!("divide"), 2, [1.5, NAN, NAN, NAN, -INF, NAN, -INF]),
        (json!("less"), 2, [0.0, 0.0, 0.0, 0.0, 1.0, 0.0, 0.0]),
        (json!("less_equal"), 2, [0.0, 0.0, 0.0, 1.0, 1.0, 1.0, 0.0]),
        (json!("greater"), 2, [1.0, 0.0, 0.0, 0.0, 0.0, 0.0, 1.0]),
        (json!("greater_equal"), 2, [1.0, 0.0, 0.0, 1.0, 0.0, 1.0, 1.0]),
        (json!("equal"), 2, [0.0, 0.0, 0.0, 1.0, 0.0, 1.0, 0.0]),
        (json!("not_equal"), 2, [1.0, 1.0, 1.0, 0.0, 1.0, 0.0, 1.0]),
        (json!("and"), 2, [1.0, 1.0, 0.0, 1.0, 0.0, 0.0, 0.0]),
        (json!("or"), 2, [1.0, 1.0, 1.0, 1.0, 1.0, 0.0, 1.0]),
        (json!("not"), 1, [0.0, 0.0, 1.0, 0.0, 0.0, 1.0, 0.0]),
        (json!("where"), 3, [2.0, 1.0, 7.0, INF, 0.0, 7.0, -0.0]),
        (json!({ "bin": ["0.0", "1.5", "3.0"] }), 1, [3.0, NAN, 1.0, 3.0, 0.0, 1.0, 1.0]),
    ] {
        let added = [expression(operation.clone(), &operands[..count])];
        let file = read_as(3, &header(&added, &block(2, &[]))).unwrap();
        for times in [1, 100] {
            let found = scores(&file, &rows.repeat(times)).unwrap();
            assert_eq!(format!("{found:?}"), format!("{:?}", expected.repeat(times)), "{operation}");
        }
    }
}

#[test]
fn quotients_and_roundings_are_those_of_python() {
    let rows = [[1.0, 0.1], [-7.5, 2.0], [6.0, -3.0], [2.675, -INF], [0.125, 1.0], [-0.0, 5.0], [INF, 2.0]];
    for (operation, count, expected) in [
        (json!("floor_divide"), 2, [9.0, -4.0, -2.0, -1.0, 0.0, -0.0, NAN]),
        (json!("mod"), 2, [0.099_999_999_999_999_95, 0.5, -0.0, -INF, 0.125, 0.0, NAN]),
        (json!("rint"), 1, [1.0, -8.0, 6.0, 3.0, 0.0, -0.0, INF]),
        (json!({ "round": 2 }), 1, [1.0, -7.5, 6.0, 2.67, 0.12, -0.0, INF]),
    ] {
        let added = [expression(operation.clone(), &[column(0), column(1)][..count])];
        let found = scores(&read_as(3, &header(&added, &block(2, &[]))).unwrap(), &rows).unwrap();
        assert_eq!(format!("{found:?}"), format!("{expected:?}"), "{operation}");
    }
}

/// Raises if `y` is not zero, predicts `2 x`, and gives the square of that.
fn with_own_code() -> Json {
    let linear = json!({ "linear": { "weights": [0, 8], "bases": ["0.0"] } });
    let member = json!({ "features": [block(0, &["refuse_gap"])], "predictor": linear, "steps": [] });
    let added = [
        expression(json!({ "refuse": 0 }), &[column(1)]),
        json!({ "prediction": { "members": [member], "outputs": [{ "steps": [{ "slice": [0, 1] }], "labels": null }] } }),
        expression("multiply", &[column(3), column(3)]),
    ];
    let mut header = header(&added, &block(4, &["refuse_infinite"]));
    header["own_code"] =
        json!({ "faults": [{ "status": "failed", "description": "", "message": "" }], "branches": [] });
    header
}

#[test]
fn own_code_raises_before_its_model_refuses_and_computes_with_the_score() {
    let mut header = with_own_code();
    let file = read_as(3, &header).unwrap();
    assert_eq!(scores(&file, &[[3.0, 0.0], [-1.0, 0.0]]), Ok(vec![36.0, 4.0]));
    assert_eq!(scores(&file, &[[NAN, 1.0]]).unwrap_err().kind, RefusalKind::Raised(0));
    assert_eq!(scores(&file, &[[NAN, 0.0]]).unwrap_err().kind, RefusalKind::Gap);
    header["own_code"].take();
    assert!(read_as(3, &header).unwrap_err().to_string().contains("a refusal has no message"));
}

/// Looks up the bin of `2 (x + y)`, which must not be the last one, and multiplies the result by a positive `y`.
fn with_all_parts() -> Json {
    let table = json!({ "table": { "lookup": 0, "usual": "10.0", "others": [[1, "20.0"]] } });
    let linear = json!({ "weights": [0, 8], "bases": ["0.0"] });
    let factors = [
        json!({ "block": { "source": table, "ops": [] } }),
        json!({ "block": block(1, &["refuse_not_positive"]) }),
    ];
    let added = [
        expression("add", &[column(0), column(1)]),
        json!({ "projection": { "features": [block(2, &["refuse_infinite"])], "linear": linear } }),
        expression(json!({ "bin": ["10.0", "100.0"] }), &[column(3)]),
        expression("multiply", &factors),
    ];
    let mut header = header(&added, &block(5, &[]));
    let keys = json!({ "numbers": ["0.0", "1.0"] });
    header["lookups"] =
        json!([{ "column": 4, "keys": keys, "gap": null, "unknown": null, "refuses_infinite": false }]);
    header
}

#[test]
fn columns_are_computed_in_their_order_and_the_first_refusal_names_an_input() {
    let file = read_as(3, &with_all_parts()).unwrap();
    assert_eq!(scores(&file, &[[1.0, 2.0], [2.0, 3.0]]), Ok(vec![20.0, 60.0]));
    for (row, column, kind) in [
        ([NAN, 9.0], 0, RefusalKind::Gap),
        ([9.0, NAN], 1, RefusalKind::Gap),
        ([1.0, -INF], 1, RefusalKind::Infinite),
        ([70.0, 0.0], 0, RefusalKind::UnknownCategory),
        ([7.0, 0.0], 1, RefusalKind::NotPositive),
    ] {
        assert_eq!(scores(&file, &[[1.0, 2.0], row]), Err(Refusal { column, kind }));
    }
    assert!(file.plan.takes(&[false, false]) && !file.plan.takes(&[true, false]));
}

#[test]
fn a_corrupt_list_is_refused() {
    for (path, value, reason) in [
        ("/added/0/expression/operands/0", column(2), "reads no column"),
        ("/lookups/0/column", json!(5), "reads no column"),
        ("/added/0/expression/operation", json!("where"), "too few operands"),
        ("/added/2/expression/operation/bin/0", json!("nan"), "not sorted"),
        ("/added", vec![expression("copy", &[column(0)]); 4_097].into(), "more than 4096 expressions"),
    ] {
        let mut header = with_all_parts();
        *header.pointer_mut(path).unwrap() = value;
        let error = read_as(3, &header).unwrap_err().to_string();
        assert!(error.contains(reason), "{path}: {error}");
    }
    assert!(read_as(2, &with_all_parts()).unwrap_err().to_string().contains("a later format"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn any_indexes_are_refused_or_run_without_a_panic(
        changes in prop::collection::vec((any::<prop::sample::Index>(), prop_oneof![4 => 0..8_u64, 1 => any::<u64>()]), 1..4),
        mut header in prop::sample::select(vec![with_all_parts(), with_own_code()]),
    ) {
        for (at, number) in changes {
            **at.get_mut(&mut integers_in(&mut header)) = number.into();
        }
        if let Some(file) = read_as(3, &header).ok().filter(|file| file.plan.takes(&[false, false])) {
            prop_assert_eq!(file.probes().len(), 2);
            for row in [[1.0, 2.0], [NAN, 0.0], [70.0, INF]] {
                prop_assert!(scores(&file, &[row]).err().is_none_or(|refusal| refusal.column < 2));
            }
        }
    }
}
