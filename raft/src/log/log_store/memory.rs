//! A disk in memory that fails on demand and loses everything that was not synced. Tests use it to check
//! which writes the log keeps.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use super::disk::{Disk, DiskReader, ScanCallback, WriteBatch};
use super::high_water::SLOTS;
use super::{LogStoreOptions, OpenError, OpenLog};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Debug, Default)]
struct Contents {
    /// The contents that readers see.
    current: Map,
    /// The contents that remain after a power cut.
    synced: Map,
    /// Batches that are in `current` but not in `synced`, in order.
    unsynced: Vec<WriteBatch>,
    high_water: [Vec<u8>; SLOTS],
    fail_next_write: bool,
    fail_next_sync: bool,
    fail_next_high_water: bool,
    failing_reads: bool,
    lying_syncs: bool,
}

/// A disk that outlives the logs opened on it. Clones share the same contents.
#[derive(Debug, Clone, Default)]
pub struct MemoryDisk {
    contents: Arc<Mutex<Contents>>,
}

impl MemoryDisk {
    /// Opens the log on this disk, like [`super::open`] does in a directory.
    pub fn open_log(&self, options: LogStoreOptions) -> Result<OpenLog, OpenError> {
        super::open_on(self.clone(), Path::new("memory"), options)
    }

    pub fn fail_next_write(&self) {
        self.contents.lock().fail_next_write = true;
    }

    /// Makes the next sync fail. The batches since the last sync are then not durable.
    pub fn fail_next_sync(&self) {
        self.contents.lock().fail_next_sync = true;
    }

    /// Makes the next write of the high-water record fail.
    pub fn fail_next_high_water(&self) {
        self.contents.lock().fail_next_high_water = true;
    }

    /// While this is set, every read fails.
    pub fn set_failing_reads(&self, failing: bool) {
        self.contents.lock().failing_reads = failing;
    }

    /// While this is set, a sync reports success without making anything durable, like a disk with a faulty cache. The
    /// high-water record is not affected.
    pub fn set_lying_syncs(&self, lying: bool) {
        self.contents.lock().lying_syncs = lying;
    }

    /// Simulates a power cut. Of the batches that were not synced, only the first `kept` survive.
    pub fn cut_power(&self, kept: usize) {
        let mut contents = self.contents.lock();
        let batches = std::mem::take(&mut contents.unsynced);
        for batch in batches.into_iter().take(kept) {
            apply(&mut contents.synced, batch);
        }
        contents.current = contents.synced.clone();
    }

    /// Changes the value of the key at `position` among the keys that start with `prefix`. Returns whether
    /// there is such a key.
    pub fn corrupt(&self, prefix: &[u8], position: usize, change: impl FnOnce(&mut Vec<u8>)) -> bool {
        let mut contents = self.contents.lock();
        let key = contents.current.keys().filter(|key| key.starts_with(prefix)).nth(position).cloned();
        let Some(key) = key else { return false };
        if let Some(value) = contents.current.get_mut(&key) {
            change(value);
        }
        contents.synced = contents.current.clone();
        true
    }

    /// Removes the key at `position` among the keys that start with `prefix`. Returns whether there was such
    /// a key.
    pub fn lose(&self, prefix: &[u8], position: usize) -> bool {
        let mut contents = self.contents.lock();
        let key = contents.current.keys().filter(|key| key.starts_with(prefix)).nth(position).cloned();
        let Some(key) = key else { return false };
        contents.current.remove(&key);
        contents.synced = contents.current.clone();
        true
    }

    /// Changes the bytes of one slot of the high-water record.
    pub fn corrupt_high_water(&self, slot: usize, change: impl FnOnce(&mut Vec<u8>)) {
        if let Some(bytes) = self.contents.lock().high_water.get_mut(slot) {
            change(bytes);
        }
    }
}

fn apply(map: &mut Map, batch: WriteBatch) {
    for (key, value) in batch.into_changes() {
        match value {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        };
    }
}

fn injected(what: &str) -> io::Error {
    io::Error::other(format!("injected: {what} failed"))
}

impl Disk for MemoryDisk {
    fn write(&mut self, batch: WriteBatch) -> io::Result<()> {
        let mut contents = self.contents.lock();
        if std::mem::take(&mut contents.fail_next_write) {
            return Err(injected("the write"));
        }
        apply(&mut contents.current, batch.clone());
        contents.unsynced.push(batch);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        let mut contents = self.contents.lock();
        if std::mem::take(&mut contents.fail_next_sync) {
            return Err(injected("the sync"));
        }
        if !contents.lying_syncs {
            contents.unsynced.clear();
            contents.synced = contents.current.clone();
        }
        Ok(())
    }

    fn read_high_water(&mut self) -> io::Result<Vec<Vec<u8>>> {
        Ok(self.contents.lock().high_water.to_vec())
    }

    fn write_high_water(&mut self, slot: usize, record: &[u8]) -> io::Result<()> {
        let mut contents = self.contents.lock();
        if std::mem::take(&mut contents.fail_next_high_water) {
            return Err(injected("the write of the high-water record"));
        }
        if let Some(bytes) = contents.high_water.get_mut(slot) {
            *bytes = record.to_vec();
        }
        Ok(())
    }

    fn reader(&self) -> Arc<dyn DiskReader> {
        Arc::new(self.clone())
    }
}

impl DiskReader for MemoryDisk {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let contents = self.contents.lock();
        if contents.failing_reads {
            return Err(injected("the read"));
        }
        Ok(contents.current.get(key).cloned())
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut ScanCallback<'_>) -> io::Result<()> {
        let contents = self.contents.lock();
        if contents.failing_reads {
            return Err(injected("the read"));
        }
        for (key, value) in contents.current.range(from.to_vec()..to.to_vec()) {
            if !visit(key, value)? {
                return Ok(());
            }
        }
        Ok(())
    }
}
