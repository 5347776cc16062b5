//! `starling run --from - --to - --format ndjson`: scores the lines of standard input as they arrive.

use std::io::BufRead;
use std::path::Path;

use starling_streams::{IncomingMessage, MessageScorer, OutgoingMessage};
use starling_worker::scoring::stream_scorer::StreamScorer;
use tokio::sync::mpsc;

use super::summary::too_many_bad_rows;
use crate::commands::analysis::feedback::items::is_json;
use crate::{CliError, output};

/// Maximum number of lines that are scored together.
const LINES_AT_ONCE: usize = 1_000;

/// Waits for the first bytes of standard input, and leaves them in its buffer for the next reader.
pub(super) async fn input_is_table() -> bool {
    let peek = || {
        let mut input = std::io::stdin().lock();
        let Ok(head) = input.fill_buf() else { return false };
        // A producer's banner may arrive before its first object.
        let is_banner = head.is_ascii()
            && !head.iter().any(|byte| b",;\t|".contains(byte))
            && head.trim_ascii().lines().count() == 1;
        !is_banner && !is_json(head, Path::new("-"))
    };
    tokio::task::spawn_blocking(peek).await.unwrap_or(false)
}

/// Scores JSON objects, one on each line, as they arrive. Up to `max_errors` lines that cannot be scored are
/// reported and left out, unless there are no others.
pub(super) async fn score_lines(mut scorer: StreamScorer, max_errors: u64) -> Result<(), CliError> {
    let (sender, mut lines) = mpsc::channel(LINES_AT_ONCE);
    // A read of standard input cannot be cancelled, so it has a thread of its own.
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().split(b'\n') {
            if sender.blocking_send(line).is_err() {
                break;
            }
        }
    });

    let score_all = move || {
        let mut number = 0;
        let mut refused = 0;
        let mut has_predictions = false;
        let mut batch = Vec::new();
        while lines.blocking_recv_many(&mut batch, LINES_AT_ONCE) > 0 {
            let read = batch.drain(..).collect::<Result<Vec<Vec<u8>>, _>>();
            let read = read.map_err(|error| CliError::Local(format!("standard input: {error}")))?;
            let numbered = (number + 1..).zip(&read).filter(|(_, line)| !line.trim_ascii().is_empty());
            let numbered: Vec<(usize, &Vec<u8>)> = numbered.collect();
            number += read.len();

            let incoming: Vec<IncomingMessage<'_>> = numbered
                .iter()
                .map(|(_, line)| IncomingMessage { key: None, value: line, is_decoded: false })
                .collect();
            let predictions = scorer.score(&incoming).map_err(CliError::Local)?;
            let mut text = Vec::new();
            let mut outcome = Ok(());
            for ((number, _), prediction) in numbered.iter().zip(predictions) {
                match prediction {
                    OutgoingMessage::Message(value, _) => text.extend(value.into_iter().chain(*b"\n")),
                    OutgoingMessage::Refused(reason) if refused == max_errors => {
                        outcome = Err(too_many_bad_rows(&format!("line {number}: {reason}."), refused + 1));
                        break;
                    }
                    OutgoingMessage::Refused(reason) => {
                        refused += 1;
                        output::note(&format!("line {number}: {reason}"));
                    }
                    OutgoingMessage::Deletion | OutgoingMessage::TooLarge | OutgoingMessage::Outputs(_) => {}
                }
            }

            has_predictions |= !text.is_empty();
            let pre_commit_hook = scorer.before_commit();
            pre_commit_hook().map_err(CliError::Local)?;
            output::print_text(&String::from_utf8_lossy(&text))?;
            outcome?;
        }
        if refused > 0 && !has_predictions {
            return Err(CliError::No("no line of standard input could be scored".to_owned()));
        }
        Ok(())
    };
    let ended = tokio::task::spawn_blocking(score_all).await;

    ended.unwrap_or_else(|panic| Err(CliError::Local(panic.to_string())))
}
