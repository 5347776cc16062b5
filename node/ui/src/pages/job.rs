//! `/ui/jobs/{job}`: a job's progress, failed rows, runs and document.

use axum::extract::{Form, Path};
use jiff::SignedDuration;
use maud::{Html, html};
use serde::Deserialize;
use starling_api::job_runs::RunView;
use starling_jobs::Job as Spec;
use starling_jobs::protocol::StreamReport;
use starling_jobs::run::{Run, RunStage};
use starling_proto::admin::series_request::About;
use starling_proto::admin::{
    GetResourceRequest, SeriesRequest, SeriesResponse, SteerJobRequest, steer_job_request,
};
use tonic::Status;

use super::resources::{self, JOBS, ResourceRow};
use super::{job_parts, stream_plots};
use crate::action::{ActionForm, ActionResult, PageAction};
use crate::admin_client::AdminApi;
use crate::declared;
use crate::formatting::{count, count_with_noun, duration};
use crate::frame::{Page, PageRequest};
use crate::parts::{self, Tone, empty_state, heading, state};
use crate::span::TimeRange;
use crate::table::{ColumnDef, HtmlTable, SortKey};
use crate::view::PageContext;

#[derive(Debug)]
struct Job {
    resource: ResourceRow,
    revision: u64,
    document: String,
    /// `None` if a newer release has written the document.
    spec: Option<Spec>,
    /// The oldest first.
    runs: Vec<RunView>,
    /// For each scheduled date without output: the date, the reason, and the command that scores it.
    missing_dates: Vec<[String; 3]>,
    /// Metrics to plot. Only a stream, which is a job that scores a Kafka topic, has them.
    series: Option<Result<SeriesResponse, Status>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum JobAction {
    Run,
    Cancel,
    Resume,
}

const RUNS: HtmlTable<'static, RunView> =
    HtmlTable { kind: "runs", columns: &COLUMNS, name: |run_view| &run_view.id };

const COLUMNS: [ColumnDef<RunView>; 8] = [
    ColumnDef {
        title: "Run",
        class: "",
        key: |_| SortKey::Nothing,
        cell: |run_view, view| Some(run_name(run_view, view)),
    },
    ColumnDef {
        title: "Started",
        class: "wide",
        key: |_| SortKey::Nothing,
        cell: |run_view, view| Some(view.time(run_view.run.started.parse().ok()?)),
    },
    ColumnDef {
        title: "State",
        class: "",
        key: |_| SortKey::Nothing,
        cell: |run_view, _| Some(stage(&run_view.run)),
    },
    ColumnDef {
        title: "Version",
        class: "wide",
        key: |_| SortKey::Nothing,
        cell: |run_view, _| (!run_view.run.version.is_empty()).then(|| parts::name(&run_view.run.version)),
    },
    ColumnDef {
        title: "Duration",
        class: "num wide",
        key: |_| SortKey::Nothing,
        cell: |run_view, view| {
            let seconds = run_view.seconds(view.now)?;
            Some(html! { (duration(SignedDuration::from_secs(seconds as i64))) })
        },
    },
    ColumnDef {
        title: "Rows",
        class: "num",
        key: |_| SortKey::Nothing,
        cell: |run_view, _| Some(html! { (count(run_view.rows())) }),
    },
    ColumnDef {
        title: "Not scored",
        class: "num",
        key: |_| SortKey::Nothing,
        cell: |run_view, _| (run_view.bad_rows() > 0).then(|| html! { (count(run_view.bad_rows())) }),
    },
    ColumnDef {
        title: "Compute time",
        class: "num wide",
        key: |_| SortKey::Nothing,
        cell: |run_view, _| {
            let seconds = SignedDuration::from_secs(run_view.node_seconds() as i64);
            (!seconds.is_zero()).then(|| html! { (duration(seconds)) })
        },
    },
];

/// The date whose data a run scores, if a schedule or a caller has chosen one, and the run's ids.
fn run_name(RunView { id, run, .. }: &RunView, view: &PageContext) -> Html {
    html! {
        @if !run.day.is_empty() {
            div { "for " (run.day) }
        } @else if let Ok(at) = run.at.parse() && run.is_dated {
            div { "for " (view.time_with_zone(at)) }
        }
        div.small.soft { (id) }
        @if !run.run_id.is_empty() { div.small.soft.long { (run.run_id) } }
    }
}

fn stage(run: &Run) -> Html {
    let word = run.state.name();
    html! {
        @match run.state {
            RunStage::Failed => (state(Tone::Error, word)),
            RunStage::Waiting => (state(Tone::Waits, word)),
            RunStage::Planning | RunStage::Scoring | RunStage::Committing => (state(Tone::Moves, word)),
            RunStage::Done | RunStage::Cancelled => span.soft { (word) },
        }
        @if !run.reason.is_empty() { br; span.small.soft.long { (parts::message(&run.reason)) } }
    }
}

impl Job {
    fn is_stream(&self) -> bool {
        self.spec.as_ref().is_some_and(Spec::is_stream)
    }

