//! Memory that sorting and joining may use before they spill to disk.

use std::sync::OnceLock;

const DEFAULT_BYTES: u64 = 1 << 30;

static POOL_BYTES: OnceLock<u64> = OnceLock::new();

/// Sets the memory that all queries of this process may use together. Only the first call counts. Without a call, they
/// may use 1 GiB.
pub fn set_limit(bytes: u64) {
    let _ = POOL_BYTES.set(bytes);
}

pub fn for_queries() -> usize {
    usize::try_from(POOL_BYTES.get().copied().unwrap_or(DEFAULT_BYTES)).unwrap_or(usize::MAX)
}
