//! Tests the reader with seeded random tables in every envelope, with corrupt bodies, and with examples of
//! errors.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use half::{bf16, f16};
use proptest::prelude::Rng as _;
use proptest::test_runner::{RngAlgorithm, TestRng};
use serde_json::{Value, json};
use starling_domain::models::DataType;
use starling_proto::admin::RequestSchemaResponse;
use starling_proto::admin::request_schema_response::{Field, Matrix, TensorType};
use strum::VariantArray;

use super::*;

const SEEDS: u8 = 200;
/// A value that must never appear in an error.
const SECRET: &str = "424242";

struct Random(TestRng);

impl Random {
    fn new(seed: u8) -> Self {
        Self(TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]))
    }

    fn below(&mut self, bound: usize) -> usize {
        self.0.next_u32() as usize % bound
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// Joins parts between two brackets, with random white space.
    fn joined(&mut self, [open, close]: [char; 2], parts: &[String]) -> String {
        let space = self.pick(&["", " ", "\n\t "]);
        format!("{open}{space}{}{space}{close}", parts.join(&format!("{space},{space}")))
    }

    fn list(&mut self, elements: &[String]) -> String {
        self.joined(['[', ']'], elements)
    }

    /// The keys come in a random order.
    fn object(&mut self, entries: &[(String, String)]) -> String {
        let mut entries: Vec<String> =
            entries.iter().map(|(key, value)| format!("{}: {value}", json!(key))).collect();
        for last in 1..entries.len() {
            entries.swap(last, self.below(last + 1));
        }
        self.joined(['{', '}'], &entries)
    }

    /// Returns the JSON of a value, and appends its raw contents.
    fn value(&mut self, data_type: DataType, shape: &[i64], raw: &mut Vec<u8>) -> String {
        if let [length, inner @ ..] = shape {
            let elements: Vec<String> = (0..*length).map(|_| self.value(data_type, inner, raw)).collect();
            return self.list(&elements);
        }

        let bits = self.0.next_u64();
        let (text, bytes) = match data_type {
            DataType::Bool => ((bits % 2 == 1).to_string(), vec![(bits % 2) as u8]),
            DataType::Bytes => {
                let text = self.pick(&["", "007", "a \"b\" \\", "]},:", "NaN", "grüße 🙂\n"]);
                let (json, bytes) = match self.below(3) {
                    0 => (json!({"b64": STANDARD.encode(bits.to_le_bytes())}), bits.to_le_bytes().to_vec()),
                    _ => (json!(text), text.as_bytes().to_vec()),
                };
                (json.to_string(), [(bytes.len() as u32).to_le_bytes().to_vec(), bytes].concat())
            }
            DataType::Fp16 | DataType::Bf16 | DataType::Fp32 | DataType::Fp64 => {
                let (text, number) = self.pick(&[
                    ("null", f64::NAN),
                    ("NaN", f64::NAN),
                    ("-Infinity", f64::NEG_INFINITY),
                    ("\"Infinity\"", f64::INFINITY),
                    ("41", 41.0),
                    ("-0.1", -0.1),
                    ("2.5E+3", 2_500.0),
                ]);

                let bytes = match data_type {
                    DataType::Fp16 => f16::from_f32(number as f32).to_le_bytes().to_vec(),
                    DataType::Bf16 => bf16::from_f32(number as f32).to_le_bytes().to_vec(),
                    DataType::Fp32 => (number as f32).to_le_bytes().to_vec(),
                    _ => number.to_le_bytes().to_vec(),
                };
                (text.to_owned(), bytes)
            }
            integer => {
                let size = integer.element_bytes().unwrap();
                let bits = self.pick(&[bits, 0, u64::MAX, 1 << 63, u64::MAX >> 1]);
                let number = if integer.name().starts_with('U') {
                    i128::from(bits >> (64 - 8 * size))
                } else {
                    i128::from(bits.cast_signed() >> (64 - 8 * size))
                };
                let point = if size < 8 { self.pick(&["", ".0"]) } else { "" };
                (format!("{number}{point}"), number.to_le_bytes()[..size].to_vec())
            }
        };

        raw.extend(bytes);
        text
    }
}

type Tensors = Vec<(String, String, Vec<i64>, Vec<u8>)>;

/// A random table, as the JSON of each row's values and as the tensors that they must become.
struct Case {
    schema: RequestSchema,
    cells: Vec<Vec<String>>,
    tensors: Tensors,
}

