//! Maps a routing key to one of a million buckets, the same on every node.

use xxhash_rust::xxh3::Xxh3;

/// Number of buckets: one per part per million.
pub const BUCKETS: u32 = 1_000_000;

const SEPARATOR: u8 = 0x1f;

/// A number in `0..BUCKETS`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Bucket(u32);

impl Bucket {
    /// One of 256 groups of buckets, unrelated to the cluster of nodes. Requests with the same routing key share one.
    pub fn cluster(self) -> u8 {
        (xxhash_rust::xxh3::xxh3_64(&self.get().to_le_bytes()) & 0xff) as u8
    }

    /// `(xxh3_64(salt ‖ 0x1F ‖ key) × 1,000,000) >> 64`.
    pub fn from_key(salt: &[u8], key: &[u8]) -> Self {
        let mut hasher = Xxh3::new();
        hasher.update(salt);
        hasher.update(&[SEPARATOR]);
        hasher.update(key);
        Self::from_hash(hasher.digest())
    }

    /// Expects a hash that is uniform over `u64`.
    pub const fn from_hash(hash: u64) -> Self {
        Self(((hash as u128 * BUCKETS as u128) >> 64) as u32)
    }

    /// `None` if the number is not below [`BUCKETS`].
    pub const fn new(value: u32) -> Option<Self> {
        if value < BUCKETS { Some(Self(value)) } else { None }
    }

    pub const fn get(self) -> u32 {
        self.0
    }
}
