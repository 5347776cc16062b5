//! Evaluates all alerts and returns the changed episodes for the Raft log. Does no I/O.
//!
//! Episodes are stored as the `details` of the alert's resource. `about` is a subject's name, such as `model digits`.
//! An alert is clear when its value is back to normal.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use starling_domain::resources::{Detail, DetailUpdate};
use starling_domain::{LogTime, Resource, State};
use starling_resources::all_of;
use starling_resources::document::spec_of;
use starling_resources::signals::{Per, Reading, describe_window, name_of};
use starling_strings::list_first;

use super::condition::{AlertCondition, Bound, ConditionTest, NoData};
use super::episode::{AlertNotice, AlertState, AlertTiming, Episode, Evaluation, Transition, next};
use super::readings::{EvaluationContext, Readings, window_suffix};
use super::{Alert, Silence, team_scope};

/// Number of names that [`short_list`] spells out.
const NAMED_MAX: usize = 3;
pub(super) const NO_LONGER_MET: &str = "the condition is no longer met";

/// The document of an alert, parsed once for each revision.
#[derive(Debug)]
pub(super) struct AlertPolicy {
    pub alert: Alert,
    pub condition: AlertCondition,
}

pub(super) struct ParsedAlert {
    pub resource: Arc<Resource>,
    pub policy: Arc<AlertPolicy>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct EvaluationTime {
    /// The clock of the Raft log, which never jumps.
    pub log_time: LogTime,
    /// The wall clock, for times that users see and for silences.
    pub wall: Timestamp,
}

impl EvaluationTime {
    fn elapsed_since(self, log_micros: u64) -> Duration {
        Duration::from_micros(self.log_time.as_micros().saturating_sub(log_micros))
    }
}

/// Returns the changed episodes of all alerts.
pub(super) fn evaluate(
    alerts: &[ParsedAlert],
    silences: &[Silence],
    context: &mut EvaluationContext<'_>,
    now: EvaluationTime,
) -> Vec<DetailUpdate> {
    let mut updates = Vec::new();
    for alert in alerts {
        if alert.resource.is_terminating {
            updates.extend(alert.resource.details.iter().map(|(about, detail)| alert.end(about, detail)));
        } else {
            alert.evaluate_alert(silences, context, now, &mut updates);
        }
    }
    notify_resolution_once(alerts, &mut updates);
    updates.into_iter().filter_map(|update| update.detail_update()).collect()
}

struct EpisodeUpdate<'a> {
    alert: &'a ParsedAlert,
    about: Arc<str>,
    episode: Episode,
    /// Whether this update deletes the episode.
    is_last: bool,
}

impl EpisodeUpdate<'_> {
    fn detail_update(&self) -> Option<DetailUpdate> {
        let key = self.alert.resource.key.clone();
        let uid = self.alert.resource.uid;
        // The log index at which the episode was last written, or zero if it is new.
        let after =
            self.alert.resource.details.get(&self.about).map(|detail| detail.index).unwrap_or_default();
        let text = serde_json::to_string(&self.episode).ok()?.into();
        Some(DetailUpdate { key, uid, about: Arc::clone(&self.about), after, text, is_last: self.is_last })
    }
}

