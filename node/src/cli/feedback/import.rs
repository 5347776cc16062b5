//! `starling feedback import`: sends a file of feedback, with one JSON object per line. Parts are sent again
//! until they are accepted. Each decision is still rewarded only once.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Read};
use std::time::{Duration, Instant};

use clap::Args;
use futures::StreamExt;
use indicatif::{ProgressBar, ProgressStyle};
use starling_proto::feedback::feedback_client::FeedbackClient;
use starling_proto::feedback::{FeedbackItem, FeedbackResult, RecordRequest};
use starling_serving::text_file;

use super::{CliError, in_words, is_fine, name};
use crate::cli::connection::Channel;
use crate::cli::{connection, output};
use starling_node::feedback_json::item_of_text;

const ITEMS_PER_REQUEST: usize = 2_000;
const REQUESTS_AT_ONCE: usize = 4;
/// Most lines with a problem that are shown. All are counted.
const PROBLEMS_SHOWN_MAX: usize = 20;
const RETRY_DELAY: Duration = Duration::from_millis(500);
const LINE_BYTES_MAX: usize = 64 << 10;

fn duration(text: &str) -> Result<Duration, String> {
    crate::cli::duration::micros(text).map(Duration::from_micros)
}

#[derive(Debug, Args)]
#[command(after_help = "\
Each line has a prediction id and one of \"value\", \"label\" and \"flag\":
  {\"decision\": \"AQEB…\", \"value\": 1.5}
A line may also have \"metric\", \"unit\", \"retract\": true and
\"observed_at\": \"2026-11-25T12:00:00Z\". An experiment counts repeated feedback
only once.

Exit codes:
  0  all lines were accepted
  1  some lines were rejected; each is reported
  2  the file cannot be read
  3  no node accepted the feedback within --timeout")]
pub struct ImportArgs {
    /// A JSON Lines file, or - for standard input
    file: String,
    /// How long to retry a batch while the cluster cannot accept it
    #[arg(long, default_value = "60s", value_parser = duration)]
    timeout: Duration,
    /// Wait until a majority of the nodes has committed each batch
    #[arg(long)]
    wait: bool,
}

/// The lines of one request.
struct Batch {
    lines: Vec<u64>,
    items: Vec<FeedbackItem>,
}

/// Results for all lines.
#[derive(Default)]
struct Summary {
    by_verdict: BTreeMap<&'static str, u64>,
    problems: u64,
    problems_shown: usize,
}

pub async fn run(server: &str, args: ImportArgs) -> Result<(), CliError> {
    let source: io::Result<Box<dyn Read>> = match args.file.as_str() {
        "-" => Ok(Box::new(io::stdin())),
        file => File::open(file).map(|open| Box::new(open) as _),
    };
    let reader = source.and_then(text_file::utf8);
    let reader = reader.map_err(|error| CliError::Local(format!("{} cannot be read: {error}", args.file)))?;
    let reader = Box::new(BufReader::new(reader));
    let client = connection::feedback(server).await?;
    let progress = progress();
    let mut summary = Summary::default();
    let mut failure = None;
    let mut lines = Lines { reader, file: args.file.clone(), number: 0, is_over: false };
    let batches = std::iter::from_fn(|| match lines.batch(&mut summary) {
        Ok(batch) => batch,
        Err(error) => {
            failure = Some(error);
            None
        }
    });
    // A part is read only when it is sent, because the file may be larger than memory.
    let sending = futures::stream::iter(batches).map(|batch| send(client.clone(), batch, &args));
    let mut answers = sending.buffered(REQUESTS_AT_ONCE);
    let mut outcomes = Vec::new();
    while let Some(answer) = answers.next().await {
        let answered = answer?;
        progress.inc(answered.len() as u64);
        outcomes.push(tally(answered));
    }
    drop(answers);
    progress.finish_and_clear();
    outcomes.into_iter().for_each(|outcome| summary.add(outcome));
    if let Some(failure) = failure {
        return Err(failure);
    }
    let shown: Vec<String> =
        summary.by_verdict.iter().map(|(name, count)| format!("{name} {count}")).collect();
    let shown = if shown.is_empty() { "there was nothing in it".to_owned() } else { shown.join(", ") };
    output::print_done(&shown)?;
    match summary.problems {
        0 => Ok(()),
        problems => Err(CliError::No(format!("not taken, or not credited any more: {problems} lines"))),
    }
}

type Answered = Vec<(u64, FeedbackResult)>;

/// Counts by verdict, and the first lines with a problem.
struct Tally {
    by_verdict: BTreeMap<&'static str, u64>,
    problems: Vec<(u64, String)>,
    problem_count: u64,
}

fn tally(answered: Answered) -> Tally {
    let mut tally = Tally { by_verdict: BTreeMap::new(), problems: Vec::new(), problem_count: 0 };
    for (line, result) in answered {
        *tally.by_verdict.entry(name(result.verdict())).or_default() += 1;
        if !is_fine(result.verdict()) {
            tally.problem_count += 1;
            if tally.problems.len() < PROBLEMS_SHOWN_MAX {
                tally.problems.push((line, in_words(&result)));
            }
        }
    }
    tally
}

impl Summary {
    fn add(&mut self, tally: Tally) {
        for (name, count) in tally.by_verdict {
            *self.by_verdict.entry(name).or_default() += count;
        }
        self.problems += tally.problem_count - tally.problems.len() as u64;
        for (line, problem) in tally.problems {
            self.problem(line, &problem);
        }
    }

    fn problem(&mut self, line: u64, problem: &str) {
        self.problems += 1;
        self.problems_shown += 1;
        match self.problems_shown {
            shown if shown <= PROBLEMS_SHOWN_MAX => output::remark(&format!("line {line}: {problem}")),
            shown if shown == PROBLEMS_SHOWN_MAX + 1 => {
                output::remark("further lines with problems are counted only")
            }
            _ => {}
        }
    }
}

/// Reads the file part by part.
struct Lines {
    reader: Box<dyn BufRead>,
    file: String,
    number: u64,
    is_over: bool,
}

impl Lines {
    /// Returns `None` at the end of the file. Reports lines that are not valid feedback.
    fn batch(&mut self, summary: &mut Summary) -> Result<Option<Batch>, CliError> {
        let mut batch = Batch { lines: Vec::new(), items: Vec::new() };
        while !self.is_over && batch.items.len() < ITEMS_PER_REQUEST {
            let Some(line) = self.line()? else {
                self.is_over = true;
                break;
            };
            if line.trim().is_empty() {
                continue;
            }
            match item_of_text(line.trim()) {
                Ok(item) => {
                    batch.lines.push(self.number);
                    batch.items.push(item);
                }
                Err(reason) => {
                    *summary.by_verdict.entry("invalid").or_default() += 1;
                    summary.problem(self.number, &format!("invalid: {reason}"));
                }
            }
        }
        Ok(Some(batch).filter(|batch| !batch.items.is_empty()))
    }

    fn line(&mut self) -> Result<Option<String>, CliError> {
        let unreadable = |reason: String| CliError::Local(format!("{}: {reason}", self.file));
        self.number += 1;
        let mut line = String::new();
        let mut limited = Read::take(&mut self.reader, LINE_BYTES_MAX as u64);
        let read = limited.read_line(&mut line);
        let number = self.number;
        match read.map_err(|error| unreadable(format!("line {number}: {}", why(&error))))? {
            0 => Ok(None),
            LINE_BYTES_MAX if !line.ends_with('\n') => {
                Err(unreadable(format!("line {number} is longer than {LINE_BYTES_MAX} bytes")))
            }
            _ => Ok(Some(line)),
        }
    }
}

fn why(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::InvalidData => "this is neither UTF-8 nor UTF-16; save the file as UTF-8".to_owned(),
        _ => error.to_string(),
    }
}

/// Repeats the request until it is accepted or the timeout is over.
async fn send(
    mut client: FeedbackClient<Channel>,
    batch: Batch,
    args: &ImportArgs,
) -> Result<Answered, CliError> {
    let deadline = Instant::now() + args.timeout;
    loop {
        let request = RecordRequest { items: batch.items.clone(), wait_counted: args.wait };
        let error = match client.record(request).await {
            Ok(answer) => {
                let results = answer.into_inner().results;
                return Ok(batch.lines.into_iter().zip(results).collect());
            }
            Err(status) => CliError::from(status),
        };
        if !error.is_transient() || Instant::now() + RETRY_DELAY >= deadline {
            return Err(error);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn progress() -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{human_pos} lines, {per_sec}, {elapsed}");
    let bar = ProgressBar::new_spinner();
    match style {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}
