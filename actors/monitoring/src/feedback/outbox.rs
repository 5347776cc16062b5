//! Stores feedback until the node that made its decisions (their home) is reachable. Each home has a queue of segment
//! files, and all queues share a size limit. Delivery progress is not saved, so some feedback may be delivered again
//! after a restart. The home ignores such duplicates.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use prost::Message;
use starling_domain::NodeId;

use super::disk::FileStore;
use super::item::{Disposition, Feedback};
use super::records::StoredFeedback;
use super::segments::{Position, SegmentError, Segments, record_bytes};

const QUEUE_PREFIX: &str = "for-";
const SEGMENT_BYTES_MAX: u64 = 4 << 20;

/// The outbox has no capacity for more feedback.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "{bytes} bytes of feedback wait for nodes that cannot be reached, and the limit is {bytes_max} (config \
     key `feedback_outbox_bytes_max`); send it again once they are back"
)]
pub struct OutboxFull {
    /// Size of the waiting feedback.
    pub bytes: u64,
    pub bytes_max: u64,
}

/// The oldest items for one home.
#[derive(Debug, Clone, PartialEq)]
pub struct OutboxBatch {
    /// The items in the order of their arrival.
    pub items: Vec<Feedback>,
    /// Position after the last item.
    pub until: Position,
}

struct PeerQueue {
    segments: Segments,
    /// The position after the last delivered item.
    delivered: Position,
}

pub struct FeedbackOutbox<D> {
    disk: D,
    bytes_max: u64,
    queues: BTreeMap<NodeId, PeerQueue>,
}

impl<D: FileStore> FeedbackOutbox<D> {
    /// Finds the feedback that waits on disk.
    pub fn open(mut disk: D, bytes_max: u64) -> Result<Self, SegmentError> {
        let mut queues = BTreeMap::new();
        for name in disk.list()? {
            // Files are named `for-NODE_ID/SEGMENT`.
            let home = name.strip_prefix(QUEUE_PREFIX).and_then(|rest| rest.split_once('/')?.0.parse().ok());
            let Some(home) = home.map(NodeId::new) else { continue };
            if let Entry::Vacant(queue) = queues.entry(home) {
                queue.insert(PeerQueue::open(&mut disk, home)?);
            }
        }
        Ok(Self { disk, bytes_max, queues })
    }

    /// Like [`Self::open`], after an error.
    pub fn reopen(disk: D, bytes_max: u64) -> Result<Self, SegmentError> {
        let mut outbox = Self::open(disk, bytes_max)?;
        for queue in outbox.queues.values() {
            queue.segments.rewrite_last(&mut outbox.disk)?;
        }
        Ok(outbox)
    }

    /// Homes with feedback that waits.
    pub fn homes(&self) -> Vec<NodeId> {
        let waiting = self.queues.iter().filter(|(_, queue)| queue.delivered < queue.segments.end());
        waiting.map(|(home, _)| *home).collect()
    }

    /// Size of all queues.
    pub fn bytes(&self) -> u64 {
        self.queues.values().map(|queue| queue.segments.bytes()).sum()
    }

    /// Queues all items or none. They are durable after [`FeedbackOutbox::sync`]. The outer error is a storage failure,
    /// and the inner one means that the items do not fit.
    pub fn put(
        &mut self,
        home: NodeId,
        items: &[Feedback],
        unix_micros: u64,
    ) -> Result<Result<(), OutboxFull>, SegmentError> {
        let records: Vec<Vec<u8>> = items
            .iter()
            .map(|item| StoredFeedback::new(item, Disposition::Stored, unix_micros).encode_to_vec())
            .collect();
        let bytes = self.bytes();
        let added_bytes = records.iter().map(|record| record_bytes(record)).sum::<u64>();
        if bytes + added_bytes > self.bytes_max {
            return Ok(Err(OutboxFull { bytes, bytes_max: self.bytes_max }));
        }
        if !self.queues.contains_key(&home) {
            self.queues.insert(home, PeerQueue::open(&mut self.disk, home)?);
        }
        if let Some(queue) = self.queues.get_mut(&home) {
            records.iter().for_each(|record| queue.segments.append(record));
        }
        Ok(Ok(()))
    }

    /// Makes all items durable.
    pub fn sync(&mut self) -> Result<(), SegmentError> {
        for queue in self.queues.values_mut().filter(|queue| queue.segments.has_unsynced()) {
            let is_segment_full = queue.segments.sync(&mut self.disk)?;
            if is_segment_full {
                queue.segments.begin_segment();
            }
        }
        Ok(())
    }

    /// Returns the oldest items for a home, at most `items_max`. All items must be synced.
    pub fn first(&self, home: NodeId, items_max: usize) -> Result<Option<OutboxBatch>, SegmentError> {
        let Some(queue) = self.queues.get(&home) else { return Ok(None) };
        let mut batch = OutboxBatch { items: Vec::new(), until: queue.delivered };
        // The scan continues while the callback returns true. Erased records do not decode, and are skipped.
        queue.segments.scan(&self.disk, queue.delivered, u64::MAX, |record, next| {
            if let Ok(stored) = StoredFeedback::decode(record) {
                batch.items.push(stored.feedback());
            }
            batch.until = next;
            batch.items.len() < items_max
        })?;
        Ok((batch.until > queue.delivered).then_some(batch))
    }

