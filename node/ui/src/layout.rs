//! The frame of a page: header, navigation, search, footer; and the page that shows an error.

use axum::response::Html as HtmlResponse;
use http::StatusCode;
use maud::{DOCTYPE, Html, html};
use starling_resources::tokens::Role;

use super::assets::{self, LOGO};
use super::view::{PageContext, encoded, own_zone, zone_name};

/// Interval at which live pages fetch themselves again.
const LIVE_SECONDS: u32 = 5;

/// Pages of the navigation: path and title.
const PAGES: [(&str, &str); 8] = [
    ("", "Overview"),
    ("models", "Models"),
    ("rollouts", "Rollouts"),
    ("jobs", "Jobs"),
    ("alerts", "Alerts"),
    ("nodes", "Nodes"),
    ("events", "Events"),
    ("query", "SQL"),
];

/// Renders a complete page. A live page refreshes itself.
pub(crate) fn page(view: &PageContext, title: &str, is_live: bool, content: &Html) -> HtmlResponse<String> {
    let page = html! {
        (DOCTYPE)
        html lang="en" data-zone=(zone_name(&view.zone)) data-theme=[view.colours] {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width";
                title { (title) " · Starling" }
                link rel="icon" href=(assets::address(view, "starling.svg"));
                link rel="stylesheet" href=(assets::address(view, "page.css"));
                script src=(assets::address(view, "page.js")) defer {}
            }
            body {
                a.skip href="#main" { "Skip to the content" }
                (top(view))
                p.late role="alert" {}
                main #main data-every=[is_live.then_some(LIVE_SECONDS)] {
                    @if view.is_cut_off {
                        p.wrong { "This node cannot reach a quorum. What you see may be old." }
                    }
                    (content)
                }
                (bottom(view))
            }
        }
    };
    HtmlResponse(page.into_string())
}

/// Whether the user's role may open a general page, such as `query`.
pub(crate) fn may_open(path: &str, view: &PageContext) -> bool {
    match path {
        "query" | "sql" => view.may("Query"),
        "logs" => view.may("Logs"),
        _ => true,
    }
}

fn top(view: &PageContext) -> Html {
    html! {
        header.top {
            a.brand href=(view.link(&[])) {
                (Html::from_already_escaped(LOGO.replacen("<svg", "<svg aria-hidden=\"true\"", 1))) "Starling"
            }
            @if view.role > Role::Anyone {
                button.menu popovertarget="pages" { "Menu" }
                nav.pages #pages popover aria-label="Pages" {
                    @for (path, title) in PAGES.into_iter().filter(|(path, _)| may_open(path, view)) {
                        @let is_here = view.section() == path;
                        a href=(view.link(&[path])) aria-current=[is_here.then_some("page")] { (title) }
                    }
                    form role="search" action=(view.link(&["go"])) {
                        input type="search" name="q" placeholder="Go to …" aria-keyshortcuts="Control+K"
                            aria-label="Go to a model, rollout, job, node or prediction ID";
                    }
                    span.who { (view.who) " · " (view.role) }
                }
            }
        }
    }
}

fn bottom(view: &PageContext) -> Html {
    let as_of = view.now.to_zoned_datetime(view.zone.clone()).strftime("%H:%M:%S").to_string();
    html! {
        footer {
            span {
                @if let Some(node_id) = view.node_id { "Served by node " (node_id) ", as of " }
                time #as-of { (as_of) }
            }
            @if view.role > Role::Anyone {
                (times(view))
                (colours(view))
                @if view.has_session && !view.has_token {
                    form method="post" action=(view.link(&["sign-out"])) { button { "Sign out" } }
                } @else if !view.has_token {
                    a href=(format!("{}?back={}", view.link(&["sign-in"]), encoded(&view.here))) { "Sign in" }
                }
            }
            span { "Starling " (env!("CARGO_PKG_VERSION")) }
        }
    }
}

/// Offers times in UTC, or in the zone of the node.
fn times(view: &PageContext) -> Html {
    let current = zone_name(&view.zone);
    let node_zone = own_zone();
    let other = if current == "UTC" { zone_name(&node_zone) } else { "UTC" };
    html! {
        form method="post" action=(view.link(&["preferences"])) {
            input type="hidden" name="back" value=(view.here);
            span { "Times in " (current) }
            @if other != current { " " button name="times" value=(other) { "Show " (other) } }
        }
    }
}

fn colours(view: &PageContext) -> Html {
    let themes = [("system", "Your system's"), ("light", "Light"), ("dark", "Dark")];
    let current = view.colours.unwrap_or("system");
    html! {
        form method="post" action=(view.link(&["preferences"])) {
            input type="hidden" name="back" value=(view.here);
            span { "Colors" }
            @for (value, label) in themes.into_iter().filter(|(value, _)| *value != current) {
                " " button name="colours" value=(value) { (label) }
            }
        }
    }
}

/// The page of an error. `text` adds detail to the status.
pub(super) fn problem(
    view: &PageContext,
    status: StatusCode,
    text: &str,
    is_live: bool,
) -> HtmlResponse<String> {
    let title = match status {
        StatusCode::FORBIDDEN => "You may not do that",
        StatusCode::NOT_FOUND => "Nothing is here",
        StatusCode::CONFLICT => "Nothing was changed",
        StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT => "This node cannot respond now",
        _ => "That did not work",
    };
    let text = if text.is_empty() { status.canonical_reason().unwrap_or_default() } else { text };
    let content = html! {
        div.lead { div {
            h1 { (title) }
            p.long { (super::parts::message(text)) }
            @if let Some(page) = view.page_of_action() { div.actions.after { a.button href=(page) { "Go back" } } }
        } }
    };
    page(view, title, is_live, &content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_at_hand_is_marked_and_its_links_are_relative() {
        let view = PageContext::for_test("/ui/models/eta", Role::Deployer);
        let HtmlResponse(rendered) = page(&view, "<b>&\"", true, &html! { p { "x" } });
        for part in [
            "<!DOCTYPE html><html lang=\"en\" data-zone=\"UTC\"><head>",
            "<title>&lt;b&gt;&amp;&quot; · Starling</title>",
            "<a href=\"../\">Overview</a><a href=\"../models\" aria-current=\"page\">Models</a>",
            "<main id=\"main\" data-every=\"5\"><p>x</p></main>",
            "<time id=\"as-of\">14:32:07</time>",
        ] {
            assert!(rendered.contains(part), "{part}: {rendered}");
        }
        assert!(!rendered.contains("href=\"/") && !rendered.contains("style="), "{rendered}");
    }

    #[test]
    fn the_menu_has_only_pages_that_the_role_may_open() {
        for (role, expected) in [(Role::Predictor, false), (Role::Deployer, true)] {
            assert_eq!(top(&PageContext::for_test("/ui/", role)).into_string().contains(">SQL<"), expected);
        }
    }

    #[test]
    fn who_is_unknown_sees_no_navigation() {
        let HtmlResponse(rendered) =
            page(&PageContext::for_test("/ui/sign-in", Role::Anyone), "Sign in", false, &html! {});
        assert!(!rendered.contains("<nav") && !rendered.contains("data-every"), "{rendered}");
    }
}
