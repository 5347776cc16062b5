//! `/ui/jobs/{job}`: how far a job is, what could not be scored, its runs and its document.

use axum::Extension;
use axum::extract::{Form, Path};
use jiff::SignedDuration;
use maud::{Markup, html};
use serde::Deserialize;
use starling_control::jobs::order::StreamReport;
use starling_control::jobs::run::{Run, Stage};
use starling_control::jobs::{self, Job as Spec};
use starling_proto::admin::series_request::About;
use starling_proto::admin::{
    GetResourceRequest, SeriesRequest, SeriesResponse, SteerJobRequest, steer_job_request,
};
use tonic::Status;

use super::action::{Action, Confirmed, Done};
use super::ask::Ask;
use super::frame::{Page, Visit};
use super::parts::{self, Look, heading, nothing, state};
use super::resources::{self, JOBS, Resource};
use super::span::Span;
use super::table::{Column, Key, Table};
use super::view::View;
use super::words::{count, lasting};
use super::{declared, job_parts, stream_plots};
use crate::job_runs::Seen;

#[derive(Debug)]
struct Job {
    resource: Resource,
    revision: u64,
    document: String,
    /// `None` if a newer release has written the document.
    spec: Option<Spec>,
    /// The oldest first.
    runs: Vec<Seen>,
    /// Only streams have plots.
    series: Option<Result<SeriesResponse, Status>>,
}

/// Actions on the runs of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Steering {
    Run,
    Cancel,
    Resume,
}

const RUNS: Table<'static, Seen> = Table { kind: "runs", columns: &COLUMNS, name: |seen| &seen.id };

const COLUMNS: [Column<Seen>; 7] = [
    Column {
        title: "Started",
        class: "",
        key: |_| Key::Nothing,
        cell: |seen, view| {
            let began = [&seen.run.began, &seen.run.at].into_iter().find_map(|time| time.parse().ok())?;
            Some(view.time(began))
        },
    },
    Column { title: "State", class: "", key: |_| Key::Nothing, cell: |seen, _| Some(stage(&seen.run)) },
    Column {
        title: "Version",
        class: "wide",
        key: |_| Key::Nothing,
        cell: |seen, _| (!seen.run.version.is_empty()).then(|| parts::name(&seen.run.version)),
    },
    Column {
        title: "Duration",
        class: "num wide",
        key: |_| Key::Nothing,
        cell: |seen, view| {
            let seconds = seen.seconds(view.now)?;
            Some(html! { (lasting(SignedDuration::from_secs(seconds as i64))) })
        },
    },
    Column {
        title: "Rows",
        class: "num",
        key: |_| Key::Nothing,
        cell: |seen, _| Some(html! { (count(seen.rows())) }),
    },
    Column {
        title: "Not scored",
        class: "num wide",
        key: |_| Key::Nothing,
        cell: |seen, _| (seen.bad_rows() > 0).then(|| html! { (count(seen.bad_rows())) }),
    },
    Column {
        title: "Compute time",
        class: "num wide",
        key: |_| Key::Nothing,
        cell: |seen, _| {
            let seconds = SignedDuration::from_secs(seen.node_seconds() as i64);
            (!seconds.is_zero()).then(|| html! { (lasting(seconds)) })
        },
    },
];

fn stage(run: &Run) -> Markup {
    let word = run.state.name();
    html! {
        @match run.state {
            Stage::Failed => (state(Look::Wrong, word)),
            Stage::Waiting => (state(Look::Waits, word)),
            Stage::Planning | Stage::Scoring | Stage::Committing => (state(Look::Moves, word)),
            Stage::Done | Stage::Cancelled => span.soft { (word) },
        }
        @if !run.why.is_empty() { br; span.small.soft.long { (run.why) } }
    }
}

impl Job {
    fn is_stream(&self) -> bool {
        self.spec.as_ref().is_some_and(Spec::is_stream)
    }

    /// The run that goes on.
    fn going(&self) -> Option<&Seen> {
        self.runs.iter().find(|seen| !seen.run.state.is_over())
    }

    /// Returns the actions that the job's state allows.
    fn possible(&self) -> Vec<Steering> {
        if self.resource.is_going {
            return Vec::new();
        }
        if self.going().is_some() {
            return vec![Steering::Cancel];
        }
        let can_go_on = |seen: &Seen| {
            let run = &seen.run;
            let is_same = run.began.is_empty() || run.revision == self.revision;
            matches!(run.state, Stage::Failed | Stage::Cancelled) && is_same
        };
        match self.runs.last().is_some_and(can_go_on) {
            true => vec![Steering::Resume, Steering::Run],
            false => vec![Steering::Run],
        }
    }

