//! Finds the oldest timestamp that an output may have. An output inherits the timestamp of its input message, and
//! brokers count a topic's retention from it, so they would delete the outputs for old messages unread.

use std::time::{Duration, Instant};

/// Time after which the settings of a topic are read again.
const REFRESH_INTERVAL: Duration = Duration::from_mins(10);
/// The same for settings that have never been readable.
const RETRY_INTERVAL: Duration = Duration::from_mins(1);
/// Younger messages need no settings, so a stream that keeps up never waits for them.
const CHECKED_AGE_MS_MIN: i64 = 60_000;
/// Consumers have at least the retention divided by this number to read an output.
const READ_TIME_DIVISOR: i64 = 10;
/// The retention of a topic that does not delete by the writer's timestamp.
const UNLIMITED_MS: i64 = i64::MAX;

/// Retention of a topic that is written.
#[derive(Default)]
pub(super) struct Retention {
    queried_at: Option<Instant>,
    /// The last value that could be read.
    kept_ms: Option<i64>,
}

impl Retention {
    /// Calls `query` if a message of this age is about to be written, and the retention is unknown or outdated.
    pub(super) fn refresh(&mut self, age_ms: i64, query: impl FnOnce() -> Option<i64>) {
        let interval = if self.kept_ms.is_some() { REFRESH_INTERVAL } else { RETRY_INTERVAL };
        if age_ms >= CHECKED_AGE_MS_MIN && self.queried_at.is_none_or(|at| at.elapsed() >= interval) {
            self.kept_ms = query().or(self.kept_ms);
            self.queried_at = Some(Instant::now());
        }
    }

    /// The oldest timestamp that leaves consumers time to read an output. Far in the past if there is no limit.
    pub(super) fn timestamp_min(&self, now_ms: i64) -> i64 {
        let kept_ms = self.kept_ms.unwrap_or(UNLIMITED_MS);
        now_ms.saturating_sub(kept_ms - kept_ms / READ_TIME_DIVISOR)
    }
}

/// Milliseconds that a topic with these settings keeps a message, counted from the time that its writer set.
/// `None` if a setting is missing.
pub(super) fn kept_ms<'a>(setting: impl Fn(&str) -> Option<&'a str>) -> Option<i64> {
    let is_deleted = setting("cleanup.policy")?.contains("delete");
    let has_time_of_writer = setting("message.timestamp.type") != Some("LogAppendTime");
    let kept_ms: i64 = setting("retention.ms")?.parse().ok()?;
    // -1 keeps messages forever.
    Some(if is_deleted && has_time_of_writer && kept_ms >= 0 { kept_ms } else { UNLIMITED_MS })
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: i64 = 86_400_000;

    #[test]
    fn only_topics_that_delete_by_the_time_of_the_writer_lose_old_answers() {
        for (policy, clock, retention, expected) in [
            ("delete", "CreateTime", "604800000", 604_800_000),
            ("compact,delete", "CreateTime", "1000", 1_000),
            ("compact", "CreateTime", "604800000", UNLIMITED_MS),
            ("delete", "LogAppendTime", "604800000", UNLIMITED_MS),
            ("delete", "CreateTime", "-1", UNLIMITED_MS),
        ] {
            let setting = |name: &str| match name {
                "cleanup.policy" => Some(policy),
                "message.timestamp.type" => Some(clock),
                "retention.ms" => Some(retention),
                _ => None,
            };
            assert_eq!(kept_ms(setting), Some(expected), "{policy}, {clock}, {retention}");
        }
    }

    #[test]
    fn a_tenth_of_the_retention_is_left_once_it_is_known() {
        let now_ms = 100 * DAY_MS;
        let mut retention = Retention::default();
        retention.refresh(1_000, || Some(DAY_MS));
        assert!(retention.timestamp_min(now_ms) < 0, "young messages cause no query");

        retention.refresh(30 * DAY_MS, || Some(10 * DAY_MS));
        retention.refresh(30 * DAY_MS, || Some(DAY_MS));
        assert_eq!(retention.timestamp_min(now_ms), 91 * DAY_MS, "the query is not repeated so soon");

        retention.queried_at = None;
        retention.refresh(30 * DAY_MS, || None);
        assert_eq!(retention.timestamp_min(now_ms), 91 * DAY_MS, "a failed query changes nothing");
    }
}
