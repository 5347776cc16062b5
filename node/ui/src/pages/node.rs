//! `/ui/nodes/{node}`: how busy a node is, what it has loaded, and its log.

use axum::extract::{Form, Path};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use jiff::{SignedDuration, Timestamp};
use maud::{Html, html};
use serde::Deserialize;
use starling_api::protocol::{REMOVAL_IN_PROGRESS, REMOVAL_LOSES_DATA, REMOVAL_WITHOUT_FLAG, is_removal};
use starling_domain::handover::HANDOVER_SINCE;
use starling_proto::admin::series_request::About;
use starling_proto::admin::series_response::Line;
use starling_proto::admin::{
    ClusterStatusRequest, ListRequest, ListVersionsResponse, RemoveNodeRequest, SeriesRequest,
    SeriesResponse, Version,
};
use tonic::Status;
use uuid::Uuid;

use super::logs::{self, LogData};
use super::nodes::{NodeRow, drain_or_undrain, render_state};
use crate::action::PageAction;
use crate::admin_client::AdminApi;
use crate::frame::{Page, PageError, PageRequest};
use crate::layout;
use crate::parts::{Tone, command, heading, state};
use crate::plot::{self, Plot};
use crate::section::or_error;
use crate::span::TimeRange;
use crate::table::{ColumnDef, HtmlTable, SortKey};
use crate::view::PageContext;

struct NodePage {
    node: NodeRow,
    /// Address for other nodes.
    address: String,
    series: Result<SeriesResponse, Status>,
    node_versions: Result<Vec<NodeVersion>, Status>,
    log: Result<LogData, Status>,
}

/// A version that the node has, or should have.
#[derive(Debug, PartialEq)]
struct NodeVersion {
    model: String,
    /// Model and label, such as `eta v5`.
    name: String,
    /// The reason why the version is not loaded; empty if it is loading. `None` if it is loaded.
    missing: Option<String>,
}

const VERSIONS: HtmlTable<'static, NodeVersion> =
    HtmlTable { kind: "version", columns: &COLUMNS, name: |version| &version.name };

const COLUMNS: [ColumnDef<NodeVersion>; 3] = [
    ColumnDef {
        title: "Version",
        class: "",
        key: |version| SortKey::Text(version.name.clone()),
        cell: |version, view| {
            Some(html! { a href=(view.link(&["models", &version.model])) { (version.name) } })
        },
    },
    ColumnDef {
        title: "State",
        class: "",
        key: |version| SortKey::Text(state_label(version).1.to_owned()),
        cell: |version, _| {
            let (tone, state_label) = state_label(version);
            Some(tone.map_or_else(|| html! { span.soft { (state_label) } }, |tone| state(tone, state_label)))
        },
    },
    ColumnDef {
        title: "Reason",
        class: "",
        key: |_| SortKey::Nothing,
        cell: |version, _| {
            let reason = version.missing.as_deref().filter(|reason| !reason.is_empty());
            reason.map(|reason| html! { span.long { (reason) } })
        },
    },
];

fn state_label(version: &NodeVersion) -> (Option<Tone>, &'static str) {
    match version.missing.as_deref() {
        None => (None, "loaded"),
        Some("") => (Some(Tone::Moves), "loading"),
        Some(_) => (Some(Tone::Error), "missing"),
    }
}

/// Returns the versions that a node has or should have. Missing versions come first.
fn versions_on_node(node_id: u64, versions: Vec<Version>) -> Vec<NodeVersion> {
    let to_row = |Version { model, label, loaded_on, missing_on, .. }: Version| {
        let absence = missing_on.into_iter().find(|absence| absence.node_id == node_id);
        let missing = absence.map(|absence| absence.reason);
        let is_placed_here = missing.is_some() || loaded_on.contains(&node_id);
        is_placed_here.then(|| NodeVersion { name: format!("{model} {label}"), model, missing })
    };
    let mut node_versions: Vec<NodeVersion> = versions.into_iter().filter_map(to_row).collect();
    node_versions.sort_by_key(|version| version.missing.is_none());
    node_versions
}

async fn gather(api: &AdminApi, view: &PageContext, node_id: u64) -> Result<NodePage, Status> {
    let known = ListRequest { stale: true, ..ListRequest::default() };
    let node = api.list_nodes(known.clone()).await?.nodes.into_iter().find(|node| node.node_id == node_id);
    let node =
        node.ok_or_else(|| Status::not_found(format!("Node {node_id} is not a member of the cluster")))?;
    let about = Some(About::NodeId(node_id));
    let span_s = TimeRange::new(view).seconds;
    let series = SeriesRequest { about, span_s, ..SeriesRequest::default() };
    let (series, versions, log) =
        tokio::join!(api.series(series), api.list_versions(known), logs::gather(api, view, Some(node_id)));
    let node_versions =
        versions.map(|ListVersionsResponse { versions, .. }| versions_on_node(node_id, versions));
    Ok(NodePage { address: node.peer_address.clone(), node: NodeRow::from(node), series, node_versions, log })
}

