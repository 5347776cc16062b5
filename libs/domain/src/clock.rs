//! Log time, which only log entries advance, and wall time, which is only shown to users.

use serde::Serialize;

use crate::codec::{Decode, Encode};

/// Microseconds of the log's own time. It advances by the leader's monotonic clock since the last applied
/// entry, so a wall clock that is set forward triggers nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Encode, Decode, Serialize)]
#[serde(transparent)]
pub struct LogTime(u64);

/// Microseconds since the Unix epoch by the leader's wall clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Encode, Decode, Serialize)]
#[serde(transparent)]
pub struct WallTime(u64);

impl LogTime {
    pub const fn from_micros(micros: u64) -> Self {
        Self(micros)
    }

    pub const fn as_micros(self) -> u64 {
        self.0
    }

    pub const fn plus_micros(self, micros: u64) -> Self {
        Self(self.0.saturating_add(micros))
    }
}

impl WallTime {
    pub const fn from_unix_micros(micros: u64) -> Self {
        Self(micros)
    }

    pub const fn as_unix_micros(self) -> u64 {
        self.0
    }
}
