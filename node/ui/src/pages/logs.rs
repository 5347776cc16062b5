//! Recent log lines: of all nodes at `/ui/logs`, and of one node on its own page. The query string filters
//! them, such as `?text=eta&level=warn&from=2026-12-22T14:10`.

use std::collections::BTreeSet;

use futures::TryStreamExt;
use jiff::Timestamp;
use jiff::civil::DateTime;
use maud::{Html, html};
use starling_proto::admin::{LogsRequest, LogsResponse, Model, Version};
use starling_server::telemetry::{displayed_text, level_of};
use starling_strings::shorten;
use tonic::Status;

use crate::admin_client::AdminApi;
use crate::formatting::count_with_noun;
use crate::frame::{Page, PageRequest};
use crate::parts::{Tone, command, heading, state};
use crate::section::or_error;
use crate::view::PageContext;

/// Maximum number of lines that are shown.
const LINES_MAX: u32 = 100;
/// Maximum number of lines on the page of a model.
const MODEL_LINES_MAX: usize = 5;
/// Log messages about single requests, which a model's page hides. They may quote request data, and `starling
/// forget` does not erase the logs of nodes.
const REQUEST_MESSAGES: [&str; 2] = ["the model raised an exception", "prediction failed"];
/// Maximum number of characters of a line that are shown.
const CHARACTERS_MAX: usize = 2_000;
/// Levels with their labels in the form.
const LEVELS: [(&str, &str); 6] = [
    ("", "all"),
    ("error", "errors"),
    ("warn", "warnings and errors"),
    ("info", "info and above"),
    ("debug", "debug and above"),
    ("trace", "trace and above"),
];

#[derive(Debug, Default)]
pub(super) struct LogData {
    /// The newest first.
    lines: Vec<Line>,
    /// Nodes whose lines are missing, with the reason.
    unresponsive_nodes: Vec<(u64, String)>,
}

#[derive(Debug, Default, PartialEq)]
struct Line {
    node_id: u64,
    at: Timestamp,
    /// Such as `WARN`; empty for lines without a level.
    level: &'static str,
    text: String,
    /// On a model's page: the labels of the versions that have logged the same sentence.
    versions: BTreeSet<String>,
}

impl From<Vec<LogsResponse>> for LogData {
    fn from(answers: Vec<LogsResponse>) -> Self {
        let mut log = Self::default();
        for LogsResponse { unix_us, line, node_id, problem, .. } in answers {
            if problem.is_empty() {
                let at = Timestamp::from_microsecond(unix_us as i64).unwrap_or_default();
                let (level, text) = read(&line);
                log.lines.push(Line { node_id, at, level, text, versions: BTreeSet::new() });
            } else {
                log.unresponsive_nodes.push((node_id, problem));
            }
        }
        log.lines.reverse();
        log
    }
}

/// Returns the level of a line, and its text for display.
fn read(line: &str) -> (&'static str, String) {
    let level = level_of(line).map_or("", |(level, _)| level.as_str());
    (level, shorten(&displayed_text(line), CHARACTERS_MAX).into_owned())
}

/// Parses the query parameter `name` as a time. A time without an offset, as forms send it, is in the page's zone.
fn moment(view: &PageContext, name: &str) -> Result<Option<Timestamp>, Status> {
    let text = view.parameter(name);
    if text.is_empty() {
        return Ok(None);
    }
    let in_zone = |time: DateTime| time.to_zoned_datetime(view.zone.clone()).map(|time| time.timestamp());
    let read = text.parse::<Timestamp>().or_else(|_| text.parse::<DateTime>().and_then(in_zone));
    read.map(Some).map_err(|_| {
        Status::invalid_argument(format!("{name}: is '{text}' and must be a time such as 2026-12-22T14:10"))
    })
}

/// The lines that the URL selects: of one node, or of all.
pub(super) async fn gather(
    api: &AdminApi,
    view: &PageContext,
    node_id: Option<u64>,
) -> Result<LogData, Status> {
    // In the request, 0 means that there is no time limit.
    let micros = |at: Option<Timestamp>| at.map_or(0, |at| at.as_microsecond().max(1) as u64);
    let request = LogsRequest {
        lines: LINES_MAX,
        about: view.parameter("text").to_owned(),
        level: view.parameter("level").to_owned(),
        since_unix_us: micros(moment(view, "from")?),
        until_unix_us: micros(moment(view, "until")?),
        node_id: node_id.unwrap_or_default(),
        all_nodes: node_id.is_none(),
        follow: false,
        model: String::new(),
    };
    let answers: Vec<LogsResponse> = api.logs(request).await?.try_collect().await?;
    Ok(LogData::from(answers))
}

