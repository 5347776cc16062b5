//! Shows the work of each node for the current run of a job: parts of a batch, or partitions of a stream. A part's type
//! is `Partition`, and `on` names the node that works on it.

use std::collections::BTreeMap;

use jiff::SignedDuration;
use maud::{Html, html};
use starling_api::job_runs::RunView;
use starling_jobs::protocol::StreamReport;
use starling_jobs::run::{Partition, RunStage};

use crate::formatting::{count, duration, percent};
use crate::parts::{class, excerpt_note, heading};
use crate::table::{ColumnDef, HtmlTable, SortKey};
use crate::view::PageContext;

/// Maximum number of parts that are listed one by one.
const DISPLAYED_MAX: usize = 20;

/// A part with its number. A stream has one part per node, numbered by the node's id.
type NumberedPart = (String, Partition);

const PARTS: HtmlTable<'static, NumberedPart> =
    HtmlTable { kind: "part", columns: &PART_COLUMNS, name: |(number, _)| number };
const NODES: HtmlTable<'static, NumberedPart> =
    HtmlTable { kind: "node", columns: &NODE_COLUMNS, name: |(number, _)| number };

const PART_COLUMNS: [ColumnDef<NumberedPart>; 5] = [
    ColumnDef {
        title: "Part",
        class: "",
        key: |_| SortKey::Nothing,
        cell: |(number, _), _| Some(html! { (number) }),
    },
    ColumnDef {
        title: "Node",
        class: "",
        key: |_| SortKey::Nothing,
        cell: |(_, part), view| part.on.map(|on| node(&on.node.to_string(), view)),
    },
    ColumnDef {
        title: "Failed attempts",
        class: "num",
        key: |_| SortKey::Nothing,
        cell: |(_, part), _| (part.tries > 0).then(|| html! { (part.tries) }),
    },
    ColumnDef {
        title: "Reason",
        class: "wide",
        key: |_| SortKey::Nothing,
        cell: |(_, part), _| (!part.reason.is_empty()).then(|| html! { span.long { (part.reason) } }),
    },
    ColumnDef {
        title: "Rows so far",
        class: "num",
        key: |_| SortKey::Nothing,
        cell: |(_, part), _| Some(html! { (count(part.rows)) }),
    },
];

const NODE_COLUMNS: [ColumnDef<NumberedPart>; 7] = [
    ColumnDef {
        title: "Node",
        class: "",
        key: |_| SortKey::Nothing,
        cell: |(id, _), view| Some(node(id, view)),
    },
    ColumnDef {
        title: "Partitions",
        class: "",
        key: |_| SortKey::Nothing,
        cell: |(_, part), _| {
            let partitions: Vec<String> =
                part.stream.as_ref()?.partitions.iter().map(i32::to_string).collect();
            Some(html! { span.long { (partitions.join(", ")) } })
        },
    },
    ColumnDef {
        title: "Messages/s",
        class: "num",
        key: |_| SortKey::Nothing,
        cell: |(_, part), _| part.stream.as_ref().map(|stream| html! { (count(stream.per_second)) }),
    },
    ColumnDef {
        title: "Lag",
        class: "num",
        key: |_| SortKey::Nothing,
        cell: |(_, part), _| part.stream.as_ref().map(|stream| html! { (count(stream.lag)) }),
    },
    ColumnDef {
        title: "Latency",
        class: "num wide",
        key: |_| SortKey::Nothing,
        cell: |(_, part), _| part.stream.as_ref().map(|stream| html! { (count(stream.latency_ms)) " ms" }),
    },
    ColumnDef {
        title: "Dead letters",
        class: "num wide",
        key: |_| SortKey::Nothing,
        cell: |(_, part), _| part.stream.as_ref().map(|stream| html! { (count(stream.dead)) }),
    },
    ColumnDef {
        title: "Waiting for",
        class: "",
        key: |_| SortKey::Nothing,
        cell: |(_, part), _| {
            // `part.reason` is the reason why the last process ended. It does not apply to a running process.
            let reason = match (&part.on, &part.stream) {
                (None, _) => &part.reason,
                (Some(_), stream) => &stream.as_ref()?.reason,
            };
            (!reason.is_empty()).then(|| html! { span.long { (reason) } })
        },
    },
];

