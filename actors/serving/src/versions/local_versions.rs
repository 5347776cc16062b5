//! Lists the versions for which this node answers requests, by an id that is never used twice. A version that
//! is not listed gets no new requests, though the host may still be answering old ones.

use std::sync::Arc;

use arc_swap::ArcSwap;
use imbl::HashMap;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::routing::routing_table::VersionId;
use crate::versions::host::LoadedVersion;

/// The list is read on every request, and changed when a version comes or goes.
#[derive(Default)]
pub struct LocalVersions {
    by_id: ArcSwap<HashMap<VersionId, Arc<LoadedVersion>>>,
    /// Changes when a version fails or recovers.
    health: watch::Sender<()>,
    /// Versions that were added, or were idle and are in use again, since the health monitor last asked.
    unwatched_versions: Arc<Mutex<Vec<VersionId>>>,
}

impl LocalVersions {
    /// Returns one version. Wait-free.
    pub fn get(&self, id: VersionId) -> Option<Arc<LoadedVersion>> {
        self.by_id.load().get(&id).map(Arc::clone)
    }

    /// Returns all versions, in no particular order.
    pub fn all(&self) -> Vec<(VersionId, Arc<LoadedVersion>)> {
        self.by_id.load().iter().map(|(id, version)| (*id, Arc::clone(version))).collect()
    }

    /// Whether the version is loaded here and works.
    pub fn is_healthy(&self, id: VersionId) -> bool {
        self.by_id.load().get(&id).is_some_and(|version| version.is_healthy())
    }

    /// Whether requests wait on this node, besides those that run and run next.
    pub(crate) fn requests_wait(&self) -> bool {
        self.by_id.load().values().any(|version| version.requests_wait())
    }

    pub(super) fn take_unwatched(&self) -> Vec<VersionId> {
        std::mem::take(&mut *self.unwatched_versions.lock())
    }

    /// Notifies the watchers that a version has failed or recovered.
    pub(crate) fn health_changed(&self) {
        self.health.send_replace(());
    }

    /// Returns a receiver that is notified when a version fails or recovers.
    pub(crate) fn watch_health(&self) -> watch::Receiver<()> {
        self.health.subscribe()
    }

    /// Lets the version get requests from now on.
    pub fn insert(&self, id: VersionId, version: &Arc<LoadedVersion>) {
        self.by_id.rcu(|by_id| by_id.update(id, Arc::clone(version)));
        let unwatched_versions = Arc::clone(&self.unwatched_versions);
        version.liveness().watch_signal.on_use(move || unwatched_versions.lock().push(id));
        self.unwatched_versions.lock().push(id);
    }

    /// Stops new requests from reaching the version.
    pub fn remove(&self, id: VersionId) {
        self.by_id.rcu(|by_id| by_id.without(&id));
    }
}
