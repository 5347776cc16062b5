//! `/ui/alerts/{alert}`: an alert's firing subjects, notifications, current values and silences.

use std::time::Duration;

use axum::extract::Path;
use jiff::Timestamp;
use maud::{Html, html};
use serde::Deserialize;
use starling_api::deliveries::state_name;
use starling_monitoring::alerts::Alert as Spec;
use starling_proto::admin::test_alert_response::Reading;
use starling_proto::admin::{GetResourceRequest, ResourceDetail};
use tonic::Status;

use super::alert_history::{self, AlertHistory};
use super::documents;
use super::resources::{self, ALERTS, ResourceRow};
use super::silences::{self, SILENCED, SilenceRow};
use crate::admin_client::AdminApi;
use crate::frame::{Page, PageRequest};
use crate::parts::{Tone, excerpt_note, heading, state};
use crate::section::or_error;
use crate::table::{ColumnDef, HtmlTable, SortKey};
use crate::view::PageContext;
use crate::{declared, subject};

/// Maximum number of subjects that are listed.
const DISPLAYED_MAX: usize = 50;
/// Longest wait for current values from the leader. After it, the page shows those stored in the alert's status.
const CURRENT_VALUES_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug)]
struct Alert {
    resource: ResourceRow,
    document: String,
    /// `None` if a newer release has written the document.
    spec: Option<Spec>,
    episodes: Vec<Episode>,
    silences: Result<Vec<SilenceRow>, Status>,
    /// A reading is the result of evaluating the alert's condition for one subject now.
    readings: Result<Vec<Reading>, Status>,
    history: Result<AlertHistory, Status>,
}

/// The state of the alert for one subject, from when it becomes pending until it is resolved.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Episode {
    /// Such as `model eta`.
    #[serde(skip)]
    about: String,
    /// `pending`, `firing`, `silenced` or `clearing`.
    state: String,
    since: String,
    /// A description of the values.
    why: String,
}

const EPISODES: HtmlTable<'static, Episode> =
    HtmlTable { kind: "fires", columns: &EPISODE_COLUMNS, name: |episode| &episode.about };
const READINGS: HtmlTable<'static, Reading> =
    HtmlTable { kind: "sees", columns: &READING_COLUMNS, name: |reading| &reading.about };

const EPISODE_COLUMNS: [ColumnDef<Episode>; 4] = [
    ColumnDef {
        title: "Subject",
        class: "",
        key: |_| SortKey::Nothing,
        cell: |episode, view| Some(subject::link(&episode.about, view)),
    },
    ColumnDef {
        title: "State",
        class: "",
        key: |_| SortKey::Nothing,
        cell: |episode, _| {
            let tone = if episode.state == "firing" { Tone::Error } else { Tone::Waits };
            Some(state(tone, state_name(&episode.state)))
        },
    },
    ColumnDef {
        title: "Current value",
        class: "",
        key: |_| SortKey::Nothing,
        cell: |episode, _| Some(html! { span.long { (episode.why) } }),
    },
    ColumnDef {
        title: "Since",
        class: "num",
        key: |_| SortKey::Nothing,
        cell: |episode, view| episode.since.parse().ok().map(|since: Timestamp| view.time(since)),
    },
];

const READING_COLUMNS: [ColumnDef<Reading>; 3] = [
    ColumnDef {
        title: "Subject",
        class: "",
        key: |reading| SortKey::Text(reading.about.clone()),
        cell: |reading, view| Some(subject::link(&reading.about, view)),
    },
    ColumnDef {
        title: "Condition",
        class: "",
        key: |reading| SortKey::Text(holds(reading).to_owned()),
        cell: |reading, _| {
            let word = holds(reading);
            Some(match reading.holds {
                Some(true) => state(Tone::Error, word),
                _ => html! { span.soft { (word) } },
            })
        },
    },
    ColumnDef {
        title: "Current value",
        class: "",
        key: |_| SortKey::Nothing,
        cell: |reading, _| Some(html! { span.long { (reading.says) } }),
    },
];

