//! The clusters that this one was restored from. A restore generates a new cluster id, which keeps the old
//! nodes out. Hash keys, consumer groups and job ledgers live outside the cluster, so they keep the id under
//! which they were created.
//!
//! Each restore stores one [fact](crate::facts), named by the id of the cluster that made the backup.

use serde::{Deserialize, Serialize};

use crate::facts::{self, Fact};
use crate::resources::{Expected, RESOURCES_SINCE};
use crate::{ClusterId, Command, LogIndex, State};

#[derive(Serialize, Deserialize)]
struct Predecessor {}

impl Fact for Predecessor {
    const KIND: &'static str = "Predecessor";
}

/// The command with which a restore remembers the cluster of this state. `None` if the state is older than resources,
/// and so has neither jobs nor an inference log.
pub fn remember(state: &State) -> Option<Command> {
    if state.cluster.feature_level < RESOURCES_SINCE {
        return None;
    }
    facts::put(&state.cluster.id?.to_string(), &Predecessor {}, Expected::Anything)
}

/// The id of the cluster that wrote a log entry; `None` if that is the present one.
pub fn writer_of(state: &State, index: LogIndex) -> Option<ClusterId> {
    // A `uid` is the log index at which the resource was created. The first restore after the entry names its
    // writer.
    let restores = facts::all::<Predecessor>(state).into_iter().map(|restore| restore.resource);
    let later_restores = restores.filter(|restore| restore.uid > index);
    let name = &later_restores.min_by_key(|restore| restore.uid)?.key.name;
    Some(ClusterId::new(name.as_str().parse().ok()?))
}
