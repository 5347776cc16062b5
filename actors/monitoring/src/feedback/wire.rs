//! Converts feedback between protobuf messages and its own types. Messages are parsed only here.

use starling_proto::feedback as wire;
use starling_proto::feedback::feedback_item::Said as WireReward;

use super::item::{Disposition, Feedback, Receipt, RewardInput, TEXT_BYTES_MAX};

/// Returns a receipt with the reason if the message is not valid.
pub fn from_wire(item: wire::FeedbackItem) -> Result<Feedback, Receipt> {
    let invalid = |reason: String| Receipt::with_reason(Disposition::Invalid, reason);
    let decision = item.decision.parse().map_err(|error| invalid(format!("{error}")))?;
    let reward_input = reward_from_wire(item.said, item.retract)?;
    let metric = match item.metric.as_str() {
        "" => None,
        metric => Some(metric.parse().map_err(|error| invalid(format!("{error}")))?),
    };
    Ok(Feedback {
        decision,
        metric,
        reward_input,
        unit: if item.unit.is_empty() { None } else { Some(bounded_text("unit", item.unit)?) },
        retract: item.retract,
        observed_unix_micros: Some(item.observed_unix_us).filter(|micros| *micros > 0),
        item: item.item_fingerprint,
    })
}

pub(super) fn reward_from_wire(
    reward_input: Option<WireReward>,
    is_retraction: bool,
) -> Result<RewardInput, Receipt> {
    let invalid = |reason: String| Err(Receipt::with_reason(Disposition::Invalid, reason));
    match reward_input {
        None if !is_retraction => invalid("there is no value, label or flag".to_owned()),
        None => Ok(RewardInput::Nothing),
        Some(WireReward::Value(number)) if !number.is_finite() => {
            invalid(format!("{number} is not a finite number"))
        }
        Some(WireReward::Value(number)) => Ok(RewardInput::Number(number)),
        Some(WireReward::Flag(flag)) => Ok(RewardInput::Flag(flag)),
        Some(WireReward::Label(label)) => bounded_text("label", label).map(RewardInput::Label),
    }
}

pub fn to_wire(feedback: Feedback) -> wire::FeedbackItem {
    wire::FeedbackItem {
        decision: feedback.decision.to_string(),
        metric: feedback.metric.map(|metric| metric.to_string()).unwrap_or_default(),
        said: match feedback.reward_input {
            RewardInput::Nothing => None,
            RewardInput::Number(number) => Some(WireReward::Value(number)),
            RewardInput::Flag(flag) => Some(WireReward::Flag(flag)),
            RewardInput::Label(label) => Some(WireReward::Label(label)),
        },
        unit: feedback.unit.unwrap_or_default(),
        retract: feedback.retract,
        observed_unix_us: feedback.observed_unix_micros.unwrap_or_default(),
        label_for: None,
        item_fingerprint: feedback.item,
    }
}

pub fn receipt_to_wire(receipt: Receipt) -> wire::FeedbackResult {
    let verdict = match receipt.verdict {
        Disposition::Recorded => wire::FeedbackVerdict::Recorded,
        Disposition::Stored => wire::FeedbackVerdict::Stored,
        Disposition::Duplicate => wire::FeedbackVerdict::Duplicate,
        Disposition::Retracted => wire::FeedbackVerdict::Retracted,
        Disposition::NotInExperiment => wire::FeedbackVerdict::NotInExperiment,
        Disposition::Late => wire::FeedbackVerdict::Late,
        Disposition::OutOfRange => wire::FeedbackVerdict::OutOfRange,
        Disposition::Unknown => wire::FeedbackVerdict::Unknown,
        Disposition::Invalid => wire::FeedbackVerdict::Invalid,
    };
    wire::FeedbackResult { verdict: verdict.into(), reason: receipt.reason, counted: receipt.counted }
}

/// Returns `None` for a verdict that this version of the program does not know.
pub fn receipt_from_wire(result: wire::FeedbackResult) -> Option<Receipt> {
    let verdict = match result.verdict() {
        wire::FeedbackVerdict::Unspecified => return None,
        wire::FeedbackVerdict::Recorded => Disposition::Recorded,
        wire::FeedbackVerdict::Stored => Disposition::Stored,
        wire::FeedbackVerdict::Duplicate => Disposition::Duplicate,
        wire::FeedbackVerdict::Retracted => Disposition::Retracted,
        wire::FeedbackVerdict::NotInExperiment => Disposition::NotInExperiment,
        wire::FeedbackVerdict::Late => Disposition::Late,
        wire::FeedbackVerdict::OutOfRange => Disposition::OutOfRange,
        wire::FeedbackVerdict::Unknown => Disposition::Unknown,
        wire::FeedbackVerdict::Invalid => Disposition::Invalid,
    };
    Some(Receipt { verdict, reason: result.reason, counted: result.counted })
}

fn bounded_text(what: &str, text: String) -> Result<String, Receipt> {
    if text.len() <= TEXT_BYTES_MAX {
        return Ok(text);
    }
    let reason = format!("the {what} has {} bytes, and {TEXT_BYTES_MAX} are allowed", text.len());
    Err(Receipt::with_reason(Disposition::Invalid, reason))
}

#[cfg(test)]
mod tests {
    use strum::VariantArray;

    use super::super::testing::{decision, feedback};
    use super::*;

    #[test]
    fn feedback_comes_back_as_it_was_sent() {
        let saids = [RewardInput::Number(-2.5), RewardInput::Flag(true), RewardInput::Label("cat".into())];
        for reward_input in saids {
            let unit = Some("u".into());
            let metric = Some("basket".parse().unwrap());
            let sent = Feedback {
                reward_input,
                unit,
                metric,
                observed_unix_micros: Some(7),
                item: Some(0),
                ..feedback(3)
            };
            assert_eq!(from_wire(to_wire(sent.clone())), Ok(sent));
        }
        let retraction = Feedback { reward_input: RewardInput::Nothing, retract: true, ..feedback(3) };
        assert_eq!(from_wire(to_wire(retraction.clone())), Ok(retraction));
        for &verdict in Disposition::VARIANTS {
            let receipt = Receipt { counted: true, ..Receipt::with_reason(verdict, "why") };
            assert_eq!(receipt_from_wire(receipt_to_wire(receipt.clone())), Some(receipt));
        }
    }

    #[test]
    fn an_empty_or_malformed_item_is_refused_with_the_reason() {
        let reason = |change: fn(&mut wire::FeedbackItem)| {
            let mut item = to_wire(feedback(3));
            change(&mut item);
            let receipt = from_wire(item).unwrap_err();
            assert_eq!(receipt.verdict, Disposition::Invalid);
            receipt.reason
        };
        assert_eq!(reason(|item| item.said = None), "there is no value, label or flag");
        assert_eq!(
            reason(|item| item.said = Some(WireReward::Value(f64::NAN))),
            "NaN is not a finite number"
        );
        assert!(reason(|item| item.decision = "AAAA".into()).contains("'AAAA' is not a decision id"));
        assert!(reason(|item| item.metric = "a b".into()).starts_with("metric name 'a b' must have"));
        assert_eq!(reason(|item| item.unit = "u".repeat(257)), "the unit has 257 bytes, and 256 are allowed");
        let mut torn = decision(3).to_string();
        torn.pop();
        assert!(from_wire(wire::FeedbackItem { decision: torn, ..Default::default() }).is_err());
    }
}
