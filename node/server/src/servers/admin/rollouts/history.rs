//! Finds the events of a rollout in the event history.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use starling_domain::rollouts::RolloutEvent;
use starling_domain::{Event, LogIndex};
use starling_proto::admin::{RolloutHappening, RolloutHistoryRequest};
use starling_raft::log::history::{HistoryPage, HistoryRecord};
use tonic::Status;

use super::to_wire::{VersionLabels, outcome_wire};
use crate::caller::{Caller, unknown_rollout};
use crate::node::{Node, RunningNode};
use crate::servers::admin::events::pages::{
    EventFilter, HISTORY_LOST, lost_text, lost_time_us, page, page_back,
};
use crate::servers::admin::{ResponseStream, lists, streams};

/// Number of events that are read at a time.
const PAGE: usize = 256;
/// Maximum number of entries that wait for a slow client.
const WAITING_MAX: usize = 64;

pub(super) fn stream(
    node: &Arc<Node>,
    request: RolloutHistoryRequest,
    caller: Caller,
) -> Result<ResponseStream<RolloutHappening>, Status> {
    streams::stream(node, WAITING_MAX, move |node, sender| async move {
        let running = node.running()?;
        let applied = lists::state(running, false, caller.timeout).await?;
        let known = applied.state.rollouts.get(&request.name);

        // The history may contain a rollout that the state has dropped.
        let first = match known {
            Some(rollout) if !request.all_runs => rollout.started_at.get(),
            _ => 0,
        };

        // A rollout's revision is the Raft log index of its last change, so the search can end there.
        let end = known.map_or(u64::MAX, |rollout| rollout.revision.get() + 1);

        let first = start_of_newest(running, &request, first..end, caller.timeout).await?;
        let mut model = known.map(|rollout| rollout.spec.model.to_string()).unwrap_or_default();
        let mut from = first;
        let mut event_count = 0_u64;
        let mut has_lost = false;
        loop {
            let HistoryPage { records, lost } =
                page(running, EventFilter::Audit, from, PAGE, caller.timeout).await?;
            let is_end = records.is_empty();

            let lost = lost.iter().map(|gap| RolloutHappening {
                log_index: gap.last_index(),
                wall_time_us: lost_time_us(gap, &records),
                kind: HISTORY_LOST.to_owned(),
                why: lost_text(gap),
                ..RolloutHappening::default()
            });

            let mut entries = Vec::from_iter(lost);
            for record in records {
                from = record.log_index.get() + 1;
                let Event::Rollout(event) = &record.event else { continue };
                if event.rollout().is_none_or(|name| name.as_str() != request.name) {
                    continue;
                }
                if let RolloutEvent::RolloutStarted { spec, .. } = event {
                    model = spec.model.to_string();
                }
                if !caller.models.have(&model) {
                    continue;
                }
                let labels = VersionLabels::from_model(&applied.state, &model);
                entries.push(event_wire(&record, event, labels));
                event_count += 1;
            }

            entries.sort_by_key(|entry| entry.log_index);
            for entry in entries {
                has_lost |= entry.kind == HISTORY_LOST;
                if sender.send(Ok(entry)).await.is_err() {
                    return Ok(());
                }
            }

            if is_end || from >= end {
                break;
            }
        }

        // A rollout that exists is not reported as unknown just because all its events are lost.
        let exists_with_lost_events = has_lost && known.is_some() && caller.models.have(&model);
        if event_count == 0 && !exists_with_lost_events {
            Err(unknown_rollout(&request.name).into())
        } else {
            Ok(())
        }
    })
}

/// Returns the index at which the rollout's last `request.newest` events start. If it has fewer events, or `newest`
/// is 0, returns the start of `within`.
async fn start_of_newest(
    running: &RunningNode,
    request: &RolloutHistoryRequest,
    within: Range<u64>,
    timeout: Duration,
) -> Result<u64, Status> {
    let mut remaining = request.newest as usize;
    let mut next = Some(LogIndex::new(within.end));
    while let Some(before) = next.filter(|before| remaining > 0 && before.get() > within.start) {
        let name = request.name.clone();
        let is_wanted = move |record: &HistoryRecord| matches!(&record.event, Event::Rollout(event) if event.rollout().is_some_and(|it| it.as_str() == name));
        let older =
            page_back(running, LogIndex::new(within.start)..before, remaining, timeout, is_wanted).await?;
        remaining = remaining.saturating_sub(older.records.len());
        next = older.before;
        if remaining == 0 {
            return Ok(older
                .records
                .iter()
                .map(|record| record.log_index.get())
                .min()
                .unwrap_or(within.start));
        }
    }
    Ok(within.start)
}

fn event_wire(record: &HistoryRecord, event: &RolloutEvent, labels: VersionLabels<'_>) -> RolloutHappening {
    let base = RolloutHappening {
        log_index: record.log_index.get(),
        log_time_us: record.log_time.as_micros(),
        wall_time_us: record.wall_time.as_unix_micros(),
        principal: record.principal.as_str().to_owned(),
        kind: event.kind().to_owned(),
        ..RolloutHappening::default()
    };

    match event {
        RolloutEvent::RolloutStarted { weights, .. } => {
            RolloutHappening { stage: Some(0), weights: labels.weights(weights), ..base }
        }
        RolloutEvent::RolloutAdvanced { stage, weights, reason, evidence, .. } => RolloutHappening {
            stage: Some(*stage),
            weights: labels.weights(weights),
            why: reason.clone(),
            evidence: labels.measures(evidence),
            ..base
        },
        RolloutEvent::RolloutHeld { reason, evidence, .. } => {
            RolloutHappening { why: reason.clone(), evidence: labels.measures(evidence), ..base }
        }
        RolloutEvent::RolloutPublished { weights, reason, evidence, .. }
        | RolloutEvent::RolloutArmsQuarantined { weights, reason, evidence, .. } => RolloutHappening {
            weights: labels.weights(weights),
            why: reason.clone(),
            evidence: labels.measures(evidence),
            ..base
        },
        RolloutEvent::RolloutFinished { ending, weights, reason, evidence, .. } => RolloutHappening {
            ending: outcome_wire(*ending).into(),
            weights: labels.weights(weights),
            why: reason.clone(),
            evidence: labels.measures(evidence),
            ..base
        },
        RolloutEvent::RolloutArmsSet { weights, .. } => {
            RolloutHappening { weights: labels.weights(weights), ..base }
        }
        RolloutEvent::RolloutLearningDropped { rewards, .. } => {
            RolloutHappening { rewards_dropped: Some(*rewards), ..base }
        }
        RolloutEvent::RolloutMeasured { verdict, .. } => {
            RolloutHappening { why: starling_rollouts::rollout::quality_gate::verdict_text(verdict), ..base }
        }
        RolloutEvent::RolloutApproved { .. }
        | RolloutEvent::RolloutPaused { .. }
        | RolloutEvent::RolloutResumed { .. }
        | RolloutEvent::FeedbackRecorded { .. } => base,
    }
}
