//! Tracks which versions get requests on this node, so that idle versions are unloaded and loaded again on
//! demand. Only predictions count; probes and metadata calls never come here.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use starling_domain::ModelName;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::routing::routing_table::{RoutedVersion, VersionId};

/// The versions that are in use. Requests add them, and the placement removes them.
#[derive(Debug, Default)]
pub struct VersionUsage {
    versions: RwLock<HashMap<VersionId, Arc<LastRequest>>>,
    /// Versions that were added since the placement last looked.
    added: Mutex<Vec<(ModelName, VersionId)>>,
    was_added: Notify,
}

#[derive(Debug)]
struct LastRequest {
    first: Instant,
    millis_after_first: AtomicU64,
}

/// A request that waits for a version. The version stays in use until this is dropped.
#[derive(Debug)]
pub struct UsageGuard(Arc<LastRequest>);

impl LastRequest {
    fn at(&self) -> Instant {
        self.first + Duration::from_millis(self.millis_after_first.load(Ordering::Relaxed))
    }
}

impl Drop for UsageGuard {
    fn drop(&mut self) {
        let millis = u64::try_from(self.0.first.elapsed().as_millis()).unwrap_or_default();
        self.0.millis_after_first.fetch_max(millis, Ordering::Relaxed);
    }
}

impl VersionUsage {
    /// Notes a request. Costs nothing if the model has no idle time.
    pub fn record(&self, version: &RoutedVersion) {
        if version.has_idle_time {
            drop(self.wait_for(version));
        }
    }

    /// Notes a request that waits until the version is loaded, which makes loading it urgent.
    pub fn wait_for(&self, version: &RoutedVersion) -> UsageGuard {
        if let Some(last) = self.versions.read().get(&version.id) {
            return UsageGuard(Arc::clone(last));
        }
        let mut versions = self.versions.write();
        let last = versions.entry(version.id).or_insert_with(|| {
            let added = (version.key.model.clone(), version.id);
            self.added.lock().push(added);
            self.was_added.notify_one();
            Arc::new(LastRequest { first: Instant::now(), millis_after_first: AtomicU64::new(0) })
        });
        UsageGuard(Arc::clone(last))
    }

    /// Returns when [`VersionUsage::take_added`] may have something new. Only one task may wait.
    pub(super) async fn added(&self) {
        self.was_added.notified().await;
    }

    /// Returns the versions that have come into use since the last call.
    pub(super) fn take_added(&self) -> Vec<(ModelName, VersionId)> {
        std::mem::take(&mut *self.added.lock())
    }

    /// Returns the time until which the version is in use if no further request comes. If that has passed,
    /// forgets the version and returns `None`.
    pub(super) fn in_use_until(&self, id: VersionId, idle: Duration, now: Instant) -> Option<Instant> {
        // No request can begin to wait while this lock is held.
        let mut versions = self.versions.write();
        let last = versions.get(&id)?;
        let is_waited_for = Arc::strong_count(last) > 1;
        let until = if is_waited_for { now + idle } else { last.at() + idle };
        if until <= now {
            versions.remove(&id);
            return None;
        }
        Some(until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_states::routed_version;

    const IDLE: Duration = Duration::from_secs(3_600);

    #[test]
    fn a_version_is_in_use_while_a_request_waits_and_for_the_idle_time_after_it() {
        let (usage, version) = (VersionUsage::default(), routed_version("digits"));
        usage.record(&version);
        assert_eq!(usage.take_added(), [], "the model has no idle time");
        let burst = [usage.wait_for(&version), usage.wait_for(&version)];
        assert_eq!(usage.take_added(), [(version.key.model.clone(), version.id)]);
        let much_later = Instant::now() + 2 * IDLE;
        assert!(usage.in_use_until(version.id, IDLE, much_later).is_some());
        drop(burst);
        assert!(usage.in_use_until(version.id, IDLE, Instant::now()).is_some());
        assert_eq!(usage.in_use_until(version.id, IDLE, much_later), None);
        drop(usage.wait_for(&version));
        assert_eq!(usage.take_added().len(), 1, "the next request is new again");
    }
}
