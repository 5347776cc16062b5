//! The disk interface that the log needs: a sorted map, written in atomic batches, and a separate *high-water record*
//! of how much of the log was acknowledged. It is implemented by sled, and by a fault-injecting disk in memory.

use std::io;
use std::sync::Arc;

/// A batch of changes that is applied completely or not at all.
#[derive(Debug, Clone, Default)]
pub struct WriteBatch {
    changes: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    size_bytes: usize,
}

impl WriteBatch {
    pub fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.size_bytes += key.len() + value.len();
        self.changes.push((key, Some(value)));
    }

    pub fn remove(&mut self, key: Vec<u8>) {
        self.size_bytes += key.len();
        self.changes.push((key, None));
    }

    /// The changes in the order of the calls; `None` removes the key.
    pub fn into_changes(self) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
        self.changes
    }

    /// Size of keys and values together.
    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }
}

/// The writing side, owned by one thread. Every call may block. An error is final: the content of the disk is
/// unknown afterwards, and nothing is retried.
pub trait Disk: Send + 'static {
    /// Applies a batch after all earlier batches. Readers see it when this returns. A crash may still undo
    /// it, together with all later batches.
    fn write(&mut self, batch: WriteBatch) -> io::Result<()>;

    /// Makes all earlier batches durable before it returns.
    fn sync(&mut self) -> io::Result<()>;

    /// Reads both slots of the high-water record. A slot that was never written is empty.
    fn read_high_water(&mut self) -> io::Result<Vec<Vec<u8>>>;

    /// Overwrites one slot of the high-water record. Durable when this returns.
    fn write_high_water(&mut self, slot: usize, record: &[u8]) -> io::Result<()>;

    /// A handle for reading, usable from any thread.
    fn reader(&self) -> Arc<dyn DiskReader>;

    /// Releases the disk, which can be opened again when this returns.
    fn close(self)
    where
        Self: Sized,
    {
    }
}

/// Callback of [`DiskReader::scan`] for each key and value. It returns whether to continue.
pub type ScanCallback<'a> = dyn FnMut(&[u8], &[u8]) -> io::Result<bool> + 'a;

/// The reading side. Every call may block.
pub trait DiskReader: Send + Sync {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>>;

    /// Visits the keys in `from..to` in order. Batches written during the scan may or may not be seen.
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut ScanCallback<'_>) -> io::Result<()>;
}
