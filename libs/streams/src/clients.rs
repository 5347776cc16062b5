//! Sets up Kafka's clients, and collects what they report in callbacks: rebalances and delivered messages.
//! The reader is the Kafka consumer, and the writer is the producer.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rdkafka::admin::{AdminClient, AdminOptions, ResourceSpecifier};
use rdkafka::client::{DefaultClientContext, OAuthToken};
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{DeliveryResult, OwnedMessage};
use rdkafka::producer::{Producer, ProducerContext, ThreadedProducer};
use rdkafka::types::RDKafkaRespErr;
use rdkafka::{ClientConfig, ClientContext, Offset, TopicPartitionList};
use starling_rows::RowsError;

use super::commits::OffsetCommits;
use super::offsets::{begin, has_committed};
use super::rebalances::Rebalances;
use super::resets::OffsetResets;
use super::tokens::{self, TokenProvider};
use super::watchdog::ClientWatchdog;
use super::{Start, Stream, registry, retention};

/// Longest wait for a response from the brokers. After that, the stream tries again.
pub(super) const BROKER_TIMEOUT: Duration = Duration::from_secs(15);
/// Time after which the broker aborts a transaction that was left open. Until then, readers of the topic have
/// to wait.
const TRANSACTION_TIMEOUT_MS: &str = "45000";
/// A client that has been unresponsive for this long loses its partitions.
const SESSION_TIMEOUT_MS: &str = "10000";

/// Longest wait for the client to request its first OAuth token, which it does at once.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(1);

const GROUP: &str = "group.id";
/// Interval at which the reader looks for new partitions. The default of Kafka's client is 5 minutes.
const PARTITIONS_EVERY: (&str, &str) = ("topic.metadata.refresh.interval.ms", "5000");
/// A batch takes as long as the limits of its model allow. With the default of 5 minutes, the reader would lose its
/// partitions during a slow batch, so that batch would never be committed.
const POLL_INTERVAL_MAX: (&str, &str) = ("max.poll.interval.ms", "3600000");
/// Size of the reader's queue of fetched messages. The default of 64 MiB costs memory, and messages would have left
/// the CPU's cache by the time they are read.
const PREFETCH_KIB: (&str, &str) = ("queued.max.messages.kbytes", "8192");
/// Pause of a reader whose queue is full. With the default of a second, a fast model would run out of messages.
const FULL_QUEUE_PAUSE: (&str, &str) = ("fetch.queue.backoff.ms", "10");
/// First pause before the writer repeats a request; later ones double. The brokers refuse a transaction until the last
/// one's markers are written, which takes far less than the default of 100 ms.
const RETRY_PAUSE: (&str, &str) = ("retry.backoff.ms", "2");
/// The default of Kafka's client. A member learns of a rebalance with its next heartbeat.
const HEARTBEAT_EVERY: (&str, u32) = ("heartbeat.interval.ms", 3_000);
/// Longest wait for the settings of a topic, which are only needed for its retention.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for each poll that checks whether the brokers have refused a request. The client reports that only when it
/// is polled, and repeats the request until then.
pub(super) const POLL_TIMEOUT: Duration = Duration::from_millis(200);
/// Longest time for reading the newest messages of a topic.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(6);
/// Number of newest messages that are read from all partitions together.
const SAMPLE_MESSAGES: usize = 1_000;
const SAMPLE_BYTES_MAX: usize = 16 << 20;

pub(super) type KafkaConsumer = BaseConsumer<ReaderContext>;
/// Its own thread collects the delivery reports and renews the token.
pub(super) type KafkaProducer = ThreadedProducer<Reports>;

/// Receives the callbacks of a reader.
pub(super) struct ReaderContext {
    tokens: Arc<TokenProvider>,
    pub(super) rebalances: Rebalances,
    pub(super) commits: OffsetCommits,
    resets: Arc<OffsetResets>,
}

