//! Converts tables to requests of the protocol, and answers to tensors.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use starling_domain::models::TensorSpec;
use starling_engine::tensor::input_rules::missing_parameter;
use starling_engine::tensor::{KEEP_LIST_PARAMETER, respond};
use starling_proto::inference::model_infer_request::InferInputTensor;
use starling_proto::inference::model_infer_response::InferOutputTensor;
use starling_proto::inference::model_metadata_response::TensorMetadata;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse};
use starling_rows::model::{ColumnSpec, Element, Tensor};
use starling_rows::single_request;
pub use starling_rows::single_request::is_table;
use starling_serving::request::pass_through::KEPT_PARAMETER;
use starling_tensors::missing::without_missing_texts;

use crate::ScoringError;

/// Larger tables are for `starling run`.
const ROWS_MAX: usize = 1000;

/// Reads the rows of a file as one request, without model and version.
pub async fn read(path: &Path, inputs: &[TensorMetadata]) -> Result<ModelInferRequest, ScoringError> {
    let specs = inputs.iter().map(remote_spec);
    let specs = specs.collect::<Result<Vec<_>, _>>().map_err(ScoringError::Setup)?;
    Ok(request(single_request::tensors(path, &specs, ROWS_MAX).await?))
}

/// Converts an input or output to the type that `starling_rows` uses.
pub fn column(TensorSpec { name, data_type, shape, optional }: &TensorSpec) -> ColumnSpec {
    ColumnSpec {
        name: name.clone(),
        element: *data_type,
        shape: shape.clone(),
        optional: *optional,
        takes_gaps: false,
    }
}

/// Like [`column`], for a tensor whose type is given by its name.
pub(crate) fn spec(name: &str, datatype: &str, shape: &[i64], optional: bool) -> Result<ColumnSpec, String> {
    let element =
        Element::from_name(datatype).ok_or_else(|| format!("'{name}' has the unknown type {datatype}"))?;
    Ok(ColumnSpec { name: name.to_owned(), element, shape: shape.to_vec(), optional, takes_gaps: false })
}

/// Converts an input of a model's metadata. Any version may answer, so missing texts are marked in a way that a
/// model without missing values ignores.
pub(crate) fn remote_spec(input: &TensorMetadata) -> Result<ColumnSpec, String> {
    let spec = spec(&input.name, &input.datatype, &input.shape, false)?;
    Ok(ColumnSpec { takes_gaps: spec.element == Element::Bytes, ..spec })
}

/// Leaves model and version empty.
pub fn request(tensors: Vec<Tensor>) -> ModelInferRequest {
    let mut request = ModelInferRequest::default();
    for tensor in tensors {
        let (raw, missing) = match tensor.element {
            Element::Bytes => without_missing_texts(&tensor.raw),
            _ => (tensor.raw, Vec::new()),
        };
        request.inputs.push(InferInputTensor {
            name: tensor.name,
            datatype: tensor.element.name().to_owned(),
            shape: tensor.shape,
            parameters: (!missing.is_empty()).then(|| missing_parameter(&missing)).into_iter().collect(),
            ..InferInputTensor::default()
        });
        request.raw_input_contents.push(raw);
    }
    request
}

/// Returns the outputs, with the classes that columns of probabilities stand for. Pass-through fields are left
/// out, because tables and messages copy their own.
pub(crate) fn outputs(answer: ModelInferResponse) -> Result<Vec<Tensor>, String> {
    let outputs = answer.outputs.into_iter().zip(answer.raw_output_contents);
    let outputs = outputs.filter(|(output, _)| !output.parameters.contains_key(KEPT_PARAMETER));
    let outputs = outputs.flat_map(|(output, raw)| {
        let as_list = output
            .parameters
            .contains_key(KEEP_LIST_PARAMETER)
            .then(|| (InferOutputTensor { parameters: HashMap::new(), ..output.clone() }, raw.clone()));
        as_list.into_iter().chain([(output, raw)])
    });
    let tensor = |(output, raw): (InferOutputTensor, _)| {
        let classes = output.parameters.get("classes").and_then(|classes| classes.as_text()).map(class_names);
        let ColumnSpec { name, element, shape, .. } =
            spec(&output.name, &output.datatype, &output.shape, false)?;
        Ok(Tensor { name, element, shape, raw, classes })
    };
    outputs.map(tensor).collect()
}

/// Reads the JSON list of classes that stands beside probabilities.
pub fn class_names(classes: &str) -> Arc<[String]> {
    respond::class_names(classes).into()
}
