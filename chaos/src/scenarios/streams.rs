//! Runs a stream (a job that scores a Kafka topic) while its processes, nodes, leaders and the broker are killed, a
//! node is paused and another one is partitioned. Each message must be scored once, and messages with the same key
//! must stay in order. Deletions (tombstones) must be passed on. Messages that cannot be scored must reach the
//! dead-letter topic exactly once.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use starling_jepsen::stream_history::{self, StreamEvent};

use super::SETTLE_LIMIT;
use crate::broker::{Broker, TopicWriter, key};
use crate::cluster::{ClusterConfig, TestCluster};
use crate::faults::{EXTERNAL_INDEX, JobFault, inject};
use crate::report::ChaosReport;
use crate::rollouts::starling;
use crate::site::TestPaths;
use crate::wait;

const PARTITIONS: i32 = 4;
/// Each block of this many messages has one deletion, and one message without a field that the model needs.
const BLOCK_MESSAGES: u64 = 40;
const DEAD_LETTERS: &str = "scores.dead-letters";
const ANSWERED_WITHIN: Duration = Duration::from_secs(180);

/// Runs the scenario. `seed` determines the order of the faults, and `faults` their number.
pub async fn run(paths: &TestPaths, seed: u64, faults: usize) -> Result<ChaosReport> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut report = ChaosReport::default();
    let mut stream = TestStream::prepare(paths)?;
    let config = ClusterConfig::patient().with_partitions().arg("--job-places", stream.location());
    let mut cluster = TestCluster::start(paths, config, 3).await?;
    stream.start(&mut cluster, EXTERNAL_INDEX).await?;

    // `None` is a crash of the broker.
    let mut schedule: Vec<Option<JobFault>> = JobFault::ALL.into_iter().map(Some).chain([None]).collect();
    schedule.shuffle(&mut random);
    schedule.truncate(faults);
    for step in &schedule {
        tokio::time::sleep(Duration::from_millis(random.random_range(2_000..8_000))).await;
        tracing::info!(day = ?step, "fault");
        match step {
            Some(fault) => inject(&mut cluster, *fault, &mut random).await?,
            None => {
                stream.broker.crash()?;
                stream.broker.start_again()?;
            }
        }
    }
    let happened: Vec<String> = schedule
        .iter()
        .map(|step| step.map_or("CrashBroker".to_owned(), |fault| format!("{fault:?}")))
        .collect();
    report.info("what happened", happened.join(", "));
    stream.finish(&mut report).await?;
    if !report.passed() {
        let described = starling(&mut cluster, &["describe", "job", "fraud"]).await?;
        tracing::warn!(described, "not as promised");
    }
    Ok(report)
}

/// A stream, with its broker and a writer of messages.
pub(crate) struct TestStream {
    broker: Broker,
    writing: Option<TopicWriter>,
}

impl TestStream {
    pub(crate) fn prepare(paths: &TestPaths) -> Result<Self> {
        Ok(Self { broker: Broker::start(paths)?, writing: None })
    }

    /// The value of `--job-places` that allows the nodes to use the broker.
    pub(crate) fn location(&self) -> String {
        format!("kafka://{}", self.broker.address())
    }

    /// Creates the topics, and starts the stream and the writer. The cluster's simulated network treats the broker as
    /// the node with this `index`.
    pub(crate) async fn start(&mut self, cluster: &mut TestCluster, index: usize) -> Result<()> {
        let broker = &self.broker;
        let brokers = self.location();
        let model = cluster.site().digits_v2();
        cluster.network().start_proxy(index, broker.address(), broker.listen_address()).await?;
        broker.topics(&["payments", "scores", DEAD_LETTERS], PARTITIONS).await?;
        cluster.serve_digits("v1", &model).await?;

        let from = format!("{brokers}/payments");
        let to = format!("{brokers}/scores");
        let command = [
            "run",
            "digits",
            "--from",
            &from,
            "--to",
            &to,
            "--keep",
            "id",
            "--on-cluster",
            "--name",
            "fraud",
        ];

        wait::until("the stream to be taken", SETTLE_LIMIT, || async {
            let level = cluster.status_of(0).await?.feature_level;
            ensure!(level >= super::RESOURCES_FEATURE_LEVEL, "the feature level is still rising");
            Ok(())
        })
        .await?;

        starling(cluster, &command).await?;
        self.writing = Some(broker.write("payments", message)?);
        Ok(())
    }