    /// The run in progress.
    fn active_run(&self) -> Option<&RunView> {
        self.runs.iter().find(|run_view| !run_view.run.state.is_over())
    }

    /// Returns the actions that the job's state allows.
    fn allowed_actions(&self) -> Vec<JobAction> {
        if self.resource.is_terminating {
            return Vec::new();
        }
        if self.active_run().is_some() {
            return vec![JobAction::Cancel];
        }
        let can_resume = |run_view: &RunView| {
            let run = &run_view.run;
            let is_job_unchanged = run.started.is_empty() || run.revision == self.revision;
            matches!(run.state, RunStage::Failed | RunStage::Cancelled) && is_job_unchanged
        };
        if self.runs.last().is_some_and(can_resume) {
            vec![JobAction::Resume, JobAction::Run]
        } else {
            vec![JobAction::Run]
        }
    }

    /// Describes the work that a cancelled run keeps.
    fn cancel_effect(&self) -> String {
        let parts = self.active_run().into_iter().flat_map(|run_view| &run_view.parts);
        let rows: Vec<u64> = parts.filter(|(_, part)| part.is_done()).map(|(_, part)| part.rows).collect();
        format!(
            "None of its predictions are published. It can be resumed, and keeps only its finished parts: now {} with {}.",
            count_with_noun(rows.len(), "part"),
            count_with_noun(rows.iter().sum::<u64>() as usize, "row"),
        )
    }

