//! Lists the differences that callers would notice if a version that Starling runs itself replaced the remote service
//! to which it has forwarded their requests. The service's *contract* is the stored shape of a sample request and of
//! its response. An *envelope* names the keys that wrap the inputs and outputs in such JSON.
//!
//! Neither side is called: the service may have side effects, and the version may not be pushed yet. Instead, *blank*
//! data (placeholder values) goes through the real request reader and response writer.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::Value;
use starling_api::json_rows::{self, Dialect, RowsRequest};
use starling_connectors::remotes::Remote;
use starling_domain::{Model, State, Version};
use starling_engine::remote::contract::{Contract, OTHER_KEYS, ResponseShape, RowsLayout};
use starling_proto::inference::ModelInferResponse;
use starling_proto::inference::model_infer_response::InferOutputTensor;
use starling_serving::request_schema::{Adapter, Binding, RequestSchema};
use starling_tensors::{bytes_elements, element_count};

use super::new_inputs::listed;
use crate::node::RunningNode;

/// Maximum number of elements of all blank outputs. A contract has far fewer.
const ELEMENTS_MAX: usize = 1 << 20;
/// The blank value of a string output that holds JSON. In a comparison, it matches any list or object.
const ANY_JSON: &str = r#"["*"]"#;

/// Returns the JSON that the REST port would send for this request and response.
pub(crate) type Preview = fn(RowsRequest, &Arc<RequestSchema>, &ModelInferResponse) -> Option<Value>;

/// Describes what callers would notice if `candidate` replaced `live`. Returns `None` if they would notice nothing, or
/// if `live` is neither a remote service nor a local version that has replaced one.
pub(super) fn warning(
    running: &RunningNode,
    state: &State,
    model: &Model,
    live: &Version,
    candidate: &Version,
    preview: Preview,
) -> Option<String> {
    let schema = RequestSchema::from_state(state, model, None);
    if live.ordinal == candidate.ordinal || schema.is_remote(candidate) {
        return None;
    }

    let mut warnings = Vec::new();
    match schema.contract(live.ordinal) {
        Some(contract) => {
            let mut found = differences(state, model, contract, candidate, preview);
            if contract.is_inherited() {
                // The live version has already replaced the service, so its own differences are not new to callers.
                let known = differences(state, model, contract, live, preview);
                found.retain(|difference| !known.contains(difference));
            }

            if !found.is_empty() {
                warnings.push(format!("unlike the service, '{}' {}", candidate.label, listed(&found)));
                if candidate.contract.is_none() {
                    warnings.push(format!(
                        "a version responds in the service's shape if it has all its outputs, and is pushed \
                     under a new label while '{}' has the traffic",
                        live.label
                    ));
                }
            }
        }
        None if Remote::takes_only_bodies(state, model.name.as_str(), live.label.as_str()) => {
            warnings.push(format!("'{}' passes on any JSON, but '{}' takes only the model's inputs, and returns only its outputs; to keep the service's shape, push both under new labels, the local one once the service has the traffic", live.label, candidate.label));
        }
        None => {}
    }

    if schema.is_remote(live) {
        let reasons = running.inference.signature_mismatch_reasons(model.name.as_str());
        warnings.extend(reasons.iter().map(|reason| format!("'{}': {reason}", live.label)));
    }

    (!warnings.is_empty()).then(|| warnings.join("; "))
}