fn node(id: &str, view: &PageContext) -> Html {
    html! { a href=(view.link(&["nodes", id])) { (id) } }
}

/// The reports of all nodes that work for a stream; empty for other jobs.
pub(super) fn streams(run_view: &RunView) -> impl Iterator<Item = &StreamReport> {
    run_view.parts.iter().filter_map(|(_, part)| part.stream.as_ref())
}

pub(super) fn section(job: &str, run_view: &RunView, view: &PageContext) -> Html {
    let command = format!("starling describe job {job}");
    if streams(run_view).next().is_some() {
        return html! { section { (heading("Nodes", &command)) (NODES.excerpt(&run_view.parts, view)) } };
    }
    html! {
        (progress(run_view, view))
        section {
            (heading("Parts", &command))
            @match (run_view.run.state, run_view.run.on) {
                (RunStage::Scoring, _) => (scoring(run_view, view)),
                (RunStage::Planning, Some(on)) => {
                    p { "Node " (node(&on.node.to_string(), view)) " inspects the input and plans the parts." }
                }
                (RunStage::Committing, Some(on)) => {
                    p {
                        "All parts are scored. Node " (node(&on.node.to_string(), view))
                        " publishes the predictions."
                    }
                }
                _ => p.soft { "The run waits for a node." },
            }
        }
    }
}

/// Shows the progress of the run as headline figures.
fn progress(run_view: &RunView, view: &PageContext) -> Html {
    let rows = run_view.rows();
    let bad = run_view.bad_rows();
    let expected = run_view.run.expected_rows.filter(|expected| *expected > 0);
    if expected.is_none() && rows + bad == 0 {
        return html! {};
    }
    html! {
        dl.facts {
            @if let Some(expected) = expected {
                div {
                    dt { "of " (count(expected)) " rows" }
                    dd { (percent(((rows + bad) as f64 / expected as f64).min(1.0))) }
                }
            } @else if rows > 0 {
                div { dt { "rows" } dd { (count(rows)) } }
            }
            @if let Some(remaining_seconds) = run_view.remaining_seconds(view.now) {
                div { dt { "left" } dd { (duration(SignedDuration::from_secs(remaining_seconds as i64))) } }
            }
            @if rows > 0 { div { dt { "rows per second" } dd { (count(run_view.rate(view.now) as u64)) } } }
            @if bad > 0 { div { dt { "rows could not be scored" } dd { (count(bad)) } } }
        }
    }
}

fn scoring(run_view: &RunView, view: &PageContext) -> Html {
    let open: Vec<NumberedPart> =
        run_view.parts.iter().filter(|(_, part)| !part.is_done()).cloned().collect();
    let done = run_view.parts.len() - open.len();
    let in_progress = open.iter().filter(|(_, part)| part.on.is_some()).count();
    let waiting = (run_view.run.parts as usize).saturating_sub(done + in_progress);
    html! {
        (squares(run_view))
        p.soft.small { "Done: " (done) ", being scored: " (in_progress) ", waiting: " (waiting) "." }
        @if !open.is_empty() {
            div.after { (PARTS.excerpt(&open[..open.len().min(DISPLAYED_MAX)], view)) }
            (excerpt_note(DISPLAYED_MAX, open.len(), "unfinished parts", &html! { "Each has a square above." }))
        }
    }
}

/// Draws a square for each part. `run_view.parts` omits the parts that were never assigned to a node.
fn squares(run_view: &RunView) -> Html {
    let known: BTreeMap<u32, &Partition> =
        run_view.parts.iter().filter_map(|(number, part)| Some((number.parse().ok()?, part))).collect();
    html! {
        ul.parts aria-hidden="true" {
            @for number in 0..run_view.run.parts {
                @let (css_class, tooltip) = known.get(&number).map_or(("", "waits"), |part| square(part));
                li class=[class(css_class)] title=(format!("part {number:04}: {tooltip}")) {}
            }
        }
    }
}

