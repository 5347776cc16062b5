use starling_domain::models::TensorSpec;
use starling_proto::inference::InferTensorContents;
use starling_tensors::bytes_elements;

use super::super::tensor::input_rules::InputRules;
use super::naming::{find, parse_metadata};
use super::*;
use crate::testing::{fp32_bytes, raw_request};

fn names(text: &str) -> Vec<String> {
    text.split(',').map(str::to_owned).collect()
}

fn unnamed(data_type: DataType, width: i64) -> Signature {
    let input = TensorSpec { name: "x".to_owned(), data_type, shape: vec![-1, width], optional: false };
    Signature { inputs: vec![input], outputs: Vec::new(), batchable: true, matrix: None }
}

fn renamed(data_type: DataType, columns: &str) -> Signature {
    let columns = names(columns);
    let plain = unnamed(data_type, columns.len() as i64);
    let matrix = find(&plain, Some(columns), &[]).unwrap().matrix;
    Signature { matrix, ..plain }.by_column().into_owned()
}

fn typed_columns(columns: &[(&str, &[i64])]) -> ModelInferRequest {
    let input = |(name, values): &(&str, &[i64])| InferInputTensor {
        name: (*name).to_owned(),
        datatype: "INT64".to_owned(),
        shape: vec![values.len() as i64],
        contents: Some(InferTensorContents { int64_contents: values.to_vec(), ..Default::default() }),
        ..Default::default()
    };
    ModelInferRequest { inputs: columns.iter().map(input).collect(), ..Default::default() }
}

#[test]
fn columns_are_joined_in_the_order_of_the_matrix_and_stay_typed() {
    let named = renamed(DataType::Fp32, "a,b");
    let mut request = typed_columns(&[("b", &[2, 4]), ("a", &[1, 3])]);
    adapt(&mut request, &unnamed(DataType::Fp32, 2), named.matrix.iter()).unwrap();
    assert_eq!((request.inputs.len(), &request.inputs[0].shape[..]), (1, &[2, 2][..]));
    assert_eq!(request.inputs[0].contents.as_ref().unwrap().fp32_contents, [1.0, 2.0, 3.0, 4.0]);
}

#[test]
fn a_matrix_is_split_only_for_a_version_that_does_not_take_it() {
    let narrow = renamed(DataType::Fp32, "a,b");
    let wide = renamed(DataType::Fp32, "a,b,c");
    let sent = raw_request("x", "FP32", &[2, 2], fp32_bytes(&[1.0, 2.0, 3.0, 4.0]));
    let mut request = sent.clone();
    adapt(&mut request, &narrow, wide.matrix.iter().chain(&narrow.matrix)).unwrap();
    assert_eq!(request, sent);
    adapt(&mut request, &wide, wide.matrix.iter().chain(&narrow.matrix)).unwrap();
    assert_eq!(request.raw_input_contents, [fp32_bytes(&[1.0, 3.0]), fp32_bytes(&[2.0, 4.0])]);
    assert_eq!(*to_listed_form(&sent, &narrow, narrow.matrix.iter()), request);
}

#[test]
fn a_matrix_of_strings_survives_both_conversions() {
    let named = renamed(DataType::Bytes, "a,b");
    let raw = bytes_elements::join(["one", "", "three", "4"].into_iter().map(str::as_bytes)).0;
    let sent = raw_request("x", "BYTES", &[2, 2], raw.to_vec());
    let mut request = sent.clone();
    to_form_of(&mut request, &named).unwrap();
    assert_eq!(bytes_elements::split(&request.raw_input_contents[0]).collect::<Vec<_>>(), ["one", "three"]);
    to_form_of(&mut request, &named.native()).unwrap();
    assert_eq!(request, sent);
}

#[test]
fn invalid_columns_are_refused_by_name() {
    let native = renamed(DataType::Uint8, "a,b").native().into_owned();
    let refusal = |columns: &[(&str, &[i64])]| {
        InputRules::default().check("m", &native, typed_columns(columns)).unwrap_err().to_string()
    };
    assert!(
        refusal(&[("a", &[1]), ("bb", &[1])]).contains("lacks input 'b', and has the unexpected input 'bb'")
    );
    assert!(refusal(&[("a", &[1, 2]), ("b", &[1, 2, 3])]).contains("'a' has 2 and 'b' has 3"));
    assert!(refusal(&[("a", &[1]), ("b", &[300])]).contains("'b' has INT64 values that are not UINT8"));
    assert!(refusal(&[("a", &[1]), ("x", &[1])]).contains("both the matrix 'x' and its column 'a'"));
    assert!(refusal(&[("a", &[1]), ("a", &[1]), ("b", &[1])]).contains("was sent twice"));
}

#[test]
fn the_option_orders_separate_inputs() {
    let input = |name: &str, shape: &[i64], optional| TensorSpec {
        name: name.to_owned(),
        data_type: DataType::Bytes,
        shape: shape.to_vec(),
        optional,
    };
    let inputs = vec![input("a", &[-1], false), input("b", &[-1, 1], false), input("c", &[-1, 2], true)];
    let separate = Signature { inputs, ..unnamed(DataType::Fp32, 2) };
    assert_eq!(find(&separate, Some(names("b,a")), &names("a,b")).unwrap().order, names("b,a"));
    assert!(find(&separate, None, &names("a,b")).unwrap().order.is_empty());
    for (option, expected) in [
        ("a", "the required input 'b' is missing"),
        ("a,b,a", "'a' is named twice"),
        ("a,b,d", "'d' is no input of the model"),
        ("a,b,c", "'c' has several values in each row"),
    ] {
        let refusal = find(&separate, Some(names(option)), &[]).unwrap_err();
        assert!(refusal.contains(expected), "{refusal}");
    }
}

#[test]
fn an_invalid_option_is_refused_and_invalid_names_in_a_file_are_ignored() {
    let plain = unnamed(DataType::Fp32, 2);
    for (option, expected) in [
        ("a", "there are 1 names, but input 'x' has 2 columns"),
        ("a,a", "'a' is named twice"),
        ("a,", "name 2 must have"),
        ("a,x", "'x' is already the name of an input"),
        ("b,a", "column 1 is 'b', but the model calls it 'a'"),
    ] {
        let refusal = find(&plain, Some(names(option)), &names("a,b")).unwrap_err();
        assert!(refusal.contains(expected), "{refusal}");
    }
    let ignored = find(&plain, None, &names("a,b,c")).unwrap();
    assert!(ignored.matrix.is_none() && ignored.notice.unwrap().contains("3 names"));
    for text in [r#"["a", "b"]"#, "a, b", "['a', 'b']"] {
        assert_eq!(parse_metadata(text), names("a,b"));
    }
}
