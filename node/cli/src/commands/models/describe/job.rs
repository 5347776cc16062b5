//! `starling describe job`: shows the runs of a job, and the parts of the current run.

use indicatif::{HumanCount, HumanDuration};
use jiff::Timestamp;
use serde_json::Value;
use starling_api::job_runs::RunView;
use starling_jobs::run::Partition;
use starling_proto::admin::series_request::About;
use starling_proto::admin::{GetResourceRequest, Resource};

use super::plots;
use crate::resource::resources;
use crate::{CliError, output};

/// Maximum number of parts that are listed one by one.
const PARTS_DISPLAYED: usize = 20;

pub async fn describe(server: &str, name: String) -> Result<(), CliError> {
    let request = GetResourceRequest { kind: "Job".to_owned(), name, stale: false };
    let job = resources(server).await?.get_resource(request).await?.into_inner();
    let series = plots::fetch(server, About::Job(job.name.clone())).await;
    let no_version = "";
    let lines = [lines(&job, Timestamp::now()), plots::section(&series, no_version)].concat();
    output::print_line(&lines.join("\n"))
}

/// Describes a run in one line.
pub fn summary(view: &RunView, now: Timestamp) -> String {
    let run = &view.run;
    let mut phrases = vec![run.state.name().to_owned()];
    if run.parts > 0 && !run.state.is_over() {
        let done = view.parts.iter().filter(|(_, part)| part.is_done()).count();
        phrases.push(format!("{done} of {} parts", run.parts));
    }
    if view.rows() > 0 {
        phrases.push(format!("{} rows", HumanCount(view.rows())));
        phrases.push(format!("{} per second", HumanCount(view.rate(now) as u64)));
    }
    if view.bad_rows() > 0 {
        phrases.push(format!("{} could not be scored", HumanCount(view.bad_rows())));
    }
    phrases.extend(run.place_of_bad_rows().map(|address| format!("they are in {address}")));
    phrases.extend(run.first_bad_rows.first().map(|first| format!("the first: {first}")));
    for (input, count) in &run.unknown_categories.0 {
        phrases
            .push(format!("{} values of '{input}' are not among the model's categories", HumanCount(*count)));
    }
    if let Some(remaining_seconds) = view.remaining_seconds(now) {
        phrases.push(format!("{} left", HumanDuration(std::time::Duration::from_secs(remaining_seconds))));
    }
    if !run.reason.is_empty() {
        phrases.push(run.reason.clone());
    }
    if !run.warning.is_empty() {
        phrases.push(format!("warning: {}", run.warning));
    }
    phrases.join(", ")
}

/// Lists the job's state, its recent runs, the dates that were not scored, and the parts of the active run.
fn lines(job: &Resource, now: Timestamp) -> Vec<String> {
    let status: Value = serde_json::from_str(&job.status).unwrap_or_default();
    let text = |name: &str| status[name].as_str().unwrap_or_default();
    let mut lines = vec![format!("job {}: {}", job.name, text("state")), format!("  {}", job.summary)];
    if !text("next").is_empty() {
        lines.push(format!("  next run at {}", text("next")));
    }
    if !text("reason").is_empty() {
        lines.push(format!("  {}", text("reason")));
    }
    let runs = RunView::recent(job);
    if runs.is_empty() {
        lines.extend([String::new(), format!("it has never run; `starling job run {}` starts it", job.name)]);
        return lines;
    }

    // If a run was started with `--for` or `--run-id` (`asked`), the table gets a column for each of the two.
    let has_requested_runs = runs.iter().any(|view| !view.run.asked.is_empty());
    let row = |view| run_row(view, now, has_requested_runs);
    let mut columns =
        vec!["run", "state", "version", "took", "rows", "bad rows", "rows/s", "node seconds", "because"];
    if has_requested_runs {
        columns.splice(1..1, ["run id", "for"]);
    }
    lines.push(String::new());
    lines.extend(output::table_lines(&columns, runs.iter().rev().map(row).collect()));

    if let Some(notes) = runs.last().map(RunView::notes).filter(|notes| !notes.is_empty()) {
        lines.push(String::new());
        lines.extend(notes);
    }

    let missing = RunView::missing_dates(job);
    if !missing.is_empty() {
        lines.push(String::new());
        let rows = missing.into_iter().map(Vec::from).collect();
        lines.extend(output::table_lines(&["missing date", "because", "to score it"], rows));
    }

    let active = runs.iter().find(|view| !view.run.state.is_over() && !view.parts.is_empty());
    if let Some(view) = active {
        lines.extend([String::new(), summary(view, now)]);
        lines.extend(parts_table(view));
        for (node, part) in &view.parts {
            let note = part.stream.iter().map(|stream| &stream.note).find(|note| !note.is_empty());
            lines.extend(note.map(|note| format!("note: on node {node}, {note}")));
        }
    }

    lines
}

