//! `starling feedback import`: sends a file of feedback. Batches are retried until they are accepted, and each
//! prediction is still rewarded only once.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use clap::Args;
use futures::StreamExt;
use futures::stream::FuturesOrdered;
use indicatif::{ProgressBar, ProgressStyle};
use starling_api::client::connection::{self, Channel};
use starling_api::feedback_json::ItemDefaults;
use starling_proto::feedback::feedback_client::FeedbackClient;
use starling_proto::feedback::{FeedbackItem, FeedbackResult, FeedbackVerdict, RecordRequest};

use super::items::{Items, LocatedItem};
use super::{CliError, describe, is_accepted, name};
use crate::output;

const ITEMS_PER_REQUEST: usize = 2_000;
const REQUESTS_AT_ONCE: usize = 4;
/// Maximum number of items with a problem that are shown. All are counted.
const PROBLEMS_DISPLAYED_MAX: u64 = 20;
const RETRY_DELAY: Duration = Duration::from_millis(500);

fn duration(text: &str) -> Result<Duration, String> {
    crate::duration::micros(text).map(Duration::from_micros)
}

fn column_and_field(text: &str) -> Result<(String, String), String> {
    let (column, field) = text.rsplit_once('=').ok_or("it must be COLUMN=FIELD, such as churned=value")?;
    Ok((column.to_owned(), field.to_owned()))
}

