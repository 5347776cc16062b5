//! `ListErrors` returns the newest reasons why requests fail, on all nodes together.

use std::collections::HashMap;
use std::sync::Arc;

use starling_api::route_out::label;
use starling_domain::Ordinal;
use starling_proto::admin::{ListErrorsRequest, ListErrorsResponse, RequestError};
use starling_resources::tokens::Role;
use starling_serving::request::error_texts::{ErrorText, reason_of};
use tonic::Status;

use crate::caller::Caller;
use crate::node::{Node, RunningNode};
use crate::other_nodes::{OtherNode, query_all};
use crate::servers::admin::lists;
use crate::servers::auth::auth_context::ModelPatterns;
use crate::servers::auth::security;

const LIMIT_DEFAULT: u32 = 100;
const LIMIT_MAX: u32 = 10_000;

pub(crate) async fn list(
    node: Arc<Node>,
    request: ListErrorsRequest,
    Caller { timeout, models, role, .. }: Caller,
) -> Result<ListErrorsResponse, Status> {
    let running = node.running()?;
    let own = own(running, &request, &models)?;
    let query = |mut other: OtherNode| {
        let request = request.clone();
        async move { other.list_errors(request).await }
    };
    let (answers, silent) = query_all(running, timeout, own, query).await;
    let errors = answers.into_iter().flat_map(|answer| answer.errors);
    let errors = errors.filter(|error| models.have(&error.model));
    // An error may quote values from the request, so lower roles get only its description.
    let may_quote = security::check(role, Role::Deployer).is_ok();
    let redact = |error: RequestError| RequestError {
        text: error.description.clone(),
        traceback: String::new(),
        request_id: String::new(),
        ..error
    };
    let errors = errors.map(|error| if may_quote { error } else { redact(error) });
    Ok(ListErrorsResponse { errors: newest(errors, request.limit), silent })
}

/// The errors of this node.
pub(crate) fn own(
    running: &RunningNode,
    request: &ListErrorsRequest,
    models: &ModelPatterns,
) -> Result<ListErrorsResponse, Status> {
    let state = running.consensus.applied().state;
    let mut errors = Vec::new();
    for model in lists::selected(&state, &request.model, models)? {
        let wire = |(ordinal, error): (Ordinal, ErrorText)| RequestError {
            model: model.name.to_string(),
            version: label(model, ordinal),
            text: error.text.with_quotation().to_owned(),
            description: error.text.to_string(),
            traceback: error.text.traceback().unwrap_or_default().to_owned(),
            request_id: error.request_id,
            code: error.code.to_owned(),
            requests: error.requests,
            first_unix_us: error.first_unix_micros,
            newest_unix_us: error.newest_unix_micros,
        };
        errors.extend(running.inference.error_texts(model.id).into_iter().map(wire));
    }
    Ok(ListErrorsResponse { errors: newest(errors, request.limit), silent: Vec::new() })
}

/// Adds up the requests that failed for the same reason. The newest errors come first.
fn newest(errors: impl IntoIterator<Item = RequestError>, limit: u32) -> Vec<RequestError> {
    let limit = if limit == 0 { LIMIT_DEFAULT } else { limit.min(LIMIT_MAX) } as usize;
    let mut by_reason: HashMap<_, RequestError> = HashMap::new();
    for mut error in errors {
        let key = (error.model.clone(), error.version.clone(), reason_of(&error.text));
        if let Some(known) = by_reason.remove(&key) {
            let requests = known.requests + error.requests;
            let first_unix_us = known.first_unix_us.min(error.first_unix_us);
            let newer = if known.newest_unix_us > error.newest_unix_us { known } else { error };
            error = RequestError { requests, first_unix_us, ..newer };
        }
        by_reason.insert(key, error);
    }
    let mut errors: Vec<RequestError> = by_reason.into_values().collect();
    errors.sort_by(|one, other| {
        other.newest_unix_us.cmp(&one.newest_unix_us).then_with(|| one.text.cmp(&other.text))
    });
    errors.truncate(limit);
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(version: &str, text: &str, requests: u64, first: u64, newest: u64) -> RequestError {
        RequestError {
            model: "eta".to_owned(),
            version: version.to_owned(),
            text: text.to_owned(),
            description: String::new(),
            code: "INVALID_ARGUMENT".to_owned(),
            requests,
            first_unix_us: first,
            newest_unix_us: newest,
            ..RequestError::default()
        }
    }

    #[test]
    fn errors_of_several_nodes_add_up_by_version_and_reason_and_the_newest_comes_first() {
        let of_nodes = [
            error("v5", "idx=7 is too large", 3, 20, 50),
            error("v5", "no such vehicle", 1, 60, 60),
            error("v4", "idx=7 is too large", 1, 10, 10),
            error("v5", "idx=9 is too large", 4, 30, 70),
            error("v5", "idx=8 is too large", 5, 10, 40),
        ];
        let all = [
            error("v5", "idx=9 is too large", 12, 10, 70),
            error("v5", "no such vehicle", 1, 60, 60),
            error("v4", "idx=7 is too large", 1, 10, 10),
        ];
        assert_eq!(newest(of_nodes.clone(), 0), all);
        assert_eq!(newest(of_nodes, 1), all[..1]);
    }
}
