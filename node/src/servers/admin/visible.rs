//! Hides from a token for some models what is about others. Pure.

use serde_json::Value;
use starling_control::jobs::Job;
use starling_control::quality::Quality;
use starling_control::record::drift_reference::DriftReference;
use starling_control::resources::Kind;
use starling_control::resources::document::spec_of;
use starling_domain::{Event, ResourceEvent, ResourceKey, RolloutEvent, State};

use super::event_text::{about, model_of, named};
use crate::servers::auth_context::ModelPatterns;

/// Whether a thing such as `version eta v5` or `job/nightly` is about a model of the token. Nodes, alerts and
/// contacts are about all models.
pub(super) fn is_visible(thing: &str, state: &State, models: &ModelPatterns) -> bool {
    if models.are_all() {
        return true;
    }
    let (kind, name) = thing.split_once(['/', ' ']).unwrap_or((thing, ""));
    match kind {
        // A version follows the name of its model, and a capture is called like it.
        "model" | "version" | "segment" | "quality" | "passthrough" | "inputs" | "capture" => {
            models.have(name.split(' ').next().unwrap_or_default())
        }
        "rollout" => state.rollouts.get(name).is_some_and(|rollout| models.have(rollout.spec.model.as_str())),
        "job" => model_of_job(name, state).is_some_and(|model| models.have(&model)),
        "driftreference" => model_of_reference(name, state).is_some_and(|model| models.have(&model)),
        _ => true,
    }
}

/// Whether the token may read a resource. A drift reference describes the training data of its model, and a
/// `Quality` its labels, so both are hidden from tokens for other models.
pub(super) fn is_readable(key: &ResourceKey, state: &State, models: &ModelPatterns) -> bool {
    ![DriftReference::NAME, Quality::NAME].contains(&key.kind.as_str())
        || is_visible(&named(key, ' '), state, models)
}

/// Whether the text begins with a subject such as `segment churn v2 country=FR` of a model that the token is not for.
/// The value of a segment comes from the requests of its model, so it is hidden although the model's name is not.
pub(super) fn is_foreign_segment(text: &str, models: &ModelPatterns) -> bool {
    let subject = text.strip_prefix("segment ").and_then(|subject| subject.split_once(' '));
    subject.is_some_and(|(model, rest)| rest.contains('=') && !models.have(model))
}

/// Ends each text of a status, which is a JSON object, before the first segment of another model.
pub(super) fn without_foreign_segments(status: &str, models: &ModelPatterns) -> String {
    let may_have_any = !models.are_all() && status.contains("segment ");
    let Some(Ok(Value::Object(mut fields))) = may_have_any.then(|| serde_json::from_str(status)) else {
        return status.to_owned();
    };
    for field in fields.values_mut() {
        let Value::String(text) = field else { continue };
        let first = text.match_indices("segment ").find(|(at, _)| is_foreign_segment(&text[*at..], models));
        if let Some((start, _)) = first {
            text.replace_range(start.., "a segment of another model");
        }
    }
    Value::Object(fields).to_string()
}

fn model_of_reference(name: &str, state: &State) -> Option<String> {
    let key = ResourceKey { kind: DriftReference::NAME.parse().ok()?, name: name.parse().ok()? };
    Some(spec_of::<DriftReference>(state.resources.get(&key)?)?.model)
}

fn model_of_job(name: &str, state: &State) -> Option<String> {
    let key = ResourceKey { kind: Job::NAME.parse().ok()?, name: name.parse().ok()? };
    Some(spec_of::<Job>(state.resources.get(&key)?)?.model)
}

/// Takes out of an event what the token may not see. Returns whether anything is left.
pub(super) fn cut(event: &mut Event, state: &State, models: &ModelPatterns) -> bool {
    if models.are_all() {
        return true;
    }
    let sees = |thing: &str| is_visible(thing, state, models);
    match event {
        Event::Resource(ResourceEvent::ResourceStatusesSet { statuses }) => {
            statuses.retain(|update| sees(&named(&update.key, ' ')));
            for update in statuses.iter_mut() {
                update.status = without_foreign_segments(&update.status, models).into();
            }
            !statuses.is_empty()
        }
        Event::Resource(ResourceEvent::ResourceDetailsSet { details }) => {
            details.retain(|update| sees(&named(&update.key, ' ')) && sees(&update.about));
            for update in details.iter_mut() {
                update.text = without_foreign_segments(&update.text, models).into();
            }
            !details.is_empty()
        }
        // One event has the rewards of all rollouts.
        Event::Rollout(RolloutEvent::FeedbackRecorded { .. }) => false,
        _ => match model_of(event, state) {
            Some(model) => models.have(model),
            None => about(event, state).iter().all(|thing| sees(thing)),
        },
    }
}

#[cfg(test)]
mod tests {
    use starling_domain::resources::DetailUpdate;
    use starling_domain::{LogIndex, MemberEvent, ModelEvent, NodeId};

    use super::*;

    fn theirs() -> ModelPatterns {
        ModelPatterns::of(vec!["eta*".to_owned()])
    }

    #[test]
    fn a_token_for_some_models_sees_those_and_what_is_about_no_single_one() {
        for (thing, expected) in [
            ("model eta", true),
            ("version eta-2 v5", true),
            ("capture/eta", true),
            ("node 1003", true),
            ("alert/errors", true),
            ("cluster", true),
            ("model fraud", false),
            ("version fraud v5", false),
            // The state no longer says which models these were about.
            ("rollout eta-v5", false),
            ("job/nightly", false),
        ] {
            assert_eq!(is_visible(thing, &State::default(), &theirs()), expected, "{thing}");
            assert!(is_visible(thing, &State::default(), &ModelPatterns::default()), "{thing}");
        }
    }

    #[test]
    fn an_event_has_only_what_is_about_their_models() {
        let detail = |about: &str| DetailUpdate {
            key: ResourceKey { kind: "Alert".parse().unwrap(), name: "errors".parse().unwrap() },
            uid: LogIndex::new(3),
            about: about.into(),
            after: LogIndex::new(0),
            text: r#"{"state":"firing"}"#.into(),
            is_last: false,
        };
        let fires = |about: &[&str]| {
            let details = about.iter().map(|about| detail(about)).collect();
            Event::Resource(ResourceEvent::ResourceDetailsSet { details })
        };
        let deleted = |model: &str| Event::Model(ModelEvent::ModelDeleted { model: model.parse().unwrap() });
        let drained = Event::Member(MemberEvent::NodeDrained { node_id: NodeId::new(1003) });
        for (event, expected) in [
            (fires(&["model eta", "model fraud"]), Some(fires(&["model eta"]))),
            (fires(&["model fraud"]), None),
            (deleted("eta"), Some(deleted("eta"))),
            (deleted("fraud"), None),
            (drained.clone(), Some(drained)),
        ] {
            let mut seen = event.clone();
            let is_left = cut(&mut seen, &State::default(), &theirs());
            assert_eq!(is_left.then_some(seen), expected, "{event:?}");
            let mut whole = event.clone();
            assert!(cut(&mut whole, &State::default(), &ModelPatterns::default()) && whole == event);
        }
    }
}