fn show(page: &NodePage, view: &PageContext) -> Html {
    let NodePage { node, address, series, node_versions, log } = page;
    let role = match (node.leads, node.votes) {
        (true, _) => "Leader",
        (false, true) => "Voting member",
        (false, false) if node.is_non_voting => "Non-voting member",
        (false, false) => "Member without a vote, until a voter has to be replaced",
    };

    html! {
        div.lead {
            div {
                p.way { a href=(view.link(&["nodes"])) { "Nodes" } " /" }
                h1 { "Node " (node.id) }
                p { (render_state(node)) }
                p { (role) ", Starling " (node.version) ", peer address " (address) }
            }
            div.actions { (drain_or_undrain(node, view).offer(view)) (remove_action(node, view).offer(view)) }
        }
        section {
            header {
                h2 { "Load" }
                (TimeRange::new(view).choice(view))
                (command(&format!("starling describe node {}", node.id)))
            }
            (or_error(series, |series| plots(&node.id, series, view)))
        }
        section {
            (heading("Versions", "starling get versions"))
            (or_error(node_versions, |node_versions| html! {
                @if node_versions.is_empty() {
                    p.soft { "No model versions are placed on this node." }
                } @else {
                    (VERSIONS.list(node_versions, view))
                }
            }))
        }
        section {
            (heading("Log", &format!("starling logs --node {}", node.id)))
            (logs::show(log, false, view))
            @if view.may("Logs") {
                p.more { a href=(view.link(&["logs"])) { "Search the logs of all nodes" } }
            }
        }
    }
}

fn plots(node: &str, series: &SeriesResponse, view: &PageContext) -> Html {
    html! {
        @if !series.missing.is_empty() {
            p.wait { "The node did not report its metrics." }
        }
        div.plots { @for line in &series.lines { (plot(node, line, series, view)) } }
    }
}

fn plot(node: &str, line: &Line, series: &SeriesResponse, view: &PageContext) -> Html {
    let (scale, unit) = if line.unit == "ratio" { (100.0, "%") } else { (1.0, "") };
    let values: Vec<Option<f64>> =
        line.values.iter().map(|value| (!value.is_nan()).then_some(value * scale)).collect();
    let newest = values.iter().rev().flatten().next();
    let newest = newest.map_or_else(|| "unknown".to_owned(), |value| format!("{value:.1}{unit}"));
    let plot = Plot {
        title: &line.signal,
        alt_text: &format!("{} of node {node}: now {newest}", line.signal),
        from: Timestamp::from_second(series.start_unix_s as i64).unwrap_or_default(),
        step: SignedDuration::from_secs(series.step_s as i64),
        lines: &[plot::PlotLine { name: "", class: "new", values: &values, band: &[] }],
        unit,
        is_from_zero: true,
        limit: None,
        changes: &[],
    };
    plot.show(view)
}

fn remove_action(node: &NodeRow, view: &PageContext) -> PageAction<'static> {
    let id = &node.id;
    PageAction {
        id: format!("remove-{id}"),
        call: "RemoveNode",
        to: view.link(&["nodes", id, "remove"]),
        button: "Remove",
        class: "risky",
        question: format!("Remove node {id} from the cluster permanently?"),
        effect: "The node hands over its data and stops, and can rejoin only with an empty data directory. Drain it first if it serves traffic.",
        command: format!("starling node remove {id}"),
        seen: None,
    }
}

pub(crate) async fn page(page_request: PageRequest, Path(node_id): Path<u64>) -> Page {
    let page = gather(&page_request.api, &page_request.view, node_id).await?;
    page_request.page(&format!("Node {node_id}"), &show(&page, &page_request.view))
}

#[derive(Debug, Deserialize)]
pub(crate) struct RemoveForm {
    request: String,
    /// Whether the user has seen which data could be lost.
    #[serde(default)]
    anyway: bool,
}

