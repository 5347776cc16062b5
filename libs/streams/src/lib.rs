//! Scores the messages of a Kafka topic, and writes the predictions to another topic. Readers with
//! `read_committed` see one prediction for each message, because predictions and offsets are committed in one
//! transaction.

mod batch_size;
mod clients;
mod commits;
mod exchange;
mod flush;
mod gather;
mod headers;
mod offsets;
mod panics;
mod properties;
mod rebalances;
mod records;
mod registry;
mod resets;
mod retention;
mod schema_check;
mod status;
#[cfg(test)]
mod tests;
mod tokens;
mod watchdog;

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_rows::RowsError;
use starling_rows::model::Tensor;
use starling_timing::Backoff;

use self::clients::Setup;
use self::exchange::{BatchError, Exchange, SendAttempts};
pub use self::properties::parse_properties;
#[cfg(fuzzing)]
pub use self::registry::fuzzing;
pub use self::registry::{OutputRanks, RowParts, SchemaCheck};
use self::registry::{RegistrySettings, Translator};
pub use self::schema_check::check_output_schemas;
use self::status::StatusThread;
use self::watchdog::ClientWatchdog;

const SCHEME: &str = "kafka://";
const REPORT_EVERY: Duration = Duration::from_secs(2);
const TRY_AGAIN_MIN: Duration = Duration::from_millis(500);
const TRY_AGAIN_MAX: Duration = Duration::from_secs(5);

/// Whether the address names a Kafka topic.
pub fn is_topic(address: &str) -> bool {
    address.starts_with(SCHEME)
}

/// Splits `kafka://HOST:PORT,HOST:PORT/TOPIC` into brokers and topic.
fn topic(address: &str) -> Result<(&str, &str), RowsError> {
    let parts = address.strip_prefix(SCHEME).and_then(|rest| rest.split_once('/'));
    let parts =
        parts.filter(|(brokers, topic)| !brokers.is_empty() && !topic.is_empty() && !topic.contains('/'));
    parts.ok_or_else(|| RowsError::file(address, "a topic is named as kafka://HOST:PORT/TOPIC"))
}

/// Position where a new group begins to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// The oldest message that is kept.
    Earliest,
    /// The next message that arrives.
    Latest,
    /// The first message since this time, in milliseconds since the Unix epoch.
    At(i64),
}

/// The topics of a stream, and how it reads and writes them.
#[derive(Debug, Clone)]
pub struct Stream {
    /// Address of the topic that is read.
    pub from: String,
    /// Address of the topic that is written.
    pub to: String,
    /// Name of the topic for dead letters, on the brokers of `to`.
    pub dead_letters: String,
    /// Consumer group that shares the partitions and stores the offsets. A `group.id` in the properties
    /// replaces it, unless this group has already committed in the topic.
    pub group: String,
    /// Name of the writer, unique among all running writers.
    pub writer: String,
    /// Whether predictions are written in transactions. Without them the stream is faster, but may score a
    /// message twice after a failure.
    pub is_exactly_once: bool,
    /// Position where a group begins that has not read anything yet.
    pub start: Start,
    /// The consumer group in which this stream has committed offsets before. `start` does not apply to that group.
    pub started_in: Option<String>,
    /// Settings of librdkafka, such as `security.protocol`, and of a schema registry.
    pub properties: BTreeMap<String, String>,
    /// Divides the pauses between retries, reports and heartbeats; 1 outside tests.
    pub speedup: NonZeroU32,
}

/// A message to score.
pub struct IncomingMessage<'a> {
    /// Key of the message, which decides which version scores it.
    pub key: Option<&'a [u8]>,
    /// Input for the model.
    pub value: &'a [u8],
    /// Whether the value is a row that was decoded by a schema. Its result is then [`OutgoingMessage::Outputs`].
    pub is_decoded: bool,
}