/// The newest warnings and errors about a model, without those about requests. Empty if they cannot be read.
/// With `version`, lines that name another version are left out.
pub(super) async fn for_model(api: &AdminApi, model: &Model, version: Option<&Version>) -> LogData {
    let request = LogsRequest {
        lines: LINES_MAX,
        model: model.name.clone(),
        level: "warn".to_owned(),
        all_nodes: true,
        ..LogsRequest::default()
    };
    let Ok(answers) = api.logs(request).await else { return LogData::default() };
    let mut answers: Vec<LogsResponse> = answers.try_collect().await.unwrap_or_default();
    let names_other_version =
        |line: &str| version.is_some_and(|version| is_about_other_version(line, version));
    let is_request_line = |line: &str| REQUEST_MESSAGES.iter().any(|message| line.contains(message));
    answers.retain(|answer| {
        answer.model == model.name && !is_request_line(&answer.line) && !names_other_version(&answer.line)
    });
    grouped(LogData::from(answers), &model.versions)
}

/// Keeps the newest line of each of the newest sentences, with the versions of all its lines.
fn grouped(log: LogData, versions: &[Version]) -> LogData {
    let mut groups: Vec<(String, Line)> = Vec::new();
    for line in log.lines {
        let (message, fields) = message_and_fields(&line.text);
        let sentence = sentence(message, fields);
        let label = label_in(fields, versions);
        let index = groups.iter().position(|(known, _)| *known == sentence).unwrap_or(groups.len());
        if index == groups.len() {
            groups.push((sentence, line));
        }
        groups[index].1.versions.extend(label);
    }
    LogData { lines: groups.into_iter().take(MODEL_LINES_MAX).map(|(_, line)| line).collect(), ..log }
}

/// Whether the line is about another version. Its field `version` is an ordinal if it is a number, or else a label.
fn is_about_other_version(line: &str, version: &Version) -> bool {
    let (_, text) = read(line);
    // The fields follow the message, which may contain the same words.
    let verdict = text.split_whitespace().rev().find_map(|word| {
        let (field, value) = word.split_once('=')?;
        let value = value.trim_matches('"');
        match (field, value.parse::<u64>()) {
            ("version" | "ordinal", Ok(ordinal)) => Some(ordinal != version.ordinal),
            ("version" | "label", _) => Some(value != version.label),
            _ => None,
        }
    });
    verdict.unwrap_or(false)
}

/// A section of a model's page; nothing if there are no lines.
pub(super) fn model_section(log: &LogData, model: &str, view: &PageContext) -> Html {
    html! { @if !log.lines.is_empty() {
        section {
            (heading("Warnings", &format!("starling logs --all-nodes --model {model}")))
            @for (node_id, reason) in &log.unresponsive_nodes { p.wait { "Node " (node_id) " is missing: " (reason) } }
            ul { @for line in &log.lines {
                @let (message, fields) = message_and_fields(&line.text);
                li.after.long id=(format!("line-{}-{}", line.node_id, line.at.as_microsecond())) {
                    p { (sentence(message, fields)) }
                    p.small.soft {
                        @if !line.versions.is_empty() {
                            (if line.versions.len() == 1 { "Version " } else { "Versions " })
                            @for label in &line.versions { (label) ", " }
                        }
                        "node " (line.node_id) ", " (view.exact_time(line.at))
                    }
                    @if !fields.is_empty() { details.small { summary.soft { "Details" } code { (fields) } } }
                }
            } }
        }
    } }
}

/// Splits `span: starling_x::y: load failed model=eta` into `load failed` and `model=eta`. The fields begin at the
/// first `name=value` word that is not between backticks.
fn message_and_fields(text: &str) -> (&str, &str) {
    let text = after_module_path(text);
    let is_field = |word: &str| {
        let is_name =
            |name: &str| !name.is_empty() && name.chars().all(|it| it.is_ascii_lowercase() || it == '_');
        word.split_once('=').is_some_and(|(name, value)| is_name(name) && !value.starts_with('='))
    };
    let is_in_code = |before: &str, after: &str| before.matches('`').count() % 2 == 1 && after.contains('`');
    for (space, _) in text.match_indices(' ') {
        let (before, after) = text.split_at(space);
        let next_word = after[1..].split(' ').next();
        if next_word.is_some_and(is_field) && !is_in_code(before, after) {
            return (before, after.trim_start());
        }
    }
    (text, "")
}

/// Skips the spans and the module path that `tracing` writes before a message, such as `span: starling_x::y: `.
fn after_module_path(text: &str) -> &str {
    for (at, _) in text.match_indices("starling_") {
        if let Some((module, message)) = text[at..].split_once(": ")
            && !module.contains(' ')
            && (at == 0 || text[..at].ends_with(": "))
        {
            return message;
        }
    }
    text
}

