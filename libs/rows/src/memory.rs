//! Memory that sorting and joining may use before they spill to disk.

use std::sync::OnceLock;

const BYTES_MAX: u64 = 1 << 30;

static PROCESS_BYTES: OnceLock<u64> = OnceLock::new();

/// Sets the memory that this process may use. Only the first call counts. Without a call, queries may use 1
/// GiB.
pub fn set_limit(bytes: u64) {
    let _ = PROCESS_BYTES.set(bytes);
}

/// Limit for all queries of this process together.
pub(crate) fn for_queries() -> usize {
    share(PROCESS_BYTES.get().copied())
}

/// A quarter of the memory, because the other processes of a node need the rest.
fn share(process_bytes: Option<u64>) -> usize {
    let bytes = process_bytes.map_or(BYTES_MAX, |bytes| (bytes / 4).min(BYTES_MAX));
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_take_a_quarter_of_the_memory_and_a_gibibyte_at_most() {
        const GIBIBYTE: u64 = 1 << 30;
        assert_eq!([None, Some(2 * GIBIBYTE), Some(64 * GIBIBYTE)].map(share), [1 << 30, 1 << 29, 1 << 30]);
    }
}
