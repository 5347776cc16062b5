//! Protobuf formats of the reward journal and its checkpoint. Tags never change. A field named `…_after` stores its
//! value plus 1, and 0 if the value is absent. A cell is the key by which a delta sums rewards.
//!
//! The quarantine is a log next to the journal, for feedback that is stored but credited to no arm. Both consist of
//! numbered files called segments. "The log" alone means the Raft log, and log time is its clock. Credits are a delta's
//! list of rewarded decisions, and an account tracks them for one node.
//!
//! A decision's number consists of a boot (the count of its node's starts) and a sequence number within that boot. A
//! mark pairs such a number with a log time, so that the age of decisions can be estimated.

use starling_domain::bucket::Bucket;
use starling_domain::decision::{Decision, DecisionNumber, VersionAssignment};
use starling_domain::rollouts::credits::{CountedUntil, Credits};
use starling_domain::{Epoch, LogIndex, LogTime, MetricName, NodeId, Ordinal};
use strum::VariantArray;

use super::credit_records::{FollowedCredits, StoredAccount, StoredCredits, Takeover};
use super::credited::CreditedDecisions;
use super::deltas::{Delta, DeltaCell, Sums};
use super::item::{Disposition, Feedback, RewardInput};
use super::reward_index::RewardKey;

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct JournalEntry {
    #[prost(oneof = "Content", tags = "1, 2, 3, 4, 5, 6, 7")]
    pub(super) content: Option<Content>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
#[expect(clippy::large_enum_variant, reason = "nearly all entries are of the large kind")]
pub(super) enum Content {
    /// Feedback that was taken.
    #[prost(message, tag = "1")]
    Kept(StoredFeedback),
    /// Closes a delta: all credits since the previous such mark belong to the delta with this number.
    #[prost(uint64, tag = "2")]
    Sealed(u64),
    /// The log has confirmed all deltas up to this number.
    #[prost(uint64, tag = "3")]
    Committed(u64),
    /// Predictions of each arm since the last count.
    #[prost(message, tag = "4")]
    Counted(ArmCounts),
    /// Credits that the log gave to the decisions of another node.
    #[prost(message, tag = "5")]
    Received(FollowedCredits),
    /// All credits before this log entry are included, for every known node.
    #[prost(uint64, tag = "6")]
    ReceivedUntil(u64),
    /// From this record on, this node handles the feedback of a removed node.
    #[prost(message, tag = "7")]
    Succeeded(Takeover),
}

/// Number of predictions by arm, and the last decision that is included.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ArmCounts {
    #[prost(message, optional, tag = "1")]
    pub(super) mark: Option<StoredMark>,
    #[prost(message, repeated, tag = "2")]
    pub(super) arms: Vec<PredictionCount>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct PredictionCount {
    #[prost(message, optional, tag = "1")]
    pub(super) cell: Option<CreditedCell>,
    #[prost(uint64, tag = "2")]
    pub(super) count: u64,
}

/// A decision number with a log time. The field that holds the mark tells how they belong together.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StoredMark {
    #[prost(uint32, tag = "1")]
    pub(super) boot: u32,
    #[prost(uint64, tag = "2")]
    pub(super) until: u64,
    /// Log time in microseconds.
    #[prost(uint64, tag = "3")]
    pub(super) at: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StoredFeedback {
    #[prost(uint64, tag = "1")]
    pub(super) node: u64,
    #[prost(uint32, tag = "2")]
    pub(super) boot: u32,
    #[prost(uint64, tag = "3")]
    pub(super) sequence: u64,
    #[prost(uint64, tag = "4")]
    pub(super) model_id: u64,
    #[prost(uint64, tag = "5")]
    pub(super) epoch: u64,
    #[prost(uint32, tag = "6")]
    pub(super) rule_after: u32,
    #[prost(uint32, tag = "7")]
    pub(super) enrolment_after: u32,
    #[prost(uint32, tag = "8")]
    pub(super) arm_after: u32,
    #[prost(double, optional, tag = "9")]
    pub(super) number: Option<f64>,
    #[prost(bool, optional, tag = "10")]
    pub(super) flag: Option<bool>,
    #[prost(string, optional, tag = "11")]
    pub(super) label: Option<String>,
    #[prost(string, optional, tag = "12")]
    pub(super) unit: Option<String>,
    #[prost(bool, tag = "13")]
    pub(super) retract: bool,
    #[prost(uint64, optional, tag = "14")]
    pub(super) observed_unix_micros: Option<u64>,
    #[prost(uint64, tag = "15")]
    pub(super) taken_unix_micros: u64,
    /// Index in `Disposition::VARIANTS`, plus 1.
    #[prost(uint32, tag = "16")]
    pub(super) verdict: u32,
    #[prost(message, optional, tag = "17")]
    pub(super) credit: Option<CreditedCell>,
    /// Absent for the primary metric.
    #[prost(string, optional, tag = "18")]
    pub(super) metric: Option<String>,
    /// The version that a rollout assigned; 0 if the id of the decision does not contain it.
    #[prost(uint64, tag = "19")]
    pub(super) assigned_version: u64,
    /// Log time of the assignment, in milliseconds.
    #[prost(uint64, tag = "20")]
    pub(super) assigned_at: u64,
    #[prost(fixed32, optional, tag = "21")]
    pub(super) item: Option<u32>,
}

/// The cell that a reward was credited to or retracted from.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct CreditedCell {
    #[prost(string, tag = "1")]
    pub(super) rollout: String,
    #[prost(uint64, tag = "2")]
    pub(super) started_at: u64,
    #[prost(uint64, tag = "3")]
    pub(super) arm: u64,
    #[prost(uint64, tag = "4")]
    pub(super) epoch: u64,
    #[prost(uint32, tag = "5")]
    pub(super) cluster: u32,
    #[prost(uint32, tag = "6")]
    pub(super) slice: u32,
    /// The reward in units of 2⁻²⁴.
    #[prost(sint64, tag = "7")]
    pub(super) units: i64,
    /// Number of the metric in the rollout's plan.
    #[prost(uint32, tag = "8")]
    pub(super) metric: u32,
}

