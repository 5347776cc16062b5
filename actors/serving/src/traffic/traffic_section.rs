//! The section of the nodes' reports about traffic: the counts of this node and, while it leads, of all nodes.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_domain::{Models, NodeId};
use starling_proto::peer::NodeReport;
use starling_proto::peer::node_report::{Exposures, Window};
use starling_raft::consensus::{AppliedState, Consensus};

use super::cluster_traffic::{ClusterCounts, ClusterTraffic};
use super::history::store::TrafficStore;
use super::ledgers::Ledgers;
use super::request_counts::RequestCounts;
use super::shadow_cells::ShadowRecorder;
use super::stage_traffic::stage_starts;
use super::windows::{Totals, WINDOWS, Windows};
use super::{CellKey, Ledger, TrafficCell};
use crate::routing::routing_table::VersionId;

/// Readers of a time window must ask for it again within this time.
const LOOKED_AT_FOR: Duration = Duration::from_secs(10);

pub struct TrafficSection {
    /// Counts requests while they are served.
    pub(crate) requests: RequestCounts,
    /// Counts copies for shadows.
    pub(crate) shadows: Arc<ShadowRecorder>,
    /// Counts and signals of this node, for plots.
    pub(crate) history: TrafficStore,
    consensus: Consensus,
    /// The models that existed when the counts of all others were last removed.
    tidied_for: Mutex<Models>,
    queues: QueueTimes,
    windows: Mutex<Windows>,
    /// Time windows that the leader needs.
    wanted: Mutex<Vec<Duration>>,
    /// Further time windows that clients read, each with the last time that it was asked for.
    looked_at: Mutex<HashMap<Duration, Instant>>,
    cluster: Mutex<ClusterTraffic>,
}

/// For each version that runs here, returns the number of requests that waited and the sum of their waits in
/// microseconds.
pub(crate) type QueueTimes = Box<dyn Fn() -> Vec<(VersionId, u64, u64)> + Send + Sync>;

impl TrafficSection {
    pub(crate) fn new(consensus: Consensus, queues: QueueTimes, history: TrafficStore) -> Self {
        Self {
            requests: RequestCounts::default(),
            shadows: Arc::default(),
            history,
            consensus,
            tidied_for: Mutex::default(),
            queues,
            windows: Mutex::default(),
            wanted: Mutex::new(vec![WINDOWS[0]]),
            looked_at: Mutex::default(),
            cluster: Mutex::default(),
        }
    }

    /// Returns this node's counts, and adds the windows to its report unless they were refreshed a moment ago.
    pub(crate) fn fill(&self, report: &mut NodeReport) -> Ledgers {
        let applied = self.consensus.applied();
        let stages = stage_starts(&applied.state);
        self.shadows.fold_old_epochs(&stages);
        let RequestCounts { drawn, directed, .. } = &self.requests;
        let ledgers = Ledgers {
            drawn: drawn.read_by_stage(&stages),
            directed: directed.read(),
            shadows: self.shadows.read(|_| true),
        };
        report.windows = self.due_windows(&ledgers);
        let mut tidied_for = self.tidied_for.lock();
        if *tidied_for != applied.state.models {
            tidied_for.clone_from(&applied.state.models);
            let exists = model_exists(&applied);
            drawn.retain_models(&exists);
            directed.retain_models(&exists);
            self.shadows.read(&exists);
        }
        ledgers
    }

    fn due_windows(&self, ledgers: &Ledgers) -> Vec<Window> {
        let now = Instant::now();
        let mut windows = self.windows.lock();
        if !windows.is_due(now) {
            return Vec::new();
        }
        let used = (self.queues)().into_iter().filter(|(_, queued, _)| *queued > 0);
        let totals = Totals {
            ledgers: [ledgers.drawn.clone(), ledgers.directed.clone()],
            queues: used.map(|(version, queued, micros)| (version, (queued, micros))).collect(),
        };
        if let Some((passed, came)) = windows.mark(now, totals) {
            self.history.add(passed, &came);
        }
        self.wanted_windows().into_iter().map(|over| windows.to_wire(now, over)).collect()
    }

