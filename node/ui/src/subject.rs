//! Links the objects that findings, alerts and events name, such as `version eta v5` or `model/eta`, to their
//! pages.

use std::collections::BTreeSet;

use maud::{Html, html};
use starling_monitoring::alerts::ObjectRef;
use starling_proto::admin::Finding;

use super::view::PageContext;
use crate::pages::documents;

/// The name of an object, with a link to the page about it if there is one.
pub(super) fn link(thing: &str, view: &PageContext) -> Html {
    link_to_object(thing, thing, view)
}

/// A text that leads to the page about an object if there is one.
pub(super) fn link_to_object(thing: &str, text: &str, view: &PageContext) -> Html {
    html! {
        @match address(thing, view) {
            Some(address) => { a.long href=(address) { (text) } }
            None => (text),
        }
    }
}

/// The reason of a finding. Prefers `reason`, because an alert's `why` may begin with its state, time and name,
/// which pages show separately.
pub(super) fn reason(finding: &Finding) -> &str {
    if finding.reason.is_empty() { &finding.why } else { &finding.reason }
}

/// All objects that a finding is about, such as `version eta v5`.
pub(super) fn subjects(finding: &Finding) -> Vec<String> {
    if finding.subjects.is_empty() {
        vec![format!("{} {}", finding.kind, finding.name)]
    } else {
        finding.subjects.clone()
    }
}

/// The labels of the model's versions that a finding is about.
pub(super) fn versions(finding: &Finding, model: &str) -> BTreeSet<String> {
    let label = |subject: &String| subject.parse::<ObjectRef>().ok()?.label_in(model).map(str::to_owned);
    subjects(finding).iter().filter_map(label).collect()
}

/// The callers that a finding is about, without their model.
pub(super) fn callers(finding: &Finding) -> impl Iterator<Item = String> {
    subjects(finding).into_iter().filter_map(|subject| Some(subject.splitn(3, ' ').nth(2)?.to_owned()))
}

/// Describes the findings about the `offered` versions, to which a button would send traffic. `None` if there are none.
pub(super) fn warning(findings: &[Finding], model: &str, offered: &[&str]) -> Option<String> {
    let line = |finding: &Finding| {
        let label = versions(finding, model).into_iter().find(|label| offered.contains(&label.as_str()))?;
        Some(match finding.about.strip_prefix("alert ") {
            Some(alert) => format!(
                "Alert {alert} is {} for {label}.",
                if finding.is_pending { "pending" } else { "firing" }
            ),
            None => format!("{label} has a problem: {}.", reason(finding)),
        })
    };
    Some(Vec::from_iter(findings.iter().filter_map(line)).join(" ")).filter(|text| !text.is_empty())
}

/// Address of the page about an object.
pub(super) fn address(thing: &str, view: &PageContext) -> Option<String> {
    let object: ObjectRef = thing.parse().ok()?;
    let plural = match object.kind() {
        "contact" => "contacts",
        "lookup" => "lookups",
        "inputs" => "inputs",
        "token" => "tokens",
        _ => return page_of(&object).map(|(section, name)| view.link(&[section, &name])),
    };
    Some(documents::address(plural, &object.name(), view))
}

/// Section and name of the page about an object.
pub(super) fn page_of(object: &ObjectRef) -> Option<(&'static str, String)> {
    let section = match object.kind() {
        "rollout" => "rollouts",
        "job" => "jobs",
        "alert" => "alerts",
        "node" => "nodes",
        _ => return Some(("models", object.model_name()?.to_owned())),
    };
    Some((section, object.name()))
}

#[cfg(test)]
mod tests {
    use starling_resources::tokens::Role;

    use super::*;

    #[test]
    fn the_reason_of_an_alert_stands_alone() {
        let found = |signal: &str, cause: &str, reason: &str| Finding {
            reason: reason.to_owned(),
            signal: signal.to_owned(),
            kind: "model".to_owned(),
            name: "eta".to_owned(),
            why: cause.to_owned(),
            ..Finding::default()
        };
        for (signal, cause, expected) in [
            (
                "alert",
                "firing since 2026-12-23T06:03:19Z for model eta: errorRatio is 2%",
                "errorRatio is 2%",
            ),
            ("alert", "firing since 2026-12-23T06:03:19Z for model eta, model b: x", ""),
            ("errorRatio", "errorRatio is 2%", ""),
        ] {
            let finding = found(signal, cause, expected);
            assert_eq!(reason(&finding), if expected.is_empty() { cause } else { expected });
        }
    }

    #[test]
    fn each_thing_has_its_page() {
        let view = PageContext::for_test("/ui/alerts/errors", Role::Viewer);
        for (about, expected) in [
            ("model <b>&\"", Some("../models/%3Cb%3E%26%22")),
            ("version eta v5", Some("../models/eta")),
            ("rollout/eta-v5", Some("../rollouts/eta-v5")),
            ("node 1003", Some("../nodes/1003")),
            ("contact ops", Some("../resources/contacts?filter=ops")),
            ("token/ci", Some("../resources/tokens?filter=ci")),
            ("cluster", None),
        ] {
            assert_eq!(address(about, &view).as_deref(), expected, "{about}");
        }
        assert!(link("model <b>&\"", &view).into_string().ends_with(">model &lt;b&gt;&amp;&quot;</a>"));
    }
}
