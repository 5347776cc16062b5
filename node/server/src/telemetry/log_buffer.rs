//! Keeps the newest lines of the log in memory, so that a client can read them through another node. Bounded
//! in lines and bytes.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use serde_json::{Map, Value};
use tokio::sync::watch;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

const LINES_MAX: usize = 10_000;
const BYTES_MAX: usize = 4 << 20;
/// Longer lines are truncated here.
const LINE_BYTES_MAX: usize = 16 << 10;

/// Number of bytes at the beginning of a line that hold its level, after the time and the codes of colours.
const HEAD_BYTES: usize = 80;
const LEVELS: [(&str, Level); 5] = [
    ("ERROR", Level::ERROR),
    ("WARN", Level::WARN),
    ("INFO", Level::INFO),
    ("DEBUG", Level::DEBUG),
    ("TRACE", Level::TRACE),
];

static NEWEST: LazyLock<LogBuffer> = LazyLock::new(LogBuffer::default);

thread_local! {
    /// The field `model` of the event that this thread is about to write.
    static MODEL_OF_LINE: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Records the model of each event, before any layer writes its line.
pub(super) struct ModelOfLine;

impl<S: Subscriber> Layer<S> for ModelOfLine {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let mut model = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            if field.name() == "model" {
                model = format!("{value:?}").trim_matches('"').to_owned();
            }
        });
        MODEL_OF_LINE.set(model);
        true
    }
}

pub fn newest_lines() -> &'static LogBuffer {
    &NEWEST
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BufferedLine {
    /// Counts from 0 since the start of the process.
    pub(crate) number: u64,
    /// Time at which the line was logged.
    pub(crate) unix_us: u64,
    /// Text without the line break.
    pub(crate) line: Arc<str>,
    /// The model that the line is about; empty if it names none.
    pub(crate) model: String,
}

#[derive(Debug, Default)]
struct Ring {
    lines: VecDeque<BufferedLine>,
    bytes: usize,
    /// The number that the next line gets.
    next: u64,
}

#[derive(Debug, Default)]
pub struct LogBuffer {
    ring: Mutex<Ring>,
    added: watch::Sender<u64>,
}

impl LogBuffer {
    /// Keeps one line, and drops the oldest ones if there is no capacity.
    pub(crate) fn add(&self, line: &[u8]) {
        let text = String::from_utf8_lossy(&line[..line.len().min(LINE_BYTES_MAX)]);
        let line: Arc<str> = text.trim_end_matches('\n').into();
        let unix_us = starling_timing::unix_micros();
        let mut ring = self.ring.lock();
        let number = ring.next;
        ring.next += 1;
        ring.bytes += line.len();
        ring.lines.push_back(BufferedLine { number, unix_us, line, model: MODEL_OF_LINE.take() });
        while ring.lines.len() > LINES_MAX || ring.bytes > BYTES_MAX {
            ring.bytes -= ring.lines.pop_front().map_or(0, |oldest| oldest.line.len());
        }
        drop(ring);
        self.added.send_replace(number + 1);
    }

    /// Returns the lines from this number on, as far as they are still kept, and the number of the next line. Unless
    /// `model` is empty, only its lines are returned.
    pub(crate) fn from(&self, number: u64, model: &str) -> (Vec<BufferedLine>, u64) {
        let ring = self.ring.lock();
        let is_wanted =
            |line: &&BufferedLine| line.number >= number && (model.is_empty() || line.model == model);
        (ring.lines.iter().filter(is_wanted).cloned().collect(), ring.next)
    }

    /// The watched value changes with each new line.
    pub(crate) fn watch(&self) -> watch::Receiver<u64> {
        self.added.subscribe()
    }
}

/// Level of a pretty or JSON log line, and the byte offset after the level's name. `None` for lines written directly
/// to stderr, such as the reason why the process ends.
pub fn level_of(line: &str) -> Option<(Level, usize)> {
    let head = &line[..line.floor_char_boundary(HEAD_BYTES)];
    let found = LEVELS.iter().filter_map(|(word, level)| Some((head.find(*word)?, *word, *level)));
    found.min_by_key(|(at, ..)| *at).map(|(at, word, level)| (level, at + word.len()))
}

/// A pretty or JSON log line as pages show it: without its time, its level and its colours.
pub fn displayed_text(line: &str) -> String {
    match serde_json::from_str::<Map<String, Value>>(line) {
        Ok(fields) => from_fields(fields),
        Err(_) => without_colours(&line[level_of(line).map_or(0, |(_, after)| after)..]).trim().to_owned(),
    }
}

/// The message, followed by the line's other fields.
fn from_fields(mut fields: Map<String, Value>) -> String {
    let message = fields.remove("message").unwrap_or_default();
    let others = fields.into_iter().filter(|(name, _)| !["timestamp", "level"].contains(&name.as_str()));
    let others = others.map(|(name, value)| format!(" {name}={}", describe(&value)));
    format!("{}{}", describe(&message), others.collect::<String>()).trim().to_owned()
}

fn describe(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

/// Removes ANSI colour codes, which run from `ESC [` to the next `m`.
fn without_colours(text: &str) -> String {
    let mut parts = text.split("\u{1b}[");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| text + part.split_once('m').map_or("", |(_, rest)| rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_level_stands_at_the_beginning_in_both_formats() {
        for (line, level) in [
            (r#"{"timestamp":"2026-12-22T14:32:07.123456Z","level":"WARN","message":"no ERROR"}"#, "WARN"),
            ("2026-12-22T14:32:07.123456Z  INFO starling_raft: TRACE", "INFO"),
            ("\u{1b}[2m2026-12-22T14:32:07.123456Z\u{1b}[0m \u{1b}[31mERROR\u{1b}[0m x", "ERROR"),
        ] {
            let (found, after) = level_of(line).map(|(level, at)| (level.as_str(), &line[..at])).unwrap();
            assert_eq!(found, level);
            assert!(after.ends_with(level), "{after}");
        }
        assert_eq!(level_of("starling: the port is taken"), None);
        assert_eq!(level_of(&"é".repeat(100)), None);
    }

    #[test]
    fn the_newest_lines_are_kept_up_to_the_capacity() {
        let kept = LogBuffer::default();
        for number in 0..LINES_MAX + 5 {
            kept.add(format!("line {number}\n").as_bytes());
        }
        let lines = kept.from(0, "").0;
        assert_eq!((lines.len(), &*lines[0].line), (LINES_MAX, "line 5"));
        assert_eq!(kept.from(LINES_MAX as u64 + 4, "").0.len(), 1);
        for _ in 0..1_000 {
            kept.add(&[b'x'; 2 * LINE_BYTES_MAX]);
        }
        assert_eq!(kept.from(0, "").0.len(), BYTES_MAX / LINE_BYTES_MAX);
    }
}
