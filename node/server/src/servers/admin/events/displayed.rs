//! Removes the parts of an event that no reader of the history may see.

use std::borrow::Cow;

use serde_json::Value;
use starling_api::rollout_wire::{HIDDEN_URL, without_urls};
use starling_control::automations::Template;
use starling_domain::{Event, ResourceEvent, ResourceKey, RolloutEvent};
use starling_monitoring::inference_log::drift::drift_words;
use starling_resources::Kind;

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

pub(crate) fn displayed_document<'a>(key: &ResourceKey, document: &'a str) -> Cow<'a, str> {
    match template_without_urls(key.kind.as_str(), document) {
        Some(template) => template.into(),
        None => drift_words::displayed_document(key, document),
    }
}

/// `None` unless the document is a template with a webhook's URL.
pub(crate) fn template_without_urls(kind: &str, document: &str) -> Option<String> {
    if kind != Template::NAME || !document.contains("webhook") {
        return None;
    }
    let mut template: Value = serde_json::from_str(document).ok()?;
    let receivers = template.pointer_mut("/spec/notify")?.as_array_mut()?;
    for url in receivers.iter_mut().filter_map(|receiver| receiver.get_mut("webhook")) {
        *url = HIDDEN_URL.into();
    }
    Some(template.to_string())
}
