//! Checks changes of upstream models, and of the bindings to them, before they enter the Raft log.

use std::time::Duration;

use serde_json::Value;
use starling_control::upstream::{Use, problem, uses_of};
use starling_domain::{Command, ModelCommand, State};
use starling_serving::request_schema::{Presence, RequestSchema, bindings};
use tonic::Status;

use crate::caller::Caller;
use crate::node::RunningNode;
use crate::releases::checks::downstream::names_or_count;
use crate::releases::checks::recent_fields::{self, WINDOW_TEXT};
use crate::servers::auth::scope::Scope;

/// The distinct names of models. Those that the caller may not see become a count.
pub(in crate::servers) fn visible_names(scope: Scope<'_>, models: Vec<String>) -> Vec<String> {
    names_or_count(models, |model| scope.shows_name("model", model))
}

/// Refuses bindings that break a rule, or that the model's recent requests would fail. They are `None` for a deletion.
pub(super) async fn check_bindings(
    running: &RunningNode,
    state: &State,
    name: &str,
    new: Option<Value>,
    timeout: Duration,
) -> Result<(), Status> {
    if let Some(problem) = new.as_ref().and_then(|new| problem(state, name, new)) {
        return Err(Status::failed_precondition(problem));
    }
    let Some(model) = state.models.get(name) else { return Ok(()) };
    let before = RequestSchema::from_state(state, model, None);
    let after = RequestSchema::with_lookups(state, model, bindings::in_line(state, &[name], new));
    let was_required =
        |name: &str| before.field(name).is_some_and(|field| field.presence == Presence::Required);
    let required = after.fields.iter().filter(|it| it.is_for_upstream && it.presence == Presence::Required);
    let required = Vec::from_iter(required.map(|field| &field.name).filter(|name| !was_required(name)));
    let unknown = before.fields.iter().filter(|field| field.is_for_upstream && !after.knows(&field.name));
    let unknown = Vec::from_iter(unknown.map(|field| &field.name));
    if required.is_empty() && unknown.is_empty() {
        return Ok(());
    }

    let recent = recent_fields::gather(running, name, timeout).await?;
    let all = recent.requests();
    let refusal = if let Some(field) = required.iter().find(|field| recent.requests_with(field) < all) {
        let lacking = all - recent.requests_with(field);
        format!(
            "{lacking} of {all} requests in {WINDOW_TEXT} lacked the field '{field}', which an upstream model needs; set `override: true` for the binding until its callers send it"
        )
    } else if let Some(field) = unknown.iter().find(|field| recent.requests_with(field) > 0) {
        format!(
            "{} of {all} requests in {WINDOW_TEXT} had the field '{field}', and would be refused without the binding; add it to `passThrough` first",
            recent.requests_with(field)
        )
    } else {
        return Ok(());
    };
    Err(Status::failed_precondition(refusal))
}

/// Refuses to delete an upstream model, or a version that a binding pins.
pub(super) fn check_deletion(state: &State, caller: &Caller, command: &Command) -> Result<(), Status> {
    let (name, version) = match command {
        Command::Model(ModelCommand::DeleteModel { model }) => (model.as_str(), None),
        Command::Model(ModelCommand::DeleteVersion { model, version }) => (model.as_str(), Some(version)),
        _ => return Ok(()),
    };
    caller.models.check(name)?;
    let ordinal_of = |version| Some(state.models.get(name)?.version(&version)?.ordinal);
    let is_needed = |it: &Use<'_>| {
        let pinned = it.binding.version.as_ref().and_then(|label| ordinal_of(label.parse().ok()?));
        version.is_none_or(|version| pinned.is_some() && pinned == ordinal_of(version.clone()))
    };
    let Some(first) = uses_of(state, name).into_iter().find(is_needed) else { return Ok(()) };
    let downstream = first.downstream.name.as_str();
    let user = if (Scope { state, models: &caller.models }).shows_name("model", downstream) {
        format!("input '{}' of model '{downstream}'", first.input)
    } else {
        "an input of another team's model".to_owned()
    };
    let what = if version.is_some() { "this version of model" } else { "model" };
    Err(Status::failed_precondition(format!(
        "{user} comes from {what} '{name}'; change that binding in its `inputs` first"
    )))
}
