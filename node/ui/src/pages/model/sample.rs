//! Finds the fields of "Try it", the form that sends a test request, and fills them with the sample: an example
//! request that was pushed with a version.

use std::time::Duration;

use serde_json::Value;
use starling_api::example_request::{Example, SnippetTarget, Snippets, is_needed, offered_fields, tensor};
use starling_domain::Principal;
use starling_proto::admin::model_sample_response::Input;
use starling_proto::admin::{Model, ModelSampleRequest, RequestSchemaRequest, Tensor};
use starling_serving::request_schema::{RequestField, RequestSchema};
use starling_tensors::nested_json::to_json_with_names;

use super::try_it::{FILE, INPUT, elements, shape};
use crate::admin_client::AdminApi;
use crate::view::PageContext;

/// Timeout for fetching the sample from another node.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Larger inputs are not prefilled, because the form is sent again with every refresh of a model's page.
const INPUT_BYTES_MAX: usize = 16 << 10;

/// The contents of "Try it".
#[derive(Default)]
pub(super) struct Trial {
    pub inputs: Vec<Tensor>,
    /// The sample as a browser would send it. Empty if there is none, or if it cannot be read.
    pub fields: Vec<(String, String)>,
    pub snippets: Snippets,
    /// The sample's tensors. They stand in for file inputs for which the user chooses no file.
    pub sample: Vec<Input>,
    /// Whether the sample has placeholder values of the right types instead of real data.
    pub has_placeholders: bool,
}

pub(super) async fn gather(api: &AdminApi, model: &Model, view: &PageContext) -> Trial {
    let request = RequestSchemaRequest { model: model.name.clone(), version: String::new() };
    let Ok(schema) = api.request_schema(request).await.map(RequestSchema::from_wire) else {
        return Trial::default();
    };

    let request = ModelSampleRequest { model: model.name.clone(), ordinal: schema.ordinal.get() };
    let sample = tokio::time::timeout(TIMEOUT, api.model_sample(request)).await;
    let sample = sample.ok().and_then(Result::ok).unwrap_or_default();
    let has_placeholders = sample.has_placeholders;
    let example = Example::from_response(&schema, sample);
    let sample = example.sample();

    // Binary inputs get the pseudo-type `FILE`, for which the form shows a file picker.
    let tensor = |field: &RequestField| match tensor(field) {
        input if example.is_binary(field) => Tensor { datatype: FILE.to_owned(), ..input },
        input => input,
    };

    // A required field that the sample lacks keeps its placeholder.
    let is_filled =
        |field: &&RequestField| !is_needed(field) || sample.iter().any(|input| input.name == field.name);
    let filled: Vec<Tensor> = offered_fields(&schema).filter(is_filled).map(tensor).collect();

    let needs_token = ![Principal::local(), Principal::anonymous()].contains(&api.auth.principal);
    let target = SnippetTarget { origin: &view.origin, model: &model.name, version: None, needs_token };

    Trial {
        inputs: offered_fields(&schema).map(tensor).collect(),
        fields: if sample.is_empty() { Vec::new() } else { fields(&filled, sample) },
        snippets: Snippets::new(&example, &target),
        sample: sample.to_vec(),
        has_placeholders,
    }
}

/// Returns the names and values that the form would submit if a user had typed the sample into it.
fn fields(tensors: &[Tensor], sample: &[Input]) -> Vec<(String, String)> {
    let mut fields = Vec::new();
    for tensor in tensors {
        let input = sample.iter().find(|input| input.name == tensor.name);
        let input = input.filter(|input| input.contents.len() <= INPUT_BYTES_MAX && tensor.datatype != FILE);
        let text = input.and_then(|input| text(tensor, input)).unwrap_or_default();
        // A browser does not send a checkbox that is off.
        let is_off = tensor.datatype == "BOOL" && elements(tensor) == 1 && text != "true";
        if !is_off {
            fields.push((format!("{INPUT}{}", tensor.name), text));
        }
    }
    // An empty list means "no sample". The field `version` prevents that when all inputs are unchecked checkboxes.
    fields.push(("version".to_owned(), "*".to_owned()));
    fields
}

/// The text that a user would type for this input.
fn text(tensor: &Tensor, input: &Input) -> Option<String> {
    let json = |shape: &[i64]| to_json_with_names(&input.contents, &input.datatype, shape).ok();
    let flat = json(&[input.shape.iter().product()])?;
    let values = flat.as_array()?;
    let word = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    Some(match tensor.datatype.as_str() {
        "BYTES" | "BOOL" if elements(tensor) == 1 => word(values.first()?),
        // The form would infer another shape from a flat list, so the values are written as nested lists.
        _ if shape(tensor, values.len()) != input.shape => json(&input.shape)?.to_string(),
        "BYTES" => flat.to_string(),
        _ => values.iter().map(word).collect::<Vec<_>>().join(", "),
    })
}

#[cfg(test)]
mod tests {
    use super::super::try_it::request;
    use super::*;

    #[test]
    fn the_form_sends_exactly_the_sample() {
        let floats =
            |values: &[f32]| values.iter().flat_map(|value| value.to_le_bytes()).collect::<Vec<u8>>();
        let cases = [
            ("BYTES", vec![-1], vec![1], b"\x05\0\0\0month".to_vec()),
            ("BYTES", vec![-1, 2], vec![1, 2], b"\x01\0\0\0a\x02\0\0\0b,".to_vec()),
            ("BOOL", vec![-1], vec![1], vec![0]),
            ("BOOL", vec![-1], vec![1], vec![1]),
            ("FP32", vec![-1, 3], vec![1, 3], floats(&[0.1, f32::NAN, -2.0])),
            ("FP32", vec![-1, -1, -1], vec![1, 2, 2], floats(&[1.0, 2.0, 3.0, 4.0])),
        ];
        for (datatype, declared, shape, contents) in cases {
            let name = "x".to_owned();
            let datatype = datatype.to_owned();
            let tensors = [Tensor { name: name.clone(), datatype: datatype.clone(), shape: declared }];
            let sample = [Input { name, datatype, shape, contents: contents.into(), missing: Vec::new() }];
            let (sent, _) = request(&tensors, &fields(&tensors, &sample)).unwrap();
            assert_eq!(
                (&sent.inputs[0].shape, &sent.raw_input_contents[0]),
                (&sample[0].shape, &sample[0].contents)
            );
        }
    }
}