    /// Stops the writer, and compares the answers with its messages.
    pub(crate) async fn finish(self, report: &mut ChaosReport) -> Result<()> {
        let broker = self.broker;
        let writing = self.writing.context("the stream was not started")?;
        let sent = tokio::task::spawn_blocking(|| writing.end()).await??;
        let ended = Instant::now();
        let sent_numbers = |kind: Kind| {
            sent.iter().copied().filter(|number| Kind::new(*number) == kind).collect::<Vec<u64>>()
        };

        let rows = sent_numbers(Kind::Row);
        let deletions = sent_numbers(Kind::Deletion);
        let invalid = sent_numbers(Kind::Invalid);
        let expected_answers = rows.len() + deletions.len();
        let expected_dead_letters = invalid.len();
        let (read, dead_letters) = tokio::task::spawn_blocking(move || {
            let read = broker.read("scores", expected_answers, ANSWERED_WITHIN);
            let dead_letters = broker.read(DEAD_LETTERS, expected_dead_letters, ANSWERED_WITHIN);
            (read, dead_letters)
        })
        .await?;
        let (deleted, read): (Vec<_>, Vec<_>) = read?.into_iter().partition(|(_, value)| value.is_empty());

        report.info("messages", sent.len().to_string());
        report.info("all answered after the last", format!("{:.0} s", ended.elapsed().as_secs_f64()));
        let verdict = stream_history::check(&history(&rows, &read)?);
        report.check("starling-jepsen says", verdict.to_string(), verdict.is_exactly_once());
        let mut sent_keys: Vec<String> = deletions.iter().map(|number| key(*number)).collect();
        let mut read_keys: Vec<String> = deleted.into_iter().map(|(key, _)| key).collect();
        sent_keys.sort_unstable();
        read_keys.sort_unstable();
        report.check(
            "deletions passed on",
            format!("{} of {}", read_keys.len(), sent_keys.len()),
            sent_keys == read_keys,
        );
        let mut dead_letter_ids =
            dead_letters?.iter().map(|(_, value)| id(value)).collect::<Result<Vec<_>>>()?;
        dead_letter_ids.sort_unstable();
        let counts = format!("{} of {}", dead_letter_ids.len(), invalid.len());
        report.check("dead letters", counts, dead_letter_ids == invalid);
        Ok(())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Row,
    Deletion,
    /// The message lacks a field that the model needs.
    Invalid,
}

impl Kind {
    fn new(number: u64) -> Self {
        match number % BLOCK_MESSAGES {
            7 => Self::Deletion,
            23 => Self::Invalid,
            _ => Self::Row,
        }
    }
}

fn message(number: u64) -> Option<String> {
    match Kind::new(number) {
        Kind::Row => Some(json!({ "id": number, "pixels": vec![0; 64] }).to_string()),
        Kind::Deletion => None,
        Kind::Invalid => Some(json!({ "id": number, "weight": 7 }).to_string()),
    }
}

fn id(value: &[u8]) -> Result<u64> {
    let value: Value = serde_json::from_slice(value).context("a message that is not JSON")?;
    value["id"].as_u64().context("a message without its number")
}

/// Lists first the messages that were sent, then the answers, each in their order.
fn history(sent: &[u64], read: &[(String, Vec<u8>)]) -> Result<Vec<StreamEvent>> {
    let sent =
        sent.iter().map(|number| Ok(StreamEvent { sent: Some(*number), read: None, key: key(*number) }));
    let read = read
        .iter()
        .map(|(key, value)| Ok(StreamEvent { sent: None, read: Some(id(value)?), key: key.clone() }));
    sent.chain(read).collect()
}
