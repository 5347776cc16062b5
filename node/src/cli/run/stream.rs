//! Answers messages of topics, and lines of standard input, until the command is ended.

use std::collections::BTreeMap;
use std::io::BufRead;
use std::path::Path;
use std::time::Instant;

use starling_control::jobs::Values;
use starling_control::jobs::protocol::StreamReport;
use starling_rows::RowsError;
use starling_rows::stream::{
    Incoming, MessageScorer, Outgoing, RowParts, Start, Stream, StreamStatus, parse_properties,
};
use tokio::sync::mpsc;

use super::super::{CliError, output};
use super::answers::MessageAnswers;

/// Most lines that are answered together.
const LINES_AT_ONCE: usize = 1_000;

/// Runs on a thread of its own, because Kafka's client blocks. Returns only if the stream can never work. With
/// each report, `report` learns whether the stream continues in spite of the problem in it.
pub async fn run(
    stream: Stream,
    mut answers: MessageAnswers,
    mut report: impl FnMut(StreamReport, bool) + Send + 'static,
    on_hang: fn() -> !,
) -> Result<(), RowsError> {
    let run = move || {
        let (mut before, mut at) = (0, Instant::now());
        let mut report = |status: &StreamStatus| {
            let seconds = at.elapsed().as_secs_f64().max(0.001);
            let per_second = ((status.messages - before) as f64 / seconds) as u64;
            (before, at) = (status.messages, Instant::now());
            let StreamStatus { messages, dead, lag, latency_ms, ref partitions, ref why, is_warning } =
                *status;
            let (partitions, why) = (partitions.clone(), why.clone());
            report(StreamReport { messages, dead, per_second, lag, latency_ms, partitions, why }, is_warning);
        };
        let parts = RowParts { part: answers.part.clone(), keep: answers.options.keep.clone() };
        let parts = Some(&parts).filter(|_| answers.values == Values::Json);
        starling_rows::stream::run(&stream, parts, &mut answers, &mut report, on_hang)
    };
    let ended = tokio::task::spawn_blocking(run).await;
    ended.unwrap_or_else(|panic| Err(RowsError::Refused(panic.to_string())))
}

/// Answers JSON objects, one on each line, as they arrive. Reports lines that cannot be answered, and leaves
/// them out.
pub(super) async fn answer_lines(mut answers: MessageAnswers) -> Result<(), CliError> {
    let (sender, mut lines) = mpsc::channel(LINES_AT_ONCE);
    // A read of standard input cannot be cancelled, so it has a thread of its own.
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().split(b'\n') {
            if sender.blocking_send(line).is_err() {
                break;
            }
        }
    });
    let answer = move || {
        let (mut number, mut some) = (0, Vec::new());
        while lines.blocking_recv_many(&mut some, LINES_AT_ONCE) > 0 {
            let read = some.drain(..).collect::<Result<Vec<Vec<u8>>, _>>();
            let read = read.map_err(|error| CliError::Local(format!("standard input: {error}")))?;
            let numbered = (number + 1..).zip(&read).filter(|(_, line)| !line.trim_ascii().is_empty());
            let numbered: Vec<(usize, &Vec<u8>)> = numbered.collect();
            number += read.len();
            let incoming: Vec<Incoming<'_>> = numbered
                .iter()
                .map(|(_, line)| Incoming { key: None, value: line, is_decoded: false })
                .collect();
            let answered = answers.score(&incoming).map_err(CliError::Local)?;
            let mut text = Vec::new();
            for ((number, _), answer) in numbered.iter().zip(answered) {
                match answer {
                    Outgoing::Message(value, _) => text.extend(value.into_iter().chain([b'\n'])),
                    Outgoing::Refused(why) => output::remark(&format!("line {number}: {why}")),
                    Outgoing::Deletion | Outgoing::TooLarge | Outgoing::Outputs(_) => {}
                }
            }
            output::print_text(&String::from_utf8_lossy(&text))?;
            answers.on_commit();
        }
        Ok(())
    };
    let ended = tokio::task::spawn_blocking(answer).await;
    ended.unwrap_or_else(|panic| Err(CliError::Local(panic.to_string())))
}

/// The text has already been checked.
pub fn start(text: Option<&str>) -> Start {
    match text {
        Some("latest") => Start::Latest,
        Some(time) => {
            time.parse::<jiff::Timestamp>().map_or(Start::Earliest, |at| Start::At(at.as_millisecond()))
        }
        None => Start::Earliest,
    }
}

/// Reads and checks a file with Kafka and registry properties. Returns no properties without a file.
pub fn properties(file: Option<&Path>) -> Result<BTreeMap<String, String>, CliError> {
    let Some(file) = file else { return Ok(BTreeMap::new()) };
    let wrong = |why: &dyn std::fmt::Display| CliError::Local(format!("{}: {why}", file.display()));
    let text = std::fs::read_to_string(file).map_err(|error| wrong(&error))?;
    parse_properties(&text).map_err(|error| wrong(&error))
}