impl ClientContext for ReaderContext {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    /// Detects offset resets from the client's log. Gaps between offsets would prove nothing, because
    /// transaction markers and compaction cause them too.
    fn log(&self, level: RDKafkaLogLevel, facility: &str, text: &str) {
        if facility == "OFFSET" && matches!(level, RDKafkaLogLevel::Warning) {
            self.resets.note(text);
        }
        DefaultClientContext.log(level, facility, text);
    }

    fn generate_oauth_token(&self, _: Option<&str>) -> Result<OAuthToken, Box<dyn Error>> {
        self.tokens.fetch()
    }
}

impl ConsumerContext for ReaderContext {
    fn rebalance(&self, reader: &KafkaConsumer, event: RDKafkaRespErr, partitions: &mut TopicPartitionList) {
        match event {
            RDKafkaRespErr::RD_KAFKA_RESP_ERR__ASSIGN_PARTITIONS => self.rebalances.offer(reader, partitions),
            _ => {
                self.commits.release(reader, partitions);
                self.rebalances.revoke(reader, partitions);
            }
        }
    }
}

/// Index of a message in its batch, and whether the broker accepted it.
type Report = (usize, Result<(), KafkaError>);

/// Collects the delivery reports of the writer.
pub(super) struct Reports {
    tokens: Arc<TokenProvider>,
    deliveries: Mutex<Vec<Report>>,
}

impl ClientContext for Reports {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn generate_oauth_token(&self, _: Option<&str>) -> Result<OAuthToken, Box<dyn Error>> {
        self.tokens.fetch()
    }
}

impl ProducerContext for Reports {
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, index: usize) {
        self.add(index, result.as_ref().map(|_| ()).map_err(|(error, _)| error.clone()));
    }
}

impl Reports {
    pub(super) fn add(&self, index: usize, result: Result<(), KafkaError>) {
        self.deliveries.lock().push((index, result));
    }

    pub(super) fn take(&self) -> Vec<Report> {
        std::mem::take(&mut self.deliveries.lock())
    }

    pub(super) fn has_delivered_any(&self) -> bool {
        self.deliveries.lock().iter().any(|(_, result)| result.is_ok())
    }

    pub(super) fn first_error(&self) -> Option<KafkaError> {
        let reports = self.deliveries.lock();
        reports.iter().find_map(|(_, result)| result.as_ref().err().cloned())
    }
}

/// The topic limits the size of predictions, so the client's own limit is set high.
const MESSAGE_BYTES_MAX: (&str, &str) = ("message.max.bytes", "104857600");

/// Settings for the clients of a stream.
pub(super) struct Setup<'a> {
    stream: &'a Stream,
    tokens: Arc<TokenProvider>,
    properties: BTreeMap<String, String>,
    /// Whether a schema registry describes the values.
    pub(super) has_schemas: bool,
    pub(super) resets: Arc<OffsetResets>,
    /// The consumer group in which the stream already has offsets. See [`Stream::started_in`].
    started_in: Mutex<Option<String>>,
}

impl<'a> Setup<'a> {
    /// Fails if the properties request something that is not supported.
    pub(super) fn new(stream: &'a Stream, has_schemas: bool) -> Result<Self, RowsError> {
        let (tokens, mut properties) = TokenProvider::take(&stream.properties)?;
        properties.retain(|name, _| !registry::is_registry_property(name));
        let started_in = Mutex::new(stream.started_in.clone());
        Ok(Self { stream, tokens, properties, has_schemas, resets: Arc::default(), started_in })
    }

    pub(super) fn started_in(&self) -> Option<String> {
        self.started_in.lock().clone()
    }

    pub(super) fn has_started(&self, group: &str) -> bool {
        self.started_in.lock().as_deref() == Some(group)
    }

    /// Records that the group has offsets.
    pub(super) fn note_started(&self, group: &str) {
        if !self.has_started(group) {
            *self.started_in.lock() = Some(group.to_owned());
        }
    }

