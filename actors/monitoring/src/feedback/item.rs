//! A feedback item and its result.

use starling_domain::MetricName;
use starling_domain::decision::Decision;
use strum::{IntoStaticStr, VariantArray};

/// Longest label or unit.
pub const TEXT_BYTES_MAX: usize = 256;
/// Maximum number of items in one request.
pub const ITEMS_MAX: usize = 10_000;

/// Feedback about one decision.
#[derive(Debug, Clone, PartialEq)]
pub struct Feedback {
    pub decision: Decision,
    /// `None` for the primary metric.
    pub metric: Option<MetricName>,
    pub reward_input: RewardInput,
    /// The unit whose behaviour was observed, if it is not the routing key.
    pub unit: Option<String>,
    /// Retracts the decision's reward.
    pub retract: bool,
    /// When the outcome became known, according to the sender; microseconds since 1970.
    pub observed_unix_micros: Option<u64>,
    /// For a click on a ranked result, the [fingerprint](starling_serving::served_lists::fingerprint) of its id.
    pub item: Option<u32>,
}

#[derive(Debug, Clone, PartialEq)]
pub enum RewardInput {
    /// Allowed only in a retraction.
    Nothing,
    /// Must be finite.
    Number(f64),
    /// True counts as 1, false as 0.
    Flag(bool),
    /// The rollout defines the value of each label.
    Label(String),
}

/// The journal stores a disposition by its position, so the variants keep their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Disposition {
    /// The reward was credited and is on the home's disk.
    Recorded,
    /// The feedback is in the outbox; the home evaluates it later.
    Stored,
    /// The decision already has its reward.
    Duplicate,
    /// The reward does not count, even if it comes later.
    Retracted,
    /// The feedback was kept, but there is no arm to credit.
    NotInExperiment,
    /// The feedback was kept, but came too late to be credited.
    Late,
    /// The rollout does not accept this value or metric.
    OutOfRange,
    /// The feedback was kept, but there was no such decision, or the clicked result was not in its response.
    Unknown,
    /// The feedback is invalid for any rollout.
    Invalid,
}

impl Disposition {
    /// Name in metrics, REST and the command line.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Receipt {
    pub verdict: Disposition,
    /// Empty if the verdict needs no explanation.
    pub reason: String,
    /// The reward was committed by a majority, so it survives the loss of the home.
    pub counted: bool,
}

const NOT_SERVED: &str =
    "the request has not returned this item; check that its id is spelled as in the request";

impl Receipt {
    pub fn not_served() -> Self {
        Self::with_reason(Disposition::Unknown, NOT_SERVED)
    }

    pub fn is_not_served(&self) -> bool {
        self.reason == NOT_SERVED
    }

    pub fn plain(verdict: Disposition) -> Self {
        Self::with_reason(verdict, String::new())
    }

    pub fn with_reason(verdict: Disposition, reason: impl Into<String>) -> Self {
        Self { verdict, reason: reason.into(), counted: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dispositions_keep_their_names_and_order() {
        let names = "recorded stored duplicate retracted not_in_experiment late out_of_range unknown \
                     invalid";
        assert_eq!(Vec::from_iter(Disposition::VARIANTS.iter().map(|it| it.name())).join(" "), names);
    }
}
