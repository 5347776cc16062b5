//! The parts of a caller's request that a remote version forwards to its external service, besides the tensors.

use starling_proto::inference::ModelInferRequest;
use starling_proto::inference::model_infer_request::InferRequestedOutputTensor;
use starling_proto::peer::RawBody;

use crate::parameters::ParameterMap;
use crate::tensor::check::CheckedRequest;

/// Requests are batched into one call to the service only if their parts are equal.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct CallerParts {
    /// The original body, if the service receives it instead of the tensors.
    pub body: Option<RawBody>,
    /// Whether that body lacks a required input, or has one that does not fit.
    pub has_invalid_inputs: bool,
    /// The query string, without Starling's own keys.
    pub query: String,
    pub parameters: ParameterMap,
    /// The parameters of inputs, by their names.
    pub of_inputs: Vec<(String, ParameterMap)>,
    /// The outputs that the caller has named, if only the service checks them.
    pub outputs: Vec<String>,
    /// Whether a tensor server gets just this request, so that its response need not have the request's rows.
    pub is_complete: bool,
    /// The rows of a JSON sample, as they are written.
    pub written_rows: Vec<String>,
    /// Whether a push makes the call, and records the contract of the service.
    pub is_sample: bool,
    /// Whether the body is a list of single values, and the response decides if they are rows or one row.
    pub may_be_vector: bool,
}

impl CallerParts {
    /// Returns a placeholder request without tensors for the queue, if the original body is forwarded.
    pub fn placeholder_request(&self, id: &str) -> Option<CheckedRequest> {
        let rows = self.body.as_ref()?.rows.unwrap_or(1).max(1) as usize;
        let id = id.to_owned();
        Some(CheckedRequest { id, inputs: Vec::new(), rows, concatenable: false, raw: true, wanted: None })
    }

    /// Adds these parts to a request that was rebuilt for a peer. The body and the query are sent separately.
    pub fn restore(&self, request: &mut ModelInferRequest) {
        request.parameters.extend(self.parameters.clone());
        for input in &mut request.inputs {
            input.parameters.extend(self.for_input(&input.name).cloned().unwrap_or_default());
        }
        request.outputs.extend(self.outputs.iter().map(|name| requested(name)));
    }

    pub fn for_input(&self, name: &str) -> Option<&ParameterMap> {
        self.of_inputs.iter().find(|(input, _)| input == name).map(|(_, parameters)| parameters)
    }
}

pub fn requested(name: &str) -> InferRequestedOutputTensor {
    InferRequestedOutputTensor { name: name.to_owned(), ..InferRequestedOutputTensor::default() }
}