#[derive(Debug, Args)]
#[command(after_help = "\
Each item has a \"decision\" or a \"request_id\", and one of \"value\", \"label\"
and \"flag\":
  {\"decision\": \"AQEB…\", \"value\": 1.5}
It may also have \"row\", \"item\", \"model\", \"metric\", \"unit\", \"retract\": true and
\"observed_at\": \"2026-11-25T12:00:00Z\". In a table, these are the names of the
columns. Repeated feedback counts only once. Items without an outcome are
skipped.

Examples:
  starling feedback import labels.ndjson
  starling feedback import outcomes.parquet --model churn \\
    --map order=request_id --map churned=value

Exit codes:
  0  all items were accepted
  1  some items were rejected, and each is reported; or none has an outcome
  2  the file cannot be read
  3  no node accepted the feedback within --timeout")]
pub struct ImportArgs {
    /// A file of CSV, Parquet, JSON Lines or a JSON list, or - for standard input
    file: String,
    /// The model of items that have a request id and no model
    #[arg(long)]
    model: Option<String>,
    /// Store the labels in the inference log only: they are not rewards, and are never late
    #[arg(long)]
    label_only: bool,
    /// Read a field from a column with another name; may be repeated
    #[arg(long, value_name = "COLUMN=FIELD", value_parser = column_and_field)]
    map: Vec<(String, String)>,
    /// How long to retry a batch while the cluster cannot accept it
    #[arg(long, default_value = "60s", value_parser = duration)]
    timeout: Duration,
    /// Wait until a majority of the nodes has committed the rewards of each batch
    #[arg(long)]
    wait: bool,
}

/// The items of one request.
#[derive(Default)]
struct Batch {
    /// Position of each item in the file.
    locations: Vec<String>,
    items: Vec<FeedbackItem>,
}

impl Batch {
    /// The prediction ids and request ids that the items are about.
    fn keys(&self) -> HashSet<String> {
        let key = |item: &FeedbackItem| match &item.label_for {
            Some(target) if target.decision.is_empty() => target.request_id.clone(),
            Some(target) => target.decision.clone(),
            None => item.decision.clone(),
        };
        self.items.iter().map(key).collect()
    }
}

/// Results for all items.
#[derive(Default)]
struct Summary {
    by_verdict: BTreeMap<&'static str, u64>,
    problems: u64,
    /// The number of items without an outcome, such as orders that are still open.
    empty: u64,
}

pub async fn run(server: &str, args: ImportArgs) -> Result<(), CliError> {
    let defaults = ItemDefaults { model: args.model.clone(), label_only: args.label_only };
    let mut items = Items::open(&args.file, &args.map, defaults).await?;
    let client = connection::feedback(server).await?;
    let progress = progress();
    let mut summary = Summary::default();
    let mut sending = FuturesOrdered::new();

    // The keys of each batch in `sending`, in the same order.
    let mut keys_in_flight = VecDeque::<HashSet<String>>::new();
    let read = loop {
        // A batch is read only when it is sent, because the file may be larger than memory.
        let batch = next_batch(&mut items, &mut summary).await;
        let keys = batch.as_ref().map(Batch::keys).unwrap_or_default();

        // Reading stops at the end of the file or after an error. Then all responses are awaited.
        let is_done_reading = keys.is_empty();
        while (is_done_reading || must_wait(&keys, &keys_in_flight))
            && let Some(results) = sending.next().await
        {
            keys_in_flight.pop_front();
            progress.inc(summary.add(results?));
        }

        match batch {
            Err(error) => break Err(error),
            Ok(_) if is_done_reading => break Ok(()),
            Ok(batch) => {
                keys_in_flight.push_back(keys);
                sending.push_back(send(client.clone(), batch, &args));
            }
        }
    };

    progress.finish_and_clear();
    read?;
    if let Some((count, first)) = items.unreadable() {
        output::note(&format!("{count} lines cannot be read; the first is {first}"));
        *summary.by_verdict.entry(name(FeedbackVerdict::Invalid)).or_default() += count;
        summary.problems += count;
    }

    if summary.by_verdict.contains_key(name(FeedbackVerdict::Late)) {
        output::note(
            "late feedback is not a reward, but it counts as a label if the prediction is logged; see \
             --label-only",
        );
    }

    if summary.empty > 0 && summary.by_verdict.is_empty() {
        return Err(CliError::No(format!(
            "none of the {} rows has a value, a label or a flag; --map COLUMN=value names the column with the outcomes",
            summary.empty
        )));
    }
    if summary.empty > 0 {
        summary.by_verdict.insert("skipped as empty", summary.empty);
    }

    let totals: Vec<String> =
        summary.by_verdict.iter().map(|(name, count)| format!("{name} {count}")).collect();
    let totals = if totals.is_empty() { "the file has no feedback".to_owned() } else { totals.join(", ") };
    output::print_done(&totals)?;

    match summary.problems {
        0 => Ok(()),
        problems => Err(CliError::No(format!("rejected, or too late to count: {problems} lines"))),
    }
}

/// A batch waits for a free slot. It also waits for earlier batches about the same predictions, so that a correction
/// arrives after the label that it replaces.
fn must_wait(keys: &HashSet<String>, in_flight: &VecDeque<HashSet<String>>) -> bool {
    in_flight.len() >= REQUESTS_AT_ONCE || in_flight.iter().any(|sent| !sent.is_disjoint(keys))
}

/// Returns an empty batch at the end of the file. Reports items that are not valid feedback.
async fn next_batch(items: &mut Items, summary: &mut Summary) -> Result<Batch, CliError> {
    let mut batch = Batch::default();
    while batch.items.len() < ITEMS_PER_REQUEST
        && let Some(LocatedItem { location: position, item }) = items.next().await?
    {
        match item {
            Ok(FeedbackItem { said: None, retract: false, .. }) => summary.empty += 1,
            Ok(item) => {
                batch.locations.push(position);
                batch.items.push(item);
            }
            Err(reason) => {
                let result =
                    FeedbackResult { verdict: FeedbackVerdict::Invalid.into(), reason, counted: false };
                summary.add(vec![(position, result)]);
            }
        }
    }
    Ok(batch)
}

/// The result of each item, with its position in the file.
type ItemResults = Vec<(String, FeedbackResult)>;

impl Summary {
    /// Counts the results, and shows the first problems. Returns the number of results.
    fn add(&mut self, results: ItemResults) -> u64 {
        let count = results.len() as u64;
        for (location, result) in results {
            *self.by_verdict.entry(name(result.verdict())).or_default() += 1;
            if is_accepted(result.verdict()) {
                continue;
            }
            self.problems += 1;
            if self.problems <= PROBLEMS_DISPLAYED_MAX {
                output::note(&format!("{location}: {}", describe(&result)));
            } else if self.problems == PROBLEMS_DISPLAYED_MAX + 1 {
                output::note("further lines with problems are counted only");
            }
        }
        count
    }
}

/// Repeats the request until it is accepted or the timeout is over.
async fn send(
    mut client: FeedbackClient<Channel>,
    batch: Batch,
    args: &ImportArgs,
) -> Result<ItemResults, CliError> {
    let deadline = Instant::now() + args.timeout;
    loop {
        let request = RecordRequest { items: batch.items.clone(), wait_counted: args.wait };
        let error = match client.record(request).await {
            Ok(answer) => {
                let results = answer.into_inner().results;
                return Ok(batch.locations.into_iter().zip(results).collect());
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
    let style = ProgressStyle::with_template("{human_pos} items, {per_sec}, {elapsed}");
    let bar = ProgressBar::new_spinner();
    match style {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}