    /// Extra time that calls of these clients may take, because they may fetch a token.
    pub(super) fn token_timeout(&self) -> Duration {
        if self.tokens.are_configured() { tokens::TIMEOUT } else { Duration::ZERO }
    }

    fn config(&self, brokers: &str) -> ClientConfig {
        let mut config = ClientConfig::new();
        // Only readers have a group.
        for (name, value) in self.properties.iter().filter(|(name, _)| *name != GROUP) {
            config.set(name, value);
        }
        if uses_system_roots(&self.properties, |name| std::env::var_os(name).is_some()) {
            config.set("ssl.ca.location", "probe");
        }
        config.set("bootstrap.servers", brokers);
        config
    }

    /// Sets the properties that the user has not set.
    fn set_defaults(&self, config: &mut ClientConfig, defaults: &[(&str, &str)]) {
        for (name, value) in defaults.iter().filter(|(name, _)| !self.properties.contains_key(*name)) {
            config.set(*name, *value);
        }
    }

    /// Opens a reader for the topic, which shares the partitions with its consumer group. Also returns the
    /// group's name.
    pub(super) fn reader(
        &self,
        brokers: &str,
        topic: &str,
        watchdog: &ClientWatchdog,
    ) -> Result<(KafkaConsumer, &str), KafkaError> {
        let group = self.group(brokers, topic, watchdog)?;
        let reader = self.member(brokers, group)?;
        if self.stream.start != Start::Earliest && !self.has_started(group) {
            self.fetch_token(watchdog, || drop(reader.poll(TOKEN_TIMEOUT)))?;
            begin(&reader, topic, self.stream.start, watchdog)?;
            self.note_started(group);
        }
        reader.subscribe(&[topic])?;
        Ok((reader, group))
    }

    /// Opens a client that sees the offsets of a group without joining it.
    pub(super) fn observer(&self, brokers: &str, group: &str) -> Result<KafkaConsumer, KafkaError> {
        let observer = self.member(brokers, group)?;
        if self.tokens.are_configured() {
            drop(observer.poll(TOKEN_TIMEOUT));
        }
        Ok(observer)
    }

    fn reader_context(&self) -> ReaderContext {
        let tokens = Arc::clone(&self.tokens);
        let resets = Arc::clone(&self.resets);
        ReaderContext { tokens, rebalances: Rebalances::default(), commits: OffsetCommits::default(), resets }
    }

    /// Creates a consumer for `group`. It joins the group only when it subscribes.
    fn member(&self, brokers: &str, group: &str) -> Result<KafkaConsumer, KafkaError> {
        let mut config = self.config(brokers);
        // `ReaderContext::log` needs the client's warnings to detect offset resets.
        if (config.log_level as i32) < RDKafkaLogLevel::Warning as i32 {
            config.set_log_level(RDKafkaLogLevel::Warning);
        }
        config
            .set(GROUP, group)
            .set("enable.auto.commit", "false")
            .set("isolation.level", "read_committed")
            .set("partition.assignment.strategy", "cooperative-sticky")
            .set("session.timeout.ms", SESSION_TIMEOUT_MS)
            // Applies only to offsets that are out of range. With `error`, the client would not name the
            // partition, and would not recover from a truncated log.
            .set("auto.offset.reset", "earliest");
        let heartbeat = (HEARTBEAT_EVERY.0, &*(HEARTBEAT_EVERY.1 / self.stream.speedup).to_string());
        let defaults = [PARTITIONS_EVERY, POLL_INTERVAL_MAX, PREFETCH_KIB, FULL_QUEUE_PAUSE, heartbeat];
        self.set_defaults(&mut config, &defaults);
        config.create_with_context(self.reader_context())
    }