/// Makes a capitalized sentence: `load failed` with the field `error=timeout` gives `Load failed: timeout.`
fn sentence(message: &str, fields: &str) -> String {
    // A field's value ends where the next field begins, just as a message does.
    let reason = ["reason=", "error="].into_iter().find_map(|name| {
        let (_, after_name) = fields.split_once(name)?;
        let (value, _later_fields) = message_and_fields(after_name);
        Some(value)
    });
    let text = reason
        .map_or_else(|| message.to_owned(), |reason| format!("{message}: {}", reason.trim_matches('"')));
    let mut letters = text.chars();
    let first = letters.next().into_iter().flat_map(char::to_uppercase);
    let full_stop = (!text.ends_with(['.', '…'])).then_some('.');
    first.chain(letters).chain(full_stop).collect()
}

/// The label of the version that the fields name. A number is an ordinal, except in the field `label`.
fn label_in(fields: &str, versions: &[Version]) -> Option<String> {
    let value_of = |name| Some(fields.split(' ').find_map(|word| word.strip_prefix(name))?.trim_matches('"'));
    let by_ordinal = || {
        let value = value_of("version=").or_else(|| value_of("ordinal="))?;
        let version = versions.iter().find(|version| value.parse() == Ok(version.ordinal));
        Some(version.map_or(value, |version| &version.label))
    };
    value_of("label=").or_else(by_ordinal).map(str::to_owned)
}

/// Renders the filter form and the lines. A view of all nodes shows the node of each line.
pub(super) fn show(log: &Result<LogData, Status>, has_all_nodes: bool, view: &PageContext) -> Html {
    html! {
        (form(view))
        (or_error(log, |log| lines(log, has_all_nodes, view)))
    }
}

fn form(view: &PageContext) -> Html {
    let local = |name: &str| {
        let at = moment(view, name).ok().flatten()?;
        Some(at.to_zoned_datetime(view.zone.clone()).strftime("%Y-%m-%dT%H:%M:%S").to_string())
    };
    html! {
        form {
            @if !view.parameter("span").is_empty() {
                input type="hidden" name="span" value=(view.parameter("span"));
            }
            div.fields {
                label { "Text" input type="search" name="text" value=(view.parameter("text")); }
                label {
                    "Level"
                    select name="level" {
                        @for (level, words) in LEVELS {
                            option value=(level) selected[level == view.parameter("level")] { (words) }
                        }
                    }
                }
                @for (name, title) in [("from", "From"), ("until", "Until")] {
                    label { (title) input type="datetime-local" step="1" name=(name) value=[local(name)]; }
                }
            }
            p.actions.after { button { "Search" } }
        }
    }
}

fn lines(log: &LogData, has_all_nodes: bool, view: &PageContext) -> Html {
    html! {
        @for (node_id, reason) in &log.unresponsive_nodes { p.wait { "Node " (node_id) " is missing: " (reason) } }
        @if log.lines.is_empty() {
            p.more.soft { "No lines match. Each node keeps its newest 10\u{202f}000 lines." }
        } @else {
            table.lines.after {
                thead { tr {
                    th scope="col" { "Time" }
                    @if has_all_nodes { th scope="col" { "Node" } }
                    th scope="col" { "Level" }
                    th scope="col" { "Line" }
                } }
                tbody {
                    @for line in &log.lines {
                        tr id=(format!("line-{}-{}", line.node_id, line.at.as_microsecond())) {
                            th scope="row" { (view.exact_time(line.at)) }
                            @if has_all_nodes {
                                @let node_id = line.node_id.to_string();
                                td { a href=(view.link(&["nodes", &node_id])) { (node_id) } }
                            }
                            td { (level(line.level)) }
                            td.long { @for (index, part) in line.text.lines().enumerate() { @if index > 0 { br; } (part) } }
                        }
                    }
                }
            }
        }
        @if let Some(oldest) = log.lines.last() && log.lines.len() >= LINES_MAX as usize {
            p.more {
                a href=(view.with("until", &oldest.at.to_string())) { "Older lines" }
                " " span.soft { "These are the newest " (count_with_noun(log.lines.len(), "line")) "." }
            }
        }
    }
}

fn level(level: &str) -> Html {
    match level {
        "ERROR" => state(Tone::Error, "error"),
        "WARN" => state(Tone::Waits, "warning"),
        other => html! { span.soft { (other.to_lowercase()) } },
    }
}

pub(crate) async fn page(page_request: PageRequest) -> Page {
    let PageRequest { view, api } = &page_request;
    let log = gather(api, view, None).await;
    let content = html! {
        div.lead {
            div { h1 { "Logs of all nodes" } }
            (command("starling logs --all-nodes"))
        }
        (show(&log, true, view))
    };
    page_request.page("Logs", &content)
}

#[cfg(test)]
mod tests {
    use starling_resources::tokens::Role;

    use super::*;