    /// Erases items, and returns their number. They are overwritten with zeros, which readers skip, so that the
    /// positions of a delivery under way stay valid.
    pub fn erase(&mut self, is_unwanted: impl Fn(&Feedback) -> bool) -> Result<u64, SegmentError> {
        self.sync()?;
        let zero_if_unwanted = |record: &[u8]| {
            is_unwanted(&StoredFeedback::decode(record).ok()?.feedback()).then(|| vec![0; record.len()])
        };
        let mut erased = 0;
        for PeerQueue { segments, .. } in self.queues.values_mut() {
            for segment in segments.first_segment()..=segments.last_segment() {
                erased += segments.rewrite(&mut self.disk, segment, zero_if_unwanted)?;
            }
        }
        Ok(erased)
    }

    /// Removes the items before `until`, which the home has received.
    pub fn delivered(&mut self, home: NodeId, until: Position) -> Result<(), SegmentError> {
        let Some(queue) = self.queues.get_mut(&home) else { return Ok(()) };
        queue.delivered = queue.delivered.max(until);
        let is_drained = queue.delivered == queue.segments.end() && !queue.segments.has_unsynced();
        // If the last segment holds only delivered items, begin a new one, so that it can be deleted too.
        if is_drained && until.byte > 0 {
            queue.segments.begin_segment();
            queue.delivered = queue.segments.end();
        }
        Ok(queue.segments.remove_before(&mut self.disk, queue.delivered.segment)?)
    }
}

impl PeerQueue {
    fn open(disk: &mut impl FileStore, home: NodeId) -> Result<Self, SegmentError> {
        let segments = Segments::open(disk, &format!("{QUEUE_PREFIX}{home}"), SEGMENT_BYTES_MAX)?;
        let delivered = Position { segment: segments.first_segment(), byte: 0 };
        Ok(Self { segments, delivered })
    }
}

#[cfg(test)]
mod tests {
    use super::super::memory_disk::MemoryStore;
    use super::super::testing::feedback;
    use super::*;

    const HOME: NodeId = NodeId::new(1_007);
    const OTHER: NodeId = NodeId::new(1_009);

    fn sequences(parcel: &OutboxBatch) -> Vec<u64> {
        parcel.items.iter().map(|item| item.decision.sequence).collect()
    }

    #[test]
    fn items_wait_for_their_home_in_order_across_a_crash() {
        let disk = MemoryStore::default();
        let mut outbox = FeedbackOutbox::open(disk.clone(), 1 << 20).unwrap();
        outbox.put(HOME, &[feedback(1), feedback(2), feedback(3)], 9).unwrap().unwrap();
        outbox.put(OTHER, &[feedback(4)], 9).unwrap().unwrap();
        outbox.sync().unwrap();
        outbox.put(HOME, &[feedback(5)], 9).unwrap().unwrap();

        let mut outbox = FeedbackOutbox::open(disk.after_crash(0), 1 << 20).unwrap();
        assert_eq!(outbox.homes(), [HOME, OTHER]);
        let parcel = outbox.first(HOME, 2).unwrap().unwrap();
        assert_eq!(sequences(&parcel), [1, 2]);
        assert_eq!(parcel.items[0], feedback(1));
        outbox.delivered(HOME, parcel.until).unwrap();
        let parcel = outbox.first(HOME, 2).unwrap().unwrap();
        assert_eq!(sequences(&parcel), [3]);
        outbox.delivered(HOME, parcel.until).unwrap();
        assert_eq!(outbox.homes(), [OTHER]);
        assert_eq!(outbox.first(HOME, 2).unwrap(), None);

        outbox.put(HOME, &[feedback(6)], 9).unwrap().unwrap();
        outbox.sync().unwrap();
        assert_eq!(sequences(&outbox.first(HOME, 2).unwrap().unwrap()), [6]);
    }

    #[test]
    fn a_full_outbox_refuses_feedback_and_accepts_it_again_after_a_delivery() {
        let mut outbox = FeedbackOutbox::open(MemoryStore::default(), 1_000).unwrap();
        let items: Vec<_> = (1..=20).map(feedback).collect();
        outbox.put(HOME, &items, 9).unwrap().unwrap();
        let full = outbox.put(OTHER, &items, 9).unwrap().unwrap_err();
        assert_eq!(full.bytes_max, 1_000);
        outbox.sync().unwrap();
        let parcel = outbox.first(HOME, 100).unwrap().unwrap();
        outbox.delivered(HOME, parcel.until).unwrap();
        assert_eq!(outbox.bytes(), 0);
        outbox.put(OTHER, &items, 9).unwrap().unwrap();
    }
}