/// Lists how the version differs from the contract, first in requests and then in responses. Each difference is a
/// phrase that follows the version's name, such as "lacks `score`".
fn differences(
    state: &State,
    model: &Model,
    contract: &Contract,
    version: &Version,
    preview: Preview,
) -> Vec<String> {
    let schema = Arc::new(RequestSchema::from_state(state, model, Some(version.ordinal)));
    let mut found =
        schema.adapter(version.ordinal).map(|adapter| adapted_inputs(adapter, version)).unwrap_or_default();

    // Requests: the version must accept the sample request, both with and without its `OTHER_KEYS` placeholders.
    let parse = |body: &Value| json_rows::read(body.to_string().as_bytes(), &schema, Dialect::Predict);
    let mut request = contract.request.clone();
    let mut paths = BTreeSet::new();
    remove_other_keys(&mut request, "", &mut paths);

    if parse(&contract.request).is_err() {
        found.extend(
            paths
                .iter()
                .map(|path| format!("refuses the keys in {} that are no inputs", named(path, "the request"))),
        );
    }

    let read = match parse(&request) {
        Ok(read) => read,
        Err(error) => {
            found.push(format!("refuses requests like the sample ({})", String::from(error)));
            return found;
        }
    };

    // With lookups, inputs that the request lacks may come from a feature store.
    if !schema.has_lookups() && schema.fitted(&read.request, version).is_none() {
        found.push("needs inputs that the sample does not have".to_owned());
    }

    // Responses: write the version's blank outputs as JSON, and compare that with the service's blank response.
    let Some(shape) = &contract.response else {
        // Starling writes both responses, so only their outputs can differ.
        found.extend(
            contract.missing_outputs(&version.signature).iter().map(|name| format!("lacks `{name}`")),
        );
        let added = version
            .signature
            .outputs
            .iter()
            .filter(|output| contract.signature.outputs.iter().all(|known| known.name != output.name));
        found.extend(added.map(|output| format!("adds `{}`", output.name)));
        return found;
    };

    found.extend(shape.status.map(|status| format!("returns status 200 instead of {status}")));
    match blank_response(contract, shape, version, read.rows)
        .and_then(|response| preview(read, &schema, &response))
    {
        Some(written) => compare(&[&shape.blank], &written, "", &mut found),
        None => found.push("has outputs that do not fit the rows of the response".to_owned()),
    }

    // The service's blank response may come from the first row alone, and lack the outputs that the service omits
    // when they are null. These do not count as additions.
    let wrapper =
        schema.envelope.as_ref().and_then(|envelope| envelope.response.as_deref()).unwrap_or_default();
    let expected =
        BTreeSet::from_iter(shape.omitted.iter().map(|name| format!("adds `{}`", child(wrapper, name))));
    found.retain(|difference| !expected.contains(difference));

    if let Some(layout) = &shape.layout
        && schema.envelope.is_some()
    {
        // The service may sometimes omit keys of a nested object, which one sample cannot show. With an envelope,
        // Starling writes such keys as null.
        let rows = if layout.rows == RowsLayout::List { format!("{wrapper}[]") } else { wrapper.to_owned() };
        let outermost = layout.objects.iter().filter(|path| !path.contains('.'));
        let paths = Vec::from_iter(outermost.map(|path| format!("`{}`", child(&rows, path))));
        if !paths.is_empty() {
            found.push(format!("writes null if the service leaves out a key of {}", listed(&paths)));
        }
    }

    found
}

/// Lists the inputs that the adapter renames or fills in so that the version accepts the service's requests.
fn adapted_inputs(adapter: &Adapter, version: &Version) -> Vec<String> {
    let mut found = Vec::new();
    if let Some(Binding { service_name, input }) = &adapter.binding {
        let names = version
            .signature
            .matrix
            .as_ref()
            .map_or_else(|| std::slice::from_ref(&input.name), |matrix| &matrix.columns[..]);
        if names.iter().any(|name| name != service_name) {
            found.push(format!("takes `{service_name}` as `{}`", listed(names)));
        }
    }
    if !adapter.filled.is_empty() {
        let names = Vec::from_iter(adapter.filled.iter().map(|input| input.name.clone()));
        found.push(format!("gets missing values if a request leaves out `{}`", listed(&names)));
    }
    found
}

/// Removes the `OTHER_KEYS` placeholders, and adds the paths of the objects that had one to `paths`. Such a
/// placeholder stands for the keys of an object that the contract does not name. The root's `path` is empty.
fn remove_other_keys(value: &mut Value, path: &str, paths: &mut BTreeSet<String>) {
    match value {
        Value::Array(elements) => {
            elements.iter_mut().for_each(|element| remove_other_keys(element, path, paths))
        }
        Value::Object(fields) => {
            if fields.remove(OTHER_KEYS).is_some() {
                paths.insert(path.to_owned());
            }
            fields.iter_mut().for_each(|(key, inner)| remove_other_keys(inner, &child(path, key), paths));
        }
        _ => {}
    }
}