    fn answer(node_id: u64, unix_us: u64, line: &str) -> LogsResponse {
        LogsResponse { node_id, unix_us, line: line.to_owned(), ..LogsResponse::default() }
    }

    fn view(address: &str) -> PageContext {
        PageContext::for_test(address, Role::Deployer)
    }

    #[test]
    fn lines_of_both_formats_are_read() {
        let cut = "x".repeat(CHARACTERS_MAX + 1);
        for (line, expected) in [
            (
                r#"{"timestamp":"2026-12-22T14:32:07Z","level":"WARN","message":"no <b>&\"","model":"eta"}"#,
                ("WARN", "no <b>&\" model=eta"),
            ),
            (
                "\u{1b}[2m2026-12-22T14:32:07Z\u{1b}[0m \u{1b}[32m INFO\u{1b}[0m \u{1b}[2mstarling\u{1b}[0m: up",
                ("INFO", "starling: up"),
            ),
            ("the port is taken", ("", "the port is taken")),
            (&cut, ("", &format!("{}…", &cut[2..]))),
        ] {
            let (level, text) = read(line);
            assert_eq!((level, text.as_str()), expected);
        }
    }

    #[test]
    fn the_newest_line_comes_first_and_names_its_node() {
        let lines = vec![
            LogsResponse { node_id: 3, problem: "nothing is heard of <it>".to_owned(), ..answer(3, 0, "") },
            answer(2, 1_797_863_521_000_000, "older"),
            answer(1, 1_797_949_920_000_000, "2026-12-22T14:32:00Z ERROR x: <b>&\""),
        ];
        let page = show(&Ok(LogData::from(lines)), true, &view("/ui/logs")).into_string();
        for part in [
            "Node 3 is missing: nothing is heard of &lt;it&gt;",
            "<tbody><tr id=\"line-1-1797949920000000\"><th scope=\"row\"><time",
            ">21 Dec 14:32:01</time>",
            "<a href=\"./nodes/1\">1</a>",
            "error</span></td><td class=\"long\">x: &lt;b&gt;&amp;&quot;</td>",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
        assert!(!page.contains("Older lines"), "{page}");
    }

    #[test]
    fn the_address_chooses_lines_and_the_form_shows_how() {
        let view =
            view("/ui/logs?text=%3Cb%3E%26%22&level=warn&from=2026-12-22T14:10&until=2026-12-22T15:00:01Z");
        let at = |name| moment(&view, name).unwrap().unwrap().to_string();
        assert_eq!((at("from"), at("until")), ("2026-12-22T14:10:00Z".into(), "2026-12-22T15:00:01Z".into()));
        let page = show(&Err(Status::permission_denied("this takes the <role>")), false, &view).into_string();
        for part in [
            "name=\"text\" value=\"&lt;b&gt;&amp;&quot;\"",
            "<option value=\"warn\" selected>",
            "name=\"from\" value=\"2026-12-22T14:10:00\"",
            "name=\"until\" value=\"2026-12-22T15:00:01\"",
            "this takes the &lt;role&gt;",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
        let invalid = self::view("/ui/logs?from=noon");
        assert!(moment(&invalid, "from").unwrap_err().message().starts_with("from: is 'noon'"));
    }

    #[test]
    fn the_warnings_of_a_model_are_sentences_with_separate_fields() {
        let line = "2026-12-22T14:32:00Z  WARN load{a=1}: starling_serving::versions: not loaded reason=\"pin <numpy>==1\" version=v2";
        let by_ordinal = line.replace("version=v2", "version=7");
        let log = LogData::from(vec![answer(2, 1, &by_ordinal), answer(1, 2, line), answer(1, 3, line)]);
        let versions = [Version { ordinal: 7, label: "v1".to_owned(), ..Version::default() }];
        let page = model_section(&grouped(log, &versions), "eta", &view("/ui/models/eta")).into_string();
        assert_eq!(page.matches("<li").count(), 1, "{page}");
        for part in [
            "<p>Not loaded: pin &lt;numpy&gt;==1.</p>",
            "Versions v1, v2, node 1, <time",
            " version=v2</code></details>",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
    }

    #[test]
    fn older_lines_are_a_link_away() {
        let seconds = 1..=u64::from(LINES_MAX);
        let lines: Vec<_> = seconds.map(|second| answer(1, second * 1_000_000, "x")).collect();
        let page = show(&Ok(LogData::from(lines)), false, &view("/ui/nodes/1?level=info")).into_string();
        assert!(page.contains("?level=info&amp;until=1970-01-01T00%3A00%3A01Z\">Older lines"), "{page}");
    }

    #[test]
    fn a_log_without_matching_lines_shows_a_notice() {
        let page = show(&Ok(LogData::default()), false, &view("/ui/nodes/1")).into_string();
        assert!(page.contains("No lines match"), "{page}");
    }
}
