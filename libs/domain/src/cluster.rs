//! Cluster-wide state: identity, feature level and clock. The feature level is a number that enables newer commands
//! once every member supports them.

use serde::Serialize;

use super::{ClusterId, Event, FeatureLevel, LogTime, Rejection, State, WallTime};
use crate::codec::{Decode, Encode};

/// Feature level from which a cluster has a [`HashKey`].
pub const HASH_KEY_SINCE: FeatureLevel = FeatureLevel::new(21);

/// The secret key of the hashes in the inference log. Nothing can print it.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct HashKey(pub [u8; 32]);

impl std::fmt::Debug for HashKey {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("HashKey")
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cluster {
    /// `None` until the founding entry is applied.
    pub id: Option<ClusterId>,
    /// Feature level that every member supports.
    pub feature_level: FeatureLevel,
    /// Log time of the last entry.
    pub log_time: LogTime,
    /// Leader's wall clock at the last entry.
    pub wall_time: WallTime,
    /// `None` until a model is logged.
    pub hash_key: Option<HashKey>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClusterCommand {
    /// Founds the cluster. It is the first command of every Raft log.
    Found {
        /// Chosen by the node that initialises the cluster.
        cluster_id: ClusterId,
    },
    /// Enables the features of a higher level, once all members support it.
    RaiseFeatureLevel {
        /// Every member must support this level.
        level: FeatureLevel,
    },
    /// Makes every node record the digest of its state when it applies the entry.
    Checkpoint,
    /// Does nothing if the cluster has a key.
    SetHashKey { key: HashKey },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum ClusterEvent {
    ClusterFounded {
        cluster_id: ClusterId,
    },
    /// Commands of the new level are accepted from now on.
    FeatureLevelRaised {
        level: FeatureLevel,
    },
    /// Every node recorded the digest of its state.
    CheckpointTaken {},
    HashKeySet {
        #[serde(skip)]
        key: HashKey,
    },
}

impl ClusterEvent {
    /// Name of the event in the history.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::ClusterFounded { .. } => "ClusterFounded",
            Self::FeatureLevelRaised { .. } => "FeatureLevelRaised",
            Self::CheckpointTaken {} => "CheckpointTaken",
            Self::HashKeySet { .. } => "HashKeySet",
        }
    }
}

impl Cluster {
    /// Advances the clock. Log time never goes back, even if a new leader's clock is behind.
    pub(super) fn advance_clock(&mut self, log_time: LogTime, wall_time: WallTime) {
        self.log_time = self.log_time.max(log_time);
        self.wall_time = wall_time;
    }
}

pub(super) fn decide(state: &State, command: &ClusterCommand) -> Result<Vec<Event>, Rejection> {
    let events = match command {
        ClusterCommand::Found { cluster_id } => match state.cluster.id {
            Some(id) if id == *cluster_id => vec![],
            Some(id) => return Err(Rejection::AlreadyFounded(id.to_string())),
            None => vec![
                ClusterEvent::ClusterFounded { cluster_id: *cluster_id },
                ClusterEvent::FeatureLevelRaised { level: FeatureLevel::new(1) },
            ],
        },
        ClusterCommand::RaiseFeatureLevel { level } => {
            if *level <= state.cluster.feature_level {
                return Ok(vec![]);
            }
            for member in state.members.iter() {
                if member.max_feature_level < *level {
                    return Err(Rejection::FeatureLevelTooHigh {
                        wanted: *level,
                        node: member.node_id,
                        max: member.max_feature_level,
                    });
                }
            }
            vec![ClusterEvent::FeatureLevelRaised { level: *level }]
        }
        ClusterCommand::Checkpoint => vec![ClusterEvent::CheckpointTaken {}],
        ClusterCommand::SetHashKey { .. } if state.cluster.hash_key.is_some() => vec![],
        ClusterCommand::SetHashKey { key } => vec![ClusterEvent::HashKeySet { key: *key }],
    };
    Ok(events.into_iter().map(Event::Cluster).collect())
}

pub(super) fn evolve(state: &mut State, event: &ClusterEvent) {
    match event {
        ClusterEvent::ClusterFounded { cluster_id } => state.cluster.id = Some(*cluster_id),
        ClusterEvent::FeatureLevelRaised { level } => state.cluster.feature_level = *level,
        ClusterEvent::CheckpointTaken {} => {}
        ClusterEvent::HashKeySet { key } => state.cluster.hash_key = Some(*key),
    }
}
