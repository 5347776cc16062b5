//! Chooses how many messages a stream takes at once.

use std::time::Duration;

/// A transaction costs a request and a marker for each partition of the output topic, whatever its size.
const MESSAGES_PER_PARTITION: usize = 200;
const MESSAGES_FOR_FEW_PARTITIONS: usize = 5_000;
pub(super) const MESSAGES_MAX: usize = 20_000;
/// Target for the time to score a batch. Batches grow if they finish sooner, and shrink if they take more
/// than twice as long: a client that does not poll the broker for minutes loses its partitions.
const TIME_TARGET: Duration = Duration::from_secs(1);
pub(super) const INITIAL_MESSAGES: usize = 64;

/// Number of messages to take next, after `answered` messages took this long.
pub(super) fn next_size(batch_size: usize, answered: usize, took: Duration, partitions: usize) -> usize {
    if took > TIME_TARGET * 2 {
        (batch_size / 2).max(1)
    } else if took < TIME_TARGET && answered == batch_size {
        let factor = if took < TIME_TARGET / 8 { 4 } else { 2 };
        let limit = (partitions * MESSAGES_PER_PARTITION).clamp(MESSAGES_FOR_FEW_PARTITIONS, MESSAGES_MAX);
        (batch_size * factor).min(limit)
    } else {
        batch_size
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: Duration = Duration::from_millis(20);

    #[test]
    fn slow_models_get_few_messages_at_once_and_fast_ones_many() {
        let slow = Duration::from_secs(10);
        assert_eq!(next_size(64, 64, slow, 4), 32);
        assert_eq!(next_size(1, 1, slow, 4), 1);
        assert_eq!(next_size(64, 64, FAST, 4), 256);
        assert_eq!(next_size(64, 64, TIME_TARGET / 2, 4), 128);
        assert_eq!(next_size(64, 63, FAST, 4), 64, "no more have come");
        assert_eq!(next_size(4_000, 4_000, FAST, 4), 5_000);
        assert_eq!(next_size(64, 64, TIME_TARGET, 4), 64);
    }

    #[test]
    fn a_topic_with_many_partitions_gets_larger_transactions() {
        assert_eq!(next_size(5_000, 5_000, FAST, 50), 10_000);
        assert_eq!(next_size(16_000, 16_000, FAST, 1_000), 20_000);
    }
}
