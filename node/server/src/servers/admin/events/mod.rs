//! Streams the event history in pages. With `follow`, the stream continues until the client disconnects or
//! the node stops. With `newest`, it goes backwards.

pub(crate) mod displayed;
mod event_scope;
mod event_text;
pub(crate) mod pages;
pub(crate) mod recent_changes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_api::route_out;
use starling_control::catalog::find_kind;
use starling_domain::rollouts::Weights;
use starling_domain::{Event, EventClass, LogIndex, Ordinal, State};
use starling_proto::admin::{EventRecord, EventsRequest};
use starling_raft::log::history::{HistoryGap, HistoryPage, HistoryRecord};
use tokio::sync::mpsc;
use tonic::{Code, Status};

use self::displayed::displayed_event;
use self::event_text::{about, describe, model_of, new_weights};
use self::pages::{EventFilter, HISTORY_LOST, lost_text, lost_time_us, page, page_back};
use super::{ResponseStream, streams};
use crate::caller::Caller;
use crate::node::{Node, RunningNode};
use crate::servers::auth::auth_context::ModelPatterns;
use crate::servers::auth::scope::Scope;

/// Number of events that are read at a time.
const PAGE: usize = 256;
/// Maximum number of events that wait for a slow client.
const WAITING_MAX: usize = 256;
/// Maximum number of events returned by a backward search.
const NEWEST_MAX: usize = 1_000;
/// A route change is described together with the previous weights. This is the maximum number of history files that
/// are searched for those weights.
const FILES_BEFORE_MAX: usize = 2;

pub(super) fn stream(
    node: &Arc<Node>,
    request: EventsRequest,
    caller: Caller,
) -> Result<ResponseStream<EventRecord>, Status> {
    let Caller { models, timeout, .. } = caller.clone();
    streams::followed(node, caller, WAITING_MAX, move |node, sender| async move {
        let request = EventsRequest { about: subject_filter(&request.about), ..request };
        match request.newest {
            0 => send_history(&node, &request, &models, timeout, &sender).await,
            _ => send_newest(&node, &request, &models, timeout, &sender).await,
        }
    })
}

/// Spells a filter such as `models/eta` or `model eta` as events do. A name without a kind stays as it is.
fn subject_filter(about: &str) -> String {
    let Some((kind, name)) = about.trim().split_once(['/', ' ']) else { return about.trim().to_owned() };
    let name = name.trim_start();
    find_kind(kind).map_or_else(|| format!("{kind}/{name}"), |kind| event_text::subject(kind.name, name))
}

fn is_wanted(record: &HistoryRecord, request: &EventsRequest, state: &State) -> bool {
    let is_named = |object: &String| {
        *object == request.about || object.split_once('/').is_some_and(|(_, name)| name == request.about)
    };
    record.principal.as_str().contains(&request.principal)
        && record.event.kind().contains(&request.kind)
        && (request.about.is_empty() || about(&record.event, state).iter().any(is_named))
}

fn is_visible(record: &HistoryRecord, scope: Scope<'_>) -> bool {
    scope.models.are_all() || event_scope::cut(&mut record.event.clone(), record.log_index, scope)
}

/// Sends the matching events from oldest to newest.
async fn send_history(
    node: &Node,
    request: &EventsRequest,
    models: &ModelPatterns,
    timeout: Duration,
    sender: &mpsc::Sender<Result<EventRecord, Status>>,
) -> Result<(), Status> {
    let running = node.running()?;
    let mut applied = running.consensus.watch_applied();
    let mut from = request.from_index;
    let mut last_weights = LastWeights::default();
    loop {
        let state = Arc::clone(&applied.borrow_and_update().state);
        let HistoryPage { records, lost } = page(running, EventFilter::All, from, PAGE, timeout).await?;
        let is_end = records.is_empty();
        let mut converted = Vec::from_iter(lost.iter().map(|gap| lost_record(gap, &records)));

        // The next page starts after both the gaps (ranges of lost events) and the records of this one.
        for gap in lost.iter() {
            from = from.max(gap.indexes.end);
        }

        for mut record in records {
            from = from.max(record.log_index.get() + 1);
            // `cut` redacts what the caller may not see, and returns false if the entire event is hidden.
            if !event_scope::cut(&mut record.event, record.log_index, Scope { state: &state, models }) {
                continue;
            }
            // Unwanted events are converted too, so that the weights they set are remembered.
            let is_wanted = is_wanted(&record, request, &state);
            let record = last_weights.convert_and_update(&record, &state)?;
            if is_wanted {
                converted.push(record);
            }
        }

        converted.sort_by_key(|record| record.log_index);
        for record in converted {
            if sender.send(Ok(record)).await.is_err() {
                return Ok(());
            }
        }

        if !is_end {
            continue;
        }
        if !request.follow {
            return Ok(());
        }
        if applied.changed().await.is_err() {
            return Err(Status::unavailable("this node is stopping"));
        }
    }
}

