//! Decides which calls of `POST /v1/automations/NAME` start a run: by their signature, their event and their id.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use jiff::Timestamp;
use serde_json::Value;
use sha2::Sha256;
use starling_connectors::sources::identity::fingerprint;
use starling_domain::Resource;
use starling_domain::resources::DetailUpdate;
use starling_jobs::run::set_detail;
use starling_resources::http::HeaderMap;

use super::WebhookTrigger;

/// The header that lists, in order, the chain of automations whose webhooks have led to this call. It is used to detect
/// an automation that triggers itself.
pub const PATH: &str = "starling-automations";
pub const GITHUB_EVENT: &str = "x-github-event";
const GITHUB_SIGNATURE: &str = "x-hub-signature-256";
const MLFLOW_SIGNATURE: &str = "x-mlflow-signature";
const MLFLOW_TIMESTAMP: &str = "x-mlflow-timestamp";
const MLFLOW_DELIVERY: &str = "x-mlflow-delivery-id";
/// The headers in which GitHub, MLflow and Standard Webhooks send the delivery id, which stays the same on a retry.
const DELIVERY_HEADERS: [&str; 3] = ["x-github-delivery", MLFLOW_DELIVERY, "webhook-id"];
/// A signature of MLflow is valid for this long, so that a recorded call cannot be replayed later.
const SIGNATURE_AGE_MAX_SECONDS: u64 = 300;
/// Events that GitHub sends for each phase of a workflow or check, whether or not it succeeds.
const CI_EVENTS: [&str; 4] = ["workflow_run", "workflow_job", "check_suite", "check_run"];
/// The name of the detail with the latest deliveries. A detail whose name starts with a dot is hidden from users.
const DELIVERIES: &str = ".deliveries";
/// Number of delivery ids that are remembered. Their hashes must fit into one detail.
const DELIVERIES_MAX: usize = 100;

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

pub fn has_signature(headers: &HeaderMap) -> bool {
    headers.contains_key(GITHUB_SIGNATURE) || headers.contains_key(MLFLOW_SIGNATURE)
}

/// Returns `github` or `mlflow` if that service has signed this body with the secret.
pub fn signer(secret: &str, headers: &HeaderMap, body: &[u8], now: Timestamp) -> Option<&'static str> {
    // The signature covers `prefix` followed by the body. GitHub uses no prefix, and MLflow uses `ID.TIMESTAMP.`.
    let is_valid = |prefix: &str, signature: Vec<u8>| {
        let mac = Hmac::<Sha256>::new_from_slice(secret.as_bytes());
        mac.is_ok_and(|mac| mac.chain_update(prefix).chain_update(body).verify_slice(&signature).is_ok())
    };
    if let Some(signature) = text(headers, GITHUB_SIGNATURE) {
        return is_valid("", hex::decode(signature.strip_prefix("sha256=")?).ok()?).then_some("github");
    }
    let signature = STANDARD.decode(text(headers, MLFLOW_SIGNATURE)?.strip_prefix("v1,")?).ok()?;
    let delivery = text(headers, MLFLOW_DELIVERY)?;
    let time = text(headers, MLFLOW_TIMESTAMP)?;
    let is_recent = now.as_second().abs_diff(time.parse().ok()?) <= SIGNATURE_AGE_MAX_SECONDS;
    (is_recent && is_valid(&format!("{delivery}.{time}."), signature)).then_some("mlflow")
}

/// The facts about a call that decide whether it starts a run.
#[derive(Debug, Clone, Default)]
pub struct WebhookCall {
    /// Empty unless the call comes from GitHub.
    event: String,
    payload: Value,
    /// A hash of the sender's id for this delivery.
    delivery: Option<String>,
}

impl WebhookCall {
    pub fn read(headers: &HeaderMap, body: &[u8]) -> Self {
        let event = text(headers, GITHUB_EVENT).unwrap_or_default().to_owned();
        // GitHub sends a form unless its webhook is set to JSON.
        let payload_from_form = || {
            let (_, json) = url::form_urlencoded::parse(body).find(|(name, _)| name == "payload")?;
            serde_json::from_str(&json).ok()
        };
        let payload = serde_json::from_slice(body).ok().or_else(payload_from_form).unwrap_or_default();
        let delivery =
            DELIVERY_HEADERS.iter().find_map(|name| text(headers, name).filter(|id| !id.is_empty()));
        Self { event, payload, delivery: delivery.map(|id| fingerprint([id])) }
    }

