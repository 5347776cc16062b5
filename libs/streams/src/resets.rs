//! Warns if a stream could not continue at its offsets, because they are gone or out of range.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Time that a warning stays active after its last cause.
const WARN_FOR: Duration = Duration::from_hours(1);
/// Maximum number of partitions that a warning lists.
const LISTED_MAX: usize = 8;

#[derive(Default)]
pub(super) struct OffsetResets {
    /// Keyed by topic and partition.
    out_of_range: Mutex<BTreeMap<(String, i32), Reset>>,
    /// The time at which a group was found without its offsets, and its name.
    gone: Mutex<Option<(Instant, String)>>,
}

#[derive(Clone, Copy)]
struct Reset {
    at: Instant,
    offset: i64,
    /// `None` until the brokers have reported where the partition begins.
    cause: Option<Cause>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Deleted,
    BeyondEnd,
}

impl OffsetResets {
    /// Reads a line of librdkafka such as `payments [2]: offset reset (at offset 17 (leader epoch 0), broker 1) to …`.
    pub(super) fn note(&self, line: &str) {
        let Some((name, rest)) = line.split_once("]: offset reset (at ") else { return };
        let (topic, partition) = name.rsplit_once(" [").unwrap_or_default();
        // The client may put the name of its thread in front.
        let topic = topic.rsplit(' ').next().unwrap_or_default().to_owned();
        let offset = rest.split(|it: char| !it.is_ascii_digit()).find_map(|it| it.parse().ok());
        let reset = Reset { at: Instant::now(), offset: offset.unwrap_or_default(), cause: None };
        self.out_of_range.lock().insert((topic, partition.parse().unwrap_or_default()), reset);
    }

    pub(super) fn note_gone(&self, group: &str) {
        *self.gone.lock() = Some((Instant::now(), group.to_owned()));
    }

    /// Finds the causes of new resets. `oldest` queries the brokers for the oldest offset of a partition.
    pub(super) fn find_causes(&self, oldest: impl Fn(&str, i32) -> Option<i64>) {
        let resets = self.out_of_range.lock().clone();
        for (key @ (topic, partition), _) in resets.iter().filter(|(_, reset)| reset.cause.is_none()) {
            let Some(oldest) = oldest(topic, *partition) else { return };
            if let Some(reset) = self.out_of_range.lock().get_mut(key) {
                reset.cause = Some(if reset.offset < oldest { Cause::Deleted } else { Cause::BeyondEnd });
            }
        }
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let gone = self.gone.lock().clone().filter(|(at, _)| at.elapsed() < WARN_FOR).map(|(_, group)| {
            format!(
                "the offsets of group {group} have expired or were deleted. The stream went on at the oldest message, so messages may be scored again; raise the brokers' offsets.retention.minutes if the stream pauses for longer"
            )
        });
        let deleted = self.listed(Cause::Deleted, "from").map(|partitions| {
            format!(
                "messages were skipped, because the topic had deleted them before they were read: {partitions}. The stream went on at the oldest message that is left; raise the topic's retention"
            )
        });
        let beyond = self.listed(Cause::BeyondEnd, "at").map(|partitions| {
            format!(
                "the stream's offsets were beyond the end of the topic, which was created again or has lost messages: {partitions}. The stream went on at the oldest message, so messages may be scored again"
            )
        });
        [gone, deleted, beyond].into_iter().flatten().collect()
    }

    fn listed(&self, cause: Cause, preposition: &str) -> Option<String> {
        let mut resets = self.out_of_range.lock();
        resets.retain(|_, reset| reset.at.elapsed() < WARN_FOR);
        let resets = resets.iter().filter(|(_, reset)| reset.cause == Some(cause));
        let mut listed = Vec::from_iter(resets.map(|((_, partition), reset)| {
            format!("partition {partition} {preposition} offset {}", reset.offset)
        }));
        if listed.len() > LISTED_MAX {
            let more = listed.split_off(LISTED_MAX).len();
            listed.push(format!("and {more} more"));
        }
        (!listed.is_empty()).then(|| listed.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_messages_are_distinguished_from_an_offset_beyond_the_end() {
        let resets = OffsetResets::default();
        for (partition, offset) in [(0, 3), (2, 900)] {
            resets.note(&format!(
                "[thrd:main]: rows [{partition}]: offset reset (at offset {offset} (leader epoch 0), broker 1) to cached BEGINNING"
            ));
        }
        resets.find_causes(|topic, _| (topic == "rows").then_some(8));
        let [deleted, beyond] = &resets.warnings()[..] else { panic!("{:?}", resets.warnings()) };
        assert!(deleted.contains("before they were read: partition 0 from offset 3."), "{deleted}");
        assert!(beyond.contains("has lost messages: partition 2 at offset 900."), "{beyond}");
    }
}
