//! Builds the OpenAPI document of one model: the server's prediction routes, with the model's own fields and an
//! example. Each route has one request schema, because code generators produce broken clients from unions.

use serde_json::{Map, Value, json};
use starling_api::example_request::Example;
use starling_domain::models::{DataType, TensorSpec};
use starling_proto::admin::ModelSampleResponse;
use starling_serving::request_schema::{Presence, RequestField, RequestSchema};

use super::super::target::ModelPath;
use super::server::reference;

/// Maximum number of values in an example. An image of 224 by 224 pixels fits.
const EXAMPLE_VALUES_MAX: i64 = 160_000;
/// An example with more values than this is shown only for `:predict`, and not repeated for the other routes.
const REPEATED_VALUES_MAX: i64 = 4_096;

pub(super) fn document(
    server: &Value,
    target: &ModelPath,
    schema: &RequestSchema,
    sample: ModelSampleResponse,
) -> Value {
    let example = Example::from_response(schema, sample);
    let row = (example.size() <= EXAMPLE_VALUES_MAX).then(|| example.row()).flatten();
    let row = row.map(|row| Value::Object(row.into_iter().collect()));
    let is_small = example.size() <= REPEATED_VALUES_MAX;
    let records = if is_small { row.as_ref().map(|row| json!({ "dataframe_records": [row] })) } else { None };
    let tensors = (is_small && example.fits_protocol_json()).then(|| example.tensors());

    let version =
        if target.version.is_empty() { String::new() } else { format!("/versions/{}", target.version) };
    let mut paths = Map::new();
    let takes_files = schema.fields.iter().any(|field| example.is_binary(field));
    // `:predict` is documented with one request form, so that generated clients get typed methods. A ranking model,
    // which has an item id field, takes a list of rows. Any other model takes one row.
    let (summary, plain_request, plain_response, row) = if schema.fields.iter().any(|field| field.is_item_id)
    {
        ("Rank candidates", "Candidates", "BestItems", row.map(|row| json!([row])))
    } else {
        ("Predict from one row", "Row", "Prediction", row)
    };
    for (api, action, request, response, example) in [
        ("v1", ":predict", plain_request, plain_response, row),
        ("v1", "/invocations", "Records", "Predictions", records),
        ("v2", "/infer", "InferenceRequest", "InferenceResponse", tensors),
    ] {
        let mut operation = server["paths"][format!("/{api}/models/{{model}}{action}")]["post"].clone();
        if let Some(parameters) = operation["parameters"].as_array_mut() {
            parameters.retain(|parameter| *parameter != reference("parameters", "model"));
        }
        operation["requestBody"]["content"]["application/json"]["schema"] = reference("schemas", request);
        operation["responses"]["200"]["content"]["application/json"]["schema"] =
            reference("schemas", response);
        if let Some(forms) = operation["requestBody"]["content"].as_object_mut()
            && !takes_files
        {
            forms.retain(|media_type, _| matches!(media_type.as_str(), "application/json" | "text/csv"));
        }
        if action == ":predict" {
            operation["summary"] = json!(summary);
        }
        if let Some(example) = example {
            operation["requestBody"]["content"]["application/json"]["example"] = example;
        }
        paths
            .insert(format!("/{api}/models/{}{version}{action}", target.model), json!({ "post": operation }));
    }

    let mut components = server["components"].clone();
    components["schemas"]["Row"] = row_schema(schema, &example);
    components["schemas"]["Prediction"] = prediction_schema(schema);
    let rows = json!({ "type": "array", "minItems": 1, "items": reference("schemas", "Row") });
    components["schemas"]["Candidates"] = rows.clone();
    components["schemas"]["BestItems"] =
        json!({ "type": "array", "items": reference("schemas", "Prediction") });
    components["schemas"]["Records"] = json!({
        "type": "object",
        "required": ["dataframe_records"],
        "properties": {
            "dataframe_records": rows,
            "params": reference("schemas", "Parameters"),
        },
    });
    components["schemas"]["Parameters"]["additionalProperties"] = json!(true);
    // `error` is an object only on the OpenAI-compatible routes, which this document leaves out.
    components["schemas"]["Error"]["properties"]["error"] = json!({ "type": "string" });
    let paths = Value::Object(paths);
    let notes =
        ["Predictions of a model that Starling serves.".to_owned()].into_iter().chain(example.key_note());
    json!({
        "openapi": server["openapi"],
        "info": {
            "title": target.model,
            "version": schema.ordinal.to_string(),
            "description": notes.collect::<Vec<_>>().join(" "),
        },
        "components": used_components(&components, &paths),
        "paths": paths,
    })
}

fn row_schema(schema: &RequestSchema, example: &Example<'_>) -> Value {
    let fields = || schema.fields.iter().filter(|field| field.is_in_examples() || may_override(field));
    let property = |field: &RequestField| {
        let mut described = field_schema(field, example.is_binary(field));
        if let Some(description) = description(field) {
            described["description"] = json!(description);
        }
        (field.name.clone(), described)
    };
    let required = fields()
        .filter(|field| field.presence > Presence::Optional || field.is_item_id)
        .map(|field| &field.name);
    json!({
        "type": "object",
        "properties": fields().map(property).collect::<Map<_, _>>(),
        "required": required.collect::<Vec<_>>(),
        "additionalProperties": false,
    })
}

