//! `/ui/events`: who changed what, the newest first. The query string filters them, such as
//! `?about=model/eta&who=token:ci&kind=Route`.

use futures::StreamExt;
use jiff::Timestamp;
use maud::{Html, html};
use starling_api::deliveries::event_text;
use starling_proto::admin::{EventRecord, EventsRequest};
use starling_strings::shorten;
use tonic::Status;

use crate::admin_client::AdminApi;
use crate::frame::{Page, PageRequest};
use crate::parts::command;
use crate::view::PageContext;
use crate::{layout, subject};

/// Number of events on a page. The events of one Raft log entry stay together.
const EVENTS: usize = 50;
/// Maximum number of characters of an event's JSON that are shown.
const CHARACTERS_MAX: usize = 2_000;
/// Filters: parameter, title and example.
const FILTERS: [(&str, &str, &str); 3] =
    [("about", "About", "eta or model/eta"), ("who", "By", "token:ci"), ("kind", "Kind", "RouteSet")];

#[derive(Default)]
struct Events {
    /// The newest first.
    records: Vec<EventRecord>,
    /// The error that made the list incomplete or empty.
    problem: Option<Status>,
}

async fn gather(api: &AdminApi, view: &PageContext) -> Events {
    let api_request = EventsRequest {
        newest: EVENTS as u32,
        about: view.parameter("about").to_owned(),
        principal: view.parameter("who").to_owned(),
        kind: view.parameter("kind").to_owned(),
        // The next page begins before the last event of this one.
        before_index: view.parameter("page").parse().unwrap_or_default(),
        ..EventsRequest::default()
    };
    let mut events = Events::default();
    match api.events(api_request).await {
        Ok(mut records) => {
            while let Some(record) = records.next().await {
                match record {
                    Ok(record) => events.records.push(record),
                    Err(status) => events.problem = Some(status),
                }
            }
        }
        Err(status) => events.problem = Some(status),
    }
    events
}

fn show(events: &Events, view: &PageContext) -> Html {
    let Events { records, problem } = events;
    html! {
        div.lead {
            div { h1 { "Events" } p { "The audit log: who changed what, and when" } }
            (command("starling events --newest 50"))
        }
        form {
            div.fields {
                @for (name, title, example) in FILTERS {
                    label {
                        (title)
                        input type="search" name=(name) value=(view.parameter(name)) placeholder=(example);
                    }
                }
            }
            p.actions.after { button { "Search" } }
        }
        @if let Some(problem) = problem { p.wait.long { (problem.message()) } }
        @if !records.is_empty() {
            table.after {
                thead { tr { th scope="col" { "Time" } th scope="col" { "What" } th scope="col" { "By" } } }
                tbody { @for record in records { (row(record, view)) } }
            }
        } @else if problem.is_none() {
            p.more.soft { "No events match." }
        }
        p.more {
            @if !view.parameter("page").is_empty() { a href=(view.with("page", "")) { "Newest" } " " }
            @if let Some(last) = records.last() && (records.len() >= EVENTS || problem.is_some()) {
                a href=(view.with("page", &last.log_index.to_string())) { "Older" }
            }
        }
    }
}

fn row(record: &EventRecord, view: &PageContext) -> Html {
    let EventRecord { log_index, wall_time_us, principal, kind, json, words, about, .. } = record;
    let at = Timestamp::from_microsecond(*wall_time_us as i64).unwrap_or_default();
    let short_json = shorten(json, CHARACTERS_MAX);
    html! {
        tr id=(format!("event-{log_index}-{kind}-{}", about.concat())) {
            th scope="row" { (view.exact_time(at)) }
            td {
                span.long { (event_text(words)) }
                @for thing in about {
                    @if let Some(address) = subject::address(thing, view) {
                        " " a.small.long href=(address) { (thing) }
                    }
                }
                details {
                    summary.small.soft { (kind) ", log index " (log_index) }
                    pre {
                        (short_json)
                        @if short_json != *json { " (“starling events -o json” shows all)" }
                    }
                }
            }
            td { a.soft.long href=(view.with("who", principal)) { (principal) } }
        }
    }
}

pub(crate) async fn page(page_request: PageRequest) -> Page {
    let PageRequest { view, api } = &page_request;
    let events = gather(api, view).await;
    // A search may read the whole history, so it does not refresh automatically.
    let is_live = ["about", "who", "kind", "page"].iter().all(|name| view.parameter(name).is_empty());
    Ok(layout::page(view, "Events", is_live, &show(&events, view)))
}

#[cfg(test)]
mod tests {
    use starling_resources::tokens::Role;

    use super::*;

    fn event(log_index: u64) -> EventRecord {
        EventRecord {
            log_index,
            wall_time_us: 1_797_949_007_000_000,
            principal: "token:<ci>".to_owned(),
            kind: "RouteSet".to_owned(),
            json: "{\"model\":\"<b>&\"}".to_owned(),
            words: "<b>&\": v5 gets 100%".to_owned(),
            about: vec!["model/<b>&\"".to_owned(), "cluster".to_owned()],
            ..EventRecord::default()
        }
    }

    fn render(events: &Events, address: &str) -> String {
        show(events, &PageContext::for_test(address, Role::Viewer)).into_string()
    }

    #[test]
    fn an_event_is_rendered_with_its_description_links_and_json() {
        let events = Events { records: vec![event(1842)], problem: None };
        let page = render(&events, "/ui/events?about=model/%3Cb%3E&page=1900");
        for part in [
            "name=\"about\" value=\"model/&lt;b&gt;\"",
            ">14:16:47</time>",
            "&lt;b&gt;&amp;&quot;: v5 gets 100%",
            "href=\"./models/%3Cb%3E%26%22\">model/&lt;b&gt;&amp;&quot;</a>",
            "<pre>{&quot;model&quot;:&quot;&lt;b&gt;&amp;&quot;}</pre>",
            "href=\"?about=model%2F%3Cb%3E&amp;who=token%3A%3Cci%3E\">token:&lt;ci&gt;</a>",
            "<a href=\"?about=model%2F%3Cb%3E\">Newest</a>",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
        assert!(!page.contains("Older"), "{page}");
    }

    #[test]
    fn a_full_page_leads_to_older_events() {
        let events = Events { records: (0..50).map(|back| event(1842 - back)).collect(), problem: None };
        assert!(render(&events, "/ui/events?kind=Route").contains("?kind=Route&amp;page=1793\">Older</a>"));
    }

    #[test]
    fn events_found_before_an_error_are_rendered() {
        let problem = Some(Status::deadline_exceeded("5s were <enough>"));
        let page = render(&Events { records: vec![event(7)], problem }, "/ui/events");
        assert!(page.contains("5s were &lt;enough&gt;") && page.contains("?page=7\">Older</a>"), "{page}");
        assert!(render(&Events::default(), "/ui/events?who=x").contains("No events match"));
    }
}