/// The state that all earlier segments of the journal add up to.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Checkpoint {
    /// First segment that the checkpoint does not include.
    #[prost(uint64, tag = "1")]
    pub(super) from_segment: u64,
    #[prost(uint64, tag = "2")]
    pub(super) next_delta: u64,
    /// Deltas that are not known to be committed, in order. The last one is still open.
    #[prost(message, repeated, tag = "3")]
    pub(super) deltas: Vec<StoredDelta>,
    #[prost(message, repeated, tag = "4")]
    pub(super) spans: Vec<StoredSpan>,
    /// Marks of this node's counted decisions, the oldest first.
    #[prost(message, repeated, tag = "5")]
    pub(super) marks: Vec<StoredMark>,
    #[prost(message, optional, tag = "6")]
    pub(super) own: Option<StoredAccount>,
    /// The accounts of other nodes.
    #[prost(message, repeated, tag = "7")]
    pub(super) inherited: Vec<StoredAccount>,
    /// All credits of other nodes before this log entry are included.
    #[prost(uint64, tag = "8")]
    pub(super) received_until: u64,
    /// The oldest first.
    #[prost(message, repeated, tag = "9")]
    pub(super) rolls: Vec<Roll>,
}

/// All earlier segments of the two segment logs were written before this log time, in microseconds.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct Roll {
    #[prost(uint64, tag = "1")]
    pub(super) at: u64,
    #[prost(uint64, tag = "2")]
    pub(super) journal_segment: u64,
    #[prost(uint64, tag = "3")]
    pub(super) quarantine_segment: u64,
}

/// First and last decision with a reward in a segment.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StoredSpan {
    #[prost(uint64, tag = "1")]
    pub(super) segment: u64,
    #[prost(uint32, tag = "2")]
    pub(super) first_boot: u32,
    #[prost(uint64, tag = "3")]
    pub(super) first_sequence: u64,
    #[prost(uint32, tag = "4")]
    pub(super) last_boot: u32,
    #[prost(uint64, tag = "5")]
    pub(super) last_sequence: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StoredDelta {
    #[prost(uint64, tag = "1")]
    pub(super) number: u64,
    #[prost(message, repeated, tag = "2")]
    pub(super) cells: Vec<StoredCell>,
    #[prost(message, repeated, tag = "3")]
    pub(super) credits: Vec<StoredCredits>,
}