    /// Reads the last messages of each partition, without joining a group or committing an offset.
    pub(super) fn newest_messages(
        &self,
        brokers: &str,
        topic: &str,
    ) -> Result<Vec<OwnedMessage>, KafkaError> {
        let deadline = Instant::now() + SAMPLE_TIMEOUT;
        let mut config = self.config(brokers);
        config
            .set(GROUP, &self.stream.group)
            .set("enable.auto.commit", "false")
            .set("enable.partition.eof", "true")
            .set("auto.offset.reset", "earliest");
        let reader: KafkaConsumer = config.create_with_context(self.reader_context())?;

        // The client is never closed, because closing can block for a long time if the brokers are down.
        let reader = std::mem::ManuallyDrop::new(reader);
        if self.tokens.are_configured() {
            drop(reader.poll(TOKEN_TIMEOUT));
        }
        let mut partitions = partitions(&reader, topic, SAMPLE_TIMEOUT / 2)?;
        let mut unfinished = partitions.count();

        // Several offsets of each partition are read, because the last may be a transaction marker and not a message.
        let each = (SAMPLE_MESSAGES / unfinished.max(1)).max(4);
        partitions.set_all_offsets(Offset::OffsetTail(each as i64))?;
        reader.assign(&partitions)?;

        let mut messages = Vec::new();
        let mut bytes = 0;
        while unfinished > 0 && bytes < SAMPLE_BYTES_MAX && Instant::now() < deadline {
            match reader.poll(POLL_TIMEOUT) {
                Some(Ok(message)) => {
                    bytes += message.payload_len() + message.key_len();
                    messages.push(message.detach());
                }
                Some(Err(KafkaError::PartitionEOF(_))) => unfinished -= 1,
                _ => {}
            }
        }

        Ok(messages)
    }

    /// Chooses the consumer group: `group.id` from the properties, unless the stream's default group already has
    /// committed offsets. Switching groups would then score all messages again.
    fn group(&self, brokers: &str, topic: &str, watchdog: &ClientWatchdog) -> Result<&str, KafkaError> {
        let own = self.stream.group.as_str();
        let named = self.properties.get(GROUP).map_or(own, String::as_str);
        if named == own || has_committed(&self.member(brokers, own)?, topic, watchdog)? {
            return Ok(own);
        }
        Ok(named)
    }

    /// Opens the writer. This ends a transaction that an earlier writer of the same name left open.
    pub(super) fn writer(
        &self,
        brokers: &str,
        watchdog: &ClientWatchdog,
    ) -> Result<KafkaProducer, KafkaError> {
        let mut config = self.config(brokers);
        config
            .set("enable.idempotence", "true")
            // Java clients choose partitions in the same way, so a key stays in its partition.
            .set("partitioner", "murmur2_random")
            .set("linger.ms", "5");
        self.set_defaults(&mut config, &[MESSAGE_BYTES_MAX, RETRY_PAUSE]);
        if self.stream.is_exactly_once {
            config
                .set("transactional.id", &self.stream.writer)
                .set("transaction.timeout.ms", TRANSACTION_TIMEOUT_MS);
        }
        let context = Reports { tokens: Arc::clone(&self.tokens), deliveries: Mutex::default() };
        let writer: KafkaProducer = config.create_with_context(context)?;
        self.fetch_token(watchdog, || writer.poll(TOKEN_TIMEOUT))?;
        if self.stream.is_exactly_once {
            watchdog.watch(|| writer.init_transactions(BROKER_TIMEOUT))?;
        }
        Ok(writer)
    }

    /// Polls a client, so that it fetches a token. Without a token, waiting for the brokers is useless.
    fn fetch_token(&self, watchdog: &ClientWatchdog, poll: impl FnOnce()) -> Result<(), KafkaError> {
        if !self.tokens.are_configured() {
            return Ok(());
        }
        watchdog.watch(poll);
        match self.tokens.last_error() {
            None => Ok(()),
            Some(_) => Err(KafkaError::Global(RDKafkaErrorCode::Authentication)),
        }
    }

