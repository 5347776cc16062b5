//! Compares factors with those of the Python package `shap`, and the exact factors of trees with those found
//! by running the model.

use serde::Deserialize;
use starling_domain::models::{DataType, TensorSpec};

use super::*;
use crate::devices::Device;
use crate::sessions::local_model::{LocalModel, TableInput};
use crate::testing::{fp32_bytes, int64_bytes, model_file, runtime};

#[derive(Deserialize)]
struct Oracle {
    cases: Vec<Case>,
}

#[derive(Deserialize)]
struct Case {
    name: String,
    model: String,
    background: Vec<Row>,
    rows: Vec<Row>,
    base: f64,
    factors: Vec<Vec<f64>>,
    output: Vec<f64>,
}

/// A missing value is `null`.
type Row = Vec<Option<f32>>;

fn oracle() -> Vec<Case> {
    let file = model_file("factors/gb").with_file_name("factors.json");
    serde_json::from_slice::<Oracle>(&std::fs::read(file).unwrap()).unwrap().cases
}

fn matrix(input: &str, rows: &[Row]) -> Vec<TableInput> {
    let values: Vec<f32> = rows.iter().flatten().map(|value| value.unwrap_or(f32::NAN)).collect();
    let shape = vec![rows.len() as i64, (values.len() / rows.len()) as i64];
    vec![TableInput { name: input.to_owned(), shape, raw: fp32_bytes(&values).into() }]
}

fn open(name: &str, background: Vec<TableInput>, options: &FactorOptions) -> (LocalModel, Explainer) {
    let path = model_file(name);
    let model = LocalModel::open(&runtime(), &path, Device::Cpu, 1).unwrap();
    let background = Background::new(model.signature(), background).unwrap();
    let explainer =
        Explainer::open(&runtime(), &path, model.signature(), model.classes(), background, options).unwrap();
    (model, explainer)
}

/// The model of a case with its explainer, which uses the trees only where the case does.
fn open_case(case: &Case, options: &FactorOptions) -> (LocalModel, Explainer, String) {
    let name = format!("factors/{}", case.model.trim_end_matches(".onnx"));
    let input = if case.model == "lgbm.onnx" { "x" } else { "X" };
    let (model, mut explainer) = open(&name, matrix(input, &case.background), options);
    assert_eq!(explainer.trees.is_some(), case.model != "mlp.onnx", "{}", case.name);
    if case.name.ends_with("any-model") {
        explainer.trees = None;
    }
    (model, explainer, input.to_owned())
}

fn values(factors: &Attribution) -> Vec<f64> {
    factors.values.iter().map(|factor| factor.value).collect()
}

fn assert_close(found: &[f64], expected: &[f64], tolerance: f64, what: &str) {
    assert_eq!(found.len(), expected.len(), "{what}");
    for (found, expected) in found.iter().zip(expected) {
        assert!((found - expected).abs() <= tolerance, "{what}: {found} and not {expected}");
    }
}

#[test]
fn factors_are_those_of_shap() {
    let cases = oracle();
    assert_eq!(cases.len(), 5);
    for case in &cases {
        let (model, explainer, input) = open_case(case, &FactorOptions::default());
        let explained = model.explain(&explainer, matrix(&input, &case.rows), 1).unwrap();
        assert_eq!(explained.len(), case.rows.len(), "{}", case.name);
        for ((factors, expected), output) in explained.iter().zip(&case.factors).zip(&case.output) {
            assert_close(&values(factors), expected, 1e-6, &case.name);
            assert_close(&[factors.base], &[case.base], 1e-6, &case.name);
            let total = factors.base + values(factors).iter().sum::<f64>();
            assert_close(&[total], &[*output], 1e-5, &case.name);
            assert_eq!(factors.error, None, "{}", case.name);
            let class = (case.model != "mlp.onnx").then(|| "1".to_owned());
            assert_eq!(
                factors.target,
                ExplainedOutput { output: "probabilities".to_owned(), element: 1, class }
            );
            assert_eq!(factors.values[5].input, format!("{input}[6]"));
            let is_log_odds = ["gb-trees", "lgbm-missing-trees"].contains(&case.name.as_str());
            assert_eq!(factors.scale, if is_log_odds { Scale::LogOdds } else { Scale::Answer });
        }
    }
}