impl ParsedAlert {
    fn evaluate_alert<'a>(
        &'a self,
        silences: &[Silence],
        context: &mut EvaluationContext<'_>,
        now: EvaluationTime,
        updates: &mut Vec<EpisodeUpdate<'a>>,
    ) {
        let condition = &self.policy.condition;
        let details = &self.resource.details;
        let readings = ConditionReadings::read_from(condition, context);
        for index in readings.indexes(condition) {
            let reading = &readings.first.all[index];
            let stored = details.get(&*reading.about);
            let (holds, is_clear) = readings.verdict(condition, index);
            if stored.is_none() && holds != Some(true) {
                continue;
            }
            let is_silenced = self.is_silenced(silences, &reading.about, now);
            let evaluation = Evaluation { holds, is_clear, is_silenced };
            let reason = || readings.describe(condition, index);
            updates.extend(self.next_update(&reading.about, stored, evaluation, now, reason));
        }

        // A condition no longer holds for a subject that is gone, or for a fact that is no longer reported.
        for (about, detail) in details {
            let has_reading =
                readings.first.all.binary_search_by(|reading| (*reading.about).cmp(about)).is_ok();
            if !has_reading || !condition.applies_to(name_of(about)) {
                let is_silenced = self.is_silenced(silences, about, now);
                let evaluation = Evaluation { holds: Some(false), is_clear: true, is_silenced };
                updates.extend(
                    self.next_update(about, Some(detail), evaluation, now, || NO_LONGER_MET.to_owned()),
                );
            }
        }
    }

    /// Whether the alert is silenced for this subject, or names no contacts.
    fn is_silenced(&self, silences: &[Silence], about: &str, now: EvaluationTime) -> bool {
        let name = self.resource.key.name.as_str();
        self.policy.alert.notify.is_empty()
            || silences.iter().any(|silence| silence.covers(name, about, now.wall))
    }

    /// Advances the episode of one subject, whose record in the Raft log is `stored`. `None` if nothing changes.
    fn next_update(
        &self,
        about: &str,
        stored: Option<&Detail>,
        evaluation: Evaluation,
        now: EvaluationTime,
        reason: impl Fn() -> String,
    ) -> Option<EpisodeUpdate<'_>> {
        let alert = &self.policy.alert;
        let condition = &self.policy.condition;
        let episode = stored.and_then(Episode::read);

        // A newer binary has written this episode and will continue it.
        if stored.is_some() && episode.is_none() {
            return None;
        }

        // Work out what the contacts know already. `notified_at` is the log index of the first notification, and
        // `notified_last` is the time of the latest one.
        let record = stored.zip(episode.as_ref());
        let notified_at = record.and_then(|(detail, episode)| first_notification(detail, episode));
        let notified_last = match record {
            Some((detail, episode)) if notified_at.is_some() => Some(episode.last_notified(detail)),
            _ => None,
        };
        let before = record.map(|(detail, episode)| {
            let time_in_state = now.elapsed_since(detail.at.as_micros());
            (episode.state, time_in_state, notified_last.map(|micros| now.elapsed_since(micros)))
        });
        let timing = AlertTiming {
            held_for: condition.held_for,
            clear_for: condition.clear_for,
            repeat: alert.repeats_after(),
        };

        // Detect contacts that were added to the alert while it was firing.
        let still_firing = episode.as_ref().filter(|episode| {
            episode.state == AlertState::Firing && evaluation.holds == Some(true) && !evaluation.is_silenced
        });
        let is_new = |name: &String| still_firing.is_some_and(|episode| !episode.notify.contains(name));
        let has_new_contacts = notified_at.is_some() && alert.notify.iter().any(is_new);
        let (state, notice, is_last) = match next(before, evaluation, timing) {
            // The old contacts are notified that the alert is resolved. The next round notifies the new ones
            // that it fires.
            Transition::Stay if has_new_contacts => (AlertState::Firing, Some(AlertNotice::IsOver), false),
            Transition::Stay => return None,
            Transition::Forget => (AlertState::Over, None, true),
            Transition::Become(state, notice) => (state, notice, state == AlertState::Over),
        };

        let since = episode.as_ref().map_or_else(|| seconds(now.wall), |episode| episode.since.clone());

        // Contacts that were notified of the start are also notified of the end, even if the alert now names
        // others.
        let (severity, notify, runbook) = match episode {
            Some(previous) if notified_at.is_some() => (previous.severity, previous.notify, previous.runbook),
            _ => (alert.severity, alert.notify.clone(), alert.runbook.clone()),
        };

        let reason = match (state, notice) {
            (AlertState::Firing, Some(AlertNotice::IsOver)) => {
                "the alert is still firing, but its contacts have changed; the new contacts are notified next"
                    .to_owned()
            }
            _ => reason(),
        };

        // If this update sends a message, the time of its own log entry is the time of the latest notification.
        let notified_last = if notice.is_none() { notified_last } else { None };
        let episode = Episode {
            state,
            since,
            why: reason,
            severity,
            notify,
            runbook,
            notice,
            told: notified_at,
            notified_last,
        };
        Some(EpisodeUpdate { alert: self, about: about.into(), episode, is_last })
    }

    /// Ends an episode because its alert is being deleted.
    fn end(&self, about: &Arc<str>, detail: &Detail) -> EpisodeUpdate<'_> {
        let alert = &self.policy.alert;
        let stored = Episode::read(detail);
        let notified_at = stored.as_ref().and_then(|episode| episode.notified_at(detail.index));
        let episode = Episode {
            state: AlertState::Over,
            since: stored.as_ref().map(|stored| stored.since.clone()).unwrap_or_default(),
            why: "the alert was deleted".to_owned(),
            severity: stored.as_ref().map_or(alert.severity, |stored| stored.severity),
            notify: stored.map(|stored| stored.notify).unwrap_or_default(),
            runbook: None,
            notice: notified_at.map(|_| AlertNotice::IsOver),
            told: notified_at,
            notified_last: None,
        };
        EpisodeUpdate { alert: self, about: Arc::clone(about), episode, is_last: true }
    }
}