/// Sends the matching events from newest to oldest. Reads one history file at a time, to bound the memory used.
async fn send_newest(
    node: &Node,
    request: &EventsRequest,
    models: &ModelPatterns,
    timeout: Duration,
    sender: &mpsc::Sender<Result<EventRecord, Status>>,
) -> Result<(), Status> {
    let running = node.running()?;
    let started = Instant::now();
    let state = running.consensus.applied().state;
    let limit = (request.newest as usize).min(NEWEST_MAX);
    let end_index = if request.before_index == 0 { u64::MAX } else { request.before_index };

    let oldest = LogIndex::new(request.from_index);
    let mut records = Vec::new();
    let mut next = Some(LogIndex::new(end_index));
    let mut converted = Vec::new();
    let mut failure = None;
    while let Some(before) = next
        && records.len() < limit
        && started.elapsed() < timeout
    {
        let state = Arc::clone(&state);
        let request = request.clone();
        let models = models.clone();
        let is_wanted = move |record: &HistoryRecord| {
            is_wanted(record, &request, &state)
                && is_visible(record, Scope { state: &state, models: &models })
        };
        let time_left = timeout.saturating_sub(started.elapsed());
        let older =
            match page_back(running, oldest..before, limit - records.len(), time_left, is_wanted).await {
                Ok(older) => older,
                Err(status) => {
                    failure = Some(status);
                    break;
                }
            };

        converted.extend(older.lost.iter().map(|gap| lost_record(gap, &older.records)));
        records.extend(older.records);
        next = older.before;
    }

    // The search only tested copies for visibility, so the records themselves must still be redacted.
    records.retain_mut(|record| {
        event_scope::cut(&mut record.event, record.log_index, Scope { state: &state, models })
    });
    converted.extend(to_wire_reversed(running, &state, &records).await?);
    converted.sort_by_key(|record| std::cmp::Reverse(record.log_index));

    for record in converted {
        if sender.send(Ok(record)).await.is_err() {
            return Ok(());
        }
    }

    // An error or timeout is reported last, so that the client still gets the events found before it.
    match (failure, next) {
        (Some(status), _) => Err(status),
        (None, Some(before)) if records.len() < limit => Err(Status::deadline_exceeded(format!(
            "the search timed out after {timeout:?} at log index {before}; request the events before \
             that index to continue"
        ))),
        (None, _) => Ok(()),
    }
}

/// Builds a placeholder for lost events. It is sent regardless of filters, since any lost event might have matched.
fn lost_record(gap: &HistoryGap, around: &[HistoryRecord]) -> EventRecord {
    EventRecord {
        log_index: gap.last_index(),
        wall_time_us: lost_time_us(gap, around),
        principal: "-".to_owned(),
        class: class_name(gap.class).to_owned(),
        kind: HISTORY_LOST.to_owned(),
        json: serde_json::json!({ "first_index": gap.indexes.start, "last_index": gap.last_index() })
            .to_string(),
        words: lost_text(gap),
        ..EventRecord::default()
    }
}

fn class_name(class: EventClass) -> &'static str {
    match class {
        EventClass::Audit => "audit",
        EventClass::Telemetry => "telemetry",
    }
}

/// Converts events that are ordered from new to old.
pub(super) async fn to_wire_reversed(
    running: &RunningNode,
    state: &Arc<State>,
    found: &[HistoryRecord],
) -> Result<Vec<EventRecord>, Status> {
    let mut last_weights = LastWeights::before(running, state, found).await?;
    let converted: Result<Vec<_>, Status> =
        found.iter().rev().map(|record| last_weights.convert_and_update(record, state)).collect();
    let mut converted = converted?;
    converted.reverse();
    Ok(converted)
}

/// The traffic split of each model, by name, as of the last converted event.
#[derive(Default)]
struct LastWeights(BTreeMap<String, Weights>);

