//! Converts messages to the format of Slack's incoming webhooks.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};
use starling_resources::Secret;
use starling_strings::shorten;

use super::message::Message;

/// Limits of Slack, in characters.
const TEXT_MAX: usize = 3_000;
const FIELD_MAX: usize = 2_000;
const FIELDS_MAX: usize = 10;

/// A channel of Slack.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Slack {
    /// The URL of the incoming webhook. It is a secret, because anyone who knows it can post.
    pub url: Secret,
}

pub(super) fn body(message: &Message) -> Value {
    let Message { title, reason, labels, command, runbook, .. } = message;
    let sentence = if reason.is_empty() { title.clone() } else { format!("{title}: {reason}") };
    let section = if reason.is_empty() {
        format!("*{}*", escaped(title))
    } else {
        format!("*{}*\n{}", escaped(title), escaped(reason))
    };
    let markdown = |text: &str, max| json!({ "type": "mrkdwn", "text": shorten(text, max) });
    let fields = labels.iter().map(|(name, value)| format!("*{name}*\n{}", escaped(value)));
    let fields: Vec<Value> = fields.take(FIELDS_MAX).map(|field| markdown(&field, FIELD_MAX)).collect();
    let footer = [
        Some(format!("`{}`", escaped(command))),
        runbook.as_deref().map(escaped),
        message.url().map(escaped),
    ];
    let footer: Vec<Value> = footer.into_iter().flatten().map(|text| markdown(&text, FIELD_MAX)).collect();
    json!({
        "text": shorten(&escaped(&sentence), TEXT_MAX),
        "blocks": [
            { "type": "section", "text": markdown(&section, TEXT_MAX), "fields": fields },
            { "type": "context", "elements": footer },
        ],
    })
}

/// Escapes characters that Slack would take for links or mentions.
pub fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::super::message::{SubjectState, example};
    use super::*;

    #[test]
    fn a_slack_message_has_the_event_the_reason_and_a_command_for_details() {
        let reason = "p99 of v2 &gt; 1 s &amp; &lt;!channel&gt;";
        assert_eq!(
            body(&example(SubjectState::Problem)),
            json!({
                "text": format!("Rollout digits-v2 of model digits is held: {reason}"),
                "blocks": [
                    {
                        "type": "section",
                        "text": { "type": "mrkdwn", "text": format!("*Rollout digits-v2 of model digits is held*\n{reason}") },
                        "fields": [
                            { "type": "mrkdwn", "text": "*model*\ndigits" },
                            { "type": "mrkdwn", "text": "*rollout*\ndigits-v2" },
                        ],
                    },
                    { "type": "context", "elements": [{ "type": "mrkdwn", "text": "`starling rollout status digits-v2`" }] },
                ],
            })
        );
    }
}
