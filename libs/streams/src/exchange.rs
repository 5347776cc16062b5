//! Passes messages from a stream's Kafka consumer (`reader`) to the scorer, and the predictions to its producer
//! (`writer`), in one transaction. With a backlog, a batch is scored while the last is committed and the next
//! is read.
//!
//! After a failure, the reader is rewound and the batch is scored again. Brokers refuse whole batches, so refused
//! predictions are then sent one by one, and those that are refused again become dead letters. [`SendAttempts`]
//! tracks this between attempts. The `watchdog` ends the process if a call to Kafka's client hangs.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rdkafka::TopicPartitionList;
use rdkafka::consumer::Consumer;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{Message, OwnedMessage, Timestamp};
use rdkafka::producer::{Producer, PurgeConfig};

use super::batch_size::{INITIAL_MESSAGES, MESSAGES_MAX, next_size};
use super::clients::{BROKER_TIMEOUT, KafkaConsumer, KafkaProducer, Setup, describe_error};
use super::commits::CommitThread;
use super::flush::flush;
use super::gather::{GatheredBatch, is_full};
use super::offsets::{group_has_no_offsets, has_any_offset, offset_list, positions};
use super::panics::score_catching_panics;
use super::records::{is_message_rejected, output_record, send};
use super::retention::Retention;
use super::status::{Progress, StatusThread};
use super::watchdog::ClientWatchdog;
use super::{BeforeCommit, MessageScorer, OutgoingMessage, Stream, StreamStatus, registry, topic};

/// After a commit, the brokers write its markers. That takes up to about this many times as long as the commit.
const MARKERS_TIME_FACTOR: u32 = 3;
/// Longest wait for the brokers to report whether they have a topic.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of messages remembered from failed attempts. Beyond this number all are forgotten, because
/// other clients may own some of them by now.
const TRIED_MAX: usize = 20 * MESSAGES_MAX;

/// Reasons why a batch was not processed.
pub(super) enum BatchError {
    /// The messages are read again at once: the broker rejected predictions that the next attempt will single out.
    RetryNow,
    /// The messages are read again after a pause, by these clients or by the next owner of their partitions.
    RetryLater(String),
    /// The outcome of the transaction is unknown, or a client is unusable. The stream needs new clients.
    Reconnect(String),
}

pub(super) struct Exchange<'a> {
    stream: &'a Stream,
    setup: &'a Setup<'a>,
    group: &'a str,
    /// The names of the input topic and the output topic.
    from: &'a str,
    to: &'a str,
    output_brokers: &'a str,
    watchdog: &'a ClientWatchdog,
    reader: Arc<KafkaConsumer>,
    writer: KafkaProducer,
    /// `None` with transactions.
    commit_thread: Option<CommitThread>,
    /// The current batch size, in messages.
    batch_size: usize,
    tried: &'a mut SendAttempts,
    output_retention: Retention,
    dead_letter_retention: Retention,
    /// Topics that the brokers were found to have since the last failed write, with their numbers of partitions.
    existing_topics: HashMap<&'a str, usize>,
    /// The batch that is scored, and will be written while the next one is scored.
    pending: Mutex<Option<(Vec<OwnedMessage>, ScoredBatch)>>,
    /// Messages that have been read but not yet scored.
    prefetched: Vec<OwnedMessage>,
    /// The time by which the brokers have probably written the markers of the last transaction.
    markers_due: Mutex<Instant>,
}

/// The results for a batch of messages.
struct ScoredBatch {
    /// One for each message. `None` for a deletion (a Kafka tombstone), and if the broker already has the prediction.
    scoring_results: Vec<Option<OutgoingMessage>>,
    /// The number of messages that go to the dead letter topic.
    dead: usize,
    before_commit: Vec<BeforeCommit>,
}

/// Reasons why a batch was not committed.
enum CommitError {
    Kafka(KafkaError),
    /// The predictions could not be counted and logged.
    NotLogged(String),
}

impl From<KafkaError> for CommitError {
    fn from(error: KafkaError) -> Self {
        Self::Kafka(error)
    }
}

/// Messages whose predictions were sent but not committed, by partition and offset.
pub(super) type SendAttempts = HashMap<(i32, i64), SendResult>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SendResult {
    /// The broker refused the prediction together with others. Another one may be at fault, because brokers
    /// refuse whole batches for their size.
    RejectedWithOthers,
    /// The broker refused the prediction when it was sent alone.
    RejectedAlone,
    /// The broker has the prediction. Without a transaction, sending it again would duplicate it.
    Delivered,
}

