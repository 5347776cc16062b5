//! Replicates, stores and publishes what [`starling_domain`] decides: Raft's log, its files, votes, gossip,
//! and the artefact store. The rest of the system holds a [`flock::Flock`] and does not depend on Raft.

pub mod artefacts;
pub mod consensus;
pub mod flock;
pub mod gossip;
pub mod health;
pub mod log;
pub mod membership;
pub mod peers;
pub mod whole_file;
