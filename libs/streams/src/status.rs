//! Measures a Kafka stream's consumer lag. The scoring loop submits a `Progress`, and later takes a `Measured`.
//! A separate thread queries the brokers, so that scoring never waits.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::Scope;
use std::time::Duration;

use rdkafka::consumer::Consumer;
use rdkafka::error::KafkaError;
use rdkafka::{Offset, TopicPartitionList};

use super::clients::{KafkaConsumer, Setup, is_pattern, partitions};

const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The position of the stream's Kafka consumer, from which the lag is measured.
pub(super) struct Progress {
    pub group: String,
    pub positions: TopicPartitionList,
    /// Number of messages before these positions whose predictions are not committed yet.
    pub pending: u64,
    /// The problem that holds the stream up; empty if there is none.
    pub reason: String,
}

pub(super) struct Measured {
    /// Number of messages without a committed prediction; `None` if the brokers have not responded.
    pub lag: Option<u64>,
    /// The partitions that this process reads, sorted.
    pub partitions: Vec<i32>,
    /// Repeats [`Progress::reason`] if the lag is 0, which shows that the problem is resolved.
    pub solved: Option<String>,
}

pub(super) struct StatusThread {
    progress: SyncSender<Progress>,
    measured: Receiver<Measured>,
}

impl StatusThread {
    /// The thread ends when the returned value is dropped.
    pub(super) fn start<'s>(
        scope: &'s Scope<'s, '_>,
        setup: &'s Setup<'_>,
        input_brokers: &'s str,
        input_topic: &'s str,
    ) -> Self {
        let (progress, requests) = sync_channel::<Progress>(1);
        let (results, measured) = sync_channel(2);
        scope.spawn(move || {
            // The name of a consumer group, and a client that reads its offsets without joining it.
            let mut observer = None;
            for Progress { group, positions, pending, reason } in requests {
                if observer.as_ref().is_none_or(|(observed_group, _)| *observed_group != group) {
                    observer = setup.observer(input_brokers, &group).ok().map(|observer| (group, observer));
                }
                let lag =
                    observer.as_ref().and_then(|(_, observer)| lag(observer, input_topic, &positions).ok());
                let lag = lag.map(|lag| lag + pending);

                // If the consumer's offset was reset, the partition's oldest offset helps to explain why.
                setup.resets.find_causes(|topic, partition| {
                    let (_, client) = observer.as_ref()?;
                    let (oldest_offset, _) = client.fetch_watermarks(topic, partition, CHECK_TIMEOUT).ok()?;
                    Some(oldest_offset)
                });
                let mut partitions =
                    Vec::from_iter(positions.elements().iter().map(|entry| entry.partition()));
                partitions.sort_unstable();
                let solved = (lag == Some(0)).then_some(reason);
                if results.send(Measured { lag, partitions, solved }).is_err() {
                    return;
                }
            }
        });

        Self { progress, measured }
    }

    /// Does nothing if the thread is still busy with earlier requests.
    pub(super) fn submit(&self, progress: Progress) {
        let _ = self.progress.try_send(progress);
    }

    /// The newest result since the last call.
    pub(super) fn take(&self) -> Option<Measured> {
        self.measured.try_iter().last()
    }
}

/// Counts the unread messages in all partitions of `positions`. Fails if the topic does not exist.
pub(super) fn lag(
    observer: &KafkaConsumer,
    topic: &str,
    positions: &TopicPartitionList,
) -> Result<u64, KafkaError> {
    // Polling renews a token, and discards the errors that the client recovers from.
    while observer.poll(Duration::ZERO).is_some() {}
    if !is_pattern(topic) {
        partitions(observer, topic, CHECK_TIMEOUT)?;
    }
    if positions.count() == 0 {
        return Ok(0);
    }

    // Unlike `fetch_watermarks`, this takes one request to each broker for all of its partitions.
    let fetch_offsets = |end: Offset| {
        let mut wanted = positions.clone();
        wanted.set_all_offsets(end)?;
        observer.offsets_for_times(wanted, CHECK_TIMEOUT)
    };

    // A partition has no position before its first message is read. Its committed offset is used instead.
    let committed =
        if positions.elements().iter().all(|position| matches!(position.offset(), Offset::Offset(_))) {
            TopicPartitionList::new()
        } else {
            observer.committed_offsets(positions.clone(), CHECK_TIMEOUT)?
        };

    let ends = fetch_offsets(Offset::End)?;
    let begins = fetch_offsets(Offset::Beginning)?;
    let lag_at = |position: &rdkafka::topic_partition_list::TopicPartitionListElem<'_>| {
        let find = |list: &TopicPartitionList| {
            list.find_partition(position.topic(), position.partition()).map(|it| it.offset())
        };
        match (find(&begins), find(&ends)) {
            (Some(Offset::Offset(begin)), Some(Offset::Offset(end))) => {
                Ok(partition_lag(position.offset(), find(&committed), begin, end))
            }
            _ => Err(KafkaError::NoMessageReceived),
        }
    };
    positions.elements().iter().map(lag_at).sum()
}

/// Number of messages in a partition that are still to be read. `begin` is the offset of the oldest message
/// that is kept, and `end` that of the next one to arrive.
fn partition_lag(position: Offset, committed: Option<Offset>, begin: i64, end: i64) -> u64 {
    let at = match (position, committed) {
        (Offset::Offset(at), _) | (_, Some(Offset::Offset(at))) => at.max(begin),
        _ => begin,
    };
    end.saturating_sub(at).max(0).cast_unsigned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_committed_counts_until_a_partition_has_a_position() {
        let at = Offset::Offset;
        for (position, committed, expected) in [
            (at(15), Some(at(12)), 5),
            (Offset::Invalid, Some(at(20)), 0),
            (Offset::Invalid, Some(at(3)), 10),
            (Offset::Invalid, Some(Offset::Invalid), 10),
            (Offset::Invalid, None, 10),
        ] {
            assert_eq!(partition_lag(position, committed, 10, 20), expected, "{position:?}, {committed:?}");
        }
    }
}
