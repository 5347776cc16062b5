//! Converts messages to events of PagerDuty's Events API v2.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};
use starling_resources::Secret;
use starling_strings::shorten;

use super::address::Address;
use super::message::{Message, SubjectState};

const HOST: &str = "https://events.pagerduty.com";
/// Limits of PagerDuty, in characters.
const SUMMARY_MAX: usize = 1_024;
const DEDUP_KEY_MAX: usize = 255;

/// A PagerDuty service.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct PagerDuty {
    /// The integration key of the service.
    pub routing_key: Secret,
    /// Another host than `https://events.pagerduty.com`, such as that of the EU.
    #[serde(default)]
    pub url: Option<Address>,
}

impl PagerDuty {
    pub(super) fn host(&self) -> Address {
        self.url.clone().unwrap_or_else(|| Address::Host(HOST.to_owned()))
    }
}

/// Returns the events for a message. A test opens an incident and resolves it. `source` is the cluster.
pub(super) fn events(message: &Message, routing_key: &str, source: &str) -> Vec<Value> {
    let dedup_key = shorten(&format!("starling/{source}/{}", message.about), DEDUP_KEY_MAX).into_owned();
    let resolve = json!({ "routing_key": routing_key, "event_action": "resolve", "dedup_key": dedup_key });
    if message.condition == SubjectState::Over {
        return vec![resolve];
    }

    let is_test = message.condition == SubjectState::Test;
    let summary = match message.reason.as_str() {
        "" => message.title.clone(),
        reason => format!("{}: {reason}", message.title),
    };
    let mut trigger = json!({
        "routing_key": routing_key,
        "event_action": "trigger",
        "dedup_key": dedup_key,
        "payload": {
            "summary": shorten(&summary, SUMMARY_MAX),
            "source": source,
            "severity": message.severity.name(),
            "component": "starling",
            "custom_details": { "command": message.command, "labels": message.labels },
        },
    });

    if let Some(runbook) = &message.runbook {
        trigger["links"] = json!([{ "href": runbook, "text": "Runbook" }]);
    }

    if let Some(url) = message.url() {
        trigger["client"] = json!("Starling");
        trigger["client_url"] = json!(url);
    }

    if is_test { vec![trigger, resolve] } else { vec![trigger] }
}

#[cfg(test)]
mod tests {
    use super::super::message::{Severity, example};
    use super::*;

    #[test]
    fn a_problem_opens_an_incident_and_its_end_resolves_the_same_one() {
        let resolve = json!({
            "routing_key": "R1", "event_action": "resolve", "dedup_key": "starling/c1/rollout/digits-v2",
        });

        let trigger = |severity: &str| {
            json!({
                "routing_key": "R1",
                "event_action": "trigger",
                "dedup_key": "starling/c1/rollout/digits-v2",
                "payload": {
                    "summary": "Rollout digits-v2 of model digits is held: p99 of v2 > 1 s & <!channel>",
                    "source": "c1",
                    "severity": severity,
                    "component": "starling",
                    "custom_details": {
                        "command": "starling rollout status digits-v2",
                        "labels": { "model": "digits", "rollout": "digits-v2" },
                    },
                },
            })
        };

        assert_eq!(events(&example(SubjectState::Problem), "R1", "c1"), [trigger("warning")]);
        assert_eq!(events(&example(SubjectState::Over), "R1", "c1"), std::slice::from_ref(&resolve));
        assert_eq!(events(&example(SubjectState::Test), "R1", "c1"), [trigger("info"), resolve]);
        let runbook = Some("https://wiki.example/errors".to_owned());
        let urgent = Message { severity: Severity::Critical, runbook, ..example(SubjectState::Problem) };
        let event = &events(&urgent, "R1", "c1")[0];
        assert_eq!(event["payload"]["severity"], "critical");
        assert_eq!(event["links"][0]["href"], "https://wiki.example/errors");
    }
}
