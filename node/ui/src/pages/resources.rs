//! `/ui/jobs` and `/ui/alerts`: lists of declared resources, with their status.

use jiff::Timestamp;
use maud::{Html, html};
use serde::Deserialize;
use starling_proto::admin;
use tonic::Status;

use super::documents;
use super::silences::{self, SILENCED};
use crate::admin_client::AdminApi;
use crate::frame::{Page, PageRequest};
use crate::parts::{Tone, command, empty_state, message, state, wrap_class};
use crate::plot::sparkline;
use crate::rates;
use crate::table::{ColumnDef, HtmlTable, SortKey};
use crate::view::PageContext;

/// A resource kind, and the names of its page.
pub(super) struct KindPage {
    /// Name in documents, such as `Job`.
    name: &'static str,
    /// Path below `/ui/`, and plural in commands.
    pub(super) plural: &'static str,
    title: &'static str,
    empty_message: &'static str,
    create_command: &'static str,
}

pub(super) const JOBS: KindPage = KindPage {
    name: "Job",
    plural: "jobs",
    title: "Jobs",
    empty_message: "There are no jobs yet. A job runs batch inference on files, tables or Kafka topics.",
    create_command: "starling apply -f job.yaml",
};

pub(super) const ALERTS: KindPage = KindPage {
    name: "Alert",
    plural: "alerts",
    title: "Alerts",
    empty_message: "There are no alerts yet. An alert has a metric, a threshold and contacts to notify.",
    create_command: "starling apply -f alerts.yaml",
};

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct ResourceRow {
    pub(super) name: String,
    /// Path of its kind, such as `jobs`.
    pub(super) plural: &'static str,
    pub(super) summary: String,
    pub(super) is_terminating: bool,
    pub(super) status: ResourceStatus,
    /// Messages that a stream scores per second, oldest first.
    pub(super) series: Option<Vec<f64>>,
}

/// Status of a resource, as its controller reports it.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct ResourceStatus {
    /// Such as `firing`.
    pub(super) state: String,
    reason: String,
    since: String,
    next: String,
}

const TABLE: HtmlTable<'static, ResourceRow> =
    HtmlTable { kind: "resource", columns: &COLUMNS, name: |resource| &resource.name };

const COLUMNS: [ColumnDef<ResourceRow>; 6] = [
    ColumnDef {
        title: "Name",
        class: "",
        key: |resource| SortKey::Text(resource.name.clone()),
        cell: |resource, view| Some(link(resource, view)),
    },
    ColumnDef {
        title: "State",
        class: "",
        key: |resource| SortKey::Text(resource.status.state.clone()),
        cell: |resource, _| Some(render_state(resource)),
    },
    ColumnDef {
        title: "Summary",
        class: "wide",
        key: |_| SortKey::Nothing,
        cell: |resource, _| Some(html! { span.long { (resource.summary) } }),
    },
    ColumnDef {
        title: "",
        class: "wide",
        key: |_| SortKey::Nothing,
        cell: |resource, _| resource.series.as_deref().map(sparkline),
    },
    ColumnDef {
        title: "Next",
        class: "num wide",
        key: |resource| SortKey::Text(resource.status.next.clone()),
        cell: |resource, view| resource.status.next_run().map(|at| view.time_with_zone(at)),
    },
    ColumnDef {
        title: "Since",
        class: "num",
        key: |resource| SortKey::Text(resource.status.since.clone()),
        cell: |resource, view| resource.status.since().map(|at| view.time(at)),
    },
];

impl ResourceStatus {
    fn since(&self) -> Option<Timestamp> {
        self.since.parse().ok()
    }

    /// Time of the next scheduled run.
    pub(super) fn next_run(&self) -> Option<Timestamp> {
        self.next.parse().ok()
    }
}

impl ResourceRow {
    pub(super) fn new(resource: admin::Resource, plural: &'static str) -> Self {
        Self {
            name: resource.name,
            plural,
            summary: resource.summary,
            is_terminating: resource.going,
            // The status is empty until the controller has processed the resource.
            status: serde_json::from_str(&resource.status).unwrap_or_default(),
            series: None,
        }
    }
}