impl LastWeights {
    /// Finds the weights that applied before `found`, which is ordered from new to old. Weights that were set much
    /// earlier, or before a gap in the history, are not found.
    async fn before(
        running: &RunningNode,
        state: &Arc<State>,
        found: &[HistoryRecord],
    ) -> Result<Self, Status> {
        let changed = found
            .iter()
            .map(|record| &record.event)
            .filter(|event| matches!(event, Event::Route(_)) && new_weights(event).is_some());
        let mut missing: BTreeSet<String> =
            changed.filter_map(|event| model_of(event, state)).map(str::to_owned).collect();
        let mut last_weights = Self::default();
        let mut next = found.last().map(|oldest| oldest.log_index);
        for _ in 0..FILES_BEFORE_MAX {
            if missing.is_empty() {
                break;
            }
            let Some(before) = next else { break };

            let filter_state = Arc::clone(state);
            let models = missing.clone();
            let is_wanted = move |record: &HistoryRecord| {
                new_weights(&record.event).is_some()
                    && model_of(&record.event, &filter_state).is_some_and(|model| models.contains(model))
            };
            let older = match page_back(running, LogIndex::default()..before, PAGE, Duration::ZERO, is_wanted)
                .await
            {
                Ok(older) if older.lost.is_empty() => older,
                Err(status) if status.code() != Code::Unavailable => return Err(status),
                // Older events are lost or unavailable. A change can be described without its previous weights.
                _ => break,
            };

            for HistoryRecord { event, .. } in &older.records {
                if let Some((model, weights)) = model_of(event, state).zip(new_weights(event))
                    && missing.remove(model)
                {
                    last_weights.0.insert(model.to_owned(), weights.clone());
                }
            }

            next = older.before;
        }

        Ok(last_weights)
    }

    /// Converts the next event, and remembers the weights that it sets.
    fn convert_and_update(&mut self, record: &HistoryRecord, state: &State) -> Result<EventRecord, Status> {
        let event = &record.event;
        let json = serde_json::to_string(&displayed_event(event))
            .map_err(|error| Status::internal(format!("an event cannot be written as JSON: {error}")))?;
        let name = model_of(event, state);
        let model = name.and_then(|name| state.models.get(name));
        let label = |ordinal: Ordinal| match model {
            Some(model) => route_out::label(model, ordinal),
            None => ordinal.to_string(),
        };
        let words = describe(event, name.and_then(|name| self.0.get(name)), &label);
        if let Some((name, weights)) = name.zip(new_weights(event)) {
            self.0.insert(name.to_owned(), weights.clone());
        }
        Ok(EventRecord {
            log_index: record.log_index.get(),
            log_time_us: record.log_time.as_micros(),
            wall_time_us: record.wall_time.as_unix_micros(),
            principal: record.principal.as_str().into(),
            request_id: record.request_id.to_string(),
            class: class_name(record.class).into(),
            kind: event.kind().into(),
            json,
            words,
            about: about(event, state),
            is_internal: self::event_text::is_internal(event),
        })
    }
}

#[cfg(test)]
mod tests {
    use starling_domain::{LogTime, MemberEvent, NodeId, Principal, RequestId, WallTime};
    use uuid::Uuid;

    use super::*;

    #[test]
    fn events_are_chosen_by_thing_person_and_kind() {
        let record = HistoryRecord {
            log_index: LogIndex::new(7),
            log_time: LogTime::from_micros(0),
            wall_time: WallTime::from_unix_micros(0),
            principal: Principal::named("token:ci"),
            request_id: RequestId::new(Uuid::nil()),
            class: EventClass::Audit,
            event: Event::Member(MemberEvent::NodeDrained { node_id: NodeId::new(1003) }),
        };
        for (about, principal, kind, expected) in [
            ("", "", "", true),
            ("node/1003", "token:ci", "NodeDrained", true),
            ("", "ci", "Node", true),
            ("node 1003", "", "", true),
            (" 1003", "", "", true),
            ("node/100", "", "", false),
            ("model 1003", "", "", false),
            ("", "local", "", false),
            ("", "", "Route", false),
        ] {
            let about = subject_filter(about);
            let principal = principal.to_owned();
            let kind = kind.to_owned();
            let request = EventsRequest { about, principal, kind, ..EventsRequest::default() };
            assert_eq!(is_wanted(&record, &request, &State::default()), expected, "{request:?}");
        }
    }
}
