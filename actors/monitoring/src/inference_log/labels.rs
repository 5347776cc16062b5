//! Turns feedback and labels into entries of the inference log.
//! A verdict is the result of evaluating a feedback item as an experiment's reward. A `Receipt` is the response for one
//! item, with its verdict.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use starling_domain::State;
use starling_domain::decision::Decision;
use starling_proto::record::entry::Entry as OneOf;
use starling_proto::record::{Entry, Label as LabelEntry, Reward};
use starling_resources::ranking::Ranking;
use starling_serving::inference_log::InferenceLogger;

use super::entry::unix_micros;
use super::hashing::Hasher;
use crate::feedback::item::{Disposition, Feedback, Receipt, RewardInput};
use crate::feedback::label::{Label, ParsedFeedback, RequestRef};

/// The entries for the items of one request. Rewards wait here until their verdicts are known.
#[derive(Debug, Default)]
pub struct FeedbackEntries {
    /// Each with the index of its item.
    entries: Vec<(usize, OneOf)>,
}

impl FeedbackEntries {
    /// Prepares the log entries for the items. If `is_allowed` is given, only the models that it accepts get entries.
    ///
    /// Also returns one element for each item: `Ok` with feedback that must still be evaluated as a reward, or `Err`
    /// with the item's final receipt. Such a receipt may report a success, as it does for a stored label.
    pub fn prepare(
        items: Vec<Result<ParsedFeedback, Receipt>>,
        state: &State,
        inference_logger: &InferenceLogger,
        hasher: &Hasher,
        is_allowed: Option<&dyn Fn(&str) -> bool>,
    ) -> (Self, Vec<Result<Feedback, Receipt>>) {
        let visible = state
            .models
            .iter()
            .filter(|model| is_allowed.is_none_or(|is_allowed| is_allowed(model.name.as_str())));
        let names = visible.map(|model| (model.id, model.name.as_str())).collect();
        let models = Models { names, is_limited: is_allowed.is_some(), state, inference_logger, hasher };
        let mut entries = Vec::new();
        let rewards = items.into_iter().enumerate().map(|(index, item)| {
            let mut add = |entry| entries.push((index, entry));
            match item? {
                ParsedFeedback::Feedback(feedback) => {
                    models.log_feedback(&feedback, &mut add).map(|()| feedback)
                }
                ParsedFeedback::Label(label) => Err(models.log_label(&label, &mut add)),
                ParsedFeedback::Click(label, feedback) => {
                    let receipt = models.log_label(&label, &mut add);
                    // A click on a ranked item counts as a reward even if its label could not be logged.
                    let model = models.names.get(&feedback.decision.model_id);
                    if model.is_some_and(|model| Ranking::from_model(state, model).is_some()) {
                        models.log_feedback(&feedback, &mut add).map(|()| feedback)
                    } else {
                        Err(receipt)
                    }
                }
            }
        });
        let rewards = rewards.collect();

        (Self { entries }, rewards)
    }

    /// Writes the verdicts into the rewards, and leaves out the labels of rejected items. `receipts` has one element
    /// for each item.
    pub fn finish(self, receipts: &[Receipt]) -> Vec<Entry> {
        let with_verdict = |(index, mut entry): (usize, OneOf)| {
            let receipt = receipts.get(index)?;
            let verdict = receipt.verdict;
            match &mut entry {
                OneOf::Reward(reward) => reward.verdict = verdict.name().to_owned(),
                // Clicks on items that were not returned are logged, because the quality report counts them.
                _ if receipt.is_not_served() => {}
                _ if matches!(verdict, Disposition::Invalid | Disposition::Unknown) => return None,
                _ => {}
            }
            Some(Entry { entry: Some(entry) })
        };
        self.entries.into_iter().filter_map(with_verdict).collect()
    }
}

/// The models that the caller may send feedback about.
struct Models<'a> {
    /// Keyed by model id.
    names: std::collections::HashMap<u64, &'a str>,
    /// Whether the caller's token is limited to some models.
    is_limited: bool,
    state: &'a State,
    inference_logger: &'a InferenceLogger,
    hasher: &'a Hasher,
}

