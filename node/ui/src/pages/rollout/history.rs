//! Shows the events of a rollout, the newest first.

use std::collections::VecDeque;
use std::sync::Arc;

use futures::TryStreamExt;
use itertools::Itertools;
use maud::{Html, html};
use starling_api::rollout_text::{event, measure};
use starling_proto::admin::{Rollout, RolloutHappening, RolloutHistoryRequest, WeightedVersion};
use tonic::Status;

use crate::admin_client::AdminApi;
use crate::cache::BoundedCache;
use crate::formatting::{moment, weight};
use crate::parts::{heading, message};
use crate::view::PageContext;

/// Maximum number of events that are shown.
const DISPLAYED_MAX: usize = 50;

/// Events by the rollout's revision, which changes with each event. So the history is read once per revision, and
/// not for every page view.
pub(crate) type RolloutHistoryCache = BoundedCache<u64, Arc<Vec<RolloutHappening>>, 100>;

pub(super) async fn gather(api: &AdminApi, rollout: &Rollout) -> Result<Arc<Vec<RolloutHappening>>, Status> {
    let cache = &api.leader.rollout_histories;
    let revision = rollout.revision;
    if let Some(known) = cache.get(&revision) {
        return Ok(known);
    }
    let request =
        RolloutHistoryRequest { name: rollout.name.clone(), all_runs: false, newest: DISPLAYED_MAX as u32 };
    let mut events = api.rollout_history(request).await?;
    let mut newest = VecDeque::new();
    while let Some(happening) = events.try_next().await? {
        newest.push_front(happening);
        newest.truncate(DISPLAYED_MAX);
    }
    let newest = Arc::new(Vec::from(newest));
    // A revision is the Raft log index of the rollout's latest event. Only a history that ends there is cached.
    if newest.first().is_some_and(|last| last.log_index == revision) {
        cache.insert(revision, Arc::clone(&newest));
    }
    Ok(newest)
}

pub(super) fn show(
    name: &str,
    history: &Result<Arc<Vec<RolloutHappening>>, Status>,
    view: &PageContext,
) -> Html {
    html! {
        section {
            (heading("History", &format!("starling rollout history {name}")))
            @match history {
                Ok(happenings) => {
                    ol.events { @for happening in happenings.iter() { (item(happening, view)) } }
                    @if happenings.len() >= DISPLAYED_MAX {
                        p.more.soft { "These are the newest " (DISPLAYED_MAX) "." }
                    }
                }
                Err(status) => { p.soft.long { "The history cannot be read: " (status.message()) } }
            }
        }
    }
}

fn item(happening: &RolloutHappening, view: &PageContext) -> Html {
    let numbers: Vec<String> = happening.evidence.iter().map(measure).collect();
    html! {
        li id=(format!("e-{}", happening.log_index)) {
            @match moment(happening.wall_time_us) {
                Some(at) => { (view.time(at)) }
                None => { span {} }
            }
            span.long {
                (event(happening))
                @if !happening.weights.is_empty() { ", " (weights(&happening.weights)) }
                @if !happening.why.is_empty() { ": " (message(&happening.why)) }
                " " span.soft { (happening.principal) }
                @if !numbers.is_empty() { br; span.soft.small { (numbers.join("; ")) } }
            }
        }
    }
}

/// Returns a text such as `v8 75%, v9 25%`.
pub(super) fn weights(weights: &[WeightedVersion]) -> String {
    weights.iter().map(|weighted| format!("{} {}", weighted.version, weight(weighted.weight_ppm))).join(", ")
}
