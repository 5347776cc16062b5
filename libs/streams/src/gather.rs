//! Takes the next batch of messages from the Kafka consumer, without those of partitions that were revoked meanwhile.

use std::time::Duration;

use rdkafka::consumer::Consumer;
use rdkafka::error::KafkaError;
use rdkafka::message::{Message, OwnedMessage};

use super::clients::KafkaConsumer;
use super::headers::without_own_headers;

const BYTES_MAX: usize = 16 << 20;
/// Longest wait for the first message of a batch.
const IDLE: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct GatheredBatch {
    pub(super) messages: Vec<OwnedMessage>,
    /// Partitions that were taken away. Messages that were read from them earlier belong to their next owner.
    revoked: Vec<(String, i32)>,
    /// The error that ended the batch.
    pub(super) error: Option<KafkaError>,
}

impl GatheredBatch {
    /// Adds buffered messages to `messages` until there are `at_most`. It waits only for the first message, and
    /// only without `has_work`. Under load, messages gather while the last batch is committed.
    pub(super) fn read(
        reader: &KafkaConsumer,
        messages: Vec<OwnedMessage>,
        at_most: usize,
        has_work: bool,
    ) -> Self {
        let mut bytes: usize = messages.iter().map(size).sum();
        let mut batch = Self { messages, ..Self::default() };
        let rebalances = &reader.context().rebalances;
        while batch.messages.len() < at_most && bytes < BYTES_MAX && batch.error.is_none() {
            // A poll that handles a rebalance returns nothing, although messages may be buffered.
            let timeout = if has_work || !batch.messages.is_empty() { Duration::ZERO } else { IDLE };
            let wait = || if rebalances.has_offer() { None } else { reader.poll(timeout) };
            let polled = reader.poll(Duration::ZERO).or_else(wait);
            batch.revoke(rebalances.take_revoked());

            match polled {
                None => break,
                Some(Ok(message)) => {
                    let message = without_own_headers(message);
                    bytes += size(&message);
                    batch.messages.push(message);
                }
                Some(Err(error)) => batch.error = Some(error),
            }
        }

        batch
    }

    pub(super) fn has_lost_partitions(&self) -> bool {
        !self.revoked.is_empty()
    }

    /// Puts the batch that was read before in front of this one, without the messages of lost partitions.
    pub(super) fn put_back(&mut self, mut earlier: Vec<OwnedMessage>) {
        remove_partitions(&mut earlier, &self.revoked);
        self.messages.splice(0..0, earlier);
    }

    fn revoke(&mut self, partitions: Vec<(String, i32)>) {
        if !partitions.is_empty() {
            remove_partitions(&mut self.messages, &partitions);
            self.revoked.extend(partitions);
        }
    }
}

/// Whether a limit has ended the batch, so that more messages are likely to wait.
pub(super) fn is_full(messages: &[OwnedMessage], at_most: usize) -> bool {
    messages.len() >= at_most || messages.iter().map(size).sum::<usize>() >= BYTES_MAX
}

fn size(message: &OwnedMessage) -> usize {
    message.payload().map_or(0, <[u8]>::len) + message.key().map_or(0, <[u8]>::len)
}

fn remove_partitions(messages: &mut Vec<OwnedMessage>, partitions: &[(String, i32)]) {
    messages.retain(|message| {
        !partitions
            .iter()
            .any(|(topic, partition)| message.topic() == topic && message.partition() == *partition)
    });
}

#[cfg(test)]
mod tests {
    use rdkafka::message::Timestamp;

    use super::*;

    fn message((partition, offset): (i32, i64)) -> OwnedMessage {
        OwnedMessage::new(None, None, "rows".to_owned(), Timestamp::NotAvailable, partition, offset, None)
    }

    #[test]
    fn a_partition_that_is_lost_and_regained_keeps_only_what_was_read_afterwards() {
        let mut batch =
            GatheredBatch { messages: [(0, 2), (1, 7)].map(message).into(), ..GatheredBatch::default() };
        batch.revoke(vec![("rows".to_owned(), 1)]);
        batch.messages.push(message((1, 6)));
        batch.put_back([(0, 0), (1, 6), (0, 1)].map(message).into());
        let left: Vec<_> = batch.messages.iter().map(|one| (one.partition(), one.offset())).collect();
        assert_eq!(left, [(0, 0), (0, 1), (0, 2), (1, 6)]);
    }
}
