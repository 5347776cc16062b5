//! Parses feedback items into rewards and ground-truth labels. A reward counts in an experiment, and is rejected if it
//! arrives too late. A [`Label`] is only stored in the inference log, so it is accepted at any time. A [`Decision`] is
//! a prediction id.

use starling_domain::NodeId;
use starling_domain::decision::Decision;
use starling_proto::feedback::{FeedbackItem, LabelTarget};
use starling_serving::served_lists::fingerprint;

use super::item::{Disposition, Feedback, Receipt, RewardInput};
use super::wire::{from_wire, reward_from_wire};

/// The node in the id of a prediction that a batch job has made. No real node has this id.
pub const BATCH_NODE: NodeId = NodeId::new(0);
/// The maximum length of a request id. The `forget` command, which erases data, sends thousands of ids in one message.
pub const REQUEST_ID_BYTES_MAX: usize = 256;

#[derive(Debug, Clone, PartialEq)]
pub struct Label {
    pub request: RequestRef,
    /// Position of the row in its request; `None` for all rows.
    pub row: Option<u32>,
    /// For a ranking request, the id of the returned item that the label is for. It is an alternative to `row`.
    pub item: Option<String>,
    /// The value of the label. [`RewardInput::Nothing`] retracts the label.
    pub reward_input: RewardInput,
    /// When the outcome became known, according to the sender; microseconds since 1970.
    pub observed_unix_micros: Option<u64>,
}

/// Identifies the request that a label is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestRef {
    Decision(Decision),
    /// The `id` that the client gave the request.
    RequestId {
        model: String,
        id: String,
    },
}

/// One item of a feedback request.
#[derive(Debug, Clone, PartialEq)]
pub enum ParsedFeedback {
    /// A label that is also a reward, if an experiment runs.
    Feedback(Feedback),
    Label(Label),
    /// A positive label for one item of a ranking. It also counts as the reward of the request that returned the item.
    Click(Label, Feedback),
}

impl ParsedFeedback {
    /// Returns a receipt with the reason if the message is not valid.
    pub fn from_wire(mut item: FeedbackItem) -> Result<Self, Receipt> {
        let is_batch_prediction =
            || item.decision.parse::<Decision>().is_ok_and(|decision| decision.node == BATCH_NODE);
        // Batch jobs take part in no experiment, so feedback about their predictions is turned into a label.
        if item.label_for.is_none() && is_batch_prediction() {
            let decision = std::mem::take(&mut item.decision);
            item.label_for = Some(LabelTarget { decision, ..LabelTarget::default() });
        }
        match item.label_for.take() {
            None => from_wire(item).map(Self::Feedback),
            Some(target) if target.label_only => label(target, item).map(Self::Label),
            Some(target) => label(target, item).map(Self::click_or_label),
        }
    }

    /// Turns a positive label for a ranked item into a click. A negative label or a retraction stays a plain label: the
    /// first reward of a request is final, so it would block a later click on another item.
    fn click_or_label(label: Label) -> Self {
        let is_click = matches!(label.reward_input, RewardInput::Flag(true))
            || matches!(label.reward_input, RewardInput::Number(value) if value > 0.0);
        match label.request {
            RequestRef::Decision(decision)
                if is_click && label.item.is_some() && decision.node != BATCH_NODE =>
            {
                let reward_input = label.reward_input.clone();
                let observed_unix_micros = label.observed_unix_micros;
                let item = label.item.as_ref().map(|id| fingerprint(id.as_bytes()));
                Self::Click(
                    label,
                    Feedback {
                        decision,
                        metric: None,
                        reward_input,
                        unit: None,
                        retract: false,
                        observed_unix_micros,
                        item,
                    },
                )
            }
            _ => Self::Label(label),
        }
    }
}

fn label(target: LabelTarget, item: FeedbackItem) -> Result<Label, Receipt> {
    let invalid = |reason: &str| Receipt::with_reason(Disposition::Invalid, reason);
    if !item.decision.is_empty() {
        return Err(invalid("`decision` must be empty if `label_for` is set"));
    }
    if !item.metric.is_empty() || !item.unit.is_empty() {
        return Err(invalid("'metric' and 'unit' are for experiments, which do not count this label"));
    }
    let LabelTarget { decision, model, request_id, row, item: item_id, label_only: _ } = target;
    if !item_id.is_empty() && row.is_some() {
        return Err(invalid("only one of 'item' and 'row' may be there"));
    }

    let request = if request_id.is_empty() || !decision.is_empty() {
        RequestRef::Decision(decision.parse().map_err(|error| invalid(&format!("{error}")))?)
    } else if model.is_empty() {
        return Err(invalid("'request_id' needs 'model', because models may share request ids"));
    } else if request_id.len() > REQUEST_ID_BYTES_MAX {
        let bytes = request_id.len();
        return Err(invalid(&format!(
            "the request id has {bytes} bytes, and {REQUEST_ID_BYTES_MAX} are allowed"
        )));
    } else {
        RequestRef::RequestId { model, id: request_id }
    };

    if row.is_some_and(|row| i32::try_from(row).is_err()) {
        return Err(invalid("'row' is larger than any request; it is the position in the request, from 0"));
    }

    // `said` is the number, flag or text that the client has sent.
    let reward_input = match reward_from_wire(item.said, item.retract)? {
        _ if item.retract => RewardInput::Nothing,
        RewardInput::Label(label) if label.is_empty() => return Err(invalid("the label is empty")),
        reward_input => reward_input,
    };
    Ok(Label {
        request,
        row,
        item: Some(item_id).filter(|id| !id.is_empty()),
        reward_input,
        observed_unix_micros: Some(item.observed_unix_us).filter(|micros| *micros > 0),
    })
}
