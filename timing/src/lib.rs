//! Durations as people write them, and pauses between retries.