#[test]
fn a_group_is_one_player_in_trees_and_in_mixtures() {
    let members = ["X[1]", "X[2]", "X[4]"].map(str::to_owned).to_vec();
    let options =
        FactorOptions { groups: Groups::from([("debts".to_owned(), members)]), ..Default::default() };
    // The trees of a forest add up to its probability, so both methods explain the same number.
    let case = oracle().into_iter().find(|case| case.model == "rf.onnx").unwrap();
    let (model, by_trees) = open("factors/rf", matrix("X", &case.background), &options);
    assert!(by_trees.trees.is_some());
    let explain = |explainer: &Explainer| model.explain(explainer, matrix("X", &case.rows[..1]), 1).unwrap();
    let exact = explain(&by_trees).remove(0);
    let names: Vec<&str> = exact.values.iter().map(|factor| factor.input.as_str()).collect();
    assert_eq!(names, ["debts", "X[3]", "X[5]", "X[6]"]);
    assert_close(&[exact.base + values(&exact).iter().sum::<f64>()], &case.output[..1], 1e-5, "the sum");
    let by_mixtures = explain(&Explainer { trees: None, ..by_trees }).remove(0);
    assert_close(&values(&exact), &values(&by_mixtures), 1e-6, "both methods");
    let separate = &case.factors[0];
    assert!(
        (values(&exact)[0] - separate[0] - separate[1] - separate[3]).abs() > 1e-5,
        "it is not the sum of its members"
    );
}

#[test]
fn the_first_of_two_classes_has_the_opposite_log_odds() {
    let case = oracle().into_iter().find(|case| case.name == "gb-trees").unwrap();
    let options = FactorOptions { class: Some("0".to_owned()), ..FactorOptions::default() };
    let (model, explainer, input) = open_case(&case, &options);
    let factors = model.explain(&explainer, matrix(&input, &case.rows[..1]), 1).unwrap().remove(0);
    let opposite: Vec<f64> = case.factors[0].iter().map(|value| -value).collect();
    assert_close(&values(&factors), &opposite, 1e-6, &case.name);
    assert_eq!((factors.scale, factors.target.class.as_deref()), (Scale::LogOdds, Some("0")));
}

/// Columns of `trees_by_name`.
fn visitors(ages: &[f32], visits: &[i64]) -> Vec<TableInput> {
    let rows = ages.len() as i64;
    let input = |name: &str, raw: Vec<u8>| TableInput {
        name: name.to_owned(),
        shape: vec![rows, 1],
        raw: raw.into(),
    };
    vec![input("age", fp32_bytes(ages)), input("visits", int64_bytes(visits))]
}

#[test]
fn trees_of_the_new_operator_give_each_output_the_factors_that_its_answers_give() {
    let explain = |column: usize, by_trees: bool| {
        let background = visitors(&[30.0, 50.0, 10.0, f32::NAN], &[3, 7, 1, 0]);
        let options = FactorOptions { output: Some(format!("scores[{column}]")), ..FactorOptions::default() };
        let (model, mut explainer) = open("trees_by_name", background, &options);
        assert!(explainer.trees.is_some());
        explainer.trees.take_if(|_| !by_trees);
        model.explain(&explainer, visitors(&[f32::NAN, 41.0, 20.0], &[5, 4, 2]), 1)
    };
    let exact = [explain(1, true).unwrap(), explain(2, true).unwrap()];
    for (column, exact) in (1..).zip(&exact) {
        for (exact, found) in exact.iter().zip(explain(column, false).unwrap()) {
            assert_close(&values(exact), &values(&found), 1e-5, "trees_by_name");
            assert_close(&[exact.base], &[found.base], 1e-5, "trees_by_name");
        }
    }
    // 41 years and 4 visits give 4 and 96. The mean predictions are 9.75 and 74.
    assert_close(&[exact[0][1].base, exact[1][1].base], &[9.75, 74.0], 1e-9, "trees_by_name");
    assert_eq!(exact[0][1].values[0].input, "age");
    let refused = explain(3, false).unwrap_err();
    assert_eq!(refused.to_string(), "output 'scores' has 2 columns, so there is no column 3");
}

#[test]
fn the_same_question_about_many_inputs_has_the_same_answer() {
    let row = |first: f32| -> Row { (0_u8..64).map(|column| Some(first + f32::from(column))).collect() };
    let (model, explainer) = open("matmul", matrix("x", &[row(0.0), row(3.0)]), &FactorOptions::default());
    let query = |seed| model.explain(&explainer, matrix("x", &[row(9.0)]), seed).unwrap().remove(0);
    let factors = query(7);
    assert_eq!(factors, query(7));
    // Each input is 7.5 above the background, and counts an eighth of that in the last output.
    assert_eq!(factors.target, ExplainedOutput { output: "y".to_owned(), element: 7, class: None });
    let error = factors.error.unwrap();
    assert!(error < 1e-2, "{error}");
    assert_close(&values(&factors), &[0.9375; 64], error.max(1e-3), "matmul");
}

fn spec(name: &str, data_type: DataType, shape: &[i64]) -> TensorSpec {
    TensorSpec { name: name.to_owned(), data_type, shape: shape.to_vec(), optional: false }
}

