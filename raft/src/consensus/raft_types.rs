//! Declares Starling's types for openraft.

use std::fmt;

use bytes::Bytes;

use starling_domain::Outcome;

/// A command in its envelope, as the log stores it. Raft does not read it.
#[derive(Clone, PartialEq, Eq)]
pub struct EnvelopeBytes(pub Bytes);

impl fmt::Debug for EnvelopeBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EnvelopeBytes({} bytes)", self.0.len())
    }
}

impl fmt::Display for EnvelopeBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of applying an entry; `None` for Raft's own entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApplyResult(pub Option<Outcome>);

openraft::declare_raft_types!(
    /// Starling's instance of openraft.
    pub TypeConfig:
        D = EnvelopeBytes,
        R = ApplyResult,
        NodeId = u64,
        Node = openraft::BasicNode,
);

/// A snapshot on disk. The state machine and the network pass it to each other as snapshot data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotFile {
    /// The complete, verified file.
    pub path: std::path::PathBuf,
    pub size_bytes: u64,
}
