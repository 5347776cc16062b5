//! `/ui/go?q=…` redirects to the object with that name, or lists the objects whose names contain the text.

use axum::response::{IntoResponse, Redirect, Response};
use futures::future::join_all;
use maud::{Html, html};
use starling_control::catalog::{KINDS, find_kind};
use starling_domain::decision::Decision;
use starling_proto::admin::ListRequest;
use starling_resources::KindInfo;

use super::{documents, nodes, rollouts};
use crate::admin_client::AdminApi;
use crate::frame::PageRequest;
use crate::view::PageContext;
use crate::{layout, parts, subject};

/// Maximum number of names that are listed.
const DISPLAYED_MAX: usize = 50;

/// The pseudo-section of a `Destination` that is a general page, such as `logs`, and not an object.
const PAGE: &str = "page";
/// The general pages. Each resource kind adds its list page to these.
const PAGES: [&str; 8] = ["overview", "models", "rollouts", "nodes", "events", "logs", "query", "sql"];
/// The pseudo-section of a version, whose name is such as `eta v5`.
const VERSION: &str = "version";

/// Section and name of a page, such as `("models", "eta")`.
type Destination = (&'static str, String);

/// All destinations, except those whose list cannot be fetched now.
async fn gather(api: &AdminApi, view: &PageContext) -> Vec<Destination> {
    let known = ListRequest { stale: true, ..ListRequest::default() };
    let resources = join_all(KINDS.iter().map(|kind| api.all_resources(kind.name)));
    let (models, nodes, rollouts, resources) =
        tokio::join!(api.list_models(known), nodes::gather(api), rollouts::gather(api), resources,);
    let models = models.unwrap_or_default().models;
    let versions = models.iter().flat_map(|model| {
        model.versions.iter().map(move |version| (VERSION, format!("{} {}", model.name, version.label)))
    });
    let models = models.iter().map(|model| ("models", model.name.clone())).chain(versions);
    let rollouts = rollouts.into_iter().flatten().map(|rollout| ("rollouts", rollout.name));
    let resources = KINDS.iter().zip(resources).flat_map(|(kind, all)| {
        all.into_iter().flatten().map(move |resource| (kind.list_name(), resource.name))
    });
    let nodes = nodes.into_iter().flatten().map(|node| ("nodes", node.id));
    let pages = PAGES
        .into_iter()
        .filter(|page| layout::may_open(page, view))
        .chain(KINDS.iter().map(KindInfo::list_name))
        .map(|page| (PAGE, page.to_owned()));
    models.chain(rollouts).chain(resources).chain(nodes).chain(pages).collect()
}

fn address(destination: &Destination, view: &PageContext) -> String {
    match destination {
        (PAGE, page) if page == "overview" => view.link(&[]),
        (PAGE, page) if page == "sql" => view.link(&["query"]),
        (VERSION, name) => {
            let (model, label) = name.split_once(' ').unwrap_or_default();
            view.link(&["models", model, "versions", label])
        }
        (PAGE, page) if find_kind(page).is_some() => documents::list_address(page, view),
        (PAGE, page) => view.link(&[page]),
        (section, name) if find_kind(section).is_some() && !documents::has_pages(section) => {
            documents::address(section, name, view)
        }
        (section, name) => view.link(&[section, name]),
    }
}

/// Returns the destinations whose names contain the text. If exactly one matches it in full, as `eta` or as
/// `model/eta`, returns only that one.
fn find_destinations(mut destinations: Vec<Destination>, text: &str) -> Vec<Destination> {
    // A version is found only with its model and a label, so that a part of a name still leads to the model.
    let text = text.strip_prefix("version ").unwrap_or(text);
    destinations.retain(|(section, _)| *section != VERSION || text.contains(' '));

    let named = text.parse().ok().and_then(|object| {
        subject::page_of(&object).or_else(|| Some((find_kind(object.kind())?.list_name(), object.name())))
    });
    if let Some(destination) = named.filter(|destination| destinations.contains(destination)) {
        return vec![destination];
    }
    let text = text.to_lowercase();
    // A resource that is attached to a model or an alert has the same name. The model or alert is the better match.
    let is_attached = |section: &str| super::documents::is_part_of_model(section) || section == "silences";
    let is_exact_match =
        |(section, name): &&Destination| !is_attached(section) && name.to_lowercase() == text;
    if destinations.iter().filter(is_exact_match).count() == 1 {
        destinations.retain(|destination| is_exact_match(&destination));
    } else {
        destinations.retain(|(_, name)| name.to_lowercase().contains(&text));
    }
    destinations
}

fn show(text: &str, destinations: &[Destination], view: &PageContext) -> Html {
    html! {
        div.lead { div {
            h1 {
                @if destinations.is_empty() { "No results" } @else { (destinations.len()) " results" }
                " for “" (text) "”"
            }
        } }
        ul.plain {
            @for destination in destinations.iter().take(DISPLAYED_MAX) {
                li { a href=(address(destination, view)) { (destination.1) } " " span.soft { (destination.0) } }
            }
        }
        (parts::excerpt_note(DISPLAYED_MAX, destinations.len(), "results", &html! { "Type more of the name." }))
    }
}

pub(crate) async fn page(page_request: PageRequest) -> Response {
    let PageRequest { view, api } = &page_request;
    let text = view.parameter("q").trim();
    if text.parse::<Decision>().is_ok() {
        return Redirect::to(&view.link(&["decisions", text])).into_response();
    }
    let destinations = find_destinations(gather(api, view).await, text);
    if let [destination] = destinations.as_slice() {
        return Redirect::to(&address(destination, view)).into_response();
    }
    layout::page(view, "Go to", false, &show(text, &destinations, view)).into_response()
}

#[cfg(test)]
mod tests {
    use starling_resources::tokens::Role;

    use super::*;

    #[test]
    fn an_exact_name_wins_over_its_parts() {
        let destinations = || {
            let destinations =
                [("models", "eta"), ("models", "eta-2"), ("jobs", "Zeta"), ("alerts", "eta-2")];
            destinations.map(|(section, name)| (section, name.to_owned())).to_vec()
        };
        for (text, count) in [("eta", 1), ("ETA", 1), ("eta-2", 2), ("zet", 1), ("", 4), ("none", 0)] {
            assert_eq!(find_destinations(destinations(), text).len(), count, "{text}");
        }
        for text in ["alert eta-2", "alert/eta-2"] {
            assert_eq!(find_destinations(destinations(), text), [("alerts", "eta-2".to_owned())]);
        }
    }

    #[test]
    fn every_kind_is_found_and_a_model_wins_over_its_capture() {
        let destinations = [
            ("models", "eta"),
            ("capture", "eta"),
            ("contacts", "oncall"),
            (PAGE, "tokens"),
            (PAGE, "overview"),
            (VERSION, "eta v2"),
            (VERSION, "eta v21"),
        ];
        let destinations = destinations.map(|(section, name)| (section, name.to_owned())).to_vec();
        let view = PageContext::for_test("/ui/go?q=x", Role::Viewer);
        for (text, expected) in [
            ("eta", "./models/eta"),
            ("capture/eta", "./resources/capture?filter=eta"),
            ("oncall", "./resources/contacts?filter=oncall"),
            ("Overview", "./"),
            ("eta v2", "./models/eta/versions/v2"),
            ("version eta v2", "./models/eta/versions/v2"),
            ("tokens", "./resources/tokens"),
        ] {
            let matching = find_destinations(destinations.clone(), text);
            assert_eq!(
                matching.iter().map(|destination| address(destination, &view)).collect::<Vec<_>>(),
                [expected]
            );
        }
    }

    #[test]
    fn names_are_escaped_and_every_destination_has_its_link() {
        let destinations = [("models", "<b>&\"".to_owned()), (PAGE, "logs".to_owned())];
        let html =
            show("<i>", &destinations, &PageContext::for_test("/ui/go?q=x", Role::Viewer)).into_string();
        for part in
            ["“&lt;i&gt;”", "./models/%3Cb%3E%26%22\">&lt;b&gt;&amp;&quot;</a>", "\"./logs\">logs</a>"]
        {
            assert!(html.contains(part), "{part}: {html}");
        }
    }
}