    fn offer(&self, steering: JobAction, view: &PageContext) -> Html {
        let name = &self.resource.name;
        let cancel_effect = self.cancel_effect();
        let (verb, button, class, question, effect) = match (steering, self.is_stream()) {
            (JobAction::Run, false) => (
                "run",
                "Run now",
                "",
                format!("Start a run of {name} now?"),
                "It scores the job's whole input. Scheduled runs are not affected.",
            ),
            (JobAction::Run, true) => (
                "run",
                "Start",
                "",
                format!("Start the stream {name}?"),
                "It continues after the last message that it scored.",
            ),
            (JobAction::Cancel, false) => {
                ("cancel", "Cancel", "risky", format!("Cancel the run of {name}?"), cancel_effect.as_str())
            }
            (JobAction::Cancel, true) => (
                "cancel",
                "Stop",
                "risky",
                format!("Stop the stream {name}?"),
                "Messages stay in their topic until the stream is started again.",
            ),
            (JobAction::Resume, _) => (
                "resume",
                "Resume",
                "main",
                format!("Resume the last run of {name}?"),
                "It keeps its finished parts, and scores the others from their beginning.",
            ),
        };

        // The dialog's id includes the run, so that a dialog left open does not carry over to a later run.
        let run = self.runs.last().map(|run_view| run_view.id.as_str()).unwrap_or_default();
        PageAction {
            id: format!("{verb}-{run}"),
            call: "SteerJob",
            to: view.link(&["jobs", name, verb]),
            button,
            class,
            question,
            effect,
            command: format!("starling job {verb} {name}"),
            seen: None,
        }
        .offer(view)
    }
}

async fn gather(api: &AdminApi, name: String, span_s: u64) -> Result<Job, Status> {
    let request = GetResourceRequest { kind: JOBS.plural.to_owned(), name, stale: true };
    let job = api.get_resource(request).await?;
    let spec: Option<Spec> = starling_resources::document::spec(&job.document);
    let series = if spec.as_ref().is_some_and(Spec::is_stream) {
        let about = Some(About::Job(job.name.clone()));
        Some(api.series(SeriesRequest { about, span_s, ..SeriesRequest::default() }).await)
    } else {
        None
    };
    let runs = RunView::recent(&job);
    let revision = job.revision;
    let document = job.document.clone();
    let missing_dates = RunView::missing_dates(&job);
    Ok(Job {
        resource: ResourceRow::new(job, JOBS.plural),
        revision,
        document,
        spec,
        runs,
        missing_dates,
        series,
    })
}

fn show(job: &Job, view: &PageContext) -> Html {
    let name = &job.resource.name;
    html! {
        div.lead {
            div {
                p.way { a href=(view.link(&["jobs"])) { "Jobs" } " /" }
                h1.long { (name) }
                p { (resources::render_state(&job.resource)) }
                p.long { (summary(job, view)) }
                @if let Some(next) = job.resource.status.next_run() {
                    p { "The next run starts at " (view.time_with_zone(next)) "." }
                }
            }
            div.actions { @for steering in job.allowed_actions() { (job.offer(steering, view)) } }
        }
        @if let Some(series) = &job.series { (stream_plots::section(series, view)) }
        @if let Some(run_view) = job.active_run() {
            (job_parts::section(name, run_view, view))
            @if let Some(spec) = &job.spec { (dead_letters(spec, run_view)) }
        }
        (missing_dates(job))
        (runs(job, view))
        (declared::section(JOBS.plural, name, &job.document, view))
    }
}

/// Describes the job in a line, with a link to its model.
fn summary(job: &Job, view: &PageContext) -> Html {
    let summary = &job.resource.summary;
    let spec = job.spec.as_ref();
    let after_model = spec.and_then(|spec| Some((&spec.model, summary.strip_prefix(&spec.model)?)));
    html! {
        @match after_model {
            Some((model, rest)) => { a href=(view.link(&["models", model])) { (model) } (rest) }
            None => (summary),
        }
    }
}

/// Describes how many messages of a stream could not be scored, and where they are stored.
fn dead_letters(spec: &Spec, run_view: &RunView) -> Html {
    let sum = |of: fn(&StreamReport) -> u64| job_parts::streams(run_view).map(of).sum::<u64>();
    let messages = sum(|stream| stream.messages);
    let dead = sum(|stream| stream.dead);
    html! {
        @if dead > 0 {
            section {
                header { h2 { "Dead letters" } }
                p.long {
                    (count(dead)) " of " (count(messages)) " messages since the nodes started. "
                    "They are in the topic " (starling_jobs::dead_letters(&spec.to, spec.dead_letters.as_deref()))
                    ", with the reason in the header starling-error."
                }
            }
        }
    }
}

fn missing_dates(job: &Job) -> Html {
    html! {
        @if !job.missing_dates.is_empty() {
            section {
                header { h2 { "Missing dates" } }
                @for [date, reason, command] in &job.missing_dates {
                    p.long { (date) ": " (reason) ". To score it: " code { (command) } }
                }
            }
        }
    }
}

fn runs(job: &Job, view: &PageContext) -> Html {
    let newest: Vec<RunView> = job.runs.iter().rev().cloned().collect();
    html! {
        section {
            (heading("Runs", &format!("starling describe job {}", job.resource.name)))
            @if newest.is_empty() {
                (empty_state("It has never run.", &format!("starling job run {}", job.resource.name)))
            } @else {
                (RUNS.excerpt(&newest, view))
            }
            @for (index, run_view) in newest.iter().enumerate() {
                @let notes = run_view.notes();
                @if !notes.is_empty() && (index == 0 || run_view.bad_rows() > 0) {
                    h3.after { "Run " (run_view.id) }
                    ul.notes.long { @for note in notes { li { (note) } } }
                }
            }
        }
    }
}

pub(crate) async fn page(page_request: PageRequest, Path(name): Path<String>) -> Page {
    let job = gather(&page_request.api, name, TimeRange::new(&page_request.view).seconds).await?;
    page_request.page(&job.resource.name, &show(&job, &page_request.view))
}

pub(crate) async fn steer(
    page_request: PageRequest,
    Path((name, steering)): Path<(String, JobAction)>,
    Form(ActionForm { request }): Form<ActionForm>,
) -> ActionResult {
    let action = match steering {
        JobAction::Run => steer_job_request::Action::Run,
        JobAction::Cancel => steer_job_request::Action::Cancel,
        JobAction::Resume => steer_job_request::Action::Resume,
    };
    let api_request = SteerJobRequest { name: name.clone(), action: action.into(), request_id: request };
    page_request.api.steer_job(api_request).await?;
    page_request.done(&page_request.view.link(&["jobs", &name]), "").await
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use starling_jobs::run::Partition;
    use starling_resources::tokens::Role;

    use super::*;

    fn job(spec: &serde_json::Value, runs: Vec<RunView>) -> Job {
        let document = json!({ "kind": "Job", "spec": spec }).to_string();
        let resource = ResourceRow {
            name: "nightly".to_owned(),
            plural: "jobs",
            summary: "churn from /in/<b>&\" to /out/".to_owned(),
            ..ResourceRow::default()
        };
        Job {
            missing_dates: Vec::new(),
            resource,
            revision: 7,
            spec: starling_resources::document::spec(&document),
            document,
            runs,
            series: None,
        }
    }

    fn batch(runs: Vec<RunView>) -> Job {
        job(&json!({ "model": "churn", "from": "/in/", "to": "/out/" }), runs)
    }

    fn run(id: &str, state: RunStage) -> RunView {
        let run = Run { state, started: "2026-12-22T03:00:00Z".to_owned(), revision: 7, ..Run::default() };
        RunView { id: id.to_owned(), run, parts: Vec::new() }
    }

    fn render(job: &Job, role: Role) -> String {
        show(job, &PageContext::for_test("/ui/jobs/nightly", role)).into_string()
    }

    #[test]
    fn what_is_possible_follows_from_the_last_run() {
        let changed = |mut run_view: RunView| {
            run_view.run.revision = 6;
            run_view
        };
        for (runs, expected) in [
            (vec![], vec![JobAction::Run]),
            (vec![run("a", RunStage::Done)], vec![JobAction::Run]),
            (vec![run("a", RunStage::Failed)], vec![JobAction::Resume, JobAction::Run]),
            (vec![changed(run("a", RunStage::Failed))], vec![JobAction::Run]),
            (vec![run("a", RunStage::Failed), run("b", RunStage::Scoring)], vec![JobAction::Cancel]),
        ] {
            assert_eq!(batch(runs.clone()).allowed_actions(), expected, "{runs:?}");
        }
        let mut active_run = batch(Vec::new());
        active_run.resource.is_terminating = true;
        assert!(active_run.allowed_actions().is_empty());
    }

    #[test]
    fn a_job_shows_its_runs_and_where_bad_rows_lie() {
        let mut failed = run("a", RunStage::Failed);
        failed.run.reason = "no file matches <b>&\"".to_owned();
        let mut done = run("b", RunStage::Done);
        done.run = Run {
            ended: "2026-12-22T03:06:00Z".to_owned(),
            version: "v7".to_owned(),
            rows: 2_961_077,
            bad_rows: 41,
            bad_rows_at: "/scores/_bad_rows/".to_owned(),
            first_bad_rows: vec!["line 3: '<tenure>' is not a number".to_owned()],
            ..done.run
        };
        let page = render(&batch(vec![failed, done]), Role::Deployer);
        for part in [
            "<a href=\"../models/churn\">churn</a> from /in/&lt;b&gt;&amp;&quot; to /out/",
            "no file matches &lt;b&gt;&amp;&quot;",
            ">6 min<",
            ">2\u{202f}961\u{202f}077<",
            "its bad rows are in /scores/_bad_rows/",
            "line 3: '&lt;tenure&gt;' is not a number",
            "action=\"../jobs/nightly/run\"",
            "model: churn",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
        assert!(page.find("runs-b") < page.find("runs-a"), "the newest run comes first: {page}");
        assert!(render(&batch(Vec::new()), Role::Viewer).contains("Run now requires the role deployer."));
    }

    #[test]
    fn a_waiting_run_has_its_date_and_its_id_but_no_start() {
        let at = "2026-12-01T00:00:00Z".to_owned();
        let run = Run { at, day: "2026-12-01".to_owned(), is_dated: true, ..Run::default() };
        let page =
            render(&batch(vec![RunView { id: "A1".to_owned(), run, parts: Vec::new() }]), Role::Viewer);
        assert!(
            page.contains(">for 2026-12-01<") && page.contains(">A1<") && !page.contains("Started"),
            "{page}"
        );
    }

    #[test]
    fn the_cancel_dialog_counts_only_the_rows_of_finished_parts() {
        let done = Partition { pieces: vec!["a".to_owned()], rows: 500, ..Partition::default() };
        let open = Partition { rows: 38_192, ..Partition::default() };
        let parts = vec![("0000".to_owned(), done), ("0001".to_owned(), open)];
        let page = render(&batch(vec![RunView { parts, ..run("a", RunStage::Scoring) }]), Role::Deployer);
        assert!(page.contains("keeps only its finished parts: now 1 part with 500 rows."), "{page}");
    }

    #[test]
    fn a_stream_shows_the_topic_of_its_dead_letters() {
        let spec = json!({ "model": "fraud", "from": "kafka://b:9092/in", "to": "kafka://b:9092/scores" });
        let stream = StreamReport { messages: 1_284_090, dead: 3, ..StreamReport::default() };
        let part = Partition { stream: Some(stream), ..Partition::default() };
        let mut active_run = run("a", RunStage::Scoring);
        active_run.parts = vec![("1001".to_owned(), part)];
        let stream =
            Job { series: Some(Err(Status::unavailable("no <b>peer"))), ..job(&spec, vec![active_run]) };
        let page = render(&stream, Role::Deployer);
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
