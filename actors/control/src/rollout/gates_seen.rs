//! Keeps the history of gates on every node. The leader writes it, the others copy it from there, and each
//! has it on disk. If a leader dies, or all nodes stop, the points since the last copy are lost.

use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use prost::Message;
use starling_domain::Rollout;
use starling_proto::peer::peer_rollouts_client::PeerRolloutsClient;
use starling_proto::peer::{GatePoints, GatePointsRequest};
use starling_raft::consensus::Consensus;
use starling_raft::flock::Flock;
use starling_raft::peers::Peers;
use starling_raft::whole_file;

use super::controller::lock;
use super::gate_history::{GateHistory, GateSeries};
use super::rounds::Looked;

/// File in the data directory.
const FILE: &str = "gate-history";
const COPY_EVERY: Duration = Duration::from_secs(30);
const COPY_TIMEOUT: Duration = Duration::from_secs(2);
/// More than all gates with all their points take.
const COPY_BYTES_MAX: usize = 64 << 20;

pub struct GatesSeen {
    consensus: Consensus,
    peers: Peers,
    file: PathBuf,
    history: Mutex<GateHistory>,
}

impl GatesSeen {
    pub(super) fn open(flock: &Flock) -> Self {
        let file = flock.data_dir().join(FILE);
        let read = std::fs::read(&file).and_then(|bytes| Ok(GatePoints::decode(&*bytes)?));
        let mut history = GateHistory::default();
        match read {
            Ok(kept) => history.merge(kept),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(%error, file = %file.display(), "what gates saw earlier cannot be read");
            }
        }
        let (consensus, peers) = (flock.consensus.clone(), flock.peers.clone());
        Self { consensus, peers, file, history: Mutex::new(history) }
    }

    /// Adds the looks of one pass, on the leader.
    pub(super) fn note(&self, looked: &[Looked]) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let unix_us = u64::try_from(now.as_micros()).unwrap_or(u64::MAX);
        let mut history = lock(&self.history);
        let at = history.time_of(unix_us);
        looked.iter().for_each(|looked| history.add(looked, at));
    }

    /// Returns the points that this node has of a rollout, by gate and version.
    pub fn of(&self, rollout: &Rollout) -> Vec<GateSeries> {
        lock(&self.history).of(rollout)
    }

    /// The points of the run that this log index started, for another node; 0: of all.
    pub fn points(&self, started_at_index: u64) -> GatePoints {
        lock(&self.history).to_wire(started_at_index)
    }

    /// Copies the points of a run from the leader; 0: of all.
    pub async fn copy(&self, started_at_index: u64) -> Result<(), String> {
        let leader = self.consensus.status().leader.ok_or("there is no leader")?;
        if leader == self.consensus.node_id() {
            return Ok(());
        }
        let channel = self.peers.channel(leader).map_err(|error| error.to_string())?;
        let mut client = PeerRolloutsClient::new(channel).max_decoding_message_size(COPY_BYTES_MAX);
        let asked = client.copy_gate_points(GatePointsRequest { started_at_index });
        let answer = tokio::time::timeout(COPY_TIMEOUT, asked).await;
        let answer = answer.map_err(|_| format!("no answer within {COPY_TIMEOUT:?}"))?;
        let points = answer.map_err(|status| status.message().to_owned())?.into_inner();
        lock(&self.history).merge(points);
        Ok(())
    }

    /// Copies and writes while there are rollouts, for ever.
    pub(super) async fn run(self: Arc<Self>) {
        let mut rounds = tokio::time::interval(COPY_EVERY);
        rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut were_active = true;
        loop {
            rounds.tick().await;
            let are_active = self.consensus.applied().state.rollouts.active_count() > 0;
            // The last copy has the end of the last rollout.
            if (are_active || were_active)
                && let Err(reason) = self.copy(0).await
            {
                tracing::debug!(%reason, "what gates saw was not copied from the leader");
            }
            were_active = are_active;
            self.write().await;
        }
    }

    async fn write(&self) {
        let changed = lock(&self.history).take_changed();
        let (Some(points), file) = (changed, self.file.clone()) else { return };
        let written = tokio::task::spawn_blocking(move || {
            whole_file::replace(&file, |mut file| file.write_all(&points.encode_to_vec()))
        });
        if let Err(error) = written.await.unwrap_or_else(|panic| Err(io::Error::other(panic))) {
            tracing::warn!(%error, file = %self.file.display(), "what gates saw is not on disk");
        }
    }
}