/// The sums are stored in little-endian order.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StoredCell {
    #[prost(message, optional, tag = "1")]
    pub(super) cell: Option<CreditedCell>,
    #[prost(sint64, tag = "2")]
    pub(super) count: i64,
    #[prost(bytes = "vec", tag = "3")]
    pub(super) sum: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    pub(super) squares: Vec<u8>,
}

/// The decisions of each boot of this node. A boot is the time from one start to the next.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StoredBoots {
    /// Rewards of earlier boots are not known.
    #[prost(uint32, tag = "1")]
    pub(super) first: u32,
    #[prost(message, repeated, tag = "2")]
    pub(super) boots: Vec<StoredBoot>,
    /// First boot since which deltas name the credited decisions; 0 if they did not when this was written.
    #[prost(uint32, tag = "3")]
    pub(super) named_since: u32,
    /// First boot since which every count of requests has a mark; 0 if they had none when this was written.
    #[prost(uint32, tag = "4")]
    pub(super) marked_since: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StoredBoot {
    #[prost(uint32, tag = "1")]
    pub(super) boot: u32,
    /// Number of decisions until the last mark.
    #[prost(uint64, tag = "2")]
    pub(super) decided: u64,
    /// The node was stopped in order, and made no decisions after the last mark.
    #[prost(bool, tag = "3")]
    pub(super) has_ended: bool,
    /// Log time in microseconds.
    #[prost(uint64, repeated, tag = "4")]
    pub(super) mark_times: Vec<u64>,
    #[prost(uint64, repeated, tag = "5")]
    pub(super) mark_sequences: Vec<u64>,
    /// Log time of the first mark, in microseconds.
    #[prost(uint64, optional, tag = "6")]
    pub(super) started: Option<u64>,
}

impl StoredFeedback {
    pub(super) fn new(feedback: &Feedback, verdict: Disposition, taken_unix_micros: u64) -> Self {
        let Feedback { decision, metric, reward_input, unit, retract, observed_unix_micros, item } = feedback;
        let index = Disposition::VARIANTS.iter().position(|other| *other == verdict);
        Self {
            node: decision.node.get(),
            boot: decision.boot,
            sequence: decision.sequence,
            model_id: decision.model_id,
            epoch: decision.epoch.get(),
            rule_after: decision.rule.map_or(0, |rule| u32::from(rule) + 1),
            enrolment_after: decision.enrolment.map_or(0, |bucket| bucket.get() + 1),
            arm_after: decision.arm.map_or(0, |bucket| bucket.get() + 1),
            number: match reward_input {
                RewardInput::Number(number) => Some(*number),
                _ => None,
            },
            flag: match reward_input {
                RewardInput::Flag(flag) => Some(*flag),
                _ => None,
            },
            label: match reward_input {
                RewardInput::Label(label) => Some(label.clone()),
                _ => None,
            },
            unit: unit.clone(),
            retract: *retract,
            observed_unix_micros: *observed_unix_micros,
            taken_unix_micros,
            verdict: index.map_or(0, |index| index as u32 + 1),
            credit: None,
            metric: metric.as_ref().map(ToString::to_string),
            assigned_version: decision.drawn.map_or(0, |drawn| drawn.version.get()),
            assigned_at: decision.drawn.map_or(0, |drawn| drawn.at_millis),
            item: *item,
        }
    }

    /// Removes the values that the client has sent. Once feedback is evaluated, the journal needs only its decision
    /// and the reward that was credited.
    pub(super) fn without_values(self) -> Self {
        Self {
            number: None,
            flag: None,
            label: None,
            unit: None,
            observed_unix_micros: None,
            item: None,
            ..self
        }
    }

    pub(super) fn key(&self) -> RewardKey {
        let decision = DecisionNumber { boot: self.boot, sequence: self.sequence };
        RewardKey { home: NodeId::new(self.node), decision, metric: metric(self.metric.as_deref()) }
    }