    fn action(&self, steering: Steering, view: &View) -> Action<'static> {
        let name = &self.resource.name;
        let (verb, button, class, question, follows) = match (steering, self.is_stream()) {
            (Steering::Run, false) => (
                "run",
                "Run now",
                "",
                format!("Start a run of {name} now?"),
                "It scores the job's whole input. Scheduled runs are not affected.",
            ),
            (Steering::Run, true) => (
                "run",
                "Start",
                "",
                format!("Start the stream {name}?"),
                "It continues after the last message that it scored.",
            ),
            (Steering::Cancel, false) => (
                "cancel",
                "Cancel",
                "risky",
                format!("Cancel the run of {name}?"),
                "None of its predictions are published. It can be resumed, and keeps the rows that it has scored.",
            ),
            (Steering::Cancel, true) => (
                "cancel",
                "Stop",
                "risky",
                format!("Stop the stream {name}?"),
                "Messages stay in their topic until the stream is started again.",
            ),
            (Steering::Resume, _) => (
                "resume",
                "Resume",
                "main",
                format!("Resume the last run of {name}?"),
                "It continues where it stopped, and scores no row twice.",
            ),
        };
        // A question belongs to one run, so that a page that is open for long does not ask about another.
        let run = self.runs.last().map(|seen| seen.id.as_str()).unwrap_or_default();
        Action {
            id: format!("{verb}-{run}"),
            call: "SteerJob",
            to: view.link(&["jobs", name, verb]),
            button,
            class,
            question,
            follows,
            command: format!("starling job {verb} {name}"),
            seen: None,
        }
    }
}

async fn gather(ask: &Ask, name: String, span_s: u64) -> Result<Job, Status> {
    let question = GetResourceRequest { kind: JOBS.plural.to_owned(), name, stale: true };
    let job = ask.get_resource(question).await?;
    let spec: Option<Spec> = declared::spec(&job.document);
    let series = match spec.as_ref().is_some_and(Spec::is_stream) {
        true => {
            let about = Some(About::Job(job.name.clone()));
            Some(ask.series(SeriesRequest { about, span_s, ..SeriesRequest::default() }).await)
        }
        false => None,
    };
    let (runs, revision, document) = (Seen::all(&job), job.revision, job.document.clone());
    Ok(Job { resource: Resource::of(job, JOBS.plural), revision, document, spec, runs, series })
}

fn show(job: &Job, view: &View) -> Markup {
    let name = &job.resource.name;
    html! {
        div.lead {
            div {
                p.way { a href=(view.link(&["jobs"])) { "Jobs" } " /" }
                h1.long { (name) }
                p { (resources::shown_state(&job.resource)) }
                p.long { (summary(job, view)) }
                @if let Some(next) = job.resource.status.next_run() {
                    p { "The next run starts at " (view.time(next)) "." }
                }
            }
            div.actions { @for steering in job.possible() { (job.action(steering, view).offer(view)) } }
        }
        @if let Some(series) = &job.series { (stream_plots::section(series, view)) }
        @if let Some(seen) = job.going() {
            (job_parts::section(name, seen, view))
            @if let Some(spec) = &job.spec { (dead_letters(spec, seen)) }
        }
        (runs(job, view))
        (declared::section(JOBS.plural, name, &job.document, view))
    }
}

/// Describes the job in a line, with a link to its model.
fn summary(job: &Job, view: &View) -> Markup {
    let (summary, spec) = (&job.resource.summary, job.spec.as_ref());
    let after_model = spec.and_then(|spec| Some((&spec.model, summary.strip_prefix(&spec.model)?)));
    html! {
        @match after_model {
            Some((model, rest)) => { a href=(view.link(&["models", model])) { (model) } (rest) }
            None => (summary),
        }
    }
}

/// Says how many messages of a stream could not be answered, and where they lie.
fn dead_letters(spec: &Spec, seen: &Seen) -> Markup {
    let sum = |of: fn(&StreamReport) -> u64| job_parts::streams(seen).map(of).sum::<u64>();
    let (messages, dead) = (sum(|stream| stream.messages), sum(|stream| stream.dead));
    html! {
        @if dead > 0 {
            section {
                header { h2 { "Dead letters" } }
                p.long {
                    (count(dead)) " of " (count(messages)) " messages since the nodes started. "
                    "They are in the topic " (jobs::dead_letters(&spec.to, spec.dead_letters.as_deref()))
                    ", with the reason in the header starling-error."
                }
            }
        }
    }
}

fn runs(job: &Job, view: &View) -> Markup {
    let newest: Vec<Seen> = job.runs.iter().rev().cloned().collect();
    let has_bad_rows = newest.iter().any(|seen| seen.bad_rows() > 0);
    let fed = newest.first().map(|seen| seen.run.fed.as_str()).filter(|fed| !fed.is_empty());
    html! {
        section {
            (heading("Runs", &format!("starling describe job {}", job.resource.name)))
            @if newest.is_empty() {
                (nothing("It has never run.", &format!("starling job run {}", job.resource.name)))
            } @else {
                (RUNS.excerpt(&newest, view))
            }
            @if let Some(fed) = fed { p.more.soft.long { "The newest run reads " (fed) "." } }
            @if let Some(spec) = job.spec.as_ref().filter(|_| has_bad_rows) { (bad_rows(spec)) }
        }
    }
}