impl<'a> Exchange<'a> {
    /// Opens the clients. An error describes what the stream is waiting for.
    pub(super) fn open(
        stream: &'a Stream,
        setup: &'a Setup<'a>,
        watchdog: &'a ClientWatchdog,
        tried: &'a mut SendAttempts,
    ) -> Result<Self, String> {
        let (brokers, from) = topic(&stream.from).map_err(|error| error.to_string())?;
        let (output_brokers, to) = topic(&stream.to).map_err(|error| error.to_string())?;

        // The writer is opened first. This ends a transaction that was left open, so the offsets are settled
        // before they are read.
        let writer = watchdog.watch(|| setup.writer(output_brokers, watchdog));
        let writer = writer.map_err(|error| setup.describe(&error))?;
        let reader = watchdog.watch(|| setup.reader(brokers, from, watchdog));
        let (reader, group) = reader.map_err(|error| setup.describe(&error))?;
        let reader = Arc::new(reader);
        let commit_thread = (!stream.is_exactly_once).then(|| CommitThread::start(Arc::clone(&reader)));
        Ok(Self {
            stream,
            setup,
            group,
            from,
            to,
            output_brokers,
            watchdog,
            reader,
            writer,
            commit_thread,
            batch_size: INITIAL_MESSAGES,
            tried,
            output_retention: Retention::default(),
            dead_letter_retention: Retention::default(),
            existing_topics: HashMap::new(),
            pending: Mutex::default(),
            prefetched: Vec::new(),
            markers_due: Mutex::new(Instant::now()),
        })
    }

    /// Scores the messages that are available now. Returns after a moment if there are none.
    pub(super) fn next(
        &mut self,
        scorer: &mut dyn MessageScorer,
        status: &mut StreamStatus,
    ) -> Result<(), BatchError> {
        let messages = self.gather(status)?;

        let scored = match self.pending.get_mut().take() {
            None if messages.is_empty() => {
                // The commit may fail because of the very rebalance that waits for the partitions to be accepted.
                let committed = self.wait_for_commits();
                self.accept_partitions(status)?;
                return committed.map_err(|error| BatchError::RetryLater(describe_error(&error)));
            }
            None => self.score(scorer, &messages),
            // Commits the earlier batch on another thread while the new messages are scored.
            Some((mut earlier, results)) => {
                let dead = results.dead;
                let exchange = &*self;
                let written = &earlier;
                let has_backlog = is_full(&messages, self.batch_size);
                let (committed, scored) = std::thread::scope(|scope| {
                    let committing = scope.spawn(move || {
                        exchange.commit(written, results)?;
                        // Reading must wait until now, because a rebalance must not happen during a
                        // transaction.
                        Ok(if has_backlog {
                            exchange.read(Vec::new(), true)
                        } else {
                            GatheredBatch::default()
                        })
                    });
                    let scored = exchange.score(scorer, &messages);
                    (committing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), scored)
                });

                let mut next = match committed {
                    Ok(next) => next,
                    Err(error) => {
                        earlier.extend(messages);
                        return Err(self.undo(&earlier, &error));
                    }
                };

                self.note_commit(&earlier, dead, status);

                // After a rebalance, the new results are discarded. The next call scores the remaining messages again.
                if messages.is_empty() || next.has_lost_partitions() {
                    next.put_back(messages);
                    self.prefetched = messages_of(next, status)?;
                    return Ok(());
                }

                self.prefetched = messages_of(next, status)?;
                scored
            }
        };
        let (scored, took) = scored.map_err(|reason| self.rewind_reader(&messages, reason))?;

        let has_backlog = is_full(&messages, self.batch_size);
        let partitions = self.existing_topics.get(self.to).copied().unwrap_or_default();
        self.batch_size = next_size(self.batch_size, messages.len(), took, partitions);

        let oldest_ms = age_ms(&messages);
        let Self { setup, watchdog, output_brokers: brokers, .. } = *self;
        let query_retention = |topic: &str| watchdog.watch(|| setup.kept_ms(brokers, topic));
        let dead = scored.dead;
        if dead < messages.len() {
            let topic = self.to;
            self.require_topic(topic).map_err(|reason| self.rewind_reader(&messages, reason))?;
            self.output_retention.refresh(oldest_ms, || query_retention(topic));
        }

