//! `/ui/nodes`: the members of the cluster, and actions to drain them.

use axum::extract::{Form, Path};
use maud::{Html, html};
use starling_proto::admin::{self, DrainNodeRequest, ListRequest, UndrainNodeRequest};
use tonic::Status;

use crate::action::{ActionForm, ActionResult, PageAction};
use crate::admin_client::AdminApi;
use crate::formatting::{number, percent};
use crate::frame::{Page, PageRequest};
use crate::parts::{Tone, bar, command, state};
use crate::plot::sparkline;
use crate::rates;
use crate::table::{ColumnDef, HtmlTable, SortKey};
use crate::view::PageContext;

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct NodeRow {
    pub(super) id: String,
    pub(super) leads: bool,
    pub(super) votes: bool,
    /// Whether it was started with `--non-voting`. Other nodes without a vote may get one.
    pub(super) is_non_voting: bool,
    pub(super) is_alive: bool,
    pub(super) is_unhealthy: bool,
    pub(super) is_draining: bool,
    pub(super) version: String,
    /// Used share of the processors, and of the memory.
    pub(super) cpu: Option<f64>,
    pub(super) memory: Option<f64>,
    pub(super) disk_free: Option<f64>,
    pub(super) per_second: Option<f64>,
    /// Requests per second, oldest first.
    pub(super) series: Option<Vec<f64>>,
}

pub(super) const TABLE: HtmlTable<'static, NodeRow> =
    HtmlTable { kind: "node", columns: &COLUMNS, name: |node| &node.id };

const COLUMNS: [ColumnDef<NodeRow>; 9] = [
    ColumnDef {
        title: "Node",
        class: "",
        key: |node| SortKey::Text(node.id.clone()),
        cell: |node, view| Some(name(node, view)),
    },
    ColumnDef {
        title: "State",
        class: "",
        key: |node| SortKey::Text(state_label(node).1.to_owned()),
        cell: |node, _| Some(render_state(node)),
    },
    ColumnDef {
        title: "CPU",
        class: "num",
        key: |node| SortKey::Number(node.cpu),
        cell: |node, _| node.cpu.map(used),
    },
    ColumnDef {
        title: "Memory",
        class: "num wide",
        key: |node| SortKey::Number(node.memory),
        cell: |node, _| node.memory.map(used),
    },
    ColumnDef {
        title: "Disk free",
        class: "num",
        key: |node| SortKey::Number(node.disk_free),
        cell: |node, _| node.disk_free.map(|free| html! { (percent(free)) }),
    },
    ColumnDef {
        title: "",
        class: "wide",
        key: |_| SortKey::Nothing,
        cell: |node, _| node.series.as_deref().map(sparkline),
    },
    ColumnDef {
        title: "Requests/s",
        class: "num",
        key: |node| SortKey::Number(node.per_second),
        cell: |node, _| node.per_second.map(|rate| html! { (number(rate)) }),
    },
    ColumnDef {
        title: "Version",
        class: "wide",
        key: |node| SortKey::Text(node.version.clone()),
        cell: |node, _| Some(html! { (node.version) }),
    },
    ColumnDef {
        title: "Actions",
        class: "wide",
        key: |_| SortKey::Nothing,
        // The overview shows no buttons.
        cell: |node, view| {
            let is_offered = view.section() == "nodes" && view.may("DrainNode");
            is_offered.then(|| drain_or_undrain(node, view).offer(view))
        },
    },
];

impl From<admin::Node> for NodeRow {
    fn from(node: admin::Node) -> Self {
        let load = node.load.unwrap_or_default();
        Self {
            id: node.node_id.to_string(),
            leads: node.leader,
            votes: node.role == "voter",
            is_non_voting: node.non_voting,
            is_alive: node.alive,
            is_unhealthy: !node.problem.is_empty(),
            is_draining: node.draining,
            version: node.starling_version,
            cpu: load.cpu,
            memory: load.memory,
            disk_free: load.disk_free,
            per_second: load.requests_per_second,
            series: None,
        }
    }
}

fn name(node: &NodeRow, view: &PageContext) -> Html {
    let role = match (node.leads, node.votes) {
        (true, _) => " leader",
        (false, true) => "",
        (false, false) if node.is_non_voting => " non-voting",
        (false, false) => " without a vote",
    };
    html! { a href=(view.link(&["nodes", &node.id])) { (node.id) } span.soft { (role) } }
}

fn state_label(node: &NodeRow) -> (Option<Tone>, &'static str) {
    match (node.is_alive, node.is_draining) {
        (false, _) => (Some(Tone::Error), "unreachable"),
        (true, _) if node.is_unhealthy => (Some(Tone::Error), "unhealthy"),
        (true, true) => (Some(Tone::Waits), "draining"),
        (true, false) => (None, "alive"),
    }
}

pub(super) fn render_state(node: &NodeRow) -> Html {
    let (tone, state_label) = state_label(node);
    tone.map_or_else(|| html! { span.soft { (state_label) } }, |tone| state(tone, state_label))
}

