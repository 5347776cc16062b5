//! Reads the committed offsets of a group, commits the start position, and assigns partitions with their offsets.
//!
//! librdkafka would read the offsets of an assignment itself. But if a transaction blocks them and the
//! assignment changes meanwhile, it treats them as missing, and starts at the oldest message.

use std::time::{Duration, Instant};

use rdkafka::consumer::{CommitMode, Consumer};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::{Offset, TopicPartitionList};

use super::Start;
use super::clients::{
    BROKER_TIMEOUT, KafkaConsumer, POLL_TIMEOUT, describe_error, is_pattern, partitions, partitions_of,
};
use super::watchdog::ClientWatchdog;

/// Time for one attempt to read offsets. The client repeats its request while a transaction blocks them.
const COMMITTED_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the committed offsets, once no open transaction holds one. `Offset::Invalid` means that there is none.
fn committed(
    reader: &KafkaConsumer,
    partitions: TopicPartitionList,
    timeout: Duration,
) -> Result<TopicPartitionList, KafkaError> {
    let committed = reader.committed_offsets(partitions, timeout)?;
    // A partition with an error also has `Offset::Invalid`.
    committed.elements().iter().try_for_each(|entry| entry.error())?;
    Ok(committed)
}

/// Returns the partitions with the offsets at which they continue. An error explains why the stream has to
/// wait.
pub(super) fn positions(
    reader: &KafkaConsumer,
    partitions: TopicPartitionList,
) -> Result<TopicPartitionList, String> {
    let to_reason = |error: KafkaError| {
        match error.rdkafka_error_code() {
        Some(RDKafkaErrorCode::OperationTimedOut | RDKafkaErrorCode::UnstableOffsetCommit) => {
            "the group's offsets cannot be read yet: an earlier transaction is still open, or the broker does not respond"
                .to_owned()
        }
        _ => format!("the group's offsets cannot be read: {}", describe_error(&error)),
    }
    };
    let positions = committed(reader, partitions, COMMITTED_TIMEOUT).map_err(to_reason)?;
    for mut partition in positions.elements() {
        // `begin` has committed any start position other than the earliest. A partition that was added since then
        // holds only new messages, so it is read from its beginning too.
        if partition.offset() == Offset::Invalid {
            partition.set_offset(Offset::Beginning).map_err(to_reason)?;
        }
    }
    Ok(positions)
}

/// Whether the group has no offset in the topic. Returns false if the offsets cannot be read: the caller has just
/// reached the brokers, so the likely cause is that another member is committing offsets.
pub(super) fn group_has_no_offsets(reader: &KafkaConsumer, topic: &str) -> bool {
    // For a pattern, the partitions of all topics are listed.
    let partitions = partitions_of(reader, Some(topic).filter(|name| !is_pattern(name)), COMMITTED_TIMEOUT);
    partitions
        .and_then(|all| committed(reader, all, COMMITTED_TIMEOUT))
        .is_ok_and(|offsets| !has_any_offset(&offsets))
}

/// Takes offsets by topic and partition.
pub(super) fn offset_list<'a>(
    by_partition: impl IntoIterator<Item = ((&'a str, i32), i64)>,
) -> Result<TopicPartitionList, KafkaError> {
    let mut offsets = TopicPartitionList::new();
    for ((topic, partition), offset) in by_partition {
        offsets.add_partition_offset(topic, partition, Offset::Offset(offset))?;
    }
    Ok(offsets)
}

pub(super) fn has_any_offset(committed: &TopicPartitionList) -> bool {
    committed.elements().iter().any(|entry| matches!(entry.offset(), Offset::Offset(_)))
}

/// Whether the reader's group has committed an offset in the topic. If the brokers refuse access to the
/// group, it has not.
pub(super) fn has_committed(
    reader: &KafkaConsumer,
    topic: &str,
    watchdog: &ClientWatchdog,
) -> Result<bool, KafkaError> {
    let requested_at = Instant::now();
    loop {
        // Polling also fetches a token.
        let polled = watchdog.watch(|| reader.poll(POLL_TIMEOUT));
        let refused = Some(RDKafkaErrorCode::GroupAuthorizationFailed);
        if polled.is_some_and(|polled| polled.is_err_and(|error| error.rdkafka_error_code() == refused)) {
            return Ok(false);
        }
        let partitions = watchdog.watch(|| partitions(reader, topic, BROKER_TIMEOUT))?;
        match watchdog.watch(|| committed(reader, partitions, COMMITTED_TIMEOUT)) {
            Ok(offsets) => return Ok(has_any_offset(&offsets)),
            Err(error) if error.rdkafka_error_code() == refused => return Ok(false),
            Err(error) if requested_at.elapsed() >= BROKER_TIMEOUT => return Err(error),
            Err(_) => {}
        }
    }
}

/// Commits the start position for a group that has not read anything yet. If another member was faster, its
/// offsets are kept.
pub(super) fn begin(
    reader: &KafkaConsumer,
    topic: &str,
    start: Start,
    watchdog: &ClientWatchdog,
) -> Result<(), KafkaError> {
    let mut partitions = watchdog.watch(|| partitions(reader, topic, BROKER_TIMEOUT))?;
    let known = watchdog.watch(|| committed(reader, partitions.clone(), BROKER_TIMEOUT))?;
    if has_any_offset(&known) {
        return Ok(());
    }

    if let Start::At(millis) = start {
        partitions.set_all_offsets(Offset::Offset(millis))?;
        partitions = watchdog.watch(|| reader.offsets_for_times(partitions, BROKER_TIMEOUT))?;
    }

    // The start is the current end of the partition for `Start::Latest`, and if no message is as new as the
    // start time.
    let mut start_offsets = TopicPartitionList::new();
    for partition in partitions.elements() {
        // The watermarks are the first offset and the end offset of the partition.
        let watermarks = || reader.fetch_watermarks(partition.topic(), partition.partition(), BROKER_TIMEOUT);
        let offset = match partition.offset() {
            at @ Offset::Offset(_) => at,
            _ => Offset::Offset(watchdog.watch(watermarks)?.1),
        };
        start_offsets.add_partition_offset(partition.topic(), partition.partition(), offset)?;
    }

    match watchdog.watch(|| reader.commit(&start_offsets, CommitMode::Sync)) {
        // Other members of the group are active already, and commit the start position.
        Err(KafkaError::ConsumerCommit(
            RDKafkaErrorCode::UnknownMemberId | RDKafkaErrorCode::IllegalGeneration,
        )) => Ok(()),
        other => other,
    }
}
