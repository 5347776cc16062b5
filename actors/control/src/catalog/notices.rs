//! Warnings about changes to resources that are accepted, but probably do not have the intended effect.

use serde_json::Value;
use starling_connectors::contacts::Contact;
use starling_connectors::contacts::outbox::CONTACT;
use starling_connectors::lookups::Inputs;
use starling_connectors::remotes::Remote;
use starling_domain::{ResourceKey, State};
use starling_monitoring::alerts::{self, Alert, Silence};
use starling_monitoring::inference_log::names::BUILT_IN_TABLES;
use starling_monitoring::inference_log::{Capture, retention};
use starling_resources::Kind;
use starling_resources::document::spec;
use starling_resources::pass_through::PassThrough;

use crate::teams::Team;

/// The warning about a checked document that is applied.
pub fn on_apply(key: &ResourceKey, document: &str, state: &State) -> Option<String> {
    let name = key.name.as_str();
    match key.kind.as_str() {
        Alert::NAME => {
            let reason = alerts::cannot_fire(&spec::<Alert>(document)?.when.read().ok()?, state)?;
            Some(format!("alert {name} cannot fire: {reason}"))
        }
        Silence::NAME => {
            let reason = alerts::matches_nothing(&spec::<Silence>(document)?, state)?;
            Some(format!("silence {name} has no effect: {reason}"))
        }
        PassThrough::NAME => {
            let clash = spec::<PassThrough>(document)?.clash_with_output(state.models.get(name)?)?;
            Some(format!("model {name}: {clash}"))
        }
        Team::NAME => Some(format!("team {name}: {}", spec::<Team>(document)?.places_warning(name, state)?)),
        Capture::NAME if BUILT_IN_TABLES.contains(&name) => Some(format!(
            "model {name} has the name of a built-in SQL table; in a query, \"{name}\" in double quotes is the inference log of the model, and {name} without quotes is the built-in table"
        )),
        Inputs::NAME => crate::upstream::rollback_notice(state, name),
        Capture::NAME if name == "labels" => Some(
            "model labels has the name of a built-in SQL table; in a query, labels is the inference log of the model, and _labels is the built-in table".to_owned(),
        ),
        _ => None,
    }
}

/// The warning about a resource that is deleted while others still refer to it, or while its data still expires.
pub fn on_delete(key: &ResourceKey, state: &State) -> Option<String> {
    if key.kind.as_str() == Capture::NAME {
        return retention::deletion_notice(state.resources.get(key)?);
    }
    if key.kind.as_str() == Remote::NAME {
        let name = key.name.as_str();
        let version =
            spec::<Remote>(&state.resources.get(key)?.document)?.version_with_traffic(name, state)?;
        return Some(format!(
            "remote {name} still has traffic as version '{version}'; these requests will fail until the route changes"
        ));
    }
    if key.kind.as_str() != Contact::NAME {
        return None;
    }

    let contact = key.name.as_str();
    let is_named = |document: &str| {
        let document: Value = serde_json::from_str(document).unwrap_or_default();
        document["spec"]["notify"].as_array().is_some_and(|names| names.iter().any(|name| name == contact))
    };
    let resources = state
        .resources
        .iter()
        .filter(|resource| resource.document.contains(contact) && is_named(&resource.document));

    let resources = resources.map(|resource| format!("{} {}", resource.key.kind.label(), resource.key.name));
    let receiver = format!("{CONTACT}{contact}");
    let rollouts = state.rollouts.active().filter(|rollout| rollout.spec.webhooks.contains(&receiver));
    let users: Vec<String> =
        resources.chain(rollouts.map(|rollout| format!("rollout {}", rollout.name))).collect();
    let users: Vec<&str> = users.iter().map(String::as_str).collect();
    (!users.is_empty()).then(|| {
        format!(
            "contact {contact} is still named by {}; these notifications will not be delivered",
            alerts::short_list(&users)
        )
    })
}