impl Case {
    fn new(random: &mut Random) -> Self {
        let rows = 1 + random.below(4);
        let mut fields = Vec::new();
        let mut cells = vec![Vec::new(); rows];
        let mut tensors = Vec::new();
        for name in ["age", "a \"b\"", "größe", "x", "y"].into_iter().take(1 + random.below(5)) {
            let data_type = random.pick(DataType::VARIANTS);
            // The shape in the signature, and that in which a row's value is written.
            let shapes: [(&[i64], &[i64]); 6] = [
                (&[-1], &[]),
                (&[-1, 1], &[]),
                (&[-1, 1], &[1]),
                (&[-1, 3], &[3]),
                (&[-1, -1], &[2]),
                (&[-1, 2, -1], &[2, 3]),
            ];
            let (declared, written) = random.pick(&shapes);
            let mut raw = Vec::new();
            cells.iter_mut().for_each(|row| row.push(random.value(data_type, written, &mut raw)));
            let shape =
                [&[rows as i64][..], if written.is_empty() { &declared[1..] } else { written }].concat();
            fields.push(input(name, data_type.name(), declared));
            tensors.push((name.to_owned(), data_type.name().to_owned(), shape, raw));
        }
        Self { schema: schema(fields), cells, tensors }
    }

    /// The table in every envelope, with the form of the response that `:predict` gives to each.
    fn bodies(&self, random: &mut Random) -> Vec<(String, AnswerForm)> {
        let names: Vec<String> = self.schema.fields.iter().map(|field| field.name.clone()).collect();
        let entry = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let record = |row: &Vec<String>| names.iter().cloned().zip(row.iter().cloned()).collect::<Vec<_>>();
        let objects: Vec<String> = self.cells.iter().map(|row| random.object(&record(row))).collect();

        let records = random.list(&objects);
        let lists: Vec<String> = self.cells.iter().map(|row| random.list(row)).collect();
        let split = [
            entry("columns", &json!(names).to_string()),
            entry("data", &random.list(&lists)),
            entry("index", "[]"),
        ];
        let column = |index: usize| self.cells.iter().map(|row| row[index].clone()).collect::<Vec<_>>();
        let columns: Vec<String> = (0..names.len()).map(|index| random.list(&column(index))).collect();
        let mut envelopes = vec![
            ("instances", records.clone(), AnswerForm::Predictions),
            ("dataframe_records", records.clone(), AnswerForm::Predictions),
            ("dataframe_split", random.object(&split), AnswerForm::Predictions),
            ("inputs", records.clone(), AnswerForm::Outputs),
            ("inputs", random.object(&record(&columns)), AnswerForm::Outputs),
        ];

        if let [only] = &columns[..] {
            envelopes.push(("instances", only.clone(), AnswerForm::Predictions));
            envelopes.push(("inputs", only.clone(), AnswerForm::Outputs));
        }

        let mut bodies = vec![(records, AnswerForm::Rows), (random.object(&split), AnswerForm::Rows)];
        if let [only] = &objects[..] {
            bodies.push((only.clone(), AnswerForm::Row));
        }

        for (key, rows, form) in envelopes {
            bodies.push((random.object(&[entry(key, &rows), entry("params", "{\"k\": [1]}")]), form));
        }

        bodies
    }
}

fn input(name: &str, datatype: &str, shape: &[i64]) -> Field {
    let tensor = TensorType { name: name.to_owned(), datatype: datatype.to_owned(), shape: shape.to_vec() };
    Field { tensor: Some(tensor), presence: "required".to_owned(), used: true, ..Field::default() }
}

fn kept(name: &str) -> Field {
    Field { kept: true, presence: "optional".to_owned(), ..input(name, "", &[-1]) }
}

fn schema(fields: Vec<Field>) -> RequestSchema {
    RequestSchema::from_wire(RequestSchemaResponse {
        fields,
        batchable: true,
        ..RequestSchemaResponse::default()
    })
}

fn predict(body: &str, schema: &RequestSchema) -> Result<RowsRequest, String> {
    read(body.as_bytes(), schema, Dialect::Predict).map_err(String::from)
}

fn tensors(request: ModelInferRequest) -> Tensors {
    let inputs = request.inputs.into_iter().zip(request.raw_input_contents);
    inputs.map(|(input, raw)| (input.name, input.datatype, input.shape, raw.to_vec())).collect()
}

#[test]
fn every_envelope_gives_the_same_tensors_of_every_type() {
    for seed in 0..SEEDS {
        let mut random = Random::new(seed);
        let case = Case::new(&mut random);
        for (body, form) in case.bodies(&mut random) {
            let found =
                predict(&body, &case.schema).unwrap_or_else(|error| panic!("seed {seed}: {body}: {error}"));
            assert_eq!((found.form, found.rows), (form, case.cells.len()), "seed {seed}: {body}");
            assert_eq!(tensors(found.request), case.tensors, "seed {seed}: {body}");
        }
    }
}