/// The outputs of a model for one row, before they are encoded.
#[derive(Debug, Clone, Default)]
pub struct RowOutputs {
    /// Label or ordinal of the version.
    pub version: String,
    pub tensors: Vec<Tensor>,
    /// 1, or 0 for tensors that only describe the outputs.
    pub rows: usize,
    /// The number of nested lists in each output of variable length.
    pub ranks: Arc<OutputRanks>,
    /// Headers that are added to those of the message.
    pub headers: Vec<(&'static str, String)>,
}

/// The result for a message.
pub enum OutgoingMessage {
    /// An output message, with headers that are added to those of the input.
    Message(Vec<u8>, Vec<(&'static str, String)>),
    /// The outputs for a decoded row, which are still to be encoded.
    Outputs(RowOutputs),
    /// The row was deleted, so the message is passed on without a value.
    Deletion,
    /// The message cannot be scored, for this reason. Another attempt would not help.
    Refused(String),
    /// The brokers refuse the prediction. Its dead letter holds only the key, the partition and offset, and
    /// the reason.
    TooLarge,
}

/// Counts and logs predictions just before their commit. An error explains why they must not be committed.
pub type BeforeCommit = Box<dyn FnOnce() -> Result<(), String> + Send>;

/// Scores messages in their order. After an error, the same messages are tried again later. Messages without
/// a value are deletions, which are passed on without being scored.
pub trait MessageScorer {
    /// Returns one result for each message. Blocks the thread.
    fn score(&mut self, messages: &[IncomingMessage<'_>]) -> Result<Vec<OutgoingMessage>, String>;

    /// Returns a callback that counts and logs the predictions of the last call to `score`. It is run just before
    /// they are committed. Further messages may be scored in the meantime.
    fn before_commit(&mut self) -> BeforeCommit {
        Box::new(|| Ok(()))
    }

    /// Names of the message fields that feed the model.
    fn input_fields(&self) -> Vec<String> {
        Vec::new()
    }

    /// Is told the names of the fields that are copied from a message with a registered schema.
    fn note_decoded_fields(&self, _names: &[String]) {}

    /// A problem that affects some messages and does not hold the stream up.
    fn warning(&self) -> Option<String> {
        None
    }
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct StreamStatus {
    /// Number of messages whose predictions are committed.
    pub messages: u64,
    /// Number of dead letters among them.
    pub dead: u64,
    /// Number of messages still to be read, in the partitions that this process reads.
    pub lag: u64,
    /// Milliseconds from the time of the oldest message in the last batch to its committed prediction.
    pub latency_ms: u64,
    /// Partitions that this process reads.
    pub partitions: Vec<i32>,
    /// The problem that holds the stream up or affects its predictions; empty if there is none.
    pub reason: String,
    /// Whether the stream continues in spite of that problem.
    pub is_warning: bool,
    /// The value of [`Stream::started_in`] for the next process.
    pub started_in: Option<String>,
}

/// Runs a stream without end. Blocks the thread. Fails only if the stream is configured wrongly. `parts`
/// locates the row within a message and names the fields to copy. It is `None` if the messages are not rows, so that
/// no schema applies to them. `on_hang` must end the process; it is called if Kafka's client does not return.
pub fn run(
    stream: &Stream,
    parts: Option<&RowParts>,
    scorer: &mut dyn MessageScorer,
    report_status: &mut dyn FnMut(&StreamStatus),
    on_hang: fn() -> !,
) -> Result<(), RowsError> {
    let (brokers, from) = topic(&stream.from)?;
    let (output_brokers, output_topic) = topic(&stream.to)?;
    if stream.is_exactly_once && output_brokers != brokers {
        let reason = "exactly-once delivery requires both topics to have the same brokers";
        return Err(RowsError::file(&stream.to, reason));
    }

    let registry = RegistrySettings::new(&stream.properties)?.zip(parts);
    let setup = Setup::new(stream, registry.is_some())?;

    let mut translator;
    let scorer: &mut dyn MessageScorer = match registry {
        Some((settings, parts)) => {
            // Wraps the scorer, to decode messages and encode predictions with the registry's schemas.
            translator = Translator::connect(scorer, settings, from, output_topic, parts)?;
            &mut translator
        }
        None => scorer,
    };

    let watchdog = ClientWatchdog::start(on_hang, setup.token_timeout());
    std::thread::scope(|scope| {
        let status_thread = StatusThread::start(scope, &setup, brokers, from);
        exchange_for_ever(stream, &setup, &watchdog, &status_thread, scorer, report_status)
    })
}

fn exchange_for_ever(
    stream: &Stream,
    setup: &Setup<'_>,
    watchdog: &ClientWatchdog,
    status_thread: &StatusThread,
    scorer: &mut dyn MessageScorer,
    report_status: &mut dyn FnMut(&StreamStatus),
) -> ! {
    let mut status = StreamStatus::default();
    let mut tried = SendAttempts::new();
    let mut backoff = Backoff::new(TRY_AGAIN_MIN, TRY_AGAIN_MAX);
    let mut last_reported = Instant::now();
    report_status(&status);

    loop {
        let mut exchange = match Exchange::open(stream, setup, watchdog, &mut tried) {
            Ok(exchange) => exchange,
            Err(reason) => {
                wait(stream, &mut status, reason, &mut backoff, report_status);
                continue;
            }
        };

        loop {
            match exchange.next(scorer, &mut status) {
                Ok(()) => backoff.reset(),
                Err(BatchError::RetryNow) => {}
                Err(BatchError::RetryLater(reason)) => {
                    wait(stream, &mut status, reason, &mut backoff, report_status)
                }
                Err(BatchError::Reconnect(reason)) => {
                    wait(stream, &mut status, reason, &mut backoff, report_status);
                    break;
                }
            }

            if last_reported.elapsed() < REPORT_EVERY / stream.speedup.get() {
                continue;
            }

            if let Some(measured) = status_thread.take() {
                if let Some(lag) = measured.lag {
                    status.lag = lag;
                    status.partitions = measured.partitions;
                }
                if measured.solved.is_some_and(|reason| reason == status.reason) {
                    status.reason.clear();
                }
            }

            exchange.request_status(status_thread, &status.reason);
            last_reported = Instant::now();
            status.started_in = setup.started_in();
            let mut warnings = setup.resets.warnings();
            warnings.extend(scorer.warning());

            if status.reason.is_empty() && !warnings.is_empty() {
                report_status(&StreamStatus {
                    reason: warnings.join(". Also, "),
                    is_warning: true,
                    ..status.clone()
                })
            } else {
                report_status(&status)
            }
        }

        watchdog.watch(|| drop(exchange));
    }
}

fn wait(
    stream: &Stream,
    status: &mut StreamStatus,
    reason: String,
    backoff: &mut Backoff,
    report_status: &mut dyn FnMut(&StreamStatus),
) {
    status.reason = reason;
    report_status(status);
    std::thread::sleep(backoff.next_wait() / stream.speedup.get());
}
