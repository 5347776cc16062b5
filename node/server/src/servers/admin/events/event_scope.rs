//! Removes the parts of an event that a model-scoped token may not see. Does no I/O.

use std::sync::Arc;

use starling_domain::{ClusterEvent, Event, LogIndex, ResourceEvent, RolloutEvent};

use super::event_text::model_of;
use crate::servers::auth::scope::{Access, Scope};

/// Redacts the event in place. Returns false if it must be hidden entirely. `at` is its index in the Raft log.
pub(super) fn cut(event: &mut Event, at: LogIndex, scope: Scope<'_>) -> bool {
    if scope.models.are_all() {
        return true;
    }

    match event {
        // Any viewer can cause one, and its principal may be the token of another team.
        Event::Cluster(ClusterEvent::CheckpointTaken {}) => scope.models.teams().is_none(),
        Event::Cluster(_) | Event::Member(_) => true,
        Event::Resource(ResourceEvent::ResourcePut { key, document }) => {
            scope.for_document(key, Some(document)).access >= Access::Document
        }
        Event::Resource(ResourceEvent::ResourceGoing { key } | ResourceEvent::ResourceDeleted { key }) => {
            scope.for_resource(key, at).access >= Access::Document
        }
        Event::Resource(ResourceEvent::ResourceStatusesSet { statuses }) => {
            statuses.retain_mut(|update| {
                let view = scope.for_resource(&update.key, at);
                update.status = view.status(&update.status).into();
                view.access >= Access::Document
            });
            !statuses.is_empty()
        }
        // A *detail* is a named status entry of a resource, such as one run of a job. `about` is its name.
        Event::Resource(ResourceEvent::ResourceDetailsSet { details }) => {
            details.retain_mut(|update| {
                let view = scope.for_resource(&update.key, at);
                let text = view.detail(&update.about, &update.text);
                let stays =
                    text.is_some() && view.for_detail(&update.about, &update.text) >= Access::Document;
                update.text = text.map(Arc::from).unwrap_or_default();
                stays
            });
            !details.is_empty()
        }
        // This event holds the rewards of all rollouts, including those of models outside the scope.
        Event::Rollout(RolloutEvent::FeedbackRecorded { .. }) => false,
        Event::Rollout(RolloutEvent::RolloutStarted { spec, .. }) => scope.models.have(spec.model.as_str()),
        // Names can be reused, so an event from before the rollout's start may be about another team's model.
        Event::Rollout(event) => {
            let rollout = event.rollout().and_then(|name| scope.state.rollouts.get(name.as_str()));
            rollout.is_some_and(|rollout| {
                rollout.started_at <= at && scope.models.have(rollout.spec.model.as_str())
            })
        }
        Event::Model(_) | Event::Route(_) => {
            model_of(event, scope.state).is_some_and(|model| scope.models.have(model))
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_domain::resources::DetailUpdate;
    use starling_domain::{MemberEvent, ModelEvent, NodeId, ResourceKey, State};

    use super::*;
    use crate::servers::auth::auth_context::ModelPatterns;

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
            let is_left = cut(
                &mut seen,
                LogIndex::new(9),
                Scope { state: &State::default(), models: &ModelPatterns::new(vec!["eta*".to_owned()]) },
            );
            assert_eq!(is_left.then_some(seen), expected, "{event:?}");
            let mut complete = event.clone();
            assert!(
                cut(
                    &mut complete,
                    LogIndex::new(9),
                    Scope { state: &State::default(), models: &ModelPatterns::default() }
                ) && complete == event
            );
        }
    }
}
