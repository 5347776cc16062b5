//! Replicates, stores and publishes what [`starling_domain`] decides: Raft's log, its files, votes, gossip,
//! and the artifact store. The rest of the system holds a [`cluster_node::ClusterNode`] and does not depend on Raft.

pub mod artifacts;
pub mod atomic_file;
pub mod cluster_node;
pub mod consensus;
pub mod file_transfer;
pub mod frames;
pub mod gossip;
pub mod health;
pub mod log;
pub mod membership;
pub mod peers;
pub mod test_speedup;
