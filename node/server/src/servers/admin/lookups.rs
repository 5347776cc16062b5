//! `ReadLookup`, and the checks of lookups and bindings against the cluster before they enter the Raft log.
//! A *binding* fills a model input from a lookup.

use std::time::Duration;

use serde::de::DeserializeOwned;
use starling_connectors::lookups::{Inputs, Lookup, LookupReadError, models_using};
use starling_domain::{ResourceKey, State};
use starling_engine::error::bounded;
use starling_proto::admin::read_lookup_response::Field;
use starling_proto::admin::{ReadLookupRequest, ReadLookupResponse};
use starling_resources::document::spec_of;
use starling_resources::suggestions::did_you_mean;
use starling_resources::{Kind, all_of};
use starling_serving::lookups::StoredValue;
use starling_serving::request_schema::RequestSchema;
use tonic::Status;

use super::resources::{find_visible, key};
use super::{invalid, lists, upstream};
use crate::caller::Caller;
use crate::node::RunningNode;
use crate::releases::checks::recent_fields::{self, WINDOW_TEXT};

/// Maximum number of fields in a response. Values are truncated too, so a response fits gRPC's usual size limit.
const FIELDS_MAX: usize = 1_000;

pub(super) async fn read(
    running: &RunningNode,
    caller: &Caller,
    ReadLookupRequest { name, id }: ReadLookupRequest,
) -> Result<ReadLookupResponse, Status> {
    let state = lists::state(running, false, caller.timeout).await?.state;
    find_visible(&state, &key(Lookup::NAME, &name)?, &caller.models)?;
    if !caller.models.are_all()
        && !models_using(&state, &name).iter().any(|(model, _)| caller.models.have(model))
    {
        return Err(Status::permission_denied(format!(
            "lookup '{name}' is used by no model that your token is for"
        )));
    }

    let store = running.resources.lookups.store(&name);
    let store =
        store.ok_or_else(|| Status::failed_precondition(format!("this node cannot read lookup '{name}'")))?;
    let mut stored = store.read_all(&id).await.map_err(|error| {
        let text = format!("lookup '{name}': {error}");
        match error {
            LookupReadError::InvalidId(_) => Status::invalid_argument(text),
            // UNAVAILABLE would mean that this node is unavailable, and the command line would try again.
            LookupReadError::Failed(_) => Status::failed_precondition(text),
        }
    })?;

    stored.sort_by(|(one, _), (other, _)| one.cmp(other));
    let field = |(name, StoredValue { text, updated }): (String, StoredValue)| Field {
        name: bounded(name),
        value: bounded(String::from_utf8_lossy(&text).into_owned()),
        updated: updated
            .and_then(|at| jiff::Timestamp::try_from(at).ok())
            .map(|at| format!("{at:.0}"))
            .unwrap_or_default(),
    };
    Ok(ReadLookupResponse {
        left_out: stored.len().saturating_sub(FIELDS_MAX) as u64,
        fields: stored.into_iter().take(FIELDS_MAX).map(field).collect(),
        node_id: running.consensus.node_id().get(),
    })
}

/// Refuses a `Lookup` or `Inputs` document that would make requests fail. Documents of other kinds pass.
pub(super) async fn check_put(
    running: &RunningNode,
    key: &ResourceKey,
    document: &str,
    is_dry_run: bool,
    timeout: Duration,
) -> Result<(), Status> {
    let name = key.name.as_str();
    match key.kind.as_str() {
        Lookup::NAME => {
            let lookup = spec::<Lookup>(document)?;
            let state = lists::state(running, false, timeout).await?.state;
            let conflict =
                |(model, inputs): (String, Inputs)| Some((inputs.conflict_with(name, &lookup)?, model));
            match models_using(&state, name).into_iter().find_map(conflict) {
                Some((reason, model)) => {
                    Err(Status::failed_precondition(format!("model '{model}': {reason}")))
                }
                None => Ok(()),
            }
        }
        Inputs::NAME => {
            let inputs = spec::<Inputs>(document)?;
            let state = lists::state(running, false, timeout).await?.state;
            // The lookups may be declared in the same set of manifests, and a dry run has not stored them.
            if !is_dry_run {
                require_lookups(&inputs, &state)?;
            }
            upstream::check_bindings(running, &state, name, Some(spec(document)?), timeout).await?;
            let Some(model) = state.models.get(name) else { return Ok(()) };
            if let Some(reason) = inputs.invalid_default(&RequestSchema::from_state(&state, model, None)) {
                return Err(Status::invalid_argument(reason));
            }
            check_callers_omit_bound_inputs(running, &state, key, &inputs, timeout).await
        }
        _ => Ok(()),
    }
}

