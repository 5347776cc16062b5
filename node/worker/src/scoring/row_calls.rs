//! Sends the requests of messages that are alike as the rows of one `InferRows` call.

use std::ops::Range;
use std::time::Duration;

use starling_api::client::connection::{self, Channel};
use starling_api::protocol::{CALL_BYTES_MAX, CALL_REQUESTS_MAX};
use starling_engine::row_batches::{ResponseRows, are_alike, join};
use starling_proto::inference::{InferParameter, ModelInferRequest};
use starling_proto::messages::messages_client::MessagesClient;
use starling_proto::messages::{InferRowsRequest, InferRowsResponse};
use starling_serving::lookups::DEFAULTS_PARAMETER;

use super::cluster_scorer::{MessageResult, answer_of};

/// The rest of a call is for the names and parameters of its inputs.
const CONTENT_BYTES_MAX: usize = CALL_BYTES_MAX / 4 * 3;
/// The number and the length of the field that holds a key.
const KEY_FIELD_BYTES: usize = 4;
/// Most kinds of messages that are collected at the same time. Further ones begin the lists anew.
const KINDS_MAX: usize = 32;

fn key_of(request: &ModelInferRequest) -> &str {
    request.parameters.get("routing_key").and_then(InferParameter::as_text).unwrap_or_default()
}

/// Divides the requests at these places among calls, and leaves out those that would be alone in theirs. The requests
/// must differ only in their inputs and routing keys.
pub(super) fn calls(requests: &[ModelInferRequest], places: impl Iterator<Item = usize>) -> Vec<Vec<usize>> {
    let (mut open, mut full): (Vec<(Vec<usize>, usize)>, Vec<_>) = (Vec::new(), Vec::new());
    for place in places {
        let request = &requests[place];
        let bytes = request.raw_input_contents.iter().map(|raw| raw.len()).sum::<usize>()
            + key_of(request).len()
            + KEY_FIELD_BYTES;
        match open.iter_mut().find(|(call, _)| are_alike(&requests[call[0]], request)) {
            Some((call, size)) if call.len() < CALL_REQUESTS_MAX && *size + bytes <= CONTENT_BYTES_MAX => {
                call.push(place);
                *size += bytes;
            }
            Some(call) => full.push(std::mem::replace(call, (vec![place], bytes))),
            None => {
                if open.len() == KINDS_MAX {
                    full.append(&mut open);
                }
                open.push((vec![place], bytes));
            }
        }
    }
    full.into_iter().chain(open).map(|(call, _)| call).filter(|call| call.len() > 1).collect()
}

/// Divides consecutive rows among calls, by the sizes of their inputs and keys. Leaves out those that would be alone in
/// theirs.
pub(super) fn ranges(sizes: impl Iterator<Item = usize>) -> Vec<Range<usize>> {
    let (mut calls, mut bytes) = (Vec::<Range<usize>>::new(), 0);
    for (row, size) in sizes.map(|size| size + KEY_FIELD_BYTES).enumerate() {
        bytes += size;
        match calls.last_mut() {
            Some(call) if call.len() < CALL_REQUESTS_MAX && bytes <= CONTENT_BYTES_MAX => call.end += 1,
            _ => {
                calls.push(row..row + 1);
                bytes = size;
            }
        }
    }
    calls.retain(|call| call.len() > 1);
    calls
}

/// Sets the answers of the requests at these places. A request that may get an answer later or from another node gets
/// none. So do all of them if the node runs an earlier release.
pub(super) async fn infer_rows(
    connection: &Channel,
    (requests, places): (&[ModelInferRequest], &[usize]),
    patience: Duration,
    answers: &mut [Option<MessageResult>],
) {
    let rows: Vec<&ModelInferRequest> = places.iter().map(|place| &requests[*place]).collect();
    let keys = rows.iter().map(|request| key_of(request).to_owned()).collect();
    call(connection, InferRowsRequest { request: Some(join(&rows)), keys }, patience, |response| {
        for (row, answer) in by_row(response) {
            if let Some(place) = places.get(row as usize) {
                answers[*place] = Some(answer);
            }
        }
    })
    .await;
}

/// Passes on the responses, until one of them fails or takes longer than `patience`.
pub(super) async fn call(
    connection: &Channel,
    request: InferRowsRequest,
    patience: Duration,
    mut take: impl FnMut(InferRowsResponse),
) {
    let mut client =
        MessagesClient::new(connection.clone()).max_decoding_message_size(connection::MESSAGE_BYTES_MAX);
    let Ok(Ok(responses)) = tokio::time::timeout(patience, client.infer_rows(request)).await else { return };
    let mut responses = responses.into_inner();
    while let Ok(Ok(Some(response))) = tokio::time::timeout(patience, responses.message()).await {
        take(response);
    }
}

pub(super) fn by_row(
    InferRowsResponse { rows, answer, decisions, defaults }: InferRowsResponse,
) -> Vec<(u32, MessageResult)> {
    let together = match (answer.and_then(answer_of), &rows[..]) {
        (Some(answer), [row]) => return vec![(*row, answer)],
        (Some(Ok(response)), _) => ResponseRows::new(response, rows.len()),
        _ => None,
    };
    let Some(together) = together else { return Vec::new() };
    let (mut decisions, mut defaults) = (decisions.into_iter(), defaults.into_iter());
    let answer = |(place, row)| {
        let mut response = together.row(place);
        for (name, text) in [("starling_decision", decisions.next()), (DEFAULTS_PARAMETER, defaults.next())] {
            if let Some(text) = text.filter(|text| !text.is_empty()) {
                response.parameters.insert(name.to_owned(), InferParameter::text(text));
            }
        }
        (row, Ok(response))
    };
    rows.into_iter().enumerate().map(answer).collect()
}
