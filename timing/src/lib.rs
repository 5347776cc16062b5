//! Durations as people write them, and pauses between retries.

mod backoff;
pub mod duration;

pub use backoff::Backoff;
