//! Settings for running a version.

use serde::Serialize;

use super::super::{FeatureLevel, Rejection};
use crate::codec::{Decode, Encode};

/// Maximum number of priority classes of one version.
pub const PRIORITY_LEVELS_MAX: u32 = 64;
/// Longest queue timeout: a day.
pub const QUEUE_TIMEOUT_MICROS_MAX: u64 = 86_400_000_000;
/// Feature level from which versions can use formats other than ONNX.
pub const OTHER_ENGINES_SINCE: FeatureLevel = FeatureLevel::new(10);

/// Settings for running a version. They are part of its identity: other settings make another version. Zeroes
/// mean the node's default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct VersionSettings {
    /// Maximum number of rows in one run; 0 if the runtime measures it at load.
    pub max_batch: u32,
    /// Longest time that a batch waits for more rows.
    pub max_queue_delay_micros: u64,
    /// If true, each request runs alone.
    pub batching_disabled: bool,
    /// Instances per device. 0 means two if they share one session, and otherwise one.
    pub instances: u32,
    /// Maximum number of requests that may wait; 0 for the node's default.
    pub max_queue: u32,
    /// Time after which a run is aborted; 0 for the node's default.
    pub max_run_time_millis: u64,
    /// Intra-op threads per session; 0 for one.
    pub threads: u32,
    /// If true, intra-op threads spin while they wait, which costs processor time and saves microseconds.
    pub spinning: bool,
    pub mode: InstanceMode,
    pub device: DeviceKind,
    pub oversize: Oversize,
    /// Number of priority classes, of which 1 is the most urgent; 0 for one class.
    pub priority_levels: u32,
    /// Priority class for requests that name none; 0 for the least urgent.
    pub default_priority_level: u32,
    /// Longest time that a request without a `timeout` may wait; 0 if only its deadline limits it.
    pub queue_timeout_micros: u64,
    /// If true, responses have no `starling_` parameters.
    pub quiet: bool,
    /// Maximum memory for the data of each process that runs a Python model; `None` for no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_memory_bytes: Option<u64>,
}

impl VersionSettings {
    /// Feature level from which every member can read the settings.
    pub fn feature_level(&self) -> FeatureLevel {
        match self.max_memory_bytes {
            Some(_) => OTHER_ENGINES_SINCE,
            None if self.fit_feature_level_1() => FeatureLevel::new(1),
            None => FeatureLevel::new(2),
        }
    }

    /// Whether members of feature level 1 can read the settings: all fields that were added later have their
    /// defaults.
    pub fn fit_feature_level_1(&self) -> bool {
        let Self {
            max_batch,
            max_queue_delay_micros,
            batching_disabled,
            instances,
            max_queue,
            max_run_time_millis,
            threads,
            ..
        } = *self;
        let level_1_settings = Self {
            max_batch,
            max_queue_delay_micros,
            batching_disabled,
            instances,
            max_queue,
            max_run_time_millis,
            threads,
            ..Self::default()
        };
        *self == level_1_settings
    }
}

/// Threads that run the sessions of a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum InstanceMode {
    /// Decided by a measurement at load: local for a small and fast version, else dedicated.
    #[default]
    Auto,
    /// Each core of the data plane has a session, and runs the requests that it receives.
    Local,
    /// Each instance has its own thread.
    Dedicated,
}

/// Devices that run the sessions of a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode, Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DeviceKind {
    /// All devices of the node.
    #[default]
    Any,
    Cpu,
    /// Only graphics processors. A node without one cannot load the version.
    Gpu,
}

/// Handling of requests with more rows than `max_batch`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Oversize {
    /// The request runs in parts, and its response is put together.
    #[default]
    Split,
    Refuse,
}

/// Checks only the settings that were added in feature level 2. Older binaries did not check the others, and a
/// Raft log entry that they accepted must still be accepted when it is replayed.
pub(super) fn require_valid_settings(settings: &VersionSettings) -> Result<(), Rejection> {
    let limit = |what: String, limit: u64| Err(Rejection::LimitReached { what, limit });
    let VersionSettings { priority_levels, default_priority_level, queue_timeout_micros, .. } = *settings;
    if priority_levels > PRIORITY_LEVELS_MAX {
        return limit("the number of priority levels".to_owned(), PRIORITY_LEVELS_MAX.into());
    }
    let classes = priority_levels.max(1);
    if default_priority_level > classes {
        let what = format!("the default priority level of a version with {priority_levels} levels");
        return limit(what, classes.into());
    }
    if queue_timeout_micros > QUEUE_TIMEOUT_MICROS_MAX {
        return limit("the queue timeout in microseconds".to_owned(), QUEUE_TIMEOUT_MICROS_MAX);
    }
    Ok(())
}