fn holds(reading: &Reading) -> &'static str {
    match reading.holds {
        Some(true) => "met",
        Some(false) => "not met",
        None => "no data",
    }
}

impl Episode {
    fn new(detail: &ResourceDetail) -> Option<Self> {
        Some(Self { about: detail.about.clone(), ..serde_json::from_str(&detail.json).ok()? })
    }
}

async fn gather(api: &AdminApi, name: String, now: Timestamp) -> Result<Alert, Status> {
    let request = GetResourceRequest { kind: ALERTS.plural.to_owned(), name, stale: true };
    let alert = api.get_resource(request.clone()).await?;

    // Only a read through the leader has the current values.
    let current = async {
        let is_needed = !alert.details.is_empty() && !api.is_cut_off;
        let call = is_needed.then(|| api.get_resource(GetResourceRequest { stale: false, ..request }))?;
        tokio::time::timeout(CURRENT_VALUES_TIMEOUT, call).await.ok()?.ok()
    };
    let (current, silences, readings, history) = tokio::join!(
        current,
        silences::gather(api, now),
        api.test_alert(alert.document.clone()),
        alert_history::gather(api, &alert),
    );

    let mark_outdated =
        |episode: Episode| Episode { why: format!("unknown (earlier: {})", episode.why), ..episode };
    let mut episodes: Vec<Episode> = match current {
        Some(current) => current.details.iter().filter_map(Episode::new).collect(),
        None => alert.details.iter().filter_map(Episode::new).map(mark_outdated).collect(),
    };
    let known_silences = silences.as_deref().unwrap_or_default();
    for episode in &mut episodes {
        if episode.state == "firing" && silences::covers(known_silences, &alert.name, &episode.about) {
            SILENCED.clone_into(&mut episode.state);
        }
    }
    let is_silenced =
        episodes.iter().any(|it| it.state == SILENCED) && episodes.iter().all(|it| it.state != "firing");
    let mut resource = ResourceRow::new(alert.clone(), ALERTS.plural);
    if is_silenced {
        SILENCED.clone_into(&mut resource.status.state);
    }

    Ok(Alert {
        document: alert.document.clone(),
        spec: starling_resources::document::spec(&alert.document),
        episodes,
        resource,
        silences,
        readings: readings.map(|answer| answer.readings),
        history,
    })
}

fn show(alert: &Alert, view: &PageContext) -> Html {
    let ResourceRow { name, summary, is_terminating, .. } = &alert.resource;
    let subjects = alert.episodes.iter().map(|episode| episode.about.as_str());
    html! {
        div.lead {
            div {
                p.way { a href=(view.link(&["alerts"])) { "Alerts" } " /" }
                h1.long { (name) }
                p { (resources::render_state(&alert.resource)) }
                p.long { "Condition: " (summary) }
                @if let Some(spec) = &alert.spec { (recipients(spec, view)) }
            }
            @if !is_terminating { div.actions { (silences::offer(name, subjects, alert.silences.as_deref().unwrap_or_default(), view)) } }
        }
        @if !alert.episodes.is_empty() {
            section {
                (heading("Active", &format!("starling describe alert {name}")))
                (EPISODES.excerpt(&alert.episodes[..alert.episodes.len().min(DISPLAYED_MAX)], view))
                (excerpt_note(DISPLAYED_MAX, alert.episodes.len(), "subjects", &html! { "The command above lists all of them." }))
            }
        }
        (or_error(&alert.silences, |held| silences::list(name, held, view)))
        section {
            (heading("Current evaluation", &format!("starling alert test {name}")))
            (or_error(&alert.readings, |readings| render_evaluation(readings, view)))
        }
        (alert_history::section(name, &alert.history, view))
        (declared::section(ALERTS.plural, name, &alert.document, view))
    }
}

/// Shows the contacts, the severity and the runbook.
fn recipients(spec: &Spec, view: &PageContext) -> Html {
    html! {
        p {
            "Severity " (spec.severity.name()) ", notifies "
            @if spec.notify.is_empty() { "nobody" }
            @for (index, contact) in spec.notify.iter().enumerate() {
                @if index > 0 { ", " }
                a href=(documents::address("contacts", contact, view)) { (contact) }
            }
        }
        @if let Some(runbook) = &spec.runbook { p.long { "Runbook: " (link_if_http(runbook)) } }
    }
}