#[test]
fn an_invalid_value_is_located_and_not_repeated() {
    for seed in 0..SEEDS {
        let mut random = Random::new(seed);
        let mut case = Case::new(&mut random);
        let row = random.below(case.cells.len());
        let index = random.below(case.tensors.len());
        let (name, datatype, shape, _) = case.tensors[index].clone();
        let invalid = match (datatype.as_str(), random.below(3)) {
            (_, 0) => format!("[[[[\"{SECRET}\"]]]]"),
            ("BOOL", _) => SECRET.to_owned(),
            ("BYTES", _) => format!("{SECRET}.5"),
            (_, 1) => format!("{SECRET}e999"),
            _ => format!("\"{SECRET}x\""),
        };
        case.cells[row][index] =
            if shape[1..].iter().all(|length| *length == 1) { invalid } else { format!("[{invalid}]") };
        for (body, _) in case.bodies(&mut random) {
            let error = predict(&body, &case.schema).unwrap_err();
            assert!(
                error.starts_with(&format!("row {}, field '{name}': ", row + 1)),
                "seed {seed}: {body}: {error}"
            );
            assert!(!error.contains(SECRET), "seed {seed}: {error}");
        }
    }
}

/// Builds the tree that the walk sees.
fn walked(json: Json<'_>) -> Value {
    match json.kind() {
        JsonKind::List => json.elements().map(walked).collect(),
        JsonKind::Object => json.entries().map(|(key, value)| (key.into_owned(), walked(value))).collect(),
        _ => serde_json::from_str(json.text()).unwrap(),
    }
}

#[test]
fn a_damaged_body_is_refused_or_read_as_serde_json_reads_it() {
    for seed in 0..SEEDS {
        let mut random = Random::new(seed);
        let case = Case::new(&mut random);
        for (body, _) in case.bodies(&mut random) {
            let mut body = body.into_bytes();
            let index = random.below(body.len());
            match random.below(3) {
                0 => drop(body.remove(index)),
                1 => body.insert(index, random.pick(b"[]{}\",:\\ 0e-\xff")),
                _ => body[index] = random.pick(b"[]{}\",:\\ 0e-\xff"),
            }
            if let Ok(tree) = serde_json::from_slice::<Value>(&body) {
                assert_eq!(walked(Json::parse(&body).unwrap()), tree, "seed {seed}");
            }
            for dialect in [Dialect::Predict, Dialect::Mlflow, Dialect::CommandLine] {
                let Ok(found) = read(&body, &case.schema, dialect) else { continue };
                for (_, datatype, shape, raw) in tensors(found.request) {
                    let data_type =
                        DataType::VARIANTS.iter().copied().find(|known| known.name() == datatype).unwrap();
                    let elements = shape.iter().product::<i64>() as usize;
                    assert!(
                        data_type.element_bytes().is_none_or(|size| raw.len() == elements * size),
                        "seed {seed}"
                    );
                }
            }
        }
    }
}