    /// A topic's retention, as in [`retention::kept_ms`]. `None` if its settings cannot be read.
    pub(super) fn kept_ms(&self, brokers: &str, topic: &str) -> Option<i64> {
        if self.tokens.are_configured() {
            // The client that reads settings cannot be given a token.
            return None;
        }
        let client: AdminClient<DefaultClientContext> = self.config(brokers).create().ok()?;
        let options = AdminOptions::new();
        let wanted = [ResourceSpecifier::Topic(topic)];
        let options = options.request_timeout(Some(SETTINGS_TIMEOUT));
        let described = futures::executor::block_on(client.describe_configs(&wanted, &options)).ok()?;
        let settings = described.into_iter().next()?.ok()?;
        retention::kept_ms(|name| settings.get(name)?.value.as_deref())
    }

    /// Describes the error. If a token could not be fetched, returns the reason for that instead.
    pub(super) fn describe(&self, error: &KafkaError) -> String {
        self.tokens.last_error().unwrap_or_else(|| describe_error(error))
    }
}

/// Whether the brokers' certificates are checked with those of the machine. The built-in OpenSSL looks for
/// them in a directory that no machine has, unless environment variables name another one.
fn uses_system_roots(properties: &BTreeMap<String, String>, is_set: impl Fn(&str) -> bool) -> bool {
    let protocol = properties.get("security.protocol").map(|name| name.to_lowercase());
    protocol.is_some_and(|name| name.ends_with("ssl"))
        && !["ssl.ca.location", "ssl.ca.pem"].iter().any(|name| properties.contains_key(*name))
        && !["SSL_CERT_FILE", "SSL_CERT_DIR"].iter().any(|name| is_set(name))
}

/// Kafka's client takes a name such as `^payments-.*` as a pattern for all topics that match.
pub(super) fn is_pattern(topic: &str) -> bool {
    topic.starts_with('^')
}

pub(super) fn partitions(
    reader: &KafkaConsumer,
    topic: &str,
    timeout: Duration,
) -> Result<TopicPartitionList, KafkaError> {
    partitions_of(reader, Some(topic), timeout)
}

/// Lists the partitions of one topic, or of all topics.
pub(super) fn partitions_of(
    reader: &KafkaConsumer,
    topic: Option<&str>,
    timeout: Duration,
) -> Result<TopicPartitionList, KafkaError> {
    let metadata = reader.fetch_metadata(topic, timeout)?;
    let mut partitions = TopicPartitionList::new();
    for found in metadata.topics() {
        if let Some(error) = found.error() {
            return Err(KafkaError::MetadataFetch(error.into()));
        }
        for partition in found.partitions() {
            partitions.add_partition(found.name(), partition.id());
        }
    }
    Ok(partitions)
}

pub(super) fn describe_error(error: &KafkaError) -> String {
    match error {
        KafkaError::Transaction(error) => error.string(),
        // The library's text contains the value, which may be a secret.
        KafkaError::ClientConfig(_, _, name, _) => format!("Kafka's client refuses the property {name}"),
        other => other.rdkafka_error_code().map_or_else(|| other.to_string(), |code| code.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn brokers_are_checked_by_the_machines_certificates_unless_others_are_named() {
        for (properties, variable, expected) in [
            (vec![("security.protocol", "SASL_SSL")], "", true),
            (vec![("security.protocol", "ssl")], "", true),
            (vec![("security.protocol", "SASL_PLAINTEXT")], "", false),
            (vec![], "", false),
            (vec![("security.protocol", "SSL"), ("ssl.ca.location", "/ca.pem")], "", false),
            (vec![("security.protocol", "SSL"), ("ssl.ca.pem", "-----BEGIN")], "", false),
            (vec![("security.protocol", "SSL")], "SSL_CERT_FILE", false),
            (vec![("security.protocol", "SSL")], "SSL_CERT_DIR", false),
        ] {
            let given = properties.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            let trusts = uses_system_roots(&given.collect(), |name| name == variable);
            assert_eq!(trusts, expected, "{properties:?} {variable}");
        }
    }
}