pub(crate) async fn remove(
    page_request: PageRequest,
    Path(node_id): Path<u64>,
    Form(RemoveForm { request, anyway }): Form<RemoveForm>,
) -> Result<Response, PageError> {
    let level = page_request.api.cluster_status(ClusterStatusRequest::default()).await?.feature_level;
    // With `if_safe`, the cluster refuses a removal that could lose data. Older feature levels lack this check.
    let if_safe = !anyway && level >= HANDOVER_SINCE.get();
    let (text, may_lose_data) = match page_request
        .api
        .remove_node(RemoveNodeRequest { node_id, request_id: request.clone(), if_safe })
        .await
    {
        Err(status) if is_removal(&status, REMOVAL_LOSES_DATA) => {
            (status.message().trim_end_matches(REMOVAL_WITHOUT_FLAG).to_owned(), true)
        }
        Err(status) if is_removal(&status, REMOVAL_IN_PROGRESS) => (status.message().to_owned(), false),
        answer => return page_request.done(&page_request.view.link(&["nodes"]), &answer?.notice).await,
    };

    // Forcing the removal is a new request. Waiting for a removal in progress repeats the same request id.
    let (title, button, request) = if may_lose_data {
        (format!("Removing node {node_id} may lose data"), "Remove anyway", Uuid::now_v7().to_string())
    } else {
        (format!("Node {node_id} is being removed"), "Wait for the result", request)
    };
    let view = &page_request.view;
    let id = node_id.to_string();
    let content = html! {
        section {
            h1 { (title) }
            p { (text) "." }
            form method="post" action=(view.link(&["nodes", &id, "remove"])) {
                input type="hidden" name="request" value=(request);
                input type="hidden" name="anyway" value=(anyway || may_lose_data);
                div.actions {
                    button.risky[may_lose_data] { (button) }
                    a href=(view.link(&["nodes"])) { "Back to the nodes" }
                }
            }
        }
    };

    let status = if may_lose_data { StatusCode::CONFLICT } else { StatusCode::ACCEPTED };
    Ok((status, layout::page(view, &title, false, &content)).into_response())
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::VersionAbsence;
    use starling_resources::tokens::Role;

    use super::*;

    fn version(label: &str, loaded_on: &[u64], missing_on: &[(u64, &str)]) -> Version {
        let absence = |(node_id, reason): &(u64, &str)| VersionAbsence {
            node_id: *node_id,
            reason: (*reason).to_owned(),
        };
        Version {
            model: "eta".to_owned(),
            label: label.to_owned(),
            loaded_on: loaded_on.to_vec(),
            missing_on: missing_on.iter().map(absence).collect(),
            ..Version::default()
        }
    }

    fn node_page() -> NodePage {
        let line = |signal: &str, unit: &str, values: &[f64]| Line {
            signal: signal.to_owned(),
            unit: unit.to_owned(),
            values: values.to_vec(),
            ..Line::default()
        };
        let lines = vec![
            line("cpu", "ratio", &[0.25, f64::NAN, 0.5]),
            line("requestRate", "rate", &[12.0, 96.5, f64::NAN]),
        ];

        let versions = vec![
            version("v4", &[7, 8], &[]),
            version("v5", &[8], &[(7, "no room for <b>&\"")]),
            version("v6", &[], &[(7, ""), (8, "")]),
            version("v3", &[8], &[]),
        ];

        NodePage {
            node: NodeRow { id: "7".to_owned(), votes: true, is_alive: true, ..NodeRow::default() },
            address: "10.0.0.7:8003".to_owned(),
            series: Ok(SeriesResponse {
                start_unix_s: 1_797_946_320,
                step_s: 60,
                lines,
                ..SeriesResponse::default()
            }),
            node_versions: Ok(versions_on_node(7, versions)),
            log: Ok(LogData::default()),
        }
    }

    fn render(page: &NodePage, role: Role) -> String {
        show(page, &PageContext::for_test("/ui/nodes/7?span=6h", role)).into_string()
    }

    #[test]
    fn a_node_shows_its_load_and_its_missing_versions_with_reasons() {
        let page = render(&node_page(), Role::Admin);
        for part in [
            "<h1>Node 7</h1>",
            "aria-label=\"cpu of node 7: now 50.0%\"",
            "aria-label=\"requestRate of node 7: now 96.5\"",
            "<a href=\"?span=6h\" aria-current=\"true\">6 h</a>",
            "no room for &lt;b&gt;&amp;&quot;",
            "loading</span>",
            "action=\"../nodes/7/drain\"",
            "action=\"../nodes/7/remove\"",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
        let positions = ["eta v5", "eta v6", "eta v4"].map(|name| page.find(&format!(">{name}</a>")));
        assert!(positions.is_sorted() && positions[0].is_some(), "missing ones come first: {page}");
        assert!(!page.contains("eta v3"), "only another node has it: {page}");
    }

    #[test]
    fn a_section_that_fails_to_load_shows_the_reason_and_the_others_stay() {
        let silent = NodePage {
            series: Err(Status::unavailable("no <answer>")),
            log: Err(Status::permission_denied("this takes the role deployer")),
            ..node_page()
        };
        let page = render(&silent, Role::Viewer);
        for part in
            ["no &lt;answer&gt;", "this takes the role deployer", "eta v4", "Remove requires the role admin."]
        {
            assert!(page.contains(part), "{part}: {page}");
        }
    }
}