/// Returns the log index at which the episode's current contacts were first notified, if they were.
fn first_notification(detail: &Detail, episode: &Episode) -> Option<u64> {
    // `Firing` with the notice `IsOver` marks a change of contacts: the old ones have got their last message,
    // and the new ones have not been notified yet.
    let is_handed_over = episode.state == AlertState::Firing && episode.notice == Some(AlertNotice::IsOver);
    if is_handed_over { None } else { episode.notified_at(detail.index) }
}

/// Lists the first few names, and the number of the others.
pub fn short_list(names: &[&str]) -> String {
    list_first(names, NAMED_MAX)
}

/// Formats a time in RFC 3339, in whole seconds.
pub(super) fn seconds(at: Timestamp) -> String {
    let rounded = jiff::TimestampRound::new().smallest(jiff::Unit::Second).mode(jiff::RoundMode::Trunc);
    at.round(rounded).unwrap_or(at).to_string()
}

/// If several alerts were reported together, only the last one to end sends a message.
fn notify_resolution_once(alerts: &[ParsedAlert], updates: &mut [EpisodeUpdate<'_>]) {
    if !updates.iter().any(|update| update.episode.notice == Some(AlertNotice::IsOver)) {
        return;
    }
    // The number of open episodes, by the log entry of their first notification and its contacts.
    let mut open: HashMap<(u64, Vec<String>), i64> = HashMap::new();
    for detail in alerts.iter().flat_map(|alert| alert.resource.details.values()) {
        let Some(episode) = Episode::read(detail) else { continue };
        if let Some(notified_at) = episode.notified_at(detail.index) {
            *open.entry((notified_at, episode.notify)).or_default() += 1;
        }
    }
    let key = |episode: &Episode| Some((episode.told?, episode.notify.clone()));
    // Subtract the episodes that end now.
    for ended in
        updates.iter().filter(|update| update.is_last || update.episode.notice == Some(AlertNotice::IsOver))
    {
        if let Some(left) = key(&ended.episode).and_then(|key| open.get_mut(&key)) {
            *left -= 1;
        }
    }
    // Suppress the message while another episode of the same group is still open.
    for ended in updates.iter_mut().filter(|update| update.episode.notice == Some(AlertNotice::IsOver)) {
        if key(&ended.episode).is_some_and(|key| open.get(&key).is_some_and(|left| *left > 0)) {
            ended.episode.notice = None;
        }
    }
}

/// Readings for one condition. All of them list the same subjects in the same order.
pub(super) struct ConditionReadings {
    /// The readings over the condition's window, or over the long window of its first burn rate.
    pub first: Rc<Readings>,
    /// The readings over the long and the short window of each burn rate.
    burns: Vec<(Rc<Readings>, Rc<Readings>)>,
}

impl AlertCondition {
    pub(crate) fn applies_to(&self, name: &str) -> bool {
        self.only.as_ref().is_none_or(|only| super::is_about(only, name))
    }

    /// Whether the condition may apply to a version or segment of this model.
    pub fn covers_model(&self, model: &str) -> bool {
        let Some(only) = &self.only else { return true };
        // `only` is a pattern of the form `MODEL [VERSION [SEGMENT]]`, such as `digits v2 country=DE`.
        let model_pattern = only.split(' ').next().unwrap_or_default();
        // A `*` may reach past the model's name, as in `dig*country=DE`, so only the text before it is compared.
        match model_pattern.split_once('*') {
            Some((start, _)) if only.contains([' ', '=']) => model.starts_with(start),
            _ => super::matches_pattern(model_pattern, model),
        }
    }
}

impl ConditionReadings {
    pub(super) fn read_from(condition: &AlertCondition, context: &mut EvaluationContext<'_>) -> Self {
        let mut read_window = |over| {
            let readings =
                context.readings_of(condition.signal, condition.custom_metric, condition.per, over);
            team_scope::restrict(readings, condition, context)
        };
        match &condition.test {
            ConditionTest::Bound { over, .. } => Self { first: read_window(*over), burns: Vec::new() },
            ConditionTest::Burn { rates } => {
                let burns: Vec<_> =
                    rates.iter().map(|rate| (read_window(rate.long), read_window(rate.short))).collect();
                let first = burns.first().map(|(long, _)| Rc::clone(long)).unwrap_or_default();
                Self { first, burns }
            }
        }
    }

    /// Indexes of the readings to which the condition applies.
    pub(super) fn indexes(&self, condition: &AlertCondition) -> Vec<usize> {
        let all = &self.first.all;
        match &condition.only {
            // The pattern names exactly one subject, so a binary search finds it. A scan would be slow with thousands
            // of alerts and models.
            Some(only)
                if !only.contains('*')
                    && !matches!(condition.per, Per::Version | Per::Segment | Per::Caller) =>
            {
                let kind = all.first().map(|reading| reading.subject.kind()).unwrap_or_default();
                let about = format!("{kind} {only}");
                all.binary_search_by(|reading| (*reading.about).cmp(&about)).into_iter().collect()
            }
            Some(_) => (0..all.len()).filter(|index| condition.applies_to(all[*index].name())).collect(),
            None => (0..all.len()).collect(),
        }
    }

    /// Whether the condition holds (`None` if that is unknown), and whether the alert is clear.
    pub(super) fn verdict(&self, condition: &AlertCondition, index: usize) -> (Option<bool>, bool) {
        let (holds, is_clear) = self.verdict_on_available_data(condition, index);
        if self.first.all[index].is_incomplete {
            // Incomplete data may fire an alert, but cannot show that the problem is gone.
            (holds.filter(|holds| *holds), false)
        } else {
            (holds, is_clear)
        }
    }

    /// Returns `(holds, is_clear)` like [`Self::verdict`], without asking whether the reading lacks some of its data.
    fn verdict_on_available_data(&self, condition: &AlertCondition, index: usize) -> (Option<bool>, bool) {
        let ConditionTest::Bound { bound, .. } = &condition.test else {
            return self.burn_verdict(condition, index);
        };
        let reading = &self.first.all[index];
        let value = match (known_value(reading, condition), condition.no_data) {
            (Some(value), _) => value,
            (None, NoData::Keep) => return (None, false),
            // A node that has not reported may know the value.
            (None, _) if !self.first.is_complete => return (None, false),
            (None, NoData::Zero) => 0.0,
            (None, NoData::Fire) => return (Some(true), false),
            (None, NoData::Clear) => return (Some(false), true),
        };
        // A sum may be low only because a node has not reported its part.
        let lacks_requests = condition.signal.is_request_metric() && !self.first.is_complete;
        let lacks_usage = condition.signal.is_usage() && reading.is_incomplete;
        if bound.is_low() && (lacks_requests || lacks_usage) {
            return (None, false);
        }
        // An estimate fires only if its whole interval is beyond the limit, and resolves only when the estimate
        // itself is back within it. In between, the alert keeps its state.
        let (low, high) = known_value(reading, condition).and(reading.interval).unwrap_or((value, value));
        let is_clear = condition.clear.map_or_else(|| !bound.holds(value), |clear: Bound| clear.holds(value));
        (Some(bound.holds_throughout(low, high)), is_clear)
    }

    /// Returns `(holds, is_clear)` for a condition on the burn rate of an error budget.
    fn burn_verdict(&self, condition: &AlertCondition, index: usize) -> (Option<bool>, bool) {
        let ConditionTest::Burn { rates } = &condition.test else { return (None, false) };
        let mut is_known = false;
        for (rate, (long, short)) in rates.iter().zip(&self.burns) {
            let Some(long_window_ratio) = known_value(&long.all[index], condition) else { continue };
            is_known = true;
            // If the short window has no requests, the budget is not being used up.
            if long_window_ratio > rate.ratio
                && short.all[index].value.is_some_and(|value| value > rate.ratio)
            {
                return (Some(true), false);
            }
        }
        match condition.no_data {
            _ if is_known => (Some(false), true),
            NoData::Keep => (None, false),
            _ if !self.first.is_complete => (None, false),
            NoData::Fire => (Some(true), false),
            NoData::Zero | NoData::Clear => (Some(false), true),
        }
    }

    /// Describes the values and limits, such as `errorRatio is 2%, of 340 requests over 5m
    /// (threshold: above 1%)`.
    pub(super) fn describe(&self, condition: &AlertCondition, index: usize) -> String {
        let reading = &self.first.all[index];
        let signal = condition.signal;
        match &condition.test {
            ConditionTest::Bound { .. } if signal.unit() == starling_resources::signals::Unit::Fact => {
                reading.reason.clone()
            }
            ConditionTest::Bound { over, bound } => {
                let limit = bound.describe(signal.unit());
                let min_requests = condition.min_requests;
                let too_few_note = if reading.value.is_some() && reading.requests < min_requests {
                    format!("; fewer than minRequests: {min_requests}")
                } else {
                    String::new()
                };

                let window =
                    if reading.reason.is_empty() || (signal.is_request_metric() && reading.value.is_some()) {
                        window_suffix(signal, *over)
                    } else {
                        String::new()
                    };
                format!(
                    "{}{window} (threshold: {limit}{too_few_note})",
                    reading.describe_as(signal, condition.metric_name())
                )
            }
            ConditionTest::Burn { rates } => {
                let rate_descriptions = rates.iter().zip(&self.burns).map(|(rate, (long, _))| {
                    let limit = signal.unit().format_amount(rate.ratio);
                    format!(
                        "{} over {} (threshold: above {limit})",
                        long.all[index].describe(signal),
                        describe_window(rate.long)
                    )
                });
                rate_descriptions.collect::<Vec<_>>().join("; ")
            }
        }
    }
}

/// The value of a reading; `None` if it is unknown or based on too few requests.
fn known_value(reading: &Reading, condition: &AlertCondition) -> Option<f64> {
    if reading.requests >= condition.min_requests { reading.value } else { None }
}

/// Returns all silences except those that only a newer binary can read.
pub(super) fn silences(state: &State) -> Vec<Silence> {
    all_of::<Silence>(state).filter_map(|resource| spec_of(resource)).collect()
}
