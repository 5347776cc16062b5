//! Commits the offsets of a stream without transactions on another thread, so that the next message need not wait.
//!
//! The client reports no result for its own asynchronous commits, and may reorder them when it retries.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rdkafka::TopicPartitionList;
use rdkafka::consumer::{CommitMode, Consumer};
use rdkafka::error::KafkaError;

use super::clients::KafkaConsumer;
use super::offsets::offset_list;

/// A stream whose offsets are uncommitted for longer waits for them. This bounds what a crash repeats.
const DELAY_MAX: Duration = Duration::from_secs(1);

/// The offsets of messages whose predictions are written and logged.
#[derive(Default)]
pub(super) struct OffsetCommits {
    uncommitted: Mutex<Uncommitted>,
    /// Is held during a commit, so that none overtakes another.
    committing: Mutex<()>,
}

#[derive(Default)]
struct Uncommitted {
    offsets: HashMap<(String, i32), i64>,
    since: Option<Instant>,
}

impl OffsetCommits {
    pub(super) fn add(&self, offsets: HashMap<(&str, i32), i64>) {
        let mut uncommitted = self.uncommitted.lock();
        uncommitted.since.get_or_insert_with(Instant::now);
        for ((topic, partition), offset) in offsets {
            uncommitted.offsets.insert((topic.to_owned(), partition), offset);
        }
    }

    pub(super) fn are_overdue(&self) -> bool {
        let uncommitted = self.uncommitted.lock();
        !uncommitted.offsets.is_empty() && uncommitted.since.is_some_and(|since| since.elapsed() > DELAY_MAX)
    }

    /// Commits all that was added so far. After a failure, the offsets stay for the next call.
    pub(super) fn commit(&self, reader: &KafkaConsumer) -> Result<(), KafkaError> {
        let _committing = self.committing.lock();
        let started = Instant::now();
        let sent = self.uncommitted.lock().offsets.clone();
        if sent.is_empty() {
            return Ok(());
        }
        let offsets = sent.iter().map(|((topic, partition), offset)| ((topic.as_str(), *partition), *offset));
        reader.commit(&offset_list(offsets)?, CommitMode::Sync)?;

        let mut uncommitted = self.uncommitted.lock();
        uncommitted.offsets.retain(|partition, offset| sent.get(partition) != Some(offset));
        uncommitted.since = (!uncommitted.offsets.is_empty()).then_some(started);
        Ok(())
    }

    /// Commits before the partitions go to their next owner, which repeats their last messages if that fails.
    pub(super) fn release(&self, reader: &KafkaConsumer, partitions: &TopicPartitionList) {
        if !reader.assignment_lost() {
            let _ = self.commit(reader);
        }
        let offsets = &mut self.uncommitted.lock().offsets;
        offsets.retain(|(topic, partition), _| partitions.find_partition(topic, *partition).is_none());
    }
}

pub(super) struct CommitThread {
    wake: SyncSender<()>,
    thread: JoinHandle<()>,
}

impl CommitThread {
    pub(super) fn start(reader: Arc<KafkaConsumer>) -> Self {
        let (wake, wakes) = sync_channel(1);
        let thread = std::thread::spawn(move || {
            for () in wakes {
                // The stream repeats a failed commit, and reports its error.
                let _ = reader.context().commits.commit(&reader);
            }
        });
        Self { wake, thread }
    }

    pub(super) fn wake(&self) {
        let _ = self.wake.try_send(());
    }

    pub(super) fn stop(self) {
        drop(self.wake);
        let _ = self.thread.join();
    }
}
