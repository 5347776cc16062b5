//! Keeps one client for each declared lookup on this node, and hands the clients to the code that serves requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use starling_domain::LogIndex;
use starling_raft::consensus::Consensus;
use starling_resources::all_of;
use starling_resources::document::spec_of;
use starling_serving::Inference;
use starling_serving::lookups::{FeatureStore, FeatureStores};
use tokio::runtime::Handle;

use super::metrics::LookupMetrics;
use super::{Lookup, LookupStore};

pub struct Lookups {
    consensus: Consensus,
    /// Where the code that serves requests finds the clients.
    published: Arc<FeatureStores>,
    metrics: LookupMetrics,
    clients: Mutex<Clients>,
}

struct Clients {
    /// The runtime of each data-plane core, and then one for all other threads.
    runtimes: Vec<Handle>,
    /// The client of each lookup by name, with the revision of the manifest from which it was built.
    stores: BTreeMap<String, (LogIndex, Arc<LookupStore>)>,
}

impl Lookups {
    /// Threads outside the data plane use connections on the caller's runtime.
    pub fn start(
        consensus: &Consensus,
        inference: &Inference,
        registry: &prometheus::Registry,
    ) -> Result<Arc<Self>, prometheus::Error> {
        let lookups = Arc::new(Self {
            consensus: consensus.clone(),
            published: Arc::clone(inference.feature_stores()),
            metrics: LookupMetrics::register(registry)?,
            clients: Mutex::new(Clients { runtimes: vec![Handle::current()], stores: BTreeMap::new() }),
        });
        lookups.update(&mut lookups.clients.lock());
        let reporting = Arc::downgrade(&lookups);
        inference.reports().add_section(move |report| {
            let Some(lookups) = reporting.upgrade() else { return };
            report
                .lookups
                .extend(lookups.clients.lock().stores.iter().map(|(name, (_, store))| store.report(name)));
        });
        Ok(lookups)
    }

    /// Gives each core of the data plane its own connections, so that a lookup never wakes another thread.
    pub fn use_cores(&self, cores: &[Handle]) {
        let mut clients = self.clients.lock();
        clients.runtimes = [cores, &clients.runtimes].concat();
        // Without the old clients, `update` connects again, on the new runtimes.
        clients.stores.clear();
        self.update(&mut clients);
    }

    /// Follows the replicated state until the node stops.
    pub async fn follow(self: Arc<Self>) {
        let mut applied = self.consensus.watch_applied();
        loop {
            let seen = Arc::clone(&applied.borrow_and_update().state);
            self.update(&mut self.clients.lock());
            if applied.wait_for(|newer| !newer.state.resources.is_same(&seen.resources)).await.is_err() {
                return;
            }
        }
    }

    /// Returns the client for the newest revision of the lookup that this node has.
    pub fn store(&self, name: &str) -> Option<Arc<LookupStore>> {
        let mut clients = self.clients.lock();
        self.update(&mut clients);
        clients.stores.get(name).map(|(_, store)| Arc::clone(store))
    }

    /// Makes the clients match the declared lookups. An unchanged lookup keeps its connections and its cache.
    fn update(&self, clients: &mut Clients) {
        let state = self.consensus.applied().state;
        let mut before = std::mem::take(&mut clients.stores);
        for resource in all_of::<Lookup>(&state) {
            let name = resource.key.name.to_string();
            let unchanged = before.remove(&name).filter(|(revision, _)| *revision == resource.revision);
            let store = unchanged.map(|(_, store)| store).or_else(|| {
                LookupStore::connect(&spec_of(resource)?, self.metrics.get(&name), &clients.runtimes)
                    .map(Arc::new)
            });
            if let Some(store) = store {
                clients.stores.insert(name, (resource.revision, store));
            }
        }
        before.keys().for_each(|deleted| self.metrics.remove(deleted));
        let stores = clients.stores.iter();
        let stores =
            stores.map(|(name, (_, store))| (name.clone(), Arc::clone(store) as Arc<dyn FeatureStore>));
        self.published.replace(stores.collect());
    }
}
