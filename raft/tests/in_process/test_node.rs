//! Runs nodes of a cluster within the test's own process, on loopback and on ports that the system chooses.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use starling_domain::codec::FEATURE_LEVEL_SUPPORTED;
use starling_domain::models::VersionSettings;
use starling_domain::{
    Accepted, Addresses, ArtifactDigest, ClusterCommand, Command, LogIndex, ModelCommand, NodeId, Principal,
    RequestId, Signature,
};
use starling_raft::cluster_node::{ClusterNode, ClusterNodeConfig, Durability, StartError};
use starling_raft::consensus::{Consensus, ProposeError, RaftStatus};
use starling_raft::log::history::HistoryPage;
use starling_raft::peers::tls::PeerTls;
use tonic::service::Routes;
use uuid::Uuid;

/// Long enough for elections on a busy machine.
pub const WAIT_TIMEOUT: Duration = Duration::from_mins(2);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(20);

/// A node with the data that it needs to restart.
pub struct TestNode {
    pub data_dir: PathBuf,
    pub address: String,
    pub cluster: ClusterNode,
}

/// Settings for a node in `data_dir`, whose listener is already bound, and the address of the listener.
pub fn config(data_dir: &Path, join: &[&str]) -> (ClusterNodeConfig, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();

    let address = listener.local_addr().unwrap().to_string();
    let config = ClusterNodeConfig {
        data_dir: data_dir.to_owned(),
        peer_listener: listener,
        addresses: Addresses { peer: address.clone(), ..Addresses::default() },
        join: join.iter().map(|address| (*address).to_owned()).collect(),
        bootstrap_expect: None,
        labels: BTreeMap::new(),
        max_feature_level: FEATURE_LEVEL_SUPPORTED,
        starling_version: "0.0.0-test".to_owned(),
        durability: Durability::ProcessCrash,
        heartbeat_interval: Duration::from_millis(150),
        election_timeout_min: Duration::from_millis(600),
        election_timeout_max: Duration::from_millis(1200),
        snapshot_every_entries: 10_000,
        log_entries_kept: 100_000,
        merge_history: true,
        voters_max: 3,
        dead_after: Duration::from_secs(300),
        forget_after: Duration::from_secs(259_200),
        gossip_interval: Duration::from_millis(200),
        max_artefact_bytes: 1 << 30,
        forwarding: None,
        tls: PeerTls::default(),
        restore: None,
        restore_as: None,
    };
    (config, address)
}

impl TestNode {
    pub async fn start(data_dir: &Path, join: &[&str]) -> Self {
        Self::start_with(data_dir, join, |_| ()).await
    }

    /// Starts a node with settings that `change` has modified.
    pub async fn start_with(
        data_dir: &Path,
        join: &[&str],
        change: impl FnOnce(&mut ClusterNodeConfig),
    ) -> Self {
        Self::try_start_with(data_dir, join, change).await.unwrap()
    }

    pub async fn try_start_with(
        data_dir: &Path,
        join: &[&str],
        change: impl FnOnce(&mut ClusterNodeConfig),
    ) -> Result<Self, StartError> {
        enable_logging();
        let (mut config, address) = config(data_dir, join);
        change(&mut config);
        Self::start_as(config, address).await
    }

    pub async fn start_as(config: ClusterNodeConfig, address: String) -> Result<Self, StartError> {
        let data_dir = config.data_dir.clone();
        let cluster = ClusterNode::start(config, Routes::default(), || ()).await?;
        Ok(Self { data_dir, address, cluster })
    }

    pub fn id(&self) -> NodeId {
        self.cluster.consensus.node_id()
    }

    pub fn consensus(&self) -> &Consensus {
        &self.cluster.consensus
    }

    /// All events, once the node has them.
    pub async fn history(&self) -> HistoryPage {
        self.cluster.events().read(None, LogIndex::new(0), usize::MAX, WAIT_TIMEOUT).await.unwrap()
    }

    /// Proposes a checkpoint, the smallest command that is always accepted.
    pub async fn checkpoint(&self) -> Accepted {
        propose(self.consensus(), Command::Cluster(ClusterCommand::Checkpoint)).await
    }

