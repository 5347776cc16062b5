//! Rewrites the inputs of an MLServer caller for a signature. MLServer's runtimes ignore names and number types.

use std::collections::HashSet;

use starling_domain::Signature;
use starling_domain::models::{DataType, NamedMatrix};
use starling_engine::message_tensors::{cast_input, retain_inputs};
use starling_engine::named_columns;
use starling_proto::inference::{InferTensorContents, ModelInferRequest};

use super::Refusal;
use crate::request_schema::RequestSchema;

/// The content types that MLServer decodes to what a version gets anyway.
pub const CONTENT_TYPES: [&str; 5] = ["np", "pd", "str", "dict", "datetime"];
pub(super) const CONTENT_TYPE: &str = "content_type";

/// Adds to `renamed` the caller's names of each input that has got a new one.
pub(super) fn adapt(
    request: &mut ModelInferRequest,
    signature: &Signature,
    schema: &RequestSchema,
    renamed: &mut Vec<(Vec<String>, String)>,
) -> Result<(), Refusal> {
    check_content_types(request)?;
    check_lengths(request)?;

    // MLServer's converter sends empty typed contents beside raw ones.
    if !request.raw_input_contents.is_empty() {
        for input in &mut request.inputs {
            input.contents.take_if(|contents| *contents == InferTensorContents::default());
        }
    }

    schema.correct_names(request);
    let takes = signature.known_inputs();
    let is_declared = |name: &str| schema.field(name).is_some_and(|it| it.is_declared());
    let unknown = request.inputs.iter().map(|input| &input.name);
    let unknown = Vec::from_iter(unknown.filter(|name| !takes(name) && !is_declared(name)).cloned());

    let has_only_unknown = !unknown.is_empty() && request.inputs.iter().all(|input| !takes(&input.name));
    if has_only_unknown && !schema.has_lookups() {
        renamed.extend(bind(request, signature, &unknown)?.map(|input| (unknown, input)));
    } else if !unknown.is_empty() && has_all_inputs(request, signature) {
        retain_inputs(request, |name| takes(name) || schema.knows(name));
    }

    fit_types_and_shapes(request, signature);
    Ok(())
}

fn check_content_types(request: &ModelInferRequest) -> Result<(), Refusal> {
    let all = request.inputs.iter().map(|input| &input.parameters).chain([&request.parameters]);
    let mut named = all.filter_map(|parameters| parameters.get(CONTENT_TYPE)?.as_text());
    if named.all(|name| CONTENT_TYPES.contains(&name)) { Ok(()) } else { Err(Refusal::ContentType) }
}

/// Starling would repeat a single row, where MLServer fills a short column with NaN.
fn check_lengths(request: &ModelInferRequest) -> Result<(), Refusal> {
    let lengths = request.inputs.iter().filter_map(|input| match input.shape[..] {
        [rows] | [rows, 1] => Some(rows),
        _ => None,
    });
    if lengths.clone().min() == lengths.max() { Ok(()) } else { Err(Refusal::UnevenColumns) }
}

/// Makes the `unknown` tensors the version's only input or its matrix, and returns that input's name.
fn bind(
    request: &mut ModelInferRequest,
    signature: &Signature,
    unknown: &[String],
) -> Result<Option<String>, Refusal> {
    let by_matrix = signature.by_matrix();
    let required = Vec::from_iter(by_matrix.inputs.iter().filter(|input| !input.optional));
    let only = match (&required[..], &by_matrix.inputs[..]) {
        ([only], _) => *only,
        (_, [only]) => only,
        _ => return Ok(None),
    };

    if let [name] = unknown {
        request.inputs.iter_mut().filter(|it| it.name == *name).for_each(|it| it.name.clone_from(&only.name));
    } else if signature.matrix.is_none() && only.shape[..] == [-1, unknown.len() as i64] {
        let matrix = NamedMatrix { input: only.clone(), columns: unknown.to_vec(), is_renamed: false };
        named_columns::adapt(request, signature, [&matrix].into_iter()).map_err(Refusal::Columns)?;
    } else {
        return Ok(None);
    }
    Ok(Some(only.name.clone()))
}

/// Optional inputs count too, because an unknown tensor may be a misspelling of one.
fn has_all_inputs(request: &ModelInferRequest, signature: &Signature) -> bool {
    let sent = HashSet::<&str>::from_iter(request.inputs.iter().map(|input| input.name.as_str()));
    let has_all = |form: &Signature| form.inputs.iter().all(|input| sent.contains(input.name.as_str()));
    !signature.inputs.is_empty() && (has_all(&signature.by_column()) || has_all(&signature.by_matrix()))
}

/// What cannot be converted stays as it is, for the version to refuse.
fn fit_types_and_shapes(request: &mut ModelInferRequest, signature: &Signature) {
    let by_column = signature.by_column();
    let columns = by_column.input_finder();
    let matrix = signature.matrix.as_ref().map(|matrix| &matrix.input);

    for index in 0..request.inputs.len() {
        let input = &mut request.inputs[index];
        let Some(spec) = columns.get(&input.name).or_else(|| matrix.filter(|it| it.name == input.name))
        else {
            continue;
        };
        if spec.shape.len() == 1 && matches!(input.shape[..], [_, 1]) {
            input.shape.pop();
        }
        if spec.data_type != DataType::Bytes && input.datatype != spec.data_type.name() {
            cast_input(request, index, spec.data_type);
        }
    }
}