    /// Returns the feedback as it was sent, so that it can be forwarded.
    pub(super) fn feedback(self) -> Feedback {
        let bucket = |value_plus_one: u32| value_plus_one.checked_sub(1).and_then(Bucket::new);
        let reward_input = match (self.number, self.flag, self.label) {
            (Some(number), _, _) => RewardInput::Number(number),
            (None, Some(flag), _) => RewardInput::Flag(flag),
            (None, None, Some(label)) => RewardInput::Label(label),
            (None, None, None) => RewardInput::Nothing,
        };

        Feedback {
            decision: Decision {
                node: NodeId::new(self.node),
                boot: self.boot,
                sequence: self.sequence,
                model_id: self.model_id,
                epoch: Epoch::new(self.epoch),
                rule: self.rule_after.checked_sub(1).and_then(|rule| rule.try_into().ok()),
                enrolment: bucket(self.enrolment_after),
                arm: bucket(self.arm_after),
                drawn: (self.assigned_version > 0).then_some(VersionAssignment {
                    version: Ordinal::new(self.assigned_version),
                    at_millis: self.assigned_at,
                }),
            },
            metric: metric(self.metric.as_deref()),
            reward_input,
            unit: self.unit,
            retract: self.retract,
            observed_unix_micros: self.observed_unix_micros,
            item: self.item,
        }
    }
}

/// Parses a stored metric name; `None` is the primary metric. Parsing cannot fail, as only valid names are written.
pub(super) fn metric(name: Option<&str>) -> Option<MetricName> {
    name.and_then(|name| name.parse().ok())
}

impl From<&CountedUntil> for StoredMark {
    fn from(mark: &CountedUntil) -> Self {
        let DecisionNumber { boot, sequence } = mark.until;
        Self { boot, until: sequence, at: mark.since.as_micros() }
    }
}

impl From<&StoredMark> for CountedUntil {
    fn from(stored: &StoredMark) -> Self {
        let until = DecisionNumber { boot: stored.boot, sequence: stored.until };
        Self { until, since: LogTime::from_micros(stored.at) }
    }
}

impl CreditedCell {
    pub(super) fn new(cell: &DeltaCell, units: i64) -> Self {
        Self {
            rollout: cell.rollout.to_string(),
            started_at: cell.started_at.get(),
            arm: cell.arm.get(),
            epoch: cell.epoch.get(),
            cluster: u32::from(cell.cluster),
            slice: cell.slice,
            units,
            metric: u32::from(cell.metric),
        }
    }

    pub(super) fn cell(&self) -> DeltaCell {
        DeltaCell {
            rollout: self.rollout.as_str().into(),
            started_at: LogIndex::new(self.started_at),
            arm: Ordinal::new(self.arm),
            epoch: Epoch::new(self.epoch),
            cluster: (self.cluster & 0xff) as u8,
            slice: self.slice,
            metric: (self.metric & 0xff) as u8,
        }
    }
}

impl StoredDelta {
    pub(super) fn new(number: u64, delta: &Delta) -> Self {
        let cells = delta.cells().map(|(cell, sums)| StoredCell {
            // Only the key is needed here, so the field for a single reward is 0.
            cell: Some(CreditedCell::new(cell, 0)),
            count: sums.count,
            sum: sums.sum.to_le_bytes().to_vec(),
            squares: sums.sum_of_squares.to_le_bytes().to_vec(),
        });
        let credits = delta.credited().map(|(home, credited)| (&credited.credits(home)).into());
        Self { number, cells: cells.collect(), credits: credits.collect() }
    }

    /// Returns `None` if the stored delta is malformed.
    pub(super) fn delta(&self) -> Option<Delta> {
        let decode_sum = |bytes: &[u8]| bytes.try_into().ok().map(i128::from_le_bytes);
        let mut delta = Delta::default();
        for stored in &self.cells {
            let sums = Sums {
                count: stored.count,
                sum: decode_sum(&stored.sum)?,
                sum_of_squares: decode_sum(&stored.squares)?,
            };
            delta.insert(stored.cell.as_ref()?.cell(), sums);
        }
        for credits in &self.credits {
            let credits = Credits::from(credits);
            delta.insert_credited(credits.home, CreditedDecisions::from(&credits));
        }
        Some(delta)
    }
}