#[test]
fn errors_name_the_problem_and_its_location() {
    let model = schema(vec![input("age", "INT8", &[-1]), input("plan", "BYTES", &[-1, 1]), kept("id")]);
    let deep = format!(r#"{{"age": {}{}}}"#, "[".repeat(100_000), "]".repeat(100_000));
    for (body, expected) in [
        (r#"{"age": 1}"#, "row 1, field 'plan': is missing"),
        (
            r#"{"agee": 1}"#,
            "row 1, field 'agee': the model has no such field; it has age, plan, id; did you mean 'age'?",
        ),
        (r#"{"Age": 1}"#, "row 1, field 'plan': is missing"),
        (r#"{"age": 1, "age": 2}"#, "row 1, field 'age': is in the row twice"),
        (r#"{"age": 128}"#, "row 1, field 'age': the number is out of the range of INT8"),
        (
            r#"{"plan": ["a", "b"]}"#,
            "row 1, field 'plan': expected a string or {\"b64\": …}, got a list of 2 values",
        ),
        (r#"{"plan": {"b64": "?"}}"#, "row 1, field 'plan': b64 must be a string in base64"),
        (r#"{"plan": "\ud83d"}"#, "row 1, field 'plan': the string has half of a surrogate pair"),
        (r#"{"id": [1]}"#, "row 1, field 'id': expected a string, a number, a boolean or null, got a list"),
        (&deep, "row 1, field 'age': expected an integer, got a list"),
        (r#"[{"age": 1}, {"age": 1, "id": 1}]"#, "row 1, field 'plan': is missing"),
        (r#"[{"age": 1, "plan": ""}, [1, ""]]"#, "row 2: expected an object like row 1, got a list"),
        (r#"{"instances": [[1, ""]]}"#, "row 1: expected an object with the model's fields (age, plan, id)"),
        (r#"{"instances": []}"#, "the list has no rows"),
        (r#"{"instances": {}}"#, "'instances' must be a list, and is an object"),
        (r#"{"inputs": {}, "instances": []}"#, "the key 'inputs' is not expected here"),
        (
            r#"{"inputs": {"age": [1, 2, 3], "plan": ["", ""]}}"#,
            "row 3, field 'plan': is missing; 'age' has 3 rows",
        ),
        (r#"{"columns": ["age", "plan"], "data": [[1, ""], [1]]}"#, "row 2, field 'plan': is missing"),
        (r#"{"columns": ["age"], "data": [[1, 2]]}"#, "row 1: has more values than the 1 of 'columns'"),
        ("7", "the body must be an object or a list, and is a number"),
        ("", "the body is not JSON"),
    ] {
        let error = predict(body, &model).unwrap_err();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn nulls_and_fractions_among_integers_are_left_to_the_version_with_their_rows() {
    let body = r#"[{"n": -7}, {"n": null}, {"n": 2.5}, {"n": NaN}]"#;
    let found = predict(body, &schema(vec![input("n", "INT16", &[-1])])).unwrap();
    for (mark, row) in [("starling_null", 2), ("starling_fraction", 3)] {
        let marked = &found.request.inputs[0].parameters[mark].parameter_choice;
        assert_eq!(*marked, Some(ParameterChoice::Uint64Param(row)));
    }
    let floats = [-7.0, f64::NAN, 2.5, f64::NAN].map(f64::to_le_bytes).concat();
    assert_eq!(tensors(found.request), [("n".to_owned(), "FP64".to_owned(), vec![4], floats)]);
}

#[test]
fn pass_through_fields_keep_their_text_and_get_a_type_that_holds_them() {
    for (values, datatype) in [
        (["9007199254740993", "-1"], Some("INT64")),
        (["1.10", "2"], Some("FP64")),
        (["true", "false"], Some("BOOL")),
        (["\"007\"", "null"], Some("BYTES")),
        (["123456789012345678901234567890", "1"], Some("BYTES")),
        (["7", "\"a\""], Some("BYTES")),
        (["null", "null"], None),
    ] {
        let body = format!(r#"[{{"id": {}}}, {{"id": {}}}]"#, values[0], values[1]);
        let found = predict(&body, &schema(vec![kept("id")])).unwrap();
        assert_eq!(found.kept[0].values, values);
        assert_eq!(found.request.inputs.first().map(|input| input.datatype.as_str()), datatype, "{body}");
    }
}

/// A matrix `x` with the columns `a` and `b`.
fn named_matrix(datatype: &str) -> RequestSchema {
    let columns = vec!["a".to_owned(), "b".to_owned()];
    let matrix = Matrix { tensor: input("x", datatype, &[-1, 2]).tensor, columns, renamed: true };
    let fields = vec![input("a", datatype, &[-1]), input("b", datatype, &[-1])];
    RequestSchema::from_wire(RequestSchemaResponse { fields, matrices: vec![matrix], ..Default::default() })
}

#[test]
fn named_floats_become_their_matrix_and_errors_still_name_the_column() {
    let model = named_matrix("FP32");
    let found = predict(r#"[{"a": 1, "b": 2}, {"b": null, "a": 3}]"#, &model).unwrap();
    let floats = [1.0, 2.0, 3.0, f32::NAN].map(f32::to_le_bytes).concat();
    assert_eq!(tensors(found.request), [("x".to_owned(), "FP32".to_owned(), vec![2, 2], floats)]);
    for (body, expected) in [
        (r#"{"a": 1}"#, "row 1, field 'b': is missing"),
        (r#"{"a": 1, "b": 2, "a": 3}"#, "row 1, field 'a': is in the row twice"),
        (r#"[{"a": [1], "b": 2}]"#, "row 1, field 'a': expected a number, got a list"),
        (r#"[{"a": 1, "b": 2}, {"a": 1, "b": "x"}]"#, "row 2, field 'b': expected a number, got a string"),
        (r#"[{"a": 1, "b": 2}, 3]"#, "row 2: expected an object like row 1, got a number"),
    ] {
        assert_eq!(predict(body, &model).unwrap_err(), expected);
    }
}

#[test]
fn a_row_that_is_a_list_goes_to_the_matrix() {
    let model = named_matrix("UINT8");
    for body in [
        r#"{"x": [1, 2]}"#,
        "[[1, 2]]",
        r#"{"instances": [[1, 2]], "signature_name": "serving_default"}"#,
        r#"{"dataframe_split": {"columns": [0, 1], "data": [[1, 2]]}}"#,
        r#"{"inputs": [1, 2]}"#,
    ] {
        let expected = ("x".to_owned(), "UINT8".to_owned(), vec![1, 2], vec![1, 2]);
        assert_eq!(tensors(predict(body, &model).unwrap().request), [expected], "{body}");
    }
    let error = predict("[[1, 2, 3]]", &model).unwrap_err();
    assert_eq!(error, "row 1, field 'x': expected a list of 2 integers, got a list of 3 values");
}

#[test]
fn an_input_wins_over_an_envelope_of_its_name_except_for_mlflow() {
    let model = schema(vec![input("inputs", "FP32", &[-1, 2])]);
    assert_eq!(predict(r#"{"inputs": [1, 2]}"#, &model).unwrap().form, AnswerForm::Row);
    assert_eq!(predict(r#"{"instances": [[1, 2]]}"#, &model).unwrap().form, AnswerForm::Predictions);
    let found = read(br#"{"inputs": [[1, 2], [3, 4]]}"#, &model, Dialect::Mlflow).unwrap();
    assert_eq!((found.form, found.rows), (AnswerForm::Predictions, 2));
}

#[test]
fn rows_that_repeat_their_keys_are_read_like_rows_that_are_spaced_differently() {
    let values = [
        "1",
        "-0",
        "0.25",
        "17.0",
        "-3",
        "70000",
        "1e2",
        "0.12345678901234567",
        "null",
        "NaN",
        "true",
        "\"7\"",
        "\"x\"",
        "[1]",
    ];

    let mut accepted = 0;
    for seed in 0..SEEDS {
        let mut random = Random::new(seed);
        let types = ["FP16", "FP32", "FP64", "INT64", "BYTES"];
        let typed =
            schema(vec![input("a", random.pick(&types), &[-1]), input("b", random.pick(&types), &[-1, 1])]);
        for model in [typed, named_matrix("FP32"), schema(vec![input("a", "FP64", &[-1]), kept("b")])] {
            let mut repeated = Vec::new();
            let mut spaced = Vec::new();
            for row in 0..4 {
                let [one, other] = random.pick(&[["b", "a"], ["b", "a"], ["a", "b"]]);
                let entries =
                    format!(r#""{one}": {}, "{other}": {}"#, random.pick(&values), random.pick(&values));
                repeated.push(format!("{{{entries}}}"));
                spaced.push(format!("{{{}{entries}}}", " ".repeat(row)));
            }
            let read =
                |body: String| predict(&body, &model).map(|found| (found.request, found.rows, found.kept));
            let expected = read(format!(r#"{{"dataframe_records": [{}]}}"#, spaced.join(",")));
            assert_eq!(read(format!("[{}]", repeated.join(","))), expected, "{repeated:?}");
            assert!(read(format!("[{},]", repeated.join(","))).unwrap_err().contains("is not JSON"));
            accepted += usize::from(expected.is_ok());
        }
    }

    assert!(accepted > 100, "{accepted}");
}

#[test]
fn a_flat_list_is_one_row_only_if_a_row_needs_several_values() {
    let split = r#"{"dataframe_split": {"columns": ["x"], "data": [1, 2]}}"#;
    for (declared, body, form, shape) in [
        (&[-1, 2][..], "[1, 2]", AnswerForm::Row, &[1, 2][..]),
        (&[-1, -1], "[1, 2]", AnswerForm::Rows, &[2, 1]),
        (&[-1], "[1, 2]", AnswerForm::Rows, &[2]),
        (&[-1], split, AnswerForm::Predictions, &[2]),
    ] {
        let found = predict(body, &schema(vec![input("x", "FP32", declared)])).unwrap();
        assert_eq!((found.form, &found.request.inputs[0].shape[..]), (form, shape), "{declared:?}");
    }
}

#[test]
fn nested_rows_keep_their_parameters() {
    let body = r#"{"instances": [{"a": {"b": 1}}], "params": {"factor": 2}}"#;
    let found = predict(body, &schema(vec![input("a.b", "FP32", &[-1])])).unwrap();
    assert_eq!(Vec::from_iter(found.request.parameters.keys()), ["factor"]);
}