        if dead > 0 {
            let topic = self.stream.dead_letters.as_str();
            self.require_topic(topic).map_err(|reason| self.rewind_reader(&messages, reason))?;
            self.dead_letter_retention.refresh(oldest_ms, || query_retention(topic));
        }

        // With a backlog and nothing to retry, the commit is left to the next call, where it overlaps with scoring.
        if has_backlog && self.tried.is_empty() {
            *self.pending.get_mut() = Some((messages, scored));
            return Ok(());
        }

        self.commit(&messages, scored).map_err(|error| self.undo(&messages, &error))?;
        self.note_commit(&messages, dead, status);
        Ok(())
    }

    /// Starts to read the partitions that the group has offered. The others are paused until then.
    fn accept_partitions(&self, status: &mut StreamStatus) -> Result<(), BatchError> {
        let reader = &self.reader;
        let rebalances = &self.reader.context().rebalances;
        let unusable = |error: KafkaError| BatchError::Reconnect(describe_error(&error));
        if let Some(error) = rebalances.take_error() {
            return Err(unusable(error));
        }
        let Some(offered) = rebalances.offered() else { return Ok(()) };
        let positions = self.watchdog.watch(|| positions(reader, offered)).map_err(BatchError::RetryLater)?;
        if has_any_offset(&positions) {
            self.setup.note_started(self.group);
        } else if self.setup.has_started(self.group)
            && self.watchdog.watch(|| group_has_no_offsets(reader, self.from))
        {
            // The group had offsets before, so they have expired or were deleted. The user is warned.
            self.setup.resets.note_gone(self.group);
        }
        self.watchdog.watch(|| rebalances.accept(reader, &positions)).map_err(unusable)?;
        status.reason.clear();
        Ok(())
    }

    /// Scores the messages, and returns how long that took. Calls no Kafka client, so a transaction may be under way.
    fn score(
        &self,
        scorer: &mut dyn MessageScorer,
        messages: &[OwnedMessage],
    ) -> Result<(ScoredBatch, Duration), String> {
        let needs_scoring = |message: &OwnedMessage| {
            message.payload().is_some() && self.sent(message) != Some(SendResult::Delivered)
        };
        let requests = messages.iter().filter(|message| needs_scoring(message));
        let requests: Vec<Cow<'_, OwnedMessage>> = if self.setup.has_schemas {
            requests.map(registry::with_id_in_value).collect()
        } else {
            requests.map(Cow::Borrowed).collect()
        };
        let requests: Vec<&OwnedMessage> = requests.iter().map(AsRef::as_ref).collect();
        let started = Instant::now();

        let mut before_commit = Vec::new();
        let mut scoring_results = score_catching_panics(scorer, &requests, &mut before_commit)?.into_iter();
        let scoring_results = messages.iter().map(|message| {
            let next = || {
                scoring_results
                    .next()
                    .unwrap_or_else(|| OutgoingMessage::Refused("the message was not scored".to_owned()))
            };
            let outgoing = needs_scoring(message).then(next);
            if self.sent(message) == Some(SendResult::RejectedAlone) {
                Some(OutgoingMessage::TooLarge)
            } else {
                outgoing
            }
        });
        let scoring_results: Vec<Option<OutgoingMessage>> = scoring_results.collect();

        let is_dead = |outgoing: &&Option<OutgoingMessage>| {
            matches!(outgoing, Some(OutgoingMessage::Refused(_) | OutgoingMessage::TooLarge))
        };
        let dead = scoring_results.iter().filter(is_dead).count();
        Ok((ScoredBatch { scoring_results, dead, before_commit }, started.elapsed()))
    }

    /// Writes the predictions, has them logged, and commits the offsets. So a committed prediction is always
    /// in the inference log, and a failure of the very last step logs its batch twice.
    fn commit(&self, messages: &[OwnedMessage], scored: ScoredBatch) -> Result<(), CommitError> {
        let ScoredBatch { scoring_results, before_commit, .. } = scored;
        let log = || before_commit.into_iter().try_for_each(|log| log()).map_err(CommitError::NotLogged);
        let next =
            messages.iter().map(|message| ((message.topic(), message.partition()), message.offset() + 1));
        let offsets: HashMap<_, _> = next.collect();

        // Reports of the previous batch are discarded.
        self.writer.context().take();
        let Some(commit_thread) = &self.commit_thread else {
            self.write_with_offsets(messages, scoring_results, &offset_list(offsets)?)?;
            log()?;
            let started = Instant::now();
            self.watchdog.watch(|| self.writer.commit_transaction(BROKER_TIMEOUT))?;
            *self.markers_due.lock() = Instant::now() + started.elapsed() * MARKERS_TIME_FACTOR;
            return Ok(());
        };

        // Without a transaction, consumers see even a partly written batch, so that is logged too.
        let written = self.write(messages, scoring_results);
        if written.is_ok() || self.writer.context().has_delivered_any() {
            log()?;
        }
        written?;

        let commits = &self.reader.context().commits;
        if commits.are_overdue() {
            self.wait_for_commits()?;
        }
        commits.add(offsets);
        commit_thread.wake();
        Ok(())
    }

    /// Commits the offsets that the commit thread has not reached yet, or has failed to commit.
    fn wait_for_commits(&self) -> Result<(), KafkaError> {
        self.watchdog.watch(|| self.reader.context().commits.commit(&self.reader))
    }

    /// Begins a transaction, and adds the predictions and the offsets to it.
    fn write_with_offsets(
        &self,
        messages: &[OwnedMessage],
        scoring_results: Vec<Option<OutgoingMessage>>,
        offsets: &TopicPartitionList,
    ) -> Result<(), KafkaError> {
        self.writer.begin_transaction()?;
        let group = self.reader.group_metadata();
        let group = group.ok_or(KafkaError::ConsumerCommit(RDKafkaErrorCode::UnknownMemberId))?;
        let send_offsets = || self.writer.send_offsets_to_transaction(offsets, &group, BROKER_TIMEOUT);

        // If the last transaction has not ended on the brokers, the client repeats a write after a fixed 20 ms,
        // but the offsets after a short pause.
        if Instant::now() < *self.markers_due.lock() {
            self.watchdog.watch(send_offsets)?;
            return self.write(messages, scoring_results);
        }

        std::thread::scope(|scope| {
            let sending = scope.spawn(send_offsets);
            let written = self.write(messages, scoring_results);
            let sent = self.watchdog.watch(|| sending.join());
            written?;
            sent.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    fn note_commit(&mut self, messages: &[OwnedMessage], dead: usize, status: &mut StreamStatus) {
        status.latency_ms = age_ms(messages).max(0).cast_unsigned();
        if !self.tried.is_empty() {
            for message in messages {
                self.tried.remove(&(message.partition(), message.offset()));
            }
        }
        self.setup.note_started(self.group);
        status.messages += messages.len() as u64;
        status.dead += dead as u64;
        status.reason.clear();
    }

    /// Reads the next batch. If a rebalance takes partitions away, the remaining messages of the pending batch are
    /// scored again, because the counts prepared for that batch include messages of the lost partitions.
    fn gather(&mut self, status: &mut StreamStatus) -> Result<Vec<OwnedMessage>, BatchError> {
        let prefetched = std::mem::take(&mut self.prefetched);
        let has_work = self.pending.get_mut().is_some();
        let mut batch = self.read(prefetched, has_work);
        if let Some((earlier, _)) = self.pending.get_mut().take_if(|_| batch.has_lost_partitions()) {
            batch.put_back(earlier);
        }
        messages_of(batch, status)
    }

    fn read(&self, prefetched: Vec<OwnedMessage>, has_work: bool) -> GatheredBatch {
        self.watchdog.watch(|| GatheredBatch::read(&self.reader, prefetched, self.batch_size, has_work))
    }

    /// Writes the predictions. A message without a prediction is a deletion.
    fn write(
        &self,
        messages: &[OwnedMessage],
        scoring_results: Vec<Option<OutgoingMessage>>,
    ) -> Result<(), KafkaError> {
        let now_ms = Timestamp::now().to_millis().unwrap_or_default();
        let output_min = self.output_retention.timestamp_min(now_ms);
        let dead_letter_min = self.dead_letter_retention.timestamp_min(now_ms);

        for (index, (message, outgoing)) in messages.iter().zip(scoring_results).enumerate() {
            let tried = self.sent(message);
            if tried == Some(SendResult::Delivered) {
                continue;
            }

            // A suspect is sent alone, between two flushes, to find out whether it caused the rejection.
            let is_suspect = tried == Some(SendResult::RejectedWithOthers);
            if is_suspect {
                self.flush()?;
            }
            let has_schema = self.setup.has_schemas && matches!(outgoing, Some(OutgoingMessage::Message(..)));
            let output_record = output_record(message, outgoing, self.to, &self.stream.dead_letters);
            let message =
                if has_schema { registry::without_id_in_headers(message) } else { Cow::Borrowed(message) };
            let is_bare = tried == Some(SendResult::RejectedAlone);
            let timestamp_min = if output_record.topic == self.to { output_min } else { dead_letter_min };
            if let Err(error) = send(&self.writer, &message, index, &output_record, is_bare, timestamp_min) {
                self.writer.context().add(index, Err(error.clone()));
                return Err(error);
            }

            if is_suspect {
                self.flush()?;
            }
        }

        self.flush()?;
        self.writer.context().first_error().map_or(Ok(()), Err)
    }

    fn flush(&self) -> Result<(), KafkaError> {
        self.watchdog.watch(|| flush(&self.writer))
    }

    /// Aborts a failed batch, records which predictions the brokers have accepted or refused, and decides how to retry.
    fn undo(&mut self, messages: &[OwnedMessage], error: &CommitError) -> BatchError {
        self.existing_topics.clear();
        let is_exactly_once = self.stream.is_exactly_once;
        let (missing, reason) = match error {
            CommitError::Kafka(error) => (self.missing_topic(error), describe_error(error)),
            CommitError::NotLogged(reason) => (None, reason.clone()),
        };
        let has_unsent = !is_exactly_once && self.writer.flush(Duration::ZERO).is_err();
        if has_unsent {
            // Predictions that are still in the queue would be duplicated by the next attempt.
            self.watchdog.watch(|| self.writer.purge(PurgeConfig::default().queue().inflight()));
            let _ = self.flush();
        }
        let fatal_error = if is_exactly_once { None } else { self.writer.client().fatal_error() };
        let is_writer_broken = has_unsent || fatal_error.is_some();
        let reason = missing.or_else(|| fatal_error.map(|(_, result)| result)).unwrap_or(reason);
        if self.tried.len() > TRIED_MAX {
            self.tried.clear();
        }
        let mut has_new_rejection = false;
        for (index, result) in self.writer.context().take() {
            let Some(message) = messages.get(index) else { continue };
            let sent = match result {
                // A prediction that is not in the inference log does not count as delivered, and is recomputed.
                Ok(()) if !is_exactly_once && matches!(error, CommitError::Kafka(_)) => SendResult::Delivered,
                Err(error) if error.rdkafka_error_code().is_some_and(is_message_rejected) => {
                    if self.sent(message).is_some() {
                        SendResult::RejectedAlone
                    } else {
                        SendResult::RejectedWithOthers
                    }
                }
                _ => continue,
            };
            let before = self.tried.insert((message.partition(), message.offset()), sent);
            has_new_rejection |= sent != SendResult::Delivered && before != Some(sent);
        }
        let is_fatal =
            matches!(error, CommitError::Kafka(KafkaError::Transaction(error)) if error.is_fatal());
        let is_undone = if is_exactly_once {
            // The queue is flushed first: an abort while predictions are being sent would make the writer
            // unusable.

            !is_fatal
                && self.flush().is_ok()
                && self.watchdog.watch(|| self.writer.abort_transaction(BROKER_TIMEOUT)).is_ok()
        } else {
            // Purged messages leave a gap in the writer's sequence numbers, which brokers refuse.
            !is_writer_broken
        };
        if is_undone {
            match self.rewind_reader(messages, reason) {
                BatchError::RetryLater(_) if has_new_rejection => BatchError::RetryNow,
                trouble => trouble,
            }
        } else {
            BatchError::Reconnect(reason)
        }
    }

    /// Finds out whether a missing topic is the cause. The client waits for a topic to be created, and then
    /// reports one of several timeouts, depending on how busy the machine is.
    fn missing_topic(&self, error: &KafkaError) -> Option<String> {
        use RDKafkaErrorCode::{
            MessageTimedOut, OperationTimedOut, UnknownPartition, UnknownTopic, UnknownTopicOrPartition,
        };
        let code = error.rdkafka_error_code()?;
        let missing_topic_codes =
            [OperationTimedOut, MessageTimedOut, UnknownPartition, UnknownTopic, UnknownTopicOrPartition];
        if !missing_topic_codes.contains(&code) {
            return None;
        }
        [self.to, &self.stream.dead_letters].into_iter().find_map(|topic| self.count_partitions(topic).err())
    }

    /// Fails at once if the topic does not exist. Writing to it would take up to a minute to fail.
    fn require_topic(&mut self, topic: &'a str) -> Result<(), String> {
        if !self.existing_topics.contains_key(topic)
            && let Some(partitions) = self.count_partitions(topic)?
        {
            self.existing_topics.insert(topic, partitions);
        }
        Ok(())
    }

    /// Returns an error if the brokers report that the topic does not exist, and `None` if they give no clear
    /// response.
    fn count_partitions(&self, topic: &str) -> Result<Option<usize>, String> {
        let client = self.writer.client();
        let Ok(metadata) = self.watchdog.watch(|| client.fetch_metadata(Some(topic), CHECK_TIMEOUT)) else {
            return Ok(None);
        };
        let unknown = Some(RDKafkaErrorCode::UnknownTopicOrPartition);
        if metadata.topics().iter().any(|one| one.error().map(Into::into) == unknown) {
            Err(format!("the brokers have no topic {topic}"))
        } else {
            Ok(metadata.topics().first().map(|topic| topic.partitions().len()))
        }
    }

    fn sent(&self, message: &OwnedMessage) -> Option<SendResult> {
        self.tried.get(&(message.partition(), message.offset())).copied()
    }

    /// Rewinds the reader, so that these messages and all later ones are read again.
    fn rewind_reader(&mut self, messages: &[OwnedMessage], reason: String) -> BatchError {
        let prefetched = std::mem::take(&mut self.prefetched);
        let mut first = HashMap::new();
        for message in messages.iter().chain(&prefetched) {
            first.entry((message.topic(), message.partition())).or_insert_with(|| message.offset());
        }
        let sought = offset_list(first).and_then(|offsets| {
            let sought = self.watchdog.watch(|| self.reader.seek_partitions(offsets, BROKER_TIMEOUT))?;
            sought.elements().iter().try_for_each(|one| one.error())
        });
        match sought {
            Ok(()) => BatchError::RetryLater(reason),
            Err(_) => BatchError::Reconnect(reason),
        }
    }

    /// Requests a measurement of the lag. `reason` is the problem that holds the stream up.
    pub(super) fn request_status(&mut self, thread: &StatusThread, reason: &str) {
        let Ok(positions) = self.reader.position() else { return };
        let scored = self.pending.get_mut().as_ref().map_or(0, |(messages, _)| messages.len());
        let pending = (scored + self.prefetched.len()) as u64;
        // The status thread uses the lag to decide whether the problem is over. While partitions wait to be accepted,
        // the lag omits them and could mislead it, so the problem is not passed to it. Nor does it show failed commits.
        let context = self.reader.context();
        let reason =
            if context.rebalances.has_offer() || context.commits.are_overdue() { "" } else { reason };
        let group = self.group.to_owned();
        let reason = reason.to_owned();
        thread.submit(Progress { group, positions, pending, reason });
    }
}

impl Drop for Exchange<'_> {
    fn drop(&mut self) {
        if let Some(thread) = self.commit_thread.take() {
            self.watchdog.watch(|| thread.stop());
        }
        self.reader.context().rebalances.close(&self.reader);
    }
}

fn messages_of(batch: GatheredBatch, status: &mut StreamStatus) -> Result<Vec<OwnedMessage>, BatchError> {
    match batch.error {
        Some(error @ KafkaError::MessageConsumptionFatal(_)) => {
            return Err(BatchError::Reconnect(describe_error(&error)));
        }
        // The client recovers by itself.
        Some(error) => status.reason = describe_error(&error),
        None => {}
    }
    Ok(batch.messages)
}

/// The age of the oldest message.
fn age_ms(messages: &[OwnedMessage]) -> i64 {
    let first = messages.iter().filter_map(|message| message.timestamp().to_millis()).min();
    first.map_or(0, |first| Timestamp::now().to_millis().unwrap_or_default() - first)
}