    /// Returns the reason why this call starts no run.
    pub fn reason_to_ignore(
        &self,
        automation: &Resource,
        trigger: Option<&WebhookTrigger>,
    ) -> Option<&'static str> {
        let is_repeated = self.delivery.as_ref().is_some_and(|id| deliveries(automation).contains(id));
        if is_repeated { Some("this delivery was received before") } else { self.mismatch(trigger) }
    }

    /// Returns the reason why a GitHub event is filtered out, or `None` if the call may start a run.
    fn mismatch(&self, trigger: Option<&WebhookTrigger>) -> Option<&'static str> {
        let event = self.event.as_str();
        let action = self.payload["action"].as_str().unwrap_or_default();
        // GitHub describes the workflow or check in a field that is named after the event.
        let ci_run = &self.payload[event];
        if CI_EVENTS.contains(&event) && (action != "completed" || ci_run["conclusion"] != "success") {
            return Some("only a workflow or check that has completed successfully starts a run");
        }
        // The filters apply only to calls from GitHub.
        if event.is_empty() {
            return None;
        }
        let trigger = trigger?;
        let workflow = ci_run["workflow_name"].as_str().or_else(|| ci_run["name"].as_str());
        let pushed_branch = || self.payload["ref"].as_str()?.strip_prefix("refs/heads/");
        let branch = ci_run["head_branch"].as_str().or_else(|| ci_run["check_suite"]["head_branch"].as_str());
        let allows = |names: &[String], name: Option<&str>| {
            names.is_empty() || names.iter().any(|one| Some(one.as_str()) == name)
        };
        if !allows(&trigger.events, Some(event)) && !trigger.events.contains(&format!("{event}.{action}")) {
            Some("the event is not in `when.webhook.events`")
        } else if !allows(&trigger.workflows, workflow) {
            Some("the workflow is not in `when.webhook.workflows`")
        } else if !allows(&trigger.branches, branch.or_else(pushed_branch)) {
            Some("the branch is not in `when.webhook.branches`")
        } else {
            None
        }
    }

    /// Adds the id of this call, if it has one, to the latest deliveries.
    pub fn remember(&self, automation: &Resource) -> Option<DetailUpdate> {
        let mut latest = deliveries(automation);
        latest.insert(0, self.delivery.clone()?);
        latest.truncate(DELIVERIES_MAX);
        let after = automation.details.get(DELIVERIES).map(|detail| detail.index).unwrap_or_default();
        Some(set_detail(automation, DELIVERIES.to_owned(), after, &latest))
    }
}

fn deliveries(automation: &Resource) -> Vec<String> {
    let detail = automation.details.get(DELIVERIES);
    detail.and_then(|detail| serde_json::from_str(&detail.text).ok()).unwrap_or_default()
}

impl WebhookTrigger {}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    /// The example comes from GitHub's documentation.
    #[test]
    fn a_signature_fits_one_body_and_one_secret() {
        let secret = "It's a Secret to Everybody";
        let signature = "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17";
        for (secret, body, signature, expected) in [
            (secret, "Hello, World!", signature, true),
            (secret, "Hello, World?", signature, false),
            ("another", "Hello, World!", signature, false),
            (secret, "Hello, World!", &signature[7..], false),
            (secret, "Hello, World!", "sha256=", false),
            (secret, "Hello, World!", "", false),
        ] {
            let signer =
                signer(secret, &headers(&[(GITHUB_SIGNATURE, signature)]), body.as_bytes(), Timestamp::MIN);
            assert_eq!(signer, expected.then_some("github"), "{body} {signature}");
        }
    }

    #[test]
    fn a_signature_of_mlflow_expires() {
        let signature = "v1,qJzHbdsfxPJ4feVRs9nUcAU1H8WlBDf2xSj5FgNULvA=";
        let headers =
            headers(&[(MLFLOW_SIGNATURE, signature), (MLFLOW_DELIVERY, "7"), (MLFLOW_TIMESTAMP, "1000")]);
        for (secret, second, expected) in
            [("hush", 1_060, Some("mlflow")), ("hush", 2_000, None), ("other", 1_060, None)]
        {
            assert_eq!(signer(secret, &headers, b"{}", Timestamp::from_second(second).unwrap()), expected);
        }
    }

    #[test]
    fn only_successful_work_and_the_chosen_events_start_a_run() {
        let workflow = |action: &str, conclusion: &str, name: &str, branch: &str| {
            let run = json!({ "conclusion": conclusion, "name": name, "head_branch": branch });
            json!({ "action": action, "workflow_run": run }).to_string()
        };
        let all = json!({});
        let chosen = json!({ "workflows": ["tests"], "branches": ["main"] });
        let releases = json!({ "events": ["release.published"] });
        for (filter, event, body, starts) in [
            (&all, "workflow_run", workflow("completed", "success", "lint", "draft"), true),
            (&all, "workflow_run", workflow("completed", "failure", "tests", "main"), false),
            (&all, "workflow_run", workflow("requested", "", "tests", "main"), false),
            (&chosen, "workflow_run", workflow("completed", "success", "tests", "main"), true),
            (&chosen, "workflow_run", workflow("completed", "success", "lint", "main"), false),
            (&chosen, "workflow_run", workflow("completed", "success", "tests", "draft"), false),
            (&chosen, "", String::new(), true),
            (&releases, "release", "payload=%7B%22action%22%3A%22published%22%7D".to_owned(), true),
            (&releases, "release", json!({ "action": "edited" }).to_string(), false),
        ] {
            let trigger: WebhookTrigger = serde_json::from_value(filter.clone()).unwrap();
            let call = WebhookCall::read(&headers(&[(GITHUB_EVENT, event)]), body.as_bytes());
            assert_eq!(call.mismatch(Some(&trigger)).is_none(), starts, "{filter} {body}");
        }
    }
}