pub(super) fn link(resource: &ResourceRow, view: &PageContext) -> Html {
    let ResourceRow { name, plural, .. } = resource;
    html! { a class=[wrap_class(name)] href=(view.link(&[*plural, name])) { (name) } }
}

pub(super) fn render_state(resource: &ResourceRow) -> Html {
    let ResourceStatus { state: word, reason, .. } = &resource.status;
    let tone = match word.as_str() {
        _ if resource.is_terminating => Some((Tone::Waits, "being deleted")),
        "firing" | "failed" | "failing" | "expired" => Some((Tone::Error, word.as_str())),
        "pending" | "waiting" | "paused" | "expiring" | SILENCED => Some((Tone::Waits, word.as_str())),
        "noData" => Some((Tone::Waits, "no data")),
        "noMatch" => Some((Tone::Error, "matches nothing")),
        "noContact" => Some((Tone::Error, "contact unreachable")),
        "secretMissing" => Some((Tone::Error, "secret missing")),
        "running" => Some((Tone::Moves, word.as_str())),
        _ => None,
    };
    html! {
        @if let Some((tone, word)) = tone { (state(tone, word)) } @else { span.soft { (word) } }
        @if !reason.is_empty() { br; span.small.soft.long { (message(reason)) } }
    }
}

pub(super) async fn gather(api: &AdminApi, kind: &KindPage) -> Result<Vec<ResourceRow>, Status> {
    let resources = api.all_resources(kind.name).await?;
    Ok(resources.into_iter().map(|resource| ResourceRow::new(resource, kind.plural)).collect())
}

fn show(kind: &KindPage, resources: &[ResourceRow], view: &PageContext) -> Html {
    html! {
        div.lead {
            div { h1 { (kind.title) } (documents::kinds(kind.plural, view)) }
            (command(&format!("starling get {}", kind.plural)))
        }
        @if resources.is_empty() {
            (empty_state(kind.empty_message, kind.create_command))
        } @else {
            (TABLE.list(resources, view))
        }
    }
}

pub(crate) async fn jobs(page_request: PageRequest) -> Page {
    let PageRequest { api, view } = &page_request;
    let mut jobs = gather(api, &JOBS).await?;
    rates::add(api, view, &TABLE, "job", &mut jobs, |job, values| job.series = Some(values)).await;
    page_request.page(JOBS.title, &show(&JOBS, &jobs, view))
}

pub(crate) async fn alerts(page_request: PageRequest) -> Page {
    let PageRequest { api, view } = &page_request;
    let (alerts, silences, overview) =
        tokio::join!(gather(api, &ALERTS), silences::gather(api, view.now), api.overview());
    let mut alerts = alerts?;
    let silences = silences.unwrap_or_default();
    let findings = overview.iter().flat_map(|overview| &overview.findings);
    for finding in findings.filter(|finding| silences::covers_finding(&silences, finding)) {
        let alert =
            alerts.iter_mut().find(|alert| finding.about.strip_prefix("alert ") == Some(alert.name.as_str()));
        if let Some(alert) = alert.filter(|alert| alert.status.state == "firing") {
            SILENCED.clone_into(&mut alert.status.state);
        }
    }
    page_request.page(ALERTS.title, &show(&ALERTS, &alerts, &page_request.view))
}

#[cfg(test)]
mod tests {
    use starling_resources::tokens::Role;

    use super::*;

    #[test]
    fn a_resource_is_listed_with_the_status_from_its_controller() {
        let declared = |name: &str, status: &str| {
            let name = name.to_owned();
            let status = status.to_owned();
            ResourceRow::new(admin::Resource { name, status, ..admin::Resource::default() }, ALERTS.plural)
        };
        let firing = r#"{"state":"firing","since":"2026-12-22T14:18:00Z","reason":"model <b>eta"}"#;
        let resources = [declared("errors", firing), declared("new", "")];
        let html =
            show(&ALERTS, &resources, &PageContext::for_test("/ui/alerts", Role::Viewer)).into_string();
        for part in [
            "<a href=\"./alerts/errors\">errors</a>",
            "firing</span><br><span class=\"small soft long\">model &lt;b&gt;eta</span>",
            ">14:18</time>",
        ] {
            assert!(html.contains(part), "{part}: {html}");
        }
        assert!(!html.contains("Next"), "no alert has one: {html}");
    }
}