    /// Proposes a version, and returns the result even if it is a refusal.
    pub async fn try_register_version(&self) -> Result<Accepted, ProposeError> {
        let command = Command::Model(ModelCommand::RegisterVersion {
            packages: None,
            contract: None,
            json_outputs: Box::default(),
            column_order: Box::default(),
            input_forms: Box::default(),
            provenance: None,
            is_detector: false,
            model: "digits".parse().unwrap(),
            label: None,
            digest: ArtifactDigest::new([1; 32]),
            size_bytes: 1,
            signature: Signature { inputs: vec![], outputs: vec![], batchable: false, matrix: None },
            settings: VersionSettings::default(),
        });
        let request_id = RequestId::new(Uuid::now_v7());
        self.consensus().propose(&Principal::local(), request_id, command, PROPOSE_TIMEOUT).await
    }

    /// Registers a version whose file no other node has.
    pub async fn register_file_held_only_here(&self) -> ArtifactDigest {
        let mut upload = self.cluster.artifacts.upload(0).await.unwrap();
        upload.write("weights".into()).await.unwrap();
        let (digest, size_bytes) = upload.keep(None).await.unwrap();
        let register = ModelCommand::RegisterVersion {
            packages: None,
            contract: None,
            json_outputs: Box::default(),
            column_order: Box::default(),
            input_forms: Box::default(),
            provenance: None,
            is_detector: false,
            model: "digits".parse().unwrap(),
            label: None,
            digest,
            size_bytes,
            signature: Signature { inputs: vec![], outputs: vec![], batchable: false, matrix: None },
            settings: VersionSettings::default(),
        };
        propose(self.consensus(), Command::Model(register)).await;
        digest
    }

    /// Waits until Raft's status is as `wanted`.
    pub async fn status_where(&self, what: &str, wanted: impl FnMut(&RaftStatus) -> bool) -> RaftStatus {
        let mut status = self.consensus().watch_status();
        match tokio::time::timeout(WAIT_TIMEOUT, status.wait_for(wanted)).await {
            Ok(status) => status.unwrap().clone(),
            Err(_) => panic!("node {}: {what} did not come; {:#?}", self.id(), self.consensus().status()),
        }
    }
}

/// Writes the logs of the nodes to the test's output if `RUST_LOG` is set.
fn enable_logging() {
    let filter = tracing_subscriber::EnvFilter::from_default_env();
    let _ = tracing_subscriber::fmt().with_env_filter(filter).with_test_writer().try_init();
}

pub async fn propose(consensus: &Consensus, command: Command) -> Accepted {
    let request_id = RequestId::new(Uuid::now_v7());
    consensus.propose(&Principal::local(), request_id, command, PROPOSE_TIMEOUT).await.unwrap()
}

/// Waits until `condition` holds, and checks it often.
pub async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "{what} did not come true within {WAIT_TIMEOUT:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Three nodes that all vote, in folders 0, 1, 2 of `dir`.
pub async fn three_voters(dir: &Path) -> [TestNode; 3] {
    let first = TestNode::start(&dir.join("0"), &[]).await;
    let second = TestNode::start(&dir.join("1"), &[&first.address]).await;
    let third = TestNode::start(&dir.join("2"), &[&first.address]).await;
    let nodes = [first, second, third];
    for node in &nodes {
        node.status_where("three voters", |status| status.voters.len() == 3 && status.has_quorum).await;
    }
    nodes
}

/// Asserts that all members have the same digest at a new checkpoint.
pub async fn assert_digests_equal(node: &TestNode, members: usize) {
    let (_, digests) = node.consensus().verify(&Principal::local(), WAIT_TIMEOUT).await.unwrap();
    let values: Vec<&String> = digests
        .iter()
        .map(|(id, digest)| digest.as_ref().unwrap_or_else(|reason| panic!("{id}: {reason}")))
        .collect();
    assert_eq!(values.len(), members);
    assert!(values.iter().all(|value| *value == values[0]), "{digests:?}");
}
