//! File formats for the credited decisions of this node and of others. See `records.rs`.
//! A decision is credited when its reward is added to an arm.
//!
//! A decision's number consists of its home's boot (the count of that node's starts) and a sequence number within the
//! boot. A mark pairs a decision number with a log time, which is the clock of the Raft log. A node follows another
//! node by recording its credits, so that it can take over if that node is removed.
//!
//! The `Stored…` types mirror types in memory, where their fields are documented. For example, `StoredCredits` mirrors
//! [`Credits`], in which `before` and `newest` are the newest decision that may be credited before and after the delta.

use starling_domain::decision::DecisionNumber;
use starling_domain::rollouts::credits::{BootCredits, Credits, RangeSet};
use starling_domain::{LogTime, NodeId};

use super::records::{StoredMark, metric};

/// Credits that deltas in the log gave to the decisions of another node, in order.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct FollowedCredits {
    #[prost(uint64, tag = "1")]
    pub(super) home: u64,
    /// Earlier credits may have been missed.
    #[prost(bool, tag = "2")]
    pub(super) has_missed: bool,
    #[prost(message, repeated, tag = "3")]
    pub(super) credits: Vec<StoredCredits>,
    /// Log time of the last credits, in microseconds.
    #[prost(uint64, tag = "4")]
    pub(super) at: u64,
}

/// From this record on, this node handles the feedback of a removed node.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Takeover {
    #[prost(uint64, tag = "1")]
    pub(super) home: u64,
    /// No later decision had been credited, according to the replicated state.
    #[prost(message, optional, tag = "2")]
    pub(super) newest: Option<StoredNumber>,
    /// Log time in microseconds.
    #[prost(uint64, tag = "3")]
    pub(super) since: u64,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct StoredNumber {
    #[prost(uint32, tag = "1")]
    pub(super) boot: u32,
    #[prost(uint64, tag = "2")]
    pub(super) sequence: u64,
}

/// Credits that one delta gives to the decisions of one node.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StoredCredits {
    #[prost(uint64, tag = "1")]
    pub(super) home: u64,
    #[prost(message, optional, tag = "2")]
    pub(super) before: Option<StoredNumber>,
    #[prost(message, optional, tag = "3")]
    pub(super) newest: Option<StoredNumber>,
    #[prost(message, repeated, tag = "4")]
    pub(super) boots: Vec<StoredRuns>,
    #[prost(message, repeated, tag = "5")]
    pub(super) marks: Vec<StoredMark>,
}

/// Decisions of one boot of a node. Each run is stored as its first and its last number.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StoredRuns {
    #[prost(uint32, tag = "1")]
    pub(super) boot: u32,
    #[prost(string, optional, tag = "2")]
    pub(super) metric: Option<String>,
    #[prost(uint64, repeated, tag = "3")]
    pub(super) rewarded: Vec<u64>,
    #[prost(uint64, repeated, tag = "4")]
    pub(super) retracted: Vec<u64>,
}

/// The known state of one node's decisions, apart from the bitmaps of rewarded ones.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StoredAccount {
    /// 0 stands for this node.
    #[prost(uint64, tag = "1")]
    pub(super) home: u64,
    #[prost(message, optional, tag = "2")]
    pub(super) newest: Option<StoredNumber>,
    #[prost(message, optional, tag = "3")]
    pub(super) reported: Option<StoredNumber>,
    #[prost(message, optional, tag = "4")]
    pub(super) unknown_until: Option<StoredNumber>,
    /// Log time in microseconds at which this node took over from `home`; absent if it has not.
    #[prost(uint64, optional, tag = "5")]
    pub(super) since: Option<u64>,
    /// The oldest first. Empty for this node, whose marks are in the checkpoint itself.
    #[prost(message, repeated, tag = "6")]
    pub(super) marks: Vec<StoredMark>,
    #[prost(bool, tag = "7")]
    pub(super) is_followed: bool,
    /// Log times by which decisions had been made, the oldest first.
    #[prost(message, repeated, tag = "8")]
    pub(super) ages: Vec<StoredMark>,
}

impl From<(DecisionNumber, LogTime)> for StoredMark {
    fn from((last, at): (DecisionNumber, LogTime)) -> Self {
        Self { boot: last.boot, until: last.sequence, at: at.as_micros() }
    }
}

impl From<DecisionNumber> for StoredNumber {
    fn from(number: DecisionNumber) -> Self {
        Self { boot: number.boot, sequence: number.sequence }
    }
}

/// Returns [`DecisionNumber::NONE`] if nothing is stored.
pub(super) fn decision_number(stored: Option<StoredNumber>) -> DecisionNumber {
    stored.map_or(DecisionNumber::NONE, |stored| DecisionNumber {
        boot: stored.boot,
        sequence: stored.sequence,
    })
}

impl From<&Credits> for StoredCredits {
    fn from(credits: &Credits) -> Self {
        let flatten_runs = |runs: &RangeSet| runs.iter().flat_map(|(first, last)| [first, last]).collect();
        // `lives` has one entry for each boot and metric.
        let boots = credits.lives.iter().map(|boot_credits| StoredRuns {
            boot: boot_credits.boot,
            metric: boot_credits.metric.as_ref().map(ToString::to_string),
            rewarded: flatten_runs(&boot_credits.rewarded),
            retracted: flatten_runs(&boot_credits.retracted),
        });
        Self {
            home: credits.home.get(),
            before: Some(credits.before.into()),
            newest: Some(credits.newest.into()),
            boots: boots.collect(),
            marks: credits.times.iter().map(Into::into).collect(),
        }
    }
}

impl From<&StoredCredits> for Credits {
    fn from(stored: &StoredCredits) -> Self {
        let runs = |ends: &[u64]| {
            let mut runs = RangeSet::default();
            for first_and_last in ends.as_chunks::<2>().0 {
                runs.push(first_and_last[0], first_and_last[1]);
            }
            runs
        };
        let boots = stored.boots.iter().map(|boot_credits| BootCredits {
            boot: boot_credits.boot,
            metric: metric(boot_credits.metric.as_deref()),
            rewarded: runs(&boot_credits.rewarded),
            retracted: runs(&boot_credits.retracted),
        });
        Self {
            home: NodeId::new(stored.home),
            before: decision_number(stored.before),
            newest: decision_number(stored.newest),
            lives: boots.collect(),
            times: stored.marks.iter().map(Into::into).collect(),
        }
    }
}
