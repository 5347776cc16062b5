use starling_proto::admin::RequestSchemaResponse;
use starling_proto::admin::request_schema_response::{Field, Matrix, TensorType};

use super::*;

const TARGET: SnippetTarget<'static> =
    SnippetTarget { origin: "http://10.0.0.1:8000", model: "digits", version: None, needs_token: false };

fn typed(name: &str, datatype: &str, shape: &[i64]) -> Option<TensorType> {
    Some(TensorType { name: name.to_owned(), datatype: datatype.to_owned(), shape: shape.to_vec() })
}

fn required(name: &str, datatype: &str, shape: &[i64]) -> Field {
    Field {
        tensor: typed(name, datatype, shape),
        presence: "required".to_owned(),
        used: true,
        ..Field::default()
    }
}

fn schema(fields: Vec<Field>, matrices: Vec<Matrix>) -> RequestSchema {
    RequestSchema::from_wire(RequestSchemaResponse {
        fields,
        matrices,
        batchable: true,
        ..Default::default()
    })
}

fn commands(field: Field, target: &SnippetTarget<'_>) -> Vec<String> {
    Snippets::new(&Example::new(&schema(vec![field], Vec::new()), Vec::new()), target).commands
}

#[test]
fn one_row_of_each_input_with_values_of_its_type() {
    let fields = vec![
        required("age", "INT64", &[-1, 2]),
        required("plan", "BYTES", &[-1]),
        required("x", "FP32", &[]),
    ];
    assert_eq!(
        Example::new(&schema(fields, Vec::new()), Vec::new()).tensors(),
        json!({ "inputs": [
            { "name": "age", "datatype": "INT64", "shape": [1, 2], "data": [1, 1] },
            { "name": "plan", "datatype": "BYTES", "shape": [1], "data": ["text"] },
            { "name": "x", "datatype": "FP32", "shape": [], "data": [1.0] },
        ]})
    );
}

#[test]
fn a_sampled_matrix_is_rendered_by_name_without_its_looked_up_columns() {
    let looked_up = Field {
        lookup: "customers".to_owned(),
        presence: "optional".to_owned(),
        ..required("income", "UINT8", &[-1])
    };
    let key = Field { lookup_key: true, used: false, ..required("id", "", &[-1]) };
    let columns = vec!["income".to_owned(), "age".to_owned()];
    let matrix = Matrix { tensor: typed("x", "UINT8", &[-1, 2]), columns, renamed: true };
    let schema = schema(vec![looked_up, required("age", "UINT8", &[-1]), key], vec![matrix]);
    let name = "x".to_owned();
    let datatype = "UINT8".to_owned();
    let sample =
        Input { name, datatype, shape: vec![1, 2], contents: vec![9, 41].into(), missing: Vec::new() };
    let snippets = Snippets::new(&Example::new(&schema, vec![sample]), &TARGET);
    let expected =
        r#"curl http://10.0.0.1:8000/v1/models/digits:predict -d '{"age": 41, "id": "example-id"}'"#;
    assert_eq!((snippets.commands, snippets.notes.len()), (vec![expected.to_owned()], 1));
}

#[test]
fn a_missing_string_of_the_sample_is_null() {
    let schema = schema(vec![required("tags", "BYTES", &[-1, 2])], Vec::new());
    let name = "tags".to_owned();
    let datatype = "BYTES".to_owned();
    let sample = Input { name, datatype, shape: vec![1, 2], contents: vec![0; 8].into(), missing: vec![1] };
    let example = Example::new(&schema, vec![sample]);
    let expected = serde_json::json!(["", null]);
    assert_eq!(example.tensors()["inputs"][0]["data"], expected);
    assert_eq!(example.row(), Some(vec![("tags".to_owned(), expected)]));
}

#[test]
fn large_requests_come_from_a_file() {
    assert_eq!(
        commands(required("image", "FP32", &[-1, 3, 224, 224]), &TARGET),
        [
            "starling describe model digits --example > request.json",
            "curl http://10.0.0.1:8000/v2/models/digits/infer -d @request.json"
        ]
    );
}

#[test]
fn the_snippets_of_a_row_name_its_version_and_never_send_the_example() {
    let target = SnippetTarget { version: Some("v2"), ..TARGET };
    let command = |value: Value| Snippets::for_row(&[("x".to_owned(), value)], false, &target).commands;
    let curl = "curl http://10.0.0.1:8000/v1/models/digits/versions/v2:predict";
    assert_eq!(command(Value::Null), [format!(r#"{curl} -d '{{"x": null}}'"#)]);
    assert_eq!(command(json!(vec![1; 2_000])), [format!("{curl} -d @request.json")]);
}
