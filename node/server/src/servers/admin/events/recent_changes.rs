//! Finds the last change to an object before one of its problems started, so that the overview can show a likely cause.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_domain::rollouts::RolloutPhase;
use starling_domain::{Event, LogIndex, ResourceEvent, RolloutEvent, State, WallTime};
use starling_monitoring::alerts::{ObjectRef, Problem};
use starling_proto::admin::Change;
use starling_raft::log::history::HistoryRecord;
use tonic::{Code, Status};

use super::event_text::about;
use super::pages::{EventFilter, index_after, page, page_back};
use super::to_wire_reversed;
use crate::node::RunningNode;

/// A change may be the cause if it happened at most this long before the problem.
const CAUSE_WINDOW: Duration = Duration::from_mins(10);
/// The start times of problems have a resolution of one second.
const START_TIME_RESOLUTION: Duration = Duration::from_secs(1);
/// Maximum number of history files that are searched for one change.
const FILES_MAX: usize = 2;
/// Time budget of one overview for finding changes. The next overview finds the remaining ones.
const SEARCH_MAX: Duration = Duration::from_secs(1);
const CACHE_ENTRIES_MAX: usize = 1_000;

/// Search results by object and problem start. The history is immutable, so they never become stale.
#[derive(Default)]
pub(crate) struct ChangeCache(Mutex<HashMap<(String, u64), Option<Change>>>);

/// Adds the preceding change to each problem's `finding`, which is its message for the client. For a rollout that is
/// *held* (waiting for a user), also sets the time at which the problem started.
pub(crate) async fn add(
    cache: &ChangeCache,
    running: &RunningNode,
    state: &Arc<State>,
    problems: &mut [Problem],
) {
    let started = Instant::now();
    for Problem { subject, finding } in problems {
        if started.elapsed() > SEARCH_MAX {
            return;
        }

        if finding.signal == "rolloutHeld" {
            finding.since_unix_us = held_since(running, state, &finding.name).await;
        }
        // A model's problem without a known start is searched from the end of this minute.
        let this_minute =
            subject.model_name().map(|_| starling_timing::unix_micros().next_multiple_of(60_000_000));
        let Some(since) = finding.since_unix_us.or(this_minute) else { continue };

        let key = (changed_object(subject), since);
        let cached = cache.0.lock().get(&key).cloned();
        finding.change = match cached {
            Some(change) => change,
            None => match change_before(running, state, &key.0, since).await {
                Ok(change) => {
                    let mut cache = cache.0.lock();
                    if cache.len() >= CACHE_ENTRIES_MAX {
                        cache.clear();
                    }
                    cache.insert(key, change.clone());
                    change
                }
                // The node is still fetching its history, which is a finding of its own.
                Err(status) if status.code() == Code::Unavailable => return,
                Err(status) => {
                    tracing::warn!(%status, "cannot search the event history for changes before a problem");
                    return;
                }
            },
        };
    }
}

/// Returns when a rollout stopped running, in Unix microseconds: the time of the log entry that last changed it.
async fn held_since(running: &RunningNode, state: &State, rollout: &str) -> Option<u64> {
    // No Raft log entry records when a running rollout started to wait for a user.
    let revision =
        state.rollouts.get(rollout).filter(|rollout| rollout.phase != RolloutPhase::Running)?.revision;
    let records = page(running, EventFilter::Audit, revision.get(), 1, Duration::ZERO).await.ok()?.records;
    let record = records.first().filter(|record| record.log_index == revision)?;
    Some(record.wall_time.as_unix_micros())
}

/// Names the object whose changes matter. Changes of a version are those of its model.
fn changed_object(subject: &ObjectRef) -> String {
    match subject.model_name() {
        Some(model) => format!("model/{model}"),
        None => format!("{}/{}", subject.kind(), subject.name()),
    }
}

/// Finds the object's last change within `CAUSE_WINDOW` before `since`, which is in Unix microseconds.
async fn change_before(
    running: &RunningNode,
    state: &Arc<State>,
    changed_object: &str,
    since: u64,
) -> Result<Option<Change>, Status> {
    let micros = |time: Duration| starling_timing::as_micros(time);
    let times =
        since.saturating_sub(micros(CAUSE_WINDOW))..since.saturating_add(micros(START_TIME_RESOLUTION));
    let mut next = Some(index_after(running, WallTime::from_unix_micros(times.end)).await?);
    for _ in 0..FILES_MAX {
        let Some(before) = next else { break };

        let filter_state = Arc::clone(state);
        let changed_object = changed_object.to_owned();
        let times = times.clone();
        let is_wanted = move |record: &HistoryRecord| {
            times.contains(&record.wall_time.as_unix_micros())
                && is_change(&record.event)
                && about(&record.event, &filter_state).contains(&changed_object)
        };
        let older = page_back(running, LogIndex::default()..before, 1, Duration::ZERO, is_wanted).await?;
        let newest = older.records.get(..1).unwrap_or_default();
        if let Some(event) = to_wire_reversed(running, state, newest).await?.pop() {
            let log_index = event.log_index;
            let unix_us = event.wall_time_us;
            let words = event.words;
            return Ok(Some(Change { log_index, unix_us, words }));
        }

        next = older.before;
    }
    Ok(None)
}

/// Whether the event may have caused a problem. Status updates, holds and pauses count as effects of problems.
fn is_change(event: &Event) -> bool {
    !matches!(
        event,
        Event::Resource(ResourceEvent::ResourceStatusesSet { .. } | ResourceEvent::ResourceDetailsSet { .. })
            | Event::Rollout(RolloutEvent::RolloutHeld { .. } | RolloutEvent::RolloutPaused { .. })
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_changes_with_its_model_and_what_is_held_is_no_cause() {
        assert_eq!(changed_object(&ObjectRef::version("eta", "v5")), "model/eta");
        assert_eq!(changed_object(&ObjectRef::Node(starling_domain::NodeId::new(1003))), "node/1003");
        let name = || "eta-v5".parse().unwrap();
        let held = RolloutEvent::RolloutHeld { name: name(), reason: String::new(), evidence: Vec::new() };
        assert!(!is_change(&Event::Rollout(held)));
        assert!(is_change(&Event::Rollout(RolloutEvent::RolloutResumed { name: name() })));
    }
}
