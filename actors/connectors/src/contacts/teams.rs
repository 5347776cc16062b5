//! Formats webhook bodies for Microsoft Teams workflows (flows). A flow responds to every request with 202, and posts
//! the cards in the `attachments` field.

use http::Uri;
use serde_json::{Value, json};
use starling_strings::shorten;

use super::message::Message;

/// Domains on which Microsoft runs flows.
const HOSTS: [&str; 2] = [".logic.azure.com", ".powerplatform.com"];
const TEXT_MAX: usize = 3_000;

/// Returns the JSON for a webhook. For a flow, it also contains a card.
pub fn body(message: &Message, url: &str) -> String {
    let mut body = message.details.clone();
    if is_flow(url) {
        body["type"] = json!("message");
        body["attachments"] =
            json!([{ "contentType": "application/vnd.microsoft.card.adaptive", "content": card(message) }]);
    }
    body.to_string()
}

fn is_flow(url: &str) -> bool {
    let host = url.parse().ok().and_then(|uri: Uri| Some(uri.host()?.to_ascii_lowercase()));
    host.is_some_and(|host| HOSTS.iter().any(|known| host.ends_with(known)))
}

fn card(message: &Message) -> Value {
    let text = |text: &str| json!({ "type": "TextBlock", "text": shorten(text, TEXT_MAX), "wrap": true });
    let mut title = text(&message.title);
    title["weight"] = json!("Bolder");
    let mut command = text(&message.command);
    command["fontType"] = json!("Monospace");
    let facts: Vec<Value> =
        message.labels.iter().map(|(name, value)| json!({ "title": name, "value": value })).collect();
    let reason = (!message.reason.is_empty()).then(|| text(&message.reason));
    let more = [json!({ "type": "FactSet", "facts": facts }), command];
    let runbook = message.runbook.iter().filter(|page| page.starts_with("http"));
    let links = runbook.map(|page| ("Runbook", page.as_str()));
    let links = links.chain(message.url().map(|url| ("Open in Starling", url)));
    let actions = links.map(|(title, url)| json!({ "type": "Action.OpenUrl", "title": title, "url": url }));
    let body: Vec<Value> = [title].into_iter().chain(reason).chain(more).collect();
    json!({
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": body,
        "actions": actions.collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::super::message::{SubjectState, example};
    use super::*;

    #[test]
    fn a_flow_gets_a_card_and_everybody_else_the_json_alone() {
        for (url, is_flow) in [
            ("https://prod-1.westeurope.logic.azure.com:443/workflows/a", true),
            ("https://default1.2.environment.api.powerplatform.com/powerautomate/a", true),
            ("https://hooks.slack.example/logic.azure.com", false),
        ] {
            let body: Value = serde_json::from_str(&body(&example(SubjectState::Problem), url)).unwrap();
            assert_eq!(body["event"], "held");
            assert_eq!(body.get("attachments").is_some(), is_flow, "{url}");
        }
        let card = card(&example(SubjectState::Problem));
        assert_eq!(card["body"][0]["text"], "Rollout digits-v2 of model digits is held");
        assert_eq!(card["body"][2]["facts"][0], json!({ "title": "model", "value": "digits" }));
    }
}