/// Says where the rows lie that could not be scored.
fn bad_rows(spec: &Spec) -> Markup {
    // Beside a table they have a table of their own, and in a folder a folder.
    let end = if spec.to.ends_with('/') { "/" } else { "" };
    html! {
        p.more.soft.long {
            "Rows that could not be scored are written to " (spec.to) "_bad_rows" (end)
            " once their run is done, each with its position, reason and values. A run with more than "
            (count(spec.errors_max())) " of them fails."
        }
    }
}

pub(super) async fn page(Extension(visit): Extension<Visit>, Path(name): Path<String>) -> Page {
    let job = gather(&visit.ask, name, Span::of(&visit.view).seconds).await?;
    visit.page(&job.resource.name, &show(&job, &visit.view))
}

pub(super) async fn steer(
    Extension(visit): Extension<Visit>,
    Path((name, steering)): Path<(String, Steering)>,
    Form(Confirmed { request }): Form<Confirmed>,
) -> Done {
    let action = match steering {
        Steering::Run => steer_job_request::Action::Run,
        Steering::Cancel => steer_job_request::Action::Cancel,
        Steering::Resume => steer_job_request::Action::Resume,
    };
    let question = SteerJobRequest { name: name.clone(), action: action.into(), request_id: request };
    visit.ask.steer_job(question).await?;
    visit.done(&["jobs", &name]).await
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use starling_control::jobs::run::Part;
    use starling_control::tokens::Role;

    use super::*;

    fn job(spec: &serde_json::Value, runs: Vec<Seen>) -> Job {
        let document = json!({ "kind": "Job", "spec": spec }).to_string();
        let resource = Resource {
            name: "nightly".to_owned(),
            plural: "jobs",
            summary: "churn from /in/<b>&\" to /out/".to_owned(),
            ..Resource::default()
        };
        Job { resource, revision: 7, spec: declared::spec(&document), document, runs, series: None }
    }

    fn batch(runs: Vec<Seen>) -> Job {
        job(&json!({ "model": "churn", "from": "/in/", "to": "/out/" }), runs)
    }

    fn run(id: &str, state: Stage) -> Seen {
        let run = Run { state, began: "2026-12-22T03:00:00Z".to_owned(), revision: 7, ..Run::default() };
        Seen { id: id.to_owned(), run, parts: Vec::new() }
    }

    fn shown(job: &Job, role: Role) -> String {
        show(job, &View::of_test("/ui/jobs/nightly", role)).into_string()
    }

    #[test]
    fn what_is_possible_follows_from_the_last_run() {
        let changed = |mut seen: Seen| {
            seen.run.revision = 6;
            seen
        };
        for (runs, expected) in [
            (vec![], vec![Steering::Run]),
            (vec![run("a", Stage::Done)], vec![Steering::Run]),
            (vec![run("a", Stage::Failed)], vec![Steering::Resume, Steering::Run]),
            (vec![changed(run("a", Stage::Failed))], vec![Steering::Run]),
            (vec![run("a", Stage::Failed), run("b", Stage::Scoring)], vec![Steering::Cancel]),
        ] {
            assert_eq!(batch(runs.clone()).possible(), expected, "{runs:?}");
        }
        let mut going = batch(Vec::new());
        going.resource.is_going = true;
        assert!(going.possible().is_empty());
    }

    #[test]
    fn a_job_shows_its_runs_and_where_bad_rows_lie() {
        let mut failed = run("a", Stage::Failed);
        failed.run.why = "no file matches <b>&\"".to_owned();
        let mut done = run("b", Stage::Done);
        done.run = Run {
            ended: "2026-12-22T03:06:00Z".to_owned(),
            version: "v7".to_owned(),
            rows: 2_961_077,
            bad_rows: 41,
            ..done.run
        };
        let page = shown(&batch(vec![failed, done]), Role::Deployer);
        for part in [
            "<a href=\"../models/churn\">churn</a> from /in/&lt;b&gt;&amp;&quot; to /out/",
            "no file matches &lt;b&gt;&amp;&quot;",
            ">6 min<",
            ">2\u{202f}961\u{202f}077<",
            "written to /out/_bad_rows/ once",
            "action=\"../jobs/nightly/run\"",
            "model: churn",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
        assert!(page.find("runs-b") < page.find("runs-a"), "the newest run comes first: {page}");
        assert!(shown(&batch(Vec::new()), Role::Viewer).contains("Run now requires the role deployer."));
    }

    #[test]
    fn a_stream_says_where_its_dead_letters_lie() {
        let spec = json!({ "model": "fraud", "from": "kafka://b:9092/in", "to": "kafka://b:9092/scores" });
        let stream = StreamReport { messages: 1_284_090, dead: 3, ..StreamReport::default() };
        let part = Part { stream: Some(stream), ..Part::default() };
        let mut going = run("a", Stage::Scoring);
        going.parts = vec![("1001".to_owned(), part)];
        let stream = Job { series: Some(Err(Status::unavailable("no <b>peer"))), ..job(&spec, vec![going]) };
        let page = shown(&stream, Role::Deployer);
        for part in [
            "3 of 1\u{202f}284\u{202f}090 messages",
            "the topic scores.dead-letters, with",
            "no &lt;b&gt;peer",
            "Stop the stream nightly?",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
    }
}
