//! Removes the parts of an event that no reader of the history may see.

use starling_api::rollout_wire::without_urls;
use starling_domain::{Event, ResourceEvent, RolloutEvent};
use starling_monitoring::inference_log::drift::drift_words::displayed_document;

pub(crate) fn displayed_event(event: &Event) -> Event {
    let mut event = event.clone();
    match &mut event {
        Event::Resource(ResourceEvent::ResourcePut { key, document }) => {
            *document = displayed_document(key, document).into_owned().into();
        }
        Event::Rollout(RolloutEvent::RolloutStarted { spec, .. }) => {
            spec.webhooks = without_urls(&spec.webhooks)
        }
        _ => {}
    }
    event
}
