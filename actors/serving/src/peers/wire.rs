//! Writes the facts and the notes of a run for another node. Nodes of earlier releases have them as parameters of the
//! request and the response. Two nodes agree on the form with each request: only an older one sends no context.

use starling_domain::NodeId;
use starling_engine::tensor::feast_times::FEAST_PARAMETER;
use starling_proto::inference::{InferParameter, ModelInferRequest, ModelInferResponse};
use starling_proto::peer::{ForwardContext, ForwardNotes, ForwardResponse};

use crate::context::RunFacts;
use crate::parameters::{REPEATED, RESOLVED_CELLS, SHARED_RUN};
use crate::run_notes::RunNotes;
use crate::versions::node_response::NodeResponse;

pub(super) fn write_facts(&RunFacts { is_shared }: &RunFacts) -> ForwardContext {
    ForwardContext { is_shared }
}

/// The request with its facts as an older node reads them; `None` if it needs no change.
pub(super) fn for_older_nodes(
    request: &ModelInferRequest,
    facts: &RunFacts,
) -> Option<Box<ModelInferRequest>> {
    let mut request = facts.is_shared.then(|| Box::new(request.clone()))?;
    request.parameters.insert(SHARED_RUN.to_owned(), InferParameter::TRUE);
    Some(request)
}

/// Also removes their older form from the request.
pub(super) fn read_facts(context: Option<ForwardContext>, request: &mut ModelInferRequest) -> RunFacts {
    let is_marked = !request.parameters.is_empty() && request.parameters.remove(SHARED_RUN).is_some();
    RunFacts { is_shared: context.map_or(is_marked, |context| context.is_shared) }
}

pub(super) fn write_answer(response: ModelInferResponse, notes: Option<&RunNotes>) -> ForwardResponse {
    let ModelInferResponse { model_name, model_version, id, parameters, outputs, raw_output_contents } =
        response;
    let notes = notes.map(|RunNotes { has_repeated_rows, resolved_cells, feast_times }| ForwardNotes {
        has_repeated_rows: *has_repeated_rows,
        resolved_cells: if resolved_cells.is_empty() { String::new() } else { json(resolved_cells) },
        feast_times: feast_times.clone(),
    });
    let parameters = parameters.into_iter().collect();
    ForwardResponse { model_name, model_version, id, parameters, outputs, raw_output_contents, notes }
}

pub(super) fn move_notes_to_parameters(answer: &mut ForwardResponse) {
    let Some(ForwardNotes { has_repeated_rows, resolved_cells, feast_times }) = answer.notes.take() else {
        return;
    };
    let notes = [
        (REPEATED, has_repeated_rows.then_some(InferParameter::TRUE)),
        (RESOLVED_CELLS, (!resolved_cells.is_empty()).then(|| InferParameter::text(resolved_cells))),
        (FEAST_PARAMETER, (!feast_times.is_empty()).then(|| InferParameter::text(json(&feast_times)))),
    ];
    answer.parameters.extend(notes.into_iter().filter_map(|(name, note)| Some((name.to_owned(), note?))));
}

pub(super) fn read_answer(answer: ForwardResponse, by: NodeId) -> NodeResponse {
    let ForwardResponse {
        model_name,
        model_version,
        id,
        mut parameters,
        outputs,
        raw_output_contents,
        notes,
    } = answer;
    let notes = notes.unwrap_or_else(|| {
        let has_repeated_rows = parameters.remove(REPEATED).is_some();
        let mut text = |name| parameters.remove(name).and_then(|it| it.as_text().map(str::to_owned));
        let feast_times = text(FEAST_PARAMETER).and_then(|names| serde_json::from_str(&names).ok());
        let resolved_cells = text(RESOLVED_CELLS).unwrap_or_default();
        ForwardNotes { has_repeated_rows, resolved_cells, feast_times: feast_times.unwrap_or_default() }
    });
    let ForwardNotes { has_repeated_rows, resolved_cells, feast_times } = notes;
    let resolved_cells = Some(resolved_cells).filter(|text| !text.is_empty());
    let resolved_cells = resolved_cells.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default();
    let parameters = parameters.into_iter().collect();
    let response =
        ModelInferResponse { model_name, model_version, id, parameters, outputs, raw_output_contents };
    NodeResponse::new(
        response,
        RunNotes { has_repeated_rows, resolved_cells, feast_times }.unless_empty(),
        by,
    )
}

fn json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn the_parameter_of_a_shared_run_counts_only_without_a_context() {
        let shared = RunFacts { is_shared: true };
        let marked = *for_older_nodes(&ModelInferRequest::default(), &shared).unwrap();
        assert!(marked.parameters.contains_key("starling_shared_run"));
        for (context, is_shared) in
            [(None, true), (Some(write_facts(&shared)), true), (Some(Default::default()), false)]
        {
            let mut request = marked.clone();
            assert_eq!(
                (read_facts(context, &mut request), request.parameters.len()),
                (RunFacts { is_shared }, 0)
            );
        }
    }

    #[test]
    fn nodes_of_both_releases_read_each_others_answers() {
        let response = ModelInferResponse {
            model_name: "m".into(),
            model_version: "2".into(),
            id: "7".into(),
            parameters: [("mlflow_form".into(), InferParameter::text("records"))].into(),
            outputs: vec![Default::default()],
            raw_output_contents: vec![vec![1, 2].into()],
        };
        let resolved_cells = [("plan".into(), [("NA".into(), None)].into())].into();
        let notes = RunNotes { has_repeated_rows: true, resolved_cells, feast_times: vec!["seen".into()] };
        let mut released = response.clone();
        released.parameters.extend([
            ("starling_repeated".into(), InferParameter::TRUE),
            ("starling_resolved_cells".into(), InferParameter::text(r#"{"plan":{"NA":null}}"#)),
            ("starling_from_feast".into(), InferParameter::text(r#"["seen"]"#)),
        ]);
        let mut answer = write_answer(response.clone(), Some(&notes));
        for bytes in [answer.encode_to_vec(), released.encode_to_vec()] {
            let read = read_answer(ForwardResponse::decode(&bytes[..]).unwrap(), NodeId::new(1));
            assert_eq!((&read.response, read.notes.as_deref()), (&response, Some(&notes)));
        }
        move_notes_to_parameters(&mut answer);
        assert_eq!(ModelInferResponse::decode(&answer.encode_to_vec()[..]).unwrap(), released);
    }
}