    /// Adds the units of A/B tests that the leader does not know yet, and returns them.
    pub(crate) fn add_units(&self, report: &mut NodeReport, leader: NodeId) -> Vec<Exposures> {
        report.exposures = self.requests.exposures.unsent_to(leader, &self.consensus.applied().state);
        report.exposures.clone()
    }

    /// Moves the counts from a node's report to those of the cluster. This node's own report has them in `own`.
    /// Returns false if [`ClusterTraffic::accept`] does.
    pub(crate) fn take_counts(&self, report: &mut NodeReport, own: Option<Ledgers>) -> bool {
        let is_news = match own {
            Some(ledgers) => self.cluster.lock().accept_own(report, ledgers),
            None => self.cluster.lock().accept(report),
        };
        (report.cells, report.directed) = (Vec::new(), Vec::new());
        (report.shadows, report.exposures) = (Vec::new(), Vec::new());
        report.changes_since = 0;
        is_news
    }

    /// Returns the report of each member with its counts. `without_counts` returns its other sections.
    pub(crate) fn with_counts(
        &self,
        without_counts: impl Fn(NodeId) -> Option<NodeReport>,
    ) -> Vec<NodeReport> {
        let applied = self.consensus.applied();
        let mut cluster = self.cluster.lock();
        cluster.retain(model_exists(&applied), |node_id| applied.state.members.get(node_id).is_some());
        cluster.to_wire(without_counts)
    }

    /// Sets the windows that every node reports once this node leads. The shortest is always included.
    pub fn want_windows(&self, windows: impl IntoIterator<Item = Duration>) {
        let windows: HashSet<Duration> = windows.into_iter().collect();
        let is_wanted = |over: &Duration| *over == WINDOWS[0] || windows.contains(over);
        *self.wanted.lock() = WINDOWS.into_iter().filter(is_wanted).collect();
    }

    /// Adds windows that every node reports for the next few seconds, if this node leads.
    pub(crate) fn request_windows(&self, windows: &[Duration]) {
        let mut looked_at = self.looked_at.lock();
        looked_at.extend(windows.iter().map(|over| (*over, Instant::now())));
        looked_at.retain(|over, at| WINDOWS.contains(over) && at.elapsed() < LOOKED_AT_FOR);
    }

    /// Sorted from short to long.
    pub(crate) fn wanted_windows(&self) -> Vec<Duration> {
        let (wanted, looked_at) = (self.wanted.lock(), self.looked_at.lock());
        let is_looked_at =
            |over: &Duration| looked_at.get(over).is_some_and(|at| at.elapsed() < LOOKED_AT_FOR);
        WINDOWS.into_iter().filter(|over| wanted.contains(over) || is_looked_at(over)).collect()
    }

    /// This node's own counts of requests whose version was drawn by weight.
    pub fn own_ledger(&self) -> Ledger {
        self.requests.drawn.read_by_stage(&stage_starts(&self.consensus.applied().state))
    }

    /// Reported counts of the `wanted` models for all nodes.
    pub fn counts_of(&self, wanted: impl Fn(u64) -> bool) -> ClusterCounts {
        let mut cluster = self.cluster.lock();
        cluster.compact(&self.consensus.applied().state);
        cluster.counts_of(wanted)
    }

    /// Reported requests to versions of one model that were not drawn by weight.
    pub fn directed_to(&self, model_id: u64) -> BTreeMap<CellKey, TrafficCell> {
        self.cluster.lock().directed_to(model_id)
    }
}

/// The id of a model is the index of the entry that created it. Counts of a model that is newer than the state
/// must be kept, because they are not reported again.
fn model_exists(applied: &AppliedState) -> impl Fn(u64) -> bool {
    let ids: HashSet<u64> = applied.state.models.iter().map(|model| model.id).collect();
    let index = applied.index.get();
    move |model_id| model_id > index || ids.contains(&model_id)
}