/// Builds a response of the version from blank values. A dynamic first axis has `rows` entries, and other
/// dynamic axes are as long as in the service's output. Returns `None` if the outputs are too large.
fn blank_response(
    contract: &Contract,
    service: &ResponseShape,
    version: &Version,
    rows: usize,
) -> Option<ModelInferResponse> {
    let mut response =
        ModelInferResponse { model_version: version.ordinal.to_string(), ..Default::default() };
    let mut budget = ELEMENTS_MAX;
    for output in &version.signature.outputs {
        let known = contract.signature.outputs.iter().find(|known| known.name == output.name);
        let length = |(axis, length): (usize, &i64)| match (axis, *length) {
            (0, -1) => rows as i64,
            (_, -1) => known.and_then(|known| known.shape.get(axis).copied()).unwrap_or(1),
            (_, length) => length,
        };
        let shape = Vec::from_iter(output.shape.iter().enumerate().map(length));
        let count = element_count(&shape)?;
        budget = budget.checked_sub(count)?;
        let element = match output.data_type.element_bytes() {
            Some(size) => vec![0; size],
            None if service.json_outputs.contains(&output.name) => bytes_elements::single(ANY_JSON),
            None => bytes_elements::single(""),
        };
        response.raw_output_contents.push(element.repeat(count).into());

        let datatype = output.data_type.name().to_owned();
        response.outputs.push(InferOutputTensor {
            name: output.name.clone(),
            datatype,
            shape,
            ..Default::default()
        });
    }

    Some(response)
}

/// Recursively compares the JSON that the version has `written` with that of the service.
/// `expected` has all of the service's values at `path`: for `[{"a": 1}, {"a": 2}]` and the path `[].a`, 1 and 2.
fn compare(expected: &[&Value], written: &Value, path: &str, differences: &mut Vec<String>) {
    let name = named(path, "the response");
    let expected = Vec::from_iter(expected.iter().copied().filter(|value| !value.is_null()));
    if expected.is_empty() {
        if written.is_string() {
            differences.push(format!("can only return a string for {name} (null for the sample)"));
        }
        return;
    }

    // This detects `ANY_JSON`, whose only element is the same text as `OTHER_KEYS`.
    if written[0] == OTHER_KEYS {
        if let Some(other) = expected.iter().find(|value| value.is_number() || value.is_boolean()) {
            differences.push(format!("returns a string instead of {} for {name}", kind(other)));
        }
        return;
    }
    if let Some(other) = expected.iter().find(|value| kind(value) != kind(written)) {
        differences.push(format!("returns {} instead of {} for {name}", kind(written), kind(other)));
        return;
    }

    match written {
        Value::Array(elements) => {
            let lists = Vec::from_iter(expected.iter().filter_map(|value| value.as_array()));
            if let Some(other) = lists.iter().find(|list| list.len() != elements.len()) {
                differences.push(format!(
                    "returns {} instead of {} entries for {name}",
                    elements.len(),
                    other.len()
                ));
            } else if let Some(first) = elements.first() {
                compare(
                    &Vec::from_iter(lists.into_iter().flatten()),
                    first,
                    &format!("{path}[]"),
                    differences,
                );
            }
        }
        Value::Object(fields) => {
            let keys = BTreeSet::from_iter(
                expected.iter().filter_map(|value| value.as_object()).flat_map(|object| object.keys()),
            );
            for &key in &keys {
                let values = Vec::from_iter(expected.iter().filter_map(|value| value.get(key)));
                match fields.get(key) {
                    Some(inner) => compare(&values, inner, &child(path, key), differences),
                    None if key == OTHER_KEYS => {
                        differences.push(match keys.iter().find(|key| key.as_str() != OTHER_KEYS) {
                            Some(sibling) => format!("lacks the keys next to `{}`", child(path, sibling)),
                            None => format!("lacks the keys of {name}"),
                        })
                    }
                    None => differences.push(format!("lacks `{}`", child(path, key))),
                }
            }

            differences.extend(
                fields
                    .keys()
                    .filter(|key| !keys.contains(key))
                    .map(|key| format!("adds `{}`", child(path, key))),
            );
        }
        _ => {}
    }
}

fn child(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}

fn named(path: &str, root: &str) -> String {
    if path.is_empty() { root.to_owned() } else { format!("`{path}`") }
}

fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}