fn run_row(view: &RunView, now: Timestamp, has_requested_runs: bool) -> Vec<String> {
    let run = &view.run;
    let mut cells = vec![
        view.id.clone(),
        run.state.name().to_owned(),
        run.version.clone(),
        view.seconds(now).map(|seconds| format!("{seconds:.0} s")).unwrap_or_default(),
        HumanCount(view.rows()).to_string(),
        HumanCount(view.bad_rows()).to_string(),
        HumanCount(view.rate(now) as u64).to_string(),
        view.node_seconds().to_string(),
        run.reason.clone(),
    ];
    if has_requested_runs {
        cells.splice(1..1, [run.run_id.clone(), run.at.clone()]);
    }
    cells
}

/// Lists all parts of a streaming run, or the first unfinished parts of a batch run.
fn parts_table(view: &RunView) -> Vec<String> {
    if view.parts.iter().any(|(_, part)| part.stream.is_some()) {
        return output::table_lines(STREAM_COLUMNS, view.parts.iter().map(stream_row).collect());
    }
    let unfinished = view.parts.iter().filter(|(_, part)| !part.is_done());
    let row = |(number, part): &(String, Partition)| {
        let node = part.on.map_or_else(|| "waits".to_owned(), |assignment| assignment.node.to_string());
        let row_count = HumanCount(part.rows).to_string();
        vec![number.clone(), node, row_count, part.tries.to_string(), part.reason.clone()]
    };
    let rows: Vec<_> = unfinished.take(PARTS_DISPLAYED).map(row).collect();
    if rows.is_empty() {
        return Vec::new();
    }
    output::table_lines(&["part", "node", "rows", "failed", "because"], rows)
}

const STREAM_COLUMNS: &[&str] =
    &["node", "partitions", "messages", "per second", "behind", "latency", "dead letters", "waits for"];

/// Describes a part of a streaming job, which has one part per node.
fn stream_row((node, part): &(String, Partition)) -> Vec<String> {
    let stream = part.stream.clone().unwrap_or_default();
    let partitions: Vec<String> = stream.partitions.iter().map(ToString::to_string).collect();
    // `part.reason` is the reason why the last process ended. It does not apply to a running process.
    let is_assigned = part.on.is_some();
    let reason = if is_assigned { stream.reason } else { part.reason.clone() };
    vec![
        node.clone(),
        partitions.join(", "),
        HumanCount(stream.messages).to_string(),
        HumanCount(stream.per_second).to_string(),
        HumanCount(stream.lag).to_string(),
        format!("{} ms", stream.latency_ms),
        HumanCount(stream.dead).to_string(),
        reason,
    ]
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::ResourceDetail;

    use super::*;

    fn detail(about: &str, json: &str) -> ResourceDetail {
        ResourceDetail { about: about.to_owned(), json: json.to_owned() }
    }

    #[test]
    #[allow(clippy::unwrap_used)]
    fn a_run_reports_its_speed_and_remaining_time() {
        let job = Resource {
            name: "nightly".to_owned(),
            summary: "churn from /in to /out/".to_owned(),
            status: r#"{"state": "running", "next": "2026-12-22T03:00:00Z"}"#.to_owned(),
            details: vec![
                detail("part B/0000", r#"{"pieces": ["0"], "rows": 4000, "badRows": 1, "nodeSeconds": 30}"#),
                detail("part B/0001", r#"{"on": {"node": 1003, "boot": 1}, "rows": 1000}"#),
                detail(
                    "run A",
                    r#"{"state": "failed", "at": "", "began": "2026-12-21T02:00:00Z", "ended": "2026-12-21T02:00:10Z", "why": "no file"}"#,
                ),
                detail(
                    "run B",
                    r#"{"state": "scoring", "at": "", "began": "2026-12-21T03:00:00Z", "version": "v3", "parts": 3, "expectedRows": 10001, "fed": "X from fee, age"}"#,
                ),
            ],
            ..Resource::default()
        };

        let lines = lines(&job, "2026-12-21T03:00:50Z".parse().unwrap());
        assert_eq!(
            lines,
            [
                "job nightly: running",
                "  churn from /in to /out/",
                "  next run at 2026-12-22T03:00:00Z",
                "",
                "RUN  STATE    VERSION  TOOK  ROWS   BAD ROWS  ROWS/S  NODE SECONDS  BECAUSE",
                "B    scoring  v3       50 s  5,000  1         100     30",
                "A    failed            10 s  0      0         0       0             no file",
                "",
                "run B reads X from fee, age",
                "",
                "scoring, 1 of 3 parts, 5,000 rows, 100 per second, 1 could not be scored, 50 seconds left",
                "PART  NODE  ROWS   FAILED  BECAUSE",
                "0001  1003  1,000  0",
            ]
        );
    }
}