/// Returns the CSS class and the tooltip of a part's square.
fn square(part: &Partition) -> (&'static str, &'static str) {
    match (part.is_done(), part.on.is_some(), part.tries) {
        (true, ..) => ("done", "done"),
        (false, true, 0) => ("now", "being scored"),
        (false, true, _) => ("again", "being scored again"),
        (false, false, 0) => ("", "waits"),
        (false, false, _) => ("again", "waits for another try"),
    }
}

#[cfg(test)]
mod tests {
    use starling_jobs::run::{Assignee, Run};
    use starling_resources::tokens::Role;

    use super::*;

    fn render(run: Run, parts: &[NumberedPart]) -> String {
        let run_view = RunView { id: "20261222T143000Z".to_owned(), run, parts: parts.to_vec() };
        section("nightly", &run_view, &PageContext::for_test("/ui/jobs/nightly", Role::Viewer)).into_string()
    }

    fn held(node: u64, part: Partition) -> Partition {
        Partition { on: Some(Assignee { node, boot: 1 }), ..part }
    }

    #[test]
    fn each_part_is_a_square_and_those_that_are_not_done_are_listed() {
        let run = Run {
            state: RunStage::Scoring,
            started: "2026-12-22T14:30:07Z".to_owned(),
            parts: 5,
            expected_rows: Some(48_000),
            ..Run::default()
        };

        let done =
            Partition { pieces: vec!["a".to_owned()], rows: 11_990, bad_rows: 10, ..Partition::default() };
        let again =
            Partition { tries: 1, reason: "node 1004 was <b>silent".to_owned(), ..Partition::default() };
        let parts = [
            ("0000".to_owned(), done),
            ("0001".to_owned(), held(1003, again.clone())),
            ("0002".to_owned(), held(1001, Partition { rows: 12_000, ..Partition::default() })),
            ("0003".to_owned(), again),
        ];

        let page = render(run, &parts);
        for part in [
            "<dt>of 48\u{202f}000 rows</dt><dd>50%</dd>",
            "<dt>left</dt><dd>2 min</dd>",
            "<dt>rows could not be scored</dt><dd>10</dd>",
            "<li class=\"done\" title=\"part 0000: done\"></li>",
            "<li class=\"again\" title=\"part 0001: being scored again\"></li>",
            "<li class=\"now\" title=\"part 0002: being scored\"></li>",
            "<li class=\"again\" title=\"part 0003: waits for another try\"></li>",
            "<li title=\"part 0004: waits\"></li>",
            "Done: 1, being scored: 2, waiting: 2.",
            "<a href=\"../nodes/1003\">1003</a>",
            "node 1004 was &lt;b&gt;silent",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
    }

    #[test]
    fn a_run_shows_which_node_plans_and_commits_it() {
        let run = |state| Run { state, on: Some(Assignee { node: 1002, boot: 3 }), ..Run::default() };
        assert!(render(run(RunStage::Planning), &[]).contains(">1002</a> inspects the input"));
        assert!(render(run(RunStage::Committing), &[]).contains(">1002</a> publishes the predictions"));
        assert!(render(Run::default(), &[]).contains("waits for a node"));
    }

    #[test]
    fn the_nodes_of_a_stream_are_listed_with_their_partitions() {
        let stream = StreamReport {
            per_second: 204,
            lag: 31,
            latency_ms: 75,
            partitions: vec![0, 5, 10],
            ..StreamReport::default()
        };
        let waits = StreamReport { reason: "the brokers <b>refuse".to_owned(), ..StreamReport::default() };
        let part = |stream| Partition {
            stream: Some(stream),
            reason: "it was restarted".to_owned(),
            ..Partition::default()
        };
        let parts =
            [("1001".to_owned(), held(1001, part(stream))), ("1002".to_owned(), held(1002, part(waits)))];
        let page = render(Run { state: RunStage::Scoring, ..Run::default() }, &parts);
        for part in [">0, 5, 10<", ">204<", ">31<", ">75 ms<", "the brokers &lt;b&gt;refuse"] {
            assert!(page.contains(part), "{part}: {page}");
        }
        assert!(!page.contains("it was restarted") && !page.contains("class=\"parts\""), "{page}");
    }
}