fn signature() -> Signature {
    let inputs = vec![
        spec("x", DataType::Fp32, &[-1, 2]),
        spec("city", DataType::Bytes, &[-1, 1]),
        spec("image", DataType::Fp32, &[-1, 2, 2]),
        spec("zip", DataType::Int64, &[-1, 1]),
        TensorSpec { optional: true, ..spec("limit", DataType::Fp32, &[1]) },
    ];
    Signature { inputs, outputs: vec![spec("y", DataType::Fp32, &[-1])], batchable: true, matrix: None }
}

fn input(name: &str, shape: &[i64], raw: Vec<u8>) -> TableInput {
    TableInput { name: name.to_owned(), shape: shape.to_vec(), raw: raw.into() }
}

#[test]
fn a_model_whose_inputs_all_have_defaults_is_refused_for_that_reason() {
    let inputs = vec![TensorSpec { optional: true, ..spec("x", DataType::Fp32, &[-1]) }];
    let signature = Signature { inputs, outputs: Vec::new(), batchable: true, matrix: None };
    let refused = Background::new(&signature, vec![input("x", &[1], vec![0; 4])]).err();
    assert_eq!(refused, Some(ExplainerError::OnlyDefaults));
}

#[test]
fn a_background_that_does_not_fit_the_model_is_refused() {
    let text = [&200_u32.to_le_bytes()[..], &[b'a'; 200]].concat();
    for (inputs, expected) in [
        (vec![], "the background cannot be used: it has none of the model's inputs"),
        (
            vec![input("age", &[1, 1], vec![0; 4])],
            "the background cannot be used: input 'age' is not one of the model's",
        ),
        (
            vec![input("x", &[1, 2], vec![0; 4])],
            "the background cannot be used: input 'x' has contents that do not fit its type and shape",
        ),
        (
            vec![input("x", &[1, 3], vec![0; 12])],
            "the background cannot be used: input 'x' has 3 elements in a row, and the model takes 2",
        ),
        (
            vec![input("x", &[101, 2], vec![0; 808])],
            "the background cannot be used: input 'x' has 101 rows; 1 to 100 are allowed",
        ),
        (
            vec![input("x", &[2, 2], vec![0; 16]), input("zip", &[1, 1], vec![0; 8])],
            "the background cannot be used: input 'zip' has 1 rows, and another one 2",
        ),
        (
            vec![input("image", &[1, 2, 2], vec![0; 16])],
            "input 'image' has more than one axis in each row, as images have, whose parts have no factors yet",
        ),
        (vec![input("city", &[1, 1], text)], "the model reads texts, whose words have no factors yet"),
    ] {
        let refused = Background::new(&signature(), inputs).unwrap_err();
        assert_eq!(refused.to_string(), expected);
    }
}

#[test]
fn groups_name_inputs_and_their_elements() {
    let inputs = vec![input("x", &[1, 2], vec![0; 8]), input("zip", &[1, 1], vec![0; 8])];
    let Background(background) = Background::new(&signature(), inputs).unwrap();
    let columns = |groups: &[(&str, &[&str])]| {
        let members = |members: &[&str]| members.iter().map(|member| (*member).to_owned()).collect();
        let groups = groups.iter().map(|(group, names)| ((*group).to_owned(), members(names))).collect();
        Columns::new(&signature(), &background, &groups)
    };
    for (groups, names, factors) in [
        (&[][..], &["x[1]", "x[2]", "zip"][..], [0, 1, 2]),
        (&[("home", &["x[2]", "zip"][..])], &["x[1]", "home"], [0, 1, 1]),
        (&[("all", &["x"]), ("home", &["zip", "city"])], &["all", "home"], [0, 0, 1]),
    ] {
        let columns = columns(groups).unwrap();
        assert_eq!(columns.names, names);
        assert_eq!(columns.factors, factors);
        assert_eq!(columns.left_out, ["city", "image"]);
    }
    for (groups, expected) in [
        (&[("a", &["zip"][..]), ("b", &["zip"])][..], "'zip' is named twice"),
        (&[("a", &["zipp"])], "'zipp' is not an input with a factor; these are: x[1], x[2], zip"),
        (&[("a", &["x[2]", "zipp"])], "'zipp' is not an input with a factor; these are: x[1], x[2], zip"),
        (&[("a", &["limit"])], "'limit' is not an input with a factor; these are: x[1], x[2], zip"),
        (&[("zip", &["x"])], "'zip' is also the name of an input outside the group"),
    ] {
        let refused = columns(groups).unwrap_err();
        assert_eq!(refused.to_string(), format!("the groups cannot be used: {expected}"));
    }
}

#[test]
fn signs_keep_their_names_and_order() {
    let names = "both positive negative";
    assert_eq!(Vec::from_iter(FactorSign::VARIANTS.iter().map(|it| it.name())).join(" "), names);
}