impl Models<'_> {
    /// Passes the entries for a reward to `add`, if its prediction was sampled for logging. Fails if the caller's
    /// token does not cover the model.
    fn log_feedback(&self, feedback: &Feedback, add: &mut impl FnMut(OneOf)) -> Result<(), Receipt> {
        let Some(model) = self.names.get(&feedback.decision.model_id) else {
            return if self.is_limited { Err(foreign_decision()) } else { Ok(()) };
        };
        if self.inference_logger.rules_for(&feedback.decision).is_none() {
            return Ok(());
        }

        let (value, label) = value_and_label(&feedback.reward_input);
        add(OneOf::Reward(Reward {
            model: (*model).to_owned(),
            decision: feedback.decision.to_string(),
            unix_us: feedback.observed_unix_micros.unwrap_or_else(next_arrival_micros),
            metric: feedback.metric.as_ref().map(ToString::to_string).unwrap_or_default(),
            value,
            label,
            retracted: feedback.retract,
            verdict: String::new(),
        }));

        // A reward entry stores only one time, so a correction with the same `observed_at` could not be recognised as
        // the newer value. Such feedback is therefore also logged as a label, which stores its time of arrival too.
        let observed_unix_micros = feedback.observed_unix_micros;
        if observed_unix_micros.is_some() && feedback.metric.is_none() {
            let reward_input =
                if feedback.retract { RewardInput::Nothing } else { feedback.reward_input.clone() };
            let request = RequestRef::Decision(feedback.decision);
            add(self.label_entry(
                model,
                &Label { request, row: None, item: None, reward_input, observed_unix_micros },
            ));
        }
        Ok(())
    }

    /// Validates a label, and passes its entry to `add` if it can be logged.
    fn log_label(&self, label: &Label, add: &mut impl FnMut(OneOf)) -> Receipt {
        let (id, decision): (Option<u64>, Option<&Decision>) = match &label.request {
            RequestRef::Decision(decision) => (Some(decision.model_id), Some(decision)),
            RequestRef::RequestId { model, .. } => {
                (self.state.models.get(model.as_str()).map(|it| it.id), None)
            }
        };

        let Some((id, model)) = id.and_then(|id| self.names.get_key_value(&id)) else {
            return match &label.request {
                RequestRef::Decision(_) => foreign_decision(),
                RequestRef::RequestId { .. } => Receipt::with_reason(
                    Disposition::Unknown,
                    "'model' names no model that you may ask about",
                ),
            };
        };

        if label.item.is_some() && Ranking::from_model(self.state, model).is_none() {
            return Receipt::with_reason(
                Disposition::Invalid,
                format!("model '{model}' has no `rank`, so it has no items; name the 'row' instead"),
            );
        }
        if !self.inference_logger.is_logged(*id) {
            let reason = format!(
                "model '{model}' has no inference log to store labels in; `capture: {{}}` in its spec turns it on"
            );
            return Receipt::with_reason(Disposition::Invalid, reason);
        }
        if decision.is_some_and(|decision| self.inference_logger.rules_for(decision).is_none()) {
            return Receipt::with_reason(
                Disposition::NotInExperiment,
                "the prediction is not in the logged sample",
            );
        }

        add(self.label_entry(model, label));
        Receipt::plain(match label.reward_input {
            RewardInput::Nothing => Disposition::Retracted,
            // This is a success: the label is stored, but no arm of an experiment is credited.
            _ => Disposition::NotInExperiment,
        })
    }

    fn label_entry(&self, model: &str, label: &Label) -> OneOf {
        let (decision, request_id) = match &label.request {
            RequestRef::Decision(decision) => (decision.to_string(), String::new()),
            RequestRef::RequestId { id, .. } => (String::new(), id.clone()),
        };
        let (value, name) = value_and_label(&label.reward_input);
        let item_key = |id: &String| {
            let rules = self.inference_logger.rules_of(self.state.models.get(model)?.id)?;
            Some(self.hasher.item_key(&rules, &Ranking::from_model(self.state, model)?.items, id.as_bytes()))
        };
        OneOf::Label(LabelEntry {
            model: model.to_owned(),
            decision,
            request_id,
            row: label.row,
            item_key: label.item.as_ref().and_then(item_key).unwrap_or_default(),
            arrived_unix_us: next_arrival_micros(),
            observed_unix_us: label.observed_unix_micros,
            value,
            label: name,
            retracted: label.reward_input == RewardInput::Nothing,
        })
    }
}

/// The receipt for a prediction id whose model does not exist or is hidden from the caller.
fn foreign_decision() -> Receipt {
    Receipt::with_reason(Disposition::Unknown, "it is no decision about a model that you may ask about")
}

fn value_and_label(reward_input: &RewardInput) -> (Option<f64>, String) {
    match reward_input {
        RewardInput::Nothing => (None, String::new()),
        RewardInput::Number(number) => (Some(*number), String::new()),
        RewardInput::Flag(flag) => (Some(f64::from(u8::from(*flag))), flag.to_string()),
        RewardInput::Label(label) => (None, label.clone()),
    }
}

/// Returns the time in microseconds since 1970. It increases with every call, so that the items of a request keep
/// their order.
fn next_arrival_micros() -> u64 {
    static LAST: AtomicU64 = AtomicU64::new(0);
    LAST.fetch_max(unix_micros(SystemTime::now()), Ordering::Relaxed);
    LAST.fetch_add(1, Ordering::Relaxed)
}
