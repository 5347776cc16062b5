//! `starling events`: prints events in the order in which they happened, or the newest first.

use std::borrow::Cow;

use clap::{Args, ValueEnum};
use starling_api::client::connection::admin;
use starling_api::deliveries::event_text;
use starling_proto::admin::{EventRecord, EventsRequest};
use starling_strings::shorten;

use crate::CliError;
use crate::output::{self, OutputFormat};

/// Maximum number of characters of an event that a table shows.
const TABLE_CHARACTERS_MAX: usize = 2_000;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  starling events --newest 20
  starling events --newest 20 --about model/digits
  starling events --follow")]
pub struct EventsArgs {
    /// Start at this index of the Raft log
    #[arg(long, value_name = "INDEX", default_value_t = 0, hide_default_value = true)]
    from: u64,
    /// Keep printing new events until interrupted
    #[arg(short, long)]
    follow: bool,
    /// Describe about this many events in plain words, newest first
    #[arg(long, value_name = "COUNT", default_value_t = 0, hide_default_value = true)]
    #[arg(conflicts_with_all = ["from", "follow", "class"])]
    newest: u32,
    /// With --newest: only events before this index of the Raft log
    #[arg(long, value_name = "INDEX", default_value_t = 0, hide_default_value = true, requires = "newest")]
    before: u64,
    /// Only events about this resource, such as model/digits, rollout/digits-v2, job/nightly or node/1003. A name alone matches every kind
    #[arg(long, value_name = "KIND/NAME", default_value = "", hide_default_value = true)]
    about: String,
    /// Only events caused by a user or node whose name contains this text, such as token:ci
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    by: String,
    /// Only events whose type contains this text, such as RouteSet or Rollout
    #[arg(long, default_value = "", hide_default_value = true)]
    kind: String,
    /// Only changes (audit), or only the reward totals that nodes report (telemetry)
    #[arg(long, value_enum)]
    class: Option<EventClass>,
    /// Output format. JSON has one object per line
    #[arg(short, long, value_enum, default_value_t)]
    output: OutputFormat,
}

/// The class of an event, which determines its retention.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum EventClass {
    Audit,
    Telemetry,
}

impl EventClass {
    /// Returns the name that `EventRecord::class` holds.
    fn as_written(self) -> &'static str {
        match self {
            Self::Audit => "audit",
            Self::Telemetry => "telemetry",
        }
    }
}

/// Prints events as they arrive.
pub async fn run(server: &str, args: EventsArgs) -> Result<(), CliError> {
    let wanted_class = args.class.map(EventClass::as_written);
    let request = EventsRequest {
        from_index: args.from,
        follow: args.follow,
        newest: args.newest,
        about: args.about,
        before_index: args.before,
        principal: args.by,
        kind: args.kind,
    };
    let mut events = admin(server).await?.events(request).await?.into_inner();
    while let Some(event) = events.message().await? {
        if wanted_class.is_some_and(|class| class != event.class) {
            continue;
        }
        let is_table = matches!(args.output, OutputFormat::Table | OutputFormat::Wide);
        let line = if args.newest > 0 && is_table { describe(&event) } else { render(&event, args.output)? };
        output::print_line(&line)?;
    }
    Ok(())
}

/// Formats an event with its plain-language description (`words`) instead of its JSON.
fn describe(event: &EventRecord) -> String {
    let EventRecord { log_index, wall_time_us, principal, words, .. } = event;
    let words = event_text(words);
    format!("{log_index:>8}  {}  {principal:<12}  {words}", wall_time(*wall_time_us))
}

fn render(event: &EventRecord, format: OutputFormat) -> Result<String, CliError> {
    let wall_time = wall_time(event.wall_time_us);
    if format == OutputFormat::Table {
        let EventRecord { log_index, principal, kind, json, .. } = event;
        let json = shortened(json);
        return Ok(format!("{log_index:>8}  {wall_time}  {principal:<12}  {kind:<22}  {json}"));
    }
    let payload: serde_json::Value = serde_json::from_str(&event.json)
        .map_err(|error| CliError::Local(format!("event {} cannot be read: {error}", event.log_index)))?;
    let document = serde_json::json!({
        "log_index": event.log_index,
        "log_time_us": event.log_time_us,
        "wall_time": wall_time,
        "principal": event.principal,
        "request_id": event.request_id,
        "class": event.class,
        "kind": event.kind,
        "event": payload,
        "words": event.words,
        "about": event.about,
    });
    if format == OutputFormat::Yaml {
        let text = serde_saphyr::to_string(&document).map_err(|error| CliError::Local(error.to_string()))?;
        return Ok(format!("---\n{}", text.trim_end()));
    }
    Ok(document.to_string())
}

/// Truncates an event for a table, because a node's reward report may hold thousands of sums.
fn shortened(json: &str) -> Cow<'_, str> {
    match shorten(json, TABLE_CHARACTERS_MAX) {
        Cow::Owned(start) => Cow::Owned(format!("{start} (`-o json` shows all)")),
        complete => complete,
    }
}

/// Formats a time to the millisecond.
pub fn wall_time(unix_micros: u64) -> String {
    let micros = i64::try_from(unix_micros).unwrap_or(i64::MAX);
    match jiff::Timestamp::from_microsecond(micros) {
        Ok(timestamp) => format!("{timestamp:.3}"),
        Err(_) => unix_micros.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(kind: &str, json: String) -> EventRecord {
        EventRecord { log_index: 7, principal: "alice".into(), kind: kind.into(), json, ..Default::default() }
    }

    #[test]
    fn an_event_is_one_line_with_its_kind_and_content() {
        let line = render(&event("RolloutApproved", r#"{"name":"trial"}"#.into()), OutputFormat::Table);
        assert_eq!(
            line.unwrap(),
            r#"       7  1970-01-01T00:00:00.000Z  alice         RolloutApproved         {"name":"trial"}"#
        );
    }

    #[test]
    fn the_newest_events_are_printed_with_their_descriptions() {
        let set =
            EventRecord { words: "eta: v5 gets 100%, before v4".into(), ..event("RouteSet", "{}".into()) };
        assert_eq!(
            describe(&set),
            "       7  1970-01-01T00:00:00.000Z  alice         eta: v5 gets 100%, before v4"
        );
    }

    #[test]
    fn a_delta_of_many_sums_is_shortened_in_the_table_and_complete_as_json() {
        let sums = vec!["ß"; 5_000].join(",");
        let delta = event("FeedbackRecorded", format!(r#"{{"sums":"{sums}"}}"#));
        let line = render(&delta, OutputFormat::Table).unwrap();
        assert!(line.ends_with("… (`-o json` shows all)"), "{line}");
        assert!(line.chars().count() < 2_200);
        assert!(render(&delta, OutputFormat::Json).unwrap().contains(&sums));
    }
}