fn used(share: f64) -> Html {
    // The last digits of a busy node, as in 99.9988%, are noise, and make the table wider than a phone.
    let share = if share >= 0.995 { 1.0 } else { share };
    html! { (bar(share)) (percent(share)) }
}

pub(super) fn drain_or_undrain(node: &NodeRow, view: &PageContext) -> PageAction<'static> {
    let id = &node.id;
    let (verb, call, button, question, effect) = if node.is_draining {
        (
            "undrain",
            "UndrainNode",
            "Undrain",
            format!("Undrain node {id}?"),
            "It gets requests as soon as it has loaded its versions.",
        )
    } else {
        (
            "drain",
            "DrainNode",
            "Drain",
            format!("Drain node {id}?"),
            "Other nodes take over its requests and, if it is the leader, the leadership. It keeps its vote.",
        )
    };

    PageAction {
        id: format!("{verb}-{id}"),
        call,
        to: view.link(&["nodes", id, verb]),
        button,
        class: "",
        question,
        effect,
        command: format!("starling node {verb} {id}"),
        seen: None,
    }
}

/// All nodes as this one knows them, with their load if the leader reports it.
pub(super) async fn gather(api: &AdminApi) -> Result<Vec<NodeRow>, Status> {
    let known = ListRequest { stale: true, ..ListRequest::default() };
    let (known, loaded) = tokio::join!(api.list_nodes(known), api.nodes_with_load());
    let loaded = loaded.as_deref().map_or(&[][..], |loaded| loaded.nodes.as_slice());
    let load = |id| loaded.iter().find(|node| node.node_id == id)?.load;
    let with_load = |node: admin::Node| NodeRow::from(admin::Node { load: load(node.node_id), ..node });
    Ok(known?.nodes.into_iter().map(with_load).collect())
}

fn show(nodes: &[NodeRow], view: &PageContext) -> Html {
    html! {
        div.lead {
            div { h1 { "Nodes" } }
            (command("starling get nodes"))
        }
        (TABLE.list(nodes, view))
        @if view.may("Logs") {
            p.more { a href=(view.link(&["logs"])) { "Search the logs of all nodes" } }
        }
        // For a user who may not drain, `offer` names the required role instead of showing a button.
        @if let Some(first) = nodes.first() && !view.may("DrainNode") {
            div.after { (drain_or_undrain(first, view).offer(view)) }
        }
    }
}

pub(crate) async fn page(page_request: PageRequest) -> Page {
    let PageRequest { api, view } = &page_request;
    let mut nodes = gather(api).await?;
    rates::add(api, view, &TABLE, "node", &mut nodes, |node, values| node.series = Some(values)).await;
    page_request.page("Nodes", &show(&nodes, view))
}

pub(crate) async fn drain(
    page_request: PageRequest,
    Path(node_id): Path<u64>,
    Form(ActionForm { request }): Form<ActionForm>,
) -> ActionResult {
    let answer = page_request.api.drain_node(DrainNodeRequest { node_id, request_id: request }).await?;
    page_request.done(&page_request.view.link(&["nodes"]), &answer.notice).await
}

pub(crate) async fn undrain(
    page_request: PageRequest,
    Path(node_id): Path<u64>,
    Form(ActionForm { request }): Form<ActionForm>,
) -> ActionResult {
    let answer = page_request.api.undrain_node(UndrainNodeRequest { node_id, request_id: request }).await?;
    page_request.done(&page_request.view.link(&["nodes"]), &answer.notice).await
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::NodeLoad;
    use starling_resources::tokens::Role;

    use super::*;

    fn render(role: Role) -> String {
        let node =
            |id: &str| NodeRow { id: id.to_owned(), votes: true, is_alive: true, ..NodeRow::default() };
        let nodes = [
            NodeRow { leads: true, ..node("1001") },
            NodeRow { is_draining: true, ..node("1002") },
            NodeRow { is_alive: false, ..node("1003") },
        ];
        show(&nodes, &PageContext::for_test("/ui/nodes", role)).into_string()
    }

    #[test]
    fn an_administrator_drains_a_node_and_takes_it_back() {
        let page = render(Role::Admin);
        for part in [
            "1001</a><span class=\"soft\"> leader</span>",
            "action=\"./nodes/1001/drain\"",
            "action=\"./nodes/1002/undrain\"",
            "class=\"state wrong\"",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
    }

    #[test]
    fn others_see_who_may() {
        let page = render(Role::Deployer);
        assert!(page.contains("Drain requires the role admin.") && !page.contains("<button type"), "{page}");
    }

    #[test]
    fn a_node_is_listed_with_its_load() {
        let load = NodeLoad { cpu: Some(0.41), disk_free: Some(0.041), ..NodeLoad::default() };
        let node = admin::Node { node_id: 1_004, alive: true, load: Some(load), ..admin::Node::default() };
        let page = show(&[node.into()], &PageContext::for_test("/ui/nodes", Role::Viewer)).into_string();
        assert!(page.contains("</svg>41%</td>") && page.contains(">4.1%</td>"), "{page}");
        assert!(!page.contains("Memory") && !page.contains("Requests/s"), "nobody says how many: {page}");
        assert!(used(0.999_988).into_string().ends_with("</svg>100%"));
    }
}