/// A link, if the text is the address of a page. Other addresses could run scripts.
fn link_if_http(text: &str) -> Html {
    let begins =
        |scheme: &str| text.get(..scheme.len()).is_some_and(|begin| begin.eq_ignore_ascii_case(scheme));
    html! {
        @if begins("https://") || begins("http://") { a href=(text) { (text) } } @else { (text) }
    }
}

/// Renders the current evaluation of the alert's condition for each subject.
fn render_evaluation(readings: &[Reading], view: &PageContext) -> Html {
    html! {
        @if readings.is_empty() {
            p.soft { "The condition is not met for anything now." }
        } @else {
            (READINGS.list(readings, view))
        }
    }
}

pub(crate) async fn page(page_request: PageRequest, Path(name): Path<String>) -> Page {
    let alert = gather(&page_request.api, name, page_request.view.now).await?;
    page_request.page(&alert.resource.name, &show(&alert, &page_request.view))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use starling_resources::tokens::Role;

    use super::*;

    fn render(runbook: &str, readings: Result<Vec<Reading>, Status>) -> String {
        let spec = json!({
            "when": { "signal": "errorRatio", "above": "1%" }, "severity": "critical",
            "notify": ["ops", "oncall"], "runbook": runbook,
        });
        let document = json!({ "kind": "Alert", "spec": spec }).to_string();
        let episode = json!({
            "state": "firing", "since": "2026-12-22T14:18:00Z", "why": "errorRatio is 2% <b>&\"", "told": 7,
        });
        let detail = ResourceDetail { about: "model <b>&\"".to_owned(), json: episode.to_string() };
        let alert = Alert {
            resource: ResourceRow {
                name: "errors".to_owned(),
                summary: "errorRatio above 1% over 1m".to_owned(),
                ..ResourceRow::default()
            },
            spec: starling_resources::document::spec(&document),
            document,
            episodes: Episode::new(&detail).into_iter().collect(),
            silences: Ok(Vec::new()),
            readings,
            history: Ok(AlertHistory::default()),
        };
        show(&alert, &PageContext::for_test("/ui/alerts/errors", Role::Deployer)).into_string()
    }

    #[test]
    fn an_alert_shows_its_firing_subjects_and_its_contacts() {
        let reading = |about: &str, holds| Reading {
            about: about.to_owned(),
            says: "errorRatio is 2%, of 340 requests".to_owned(),
            holds,
        };
        let readings = vec![reading("model <i>", Some(true)), reading("model b", None)];
        let page = render("https://wiki.example.org/errors?a=<b>&\"", Ok(readings));
        for part in [
            "Condition: errorRatio above 1% over 1m",
            "Severity critical, notifies ",
            ">oncall</a>",
            "<a href=\"https://wiki.example.org/errors?a=&lt;b&gt;&amp;&quot;\">",
            "<a class=\"long\" href=\"../models/%3Cb%3E%26%22\">model &lt;b&gt;&amp;&quot;</a>",
            "errorRatio is 2% &lt;b&gt;&amp;&quot;",
            ">14:18</time>",
            "met</span>",
            "no data",
            "model &lt;i&gt;",
            "This alert has not fired yet.",
            "Silence alert errors?",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
        assert!(!page.contains("<b>&") && !page.contains("<i>"), "{page}");
    }

    #[test]
    fn only_addresses_of_pages_become_links_and_a_missing_answer_leaves_the_rest() {
        for runbook in ["javascript:alert(1)", "data:text/html,x", "//example.org", "call Ann"] {
            let page = render(runbook, Err(Status::unavailable("there is no <b>leader")));
            assert!(page.contains(&format!("Runbook: {runbook}<")), "{page}");
            assert!(page.contains("there is no &lt;b&gt;leader") && page.contains("Manifest"), "{page}");
        }
        assert!(render("HTTP://wiki", Ok(Vec::new())).contains("<a href=\"HTTP://wiki\">"));
    }
}
