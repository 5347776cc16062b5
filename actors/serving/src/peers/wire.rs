//! The messages of a forwarded run, with its metadata.
//!
//! `RunFacts` travel with a forwarded request, and `RunNotes` come back with its response. The `write_` functions run
//! on the peer that answers; `read_relayed` and `read_response` reverse them.

use std::sync::Arc;

use starling_domain::NodeId;
use starling_engine::InferError;
use starling_engine::parameters::SHARED_RUN;
use starling_proto::inference::{ModelInferRequest, ModelInferResponse};
use starling_proto::peer::{ForwardResponse, RunFacts, RunNotes};

use super::forward_status::{from_refusal, to_refusal};
use crate::versions::node_response::NodeResponse;

/// Reads the `RunFacts`. Nodes of feature level 20 repeat `is_shared` as a parameter, which the model must not get.
pub(super) fn read_facts(sent: Option<RunFacts>, request: &mut ModelInferRequest) -> RunFacts {
    if !request.parameters.is_empty() {
        request.parameters.remove(SHARED_RUN);
    }
    sent.unwrap_or_default()
}

pub(super) fn write_response(response: ModelInferResponse, notes: Option<RunNotes>) -> ForwardResponse {
    let ModelInferResponse { model_name, model_version, id, parameters, outputs, raw_output_contents } =
        response;
    let parameters = parameters.into_iter().collect();
    ForwardResponse {
        model_name,
        model_version,
        id,
        parameters,
        outputs,
        raw_output_contents,
        notes,
        ..ForwardResponse::default()
    }
}

/// An error that carries a remote service's reply is sent as a response.
pub(super) fn write_relayed(error: InferError) -> Result<ForwardResponse, InferError> {
    let InferError::Relayed(..) = error else { return Err(error) };
    Ok(ForwardResponse { refusal: Some(Box::new(to_refusal(&error))), ..ForwardResponse::default() })
}

pub(super) fn read_relayed(mut answer: ForwardResponse) -> Result<ForwardResponse, InferError> {
    match answer.refusal.take() {
        Some(refusal) => Err(from_refusal(*refusal)),
        None => Ok(answer),
    }
}

pub(super) fn read_response(answer: ForwardResponse, by: NodeId) -> NodeResponse {
    let ForwardResponse {
        model_name,
        model_version,
        id,
        parameters,
        outputs,
        raw_output_contents,
        notes,
        reply,
        refusal: _,
    } = answer;

    let notes = notes.filter(|notes| *notes != RunNotes::default()).map(Arc::new);
    let parameters = parameters.into_iter().collect();
    let response =
        ModelInferResponse { model_name, model_version, id, parameters, outputs, raw_output_contents };
    NodeResponse { reply, ..NodeResponse::new(response, notes, by) }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use starling_proto::inference::InferParameter;

    use super::*;

    #[test]
    fn the_parameter_of_a_shared_run_is_removed() {
        let shared = RunFacts { is_shared: true, body: None };
        let mut request = ModelInferRequest::default();
        request.parameters.insert("starling_shared_run".to_owned(), InferParameter::TRUE);
        assert_eq!(read_facts(Some(shared.clone()), &mut request), shared);
        assert!(request.parameters.is_empty());
    }

    #[test]
    fn a_response_arrives_with_and_without_notes() {
        let response = ModelInferResponse {
            model_name: "m".into(),
            model_version: "2".into(),
            id: "7".into(),
            parameters: [("mlflow_form".into(), InferParameter::text("records"))].into(),
            outputs: vec![Default::default()],
            raw_output_contents: vec![vec![1, 2].into()],
        };

        let resolved_cells = r#"{"plan":{"NA":null}}"#.to_owned();
        let notes = RunNotes {
            has_repeated_rows: true,
            resolved_cells,
            feast_times: vec!["seen".into()],
            absent_as: String::new(),
        };

        for notes in [Some(notes), None] {
            let bytes = write_response(response.clone(), notes.clone()).encode_to_vec();
            let read = read_response(ForwardResponse::decode(&bytes[..]).unwrap(), NodeId::new(1));
            assert_eq!((&read.response, read.notes.as_deref()), (&response, notes.as_ref()));
        }
    }
}