/// Whether the node looks up the field's value itself, but the caller may send one instead.
fn may_override(field: &RequestField) -> bool {
    field.looked_up.as_ref().is_some_and(|source| source.is_overridable)
}

fn description(field: &RequestField) -> Option<String> {
    let looked_up = field.looked_up.as_ref();
    let sentences = [
        looked_up.map(|source| {
            format!("If it is left out, it comes from the {} `{}`.", source.kind(), source.lookup)
        }),
        field.is_lookup_key.then(|| "The key with which inputs are looked up.".to_owned()),
        field.is_kept.then(|| "It is returned with the prediction.".to_owned()),
        (field.presence == Presence::Expected)
            .then(|| "Only some of the model's versions need it.".to_owned()),
    ];
    sentences.into_iter().flatten().reduce(|text, sentence| format!("{text} {sentence}"))
}

fn field_schema(field: &RequestField, is_binary: bool) -> Value {
    let element = match field.data_type {
        None => return json!({}),
        Some(_) if is_binary => {
            let content = json!({ "type": "string", "format": "byte", "description": "The file in base64." });
            json!({ "type": "object", "required": ["b64"], "properties": { "b64": content } })
        }
        Some(data_type) => element_schema(data_type),
    };
    // A field with a single value for each row is a scalar, and not a list of length 1.
    if matches!(field.shape[..], [-1 | 1, 1]) { element } else { value_schema(element, &field.shape) }
}

fn prediction_schema(schema: &RequestSchema) -> Value {
    let output = |spec: &TensorSpec| {
        let has_rows = matches!(spec.shape.first(), Some(-1 | 1));
        let element = match spec.data_type {
            DataType::Bytes => json!({ "type": ["string", "null"] }),
            other => element_schema(other),
        };
        // Without an axis for rows, the form of the value depends on the lengths in the response.
        let is_typed = has_rows && !schema.json_outputs.contains(&spec.name);
        let described = if is_typed { value_schema(element, &spec.shape) } else { json!({}) };
        (spec.name.clone(), described)
    };
    let pass_through = schema
        .fields
        .iter()
        .filter(|field| field.is_kept)
        .map(|field| (field.name.clone(), field_schema(field, false)));
    json!({
        "type": "object",
        "properties": schema.outputs.iter().map(output).chain(pass_through).collect::<Map<_, _>>(),
        "required": schema.outputs.iter().map(|spec| &spec.name).collect::<Vec<_>>(),
        "additionalProperties": true,
    })
}

/// Describes one row's value of a tensor.
/// A first axis of length 1 or -1 (any length) counts the rows.
fn value_schema(element: Value, shape: &[i64]) -> Value {
    let row_shape = match shape {
        [-1 | 1, row_shape @ ..] => row_shape,
        without_row_axis => without_row_axis,
    };
    row_shape.iter().rev().fold(element, |items, length| {
        let has_fixed_length = *length >= 0;
        if has_fixed_length {
            json!({ "type": "array", "items": items, "minItems": length, "maxItems": length })
        } else {
            json!({ "type": "array", "items": items })
        }
    })
}

fn element_schema(data_type: DataType) -> Value {
    let range =
        |minimum: i64, maximum: i64| json!({ "type": "integer", "minimum": minimum, "maximum": maximum });
    match data_type {
        DataType::Bool => json!({ "type": "boolean" }),
        DataType::Uint8 => range(0, u8::MAX.into()),
        DataType::Uint16 => range(0, u16::MAX.into()),
        // Without `int64`, a generated Java client would use `Integer`, which cannot hold every `u32`.
        DataType::Uint32 => {
            json!({ "type": "integer", "format": "int64", "minimum": 0, "maximum": u32::MAX })
        }
        DataType::Uint64 => json!({ "type": "integer", "format": "int64", "minimum": 0 }),
        DataType::Int8 => range(i8::MIN.into(), i8::MAX.into()),
        DataType::Int16 => range(i16::MIN.into(), i16::MAX.into()),
        DataType::Int32 => json!({ "type": "integer", "format": "int32" }),
        DataType::Int64 => json!({ "type": "integer", "format": "int64" }),
        DataType::Fp16 | DataType::Bf16 | DataType::Fp32 => {
            json!({ "type": ["number", "null"], "format": "float" })
        }
        DataType::Fp64 => json!({ "type": ["number", "null"], "format": "double" }),
        DataType::Bytes => json!({ "type": "string" }),
    }
}

/// Returns the components that the paths refer to, so that a generated client has no others.
fn used_components(components: &Value, paths: &Value) -> Value {
    let mut used = json!({ "securitySchemes": components["securitySchemes"] });
    let mut to_visit = vec![paths];
    while let Some(value) = to_visit.pop() {
        let target =
            value["$ref"].as_str().and_then(|target| target.strip_prefix("#/components/")?.split_once('/'));
        match (target, value) {
            (Some((kind, name)), _) if used[kind][name].is_null() => {
                used[kind][name] = components[kind][name].clone();
                to_visit.push(&components[kind][name]);
            }
            (_, Value::Array(items)) => to_visit.extend(items),
            (_, Value::Object(entries)) => {
                // A media type has a schema and perhaps an example, which is data and refers to nothing.
                match entries.get("application/json") {
                    Some(media) if media["schema"].is_object() => to_visit.push(&media["schema"]),
                    _ => to_visit.extend(entries.values()),
                }
            }
            _ => {}
        }
    }
    used
}