/// Refuses to delete a lookup that a model uses, or bindings whose fields callers still send.
pub(super) async fn check_delete(
    running: &RunningNode,
    key: &ResourceKey,
    timeout: Duration,
) -> Result<(), Status> {
    if key.kind.as_str() == Inputs::NAME {
        let state = lists::state(running, false, timeout).await?.state;
        return upstream::check_bindings(running, &state, key.name.as_str(), None, timeout).await;
    }
    if key.kind.as_str() != Lookup::NAME {
        return Ok(());
    }
    let state = lists::state(running, false, timeout).await?.state;
    let models: Vec<String> =
        models_using(&state, key.name.as_str()).into_iter().map(|(model, _)| model).collect();
    match models.first() {
        None => Ok(()),
        Some(first) => Err(Status::failed_precondition(bounded(format!(
            "lookup '{}' provides inputs of these models: {}; change their `inputs` first, or run `starling delete inputs {first}`",
            key.name,
            models.join(", ")
        )))),
    }
}

fn require_lookups(inputs: &Inputs, state: &State) -> Result<(), Status> {
    for name in inputs.lookups() {
        let Some(resource) = all_of::<Lookup>(state).find(|lookup| lookup.key.name.as_str() == name) else {
            let suggestion =
                did_you_mean(name, all_of::<Lookup>(state).map(|lookup| lookup.key.name.as_str()));
            let problem =
                format!("there is no lookup '{name}'; declare it with `kind: Lookup` first{suggestion}");
            return Err(Status::failed_precondition(problem));
        };
        if let Some(reason) =
            spec_of::<Lookup>(resource).and_then(|lookup| inputs.conflict_with(name, &lookup))
        {
            return Err(Status::failed_precondition(reason));
        }
    }
    Ok(())
}

/// Callers may send a bound input themselves only if its binding has `override`. Refuses a change that would forbid an
/// input which recent requests have sent.
async fn check_callers_omit_bound_inputs(
    running: &RunningNode,
    state: &State,
    key: &ResourceKey,
    inputs: &Inputs,
    timeout: Duration,
) -> Result<(), Status> {
    let known = state.resources.get(key).and_then(|known| spec_of::<Inputs>(known)).unwrap_or_default();
    let is_forbidden =
        |inputs: &Inputs, input: &str| inputs.0.get(input).is_some_and(|binding| !binding.is_overridable);
    let newly_forbidden: Vec<&String> =
        inputs.0.keys().filter(|input| is_forbidden(inputs, input) && !is_forbidden(&known, input)).collect();
    if newly_forbidden.is_empty() {
        return Ok(());
    }
    let recent = recent_fields::gather(running, key.name.as_str(), timeout).await?;
    match newly_forbidden.into_iter().find(|input| recent.requests_with(input) > 0) {
        None => Ok(()),
        Some(input) => Err(Status::failed_precondition(format!(
            "{} of {} requests in {WINDOW_TEXT} had the input '{input}', and would be refused from now on; set `override: true` for it until its callers have stopped sending it",
            recent.requests_with(input),
            recent.requests()
        ))),
    }
}

fn spec<Spec: DeserializeOwned>(document: &str) -> Result<Spec, Status> {
    let mut document: serde_json::Value = serde_json::from_str(document).map_err(invalid)?;
    serde_json::from_value(document["spec"].take()).map_err(invalid)
}
