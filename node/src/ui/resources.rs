//! `/ui/jobs` and `/ui/alerts`: lists of declared resources, with what their controllers say of them.

use axum::Extension;
use jiff::Timestamp;
use maud::{Markup, html};
use serde::Deserialize;
use starling_proto::admin;
use tonic::Status;

use super::ask::Ask;
use super::documents;
use super::frame::{Page, Visit};
use super::parts::{Look, breaks, command, nothing, state};
use super::plot::sparkline;
use super::rates;
use super::table::{Column, Key, Table};
use super::view::View;

/// A kind of resources, and how its page is called.
pub(super) struct Kind {
    /// Name in documents, such as `Job`.
    name: &'static str,
    /// Path below `/ui/`, and plural in commands.
    pub(super) plural: &'static str,
    title: &'static str,
    /// Said if there are none, with the command that makes one.
    none: (&'static str, &'static str),
}

pub(super) const JOBS: Kind = Kind {
    name: "Job",
    plural: "jobs",
    title: "Jobs",
    none: (
        "There are no jobs yet. A job runs batch inference on files, tables or Kafka topics.",
        "starling apply -f job.yaml",
    ),
};

pub(super) const ALERTS: Kind = Kind {
    name: "Alert",
    plural: "alerts",
    title: "Alerts",
    none: (
        "There are no alerts yet. An alert has a metric, a threshold and contacts to notify.",
        "starling apply -f alerts.yaml",
    ),
};

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Resource {
    pub(super) name: String,
    /// Path of its kind, such as `jobs`.
    pub(super) plural: &'static str,
    /// Summary of the document.
    pub(super) summary: String,
    pub(super) is_going: bool,
    pub(super) status: ResourceStatus,
    /// Messages that a stream answers per second, oldest first.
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

const TABLE: Table<'static, Resource> =
    Table { kind: "resource", columns: &COLUMNS, name: |resource| &resource.name };

const COLUMNS: [Column<Resource>; 6] = [
    Column {
        title: "Name",
        class: "",
        key: |resource| Key::Text(resource.name.clone()),
        cell: |resource, view| Some(link(resource, view)),
    },
    Column {
        title: "State",
        class: "",
        key: |resource| Key::Text(resource.status.state.clone()),
        cell: |resource, _| Some(shown_state(resource)),
    },
    Column {
        title: "Summary",
        class: "wide",
        key: |_| Key::Nothing,
        cell: |resource, _| Some(html! { span.long { (resource.summary) } }),
    },
    Column {
        title: "",
        class: "wide",
        key: |_| Key::Nothing,
        cell: |resource, _| resource.series.as_deref().map(sparkline),
    },
    Column {
        title: "Next",
        class: "num wide",
        key: |resource| Key::Text(resource.status.next.clone()),
        cell: |resource, view| resource.status.next_run().map(|at| view.time(at)),
    },
    Column {
        title: "Since",
        class: "num",
        key: |resource| Key::Text(resource.status.since.clone()),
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

impl Resource {
    pub(super) fn of(resource: admin::Resource, plural: &'static str) -> Self {
        Self {
            name: resource.name,
            plural,
            summary: resource.summary,
            is_going: resource.going,
            // A controller that has not looked yet says nothing.
            status: serde_json::from_str(&resource.status).unwrap_or_default(),
            series: None,
        }
    }
}

pub(super) fn link(resource: &Resource, view: &View) -> Markup {
    let Resource { name, plural, .. } = resource;
    html! { a class=[breaks(name)] href=(view.link(&[*plural, name])) { (name) } }
}

pub(super) fn shown_state(resource: &Resource) -> Markup {
    let ResourceStatus { state: word, reason, .. } = &resource.status;
    let look = match word.as_str() {
        _ if resource.is_going => Some((Look::Waits, "being deleted")),
        "firing" | "failed" | "failing" | "expired" => Some((Look::Wrong, word.as_str())),
        "pending" | "waiting" | "paused" | "expiring" => Some((Look::Waits, word.as_str())),
        "noData" => Some((Look::Waits, "no data")),
        "noMatch" => Some((Look::Wrong, "matches nothing")),
        "noContact" => Some((Look::Wrong, "contact unreachable")),
        "secretMissing" => Some((Look::Wrong, "secret missing")),
        "running" => Some((Look::Moves, word.as_str())),
        _ => None,
    };
    html! {
        @if let Some((look, word)) = look { (state(look, word)) } @else { span.soft { (word) } }
        @if !reason.is_empty() { br; span.small.soft.long { (reason) } }
    }
}

pub(super) async fn gather(ask: &Ask, kind: &Kind) -> Result<Vec<Resource>, Status> {
    let resources = ask.all_resources(kind.name).await?;
    Ok(resources.into_iter().map(|resource| Resource::of(resource, kind.plural)).collect())
}

fn show(kind: &Kind, resources: &[Resource], view: &View) -> Markup {
    html! {
        div.lead {
            div { h1 { (kind.title) } (documents::kinds(kind.plural, view)) }
            (command(&format!("starling get {}", kind.plural)))
        }
        @if resources.is_empty() {
            (nothing(kind.none.0, kind.none.1))
        } @else {
            (TABLE.list(resources, view))
        }
    }
}

pub(super) async fn jobs(Extension(visit): Extension<Visit>) -> Page {
    let Visit { ask, view } = &visit;
    let mut jobs = gather(ask, &JOBS).await?;
    rates::add(ask, view, &TABLE, "job", &mut jobs, |job, values| job.series = Some(values)).await;
    visit.page(JOBS.title, &show(&JOBS, &jobs, view))
}

pub(super) async fn alerts(Extension(visit): Extension<Visit>) -> Page {
    let alerts = gather(&visit.ask, &ALERTS).await?;
    visit.page(ALERTS.title, &show(&ALERTS, &alerts, &visit.view))
}

#[cfg(test)]
mod tests {
    use starling_control::tokens::Role;

    use super::*;

    #[test]
    fn a_resource_is_shown_with_what_its_controller_says() {
        let declared = |name: &str, status: &str| {
            let (name, status) = (name.to_owned(), status.to_owned());
            Resource::of(admin::Resource { name, status, ..admin::Resource::default() }, ALERTS.plural)
        };
        let firing = r#"{"state":"firing","since":"2026-12-22T14:18:00Z","reason":"model <b>eta"}"#;
        let resources = [declared("errors", firing), declared("new", "")];
        let shown = show(&ALERTS, &resources, &View::of_test("/ui/alerts", Role::Viewer)).into_string();
        for part in [
            "<a href=\"./alerts/errors\">errors</a>",
            "firing</span><br><span class=\"small soft long\">model &lt;b&gt;eta</span>",
            ">14:18</time>",
        ] {
            assert!(shown.contains(part), "{part}: {shown}");
        }
        assert!(!shown.contains("Next"), "no alert has one: {shown}");
    }
}
