//! Plain JSON rows, CSV and forms are refused, or become tensors that fit their shapes. A list of flat objects gives
//! the rows and values that serde_json reads. The first byte chooses the schema, and the second the reader.

#![no_main]

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use serde_json::Value;
use starling_api::json_rows::{CsvBody, Dialect, RowsRequest, read, read_for_service};
use starling_api::rest::uploads::Upload;
use starling_domain::models::DataType;
use starling_engine::remote::{Envelope, RawBody};
use starling_fuzz::json::{assert_elements, reference_value};
use starling_fuzz::requests::SIGNATURES;
use starling_proto::admin::RequestSchemaResponse;
use starling_proto::admin::request_schema_response::{Field, TensorType};
use starling_serving::request_schema::RequestSchema;
use starling_tensors::{element_count, elements};

const DIALECTS: [Dialect; 4] = [Dialect::Predict, Dialect::Mlflow, Dialect::CommandLine, Dialect::Message];

static SCHEMAS: LazyLock<Vec<RequestSchema>> = LazyLock::new(|| {
    let passed = || Field { kept: true, presence: "optional".to_owned(), ..field("id", "") };
    let flat =
        || schema(vec![field("age", "INT32"), field("amount", "FP32"), field("plan", "BYTES"), passed()]);
    let nested = || schema(vec![field("user.age", "FP64"), field("user.plan", "BYTES"), passed()]);
    let mut wrapped = flat();
    wrapped.envelope = Some(Arc::new(Envelope { request: Some("data.rows".to_owned()), response: None }));
    let mut remote = nested();
    remote.has_service = true;
    SIGNATURES.iter().map(RequestSchema::from_signature).chain([flat(), nested(), wrapped, remote]).collect()
});

fn field(name: &str, datatype: &str) -> Field {
    let tensor = TensorType { name: name.to_owned(), datatype: datatype.to_owned(), shape: vec![-1] };
    Field { tensor: Some(tensor), presence: "required".to_owned(), used: true, ..Field::default() }
}

fn schema(fields: Vec<Field>) -> RequestSchema {
    RequestSchema::from_wire(RequestSchemaResponse { fields, batchable: true, ..Default::default() })
}

libfuzzer_sys::fuzz_target!(|input: &[u8]| starling_fuzz::run(input, check));

fn check(input: &[u8]) -> Option<()> {
    let ([schema, reader], body) = input.split_first_chunk()?;
    let schema = &SCHEMAS[usize::from(*schema) % SCHEMAS.len()];
    let bytes = || Bytes::copy_from_slice(body);
    let upload = |upload: Upload<'_>| futures::executor::block_on(upload.read(bytes(), schema));
    let reader = usize::from(*reader) % 9;
    let rows = match reader {
        0..4 => read(body, schema, DIALECTS[reader]),
        4 => read_for_service(&bytes(), RawBody::default(), schema, Dialect::Predict),
        5 => upload(Upload::Form("multipart/form-data; boundary=b")),
        6 => upload(Upload::File),
        _ => {
            CsvBody { bytes: body, has_header: None }.read(schema, DIALECTS[reader - 7]).map(|(rows, _)| rows)
        }
    };

    let rows = rows.ok()?;
    assert_eq!(rows.request.inputs.len(), rows.request.raw_input_contents.len());
    for (input, raw) in rows.request.inputs.iter().zip(&rows.request.raw_input_contents) {
        if let Some(data_type) = DataType::from_name(&input.datatype) {
            assert_eq!(elements::count(data_type, raw), element_count(&input.shape), "{input:?}");
        }
    }
    if let (0..4, Some(Value::Array(expected))) = (reader, reference_value(body)) {
        assert_flat_rows(&rows, &expected);
    }
    Some(())
}

fn assert_flat_rows(rows: &RowsRequest, expected: &[Value]) {
    let is_scalar = |value: &Value| !value.is_array() && !value.is_object();
    // An object with the key `b64` is a value.
    let is_flat = |row: &Value| {
        row.as_object().is_some_and(|row| row.values().all(is_scalar) && !row.contains_key("b64"))
    };
    if expected.is_empty() || !expected.iter().all(is_flat) {
        return;
    }

    assert_eq!(rows.rows, expected.len());
    for (input, raw) in rows.request.inputs.iter().zip(&rows.request.raw_input_contents) {
        let values: Option<Vec<&Value>> = expected.iter().map(|row| row.get(&input.name)).collect();
        if let (Some(values), Some(data_type)) = (values, DataType::from_name(&input.datatype)) {
            assert_elements(data_type, raw, &values);
        }
    }
}
