//! The stages of a rollout as a row of steps.

use std::ops::Range;

use jiff::Timestamp;
use maud::{Html, html};
use starling_domain::rollouts::MANUAL_PROMOTION_REASON;
use starling_proto::admin::{Rollout, RolloutEnding, RolloutHappening, RolloutStage, StageKind};
use starling_resources::duration;

use super::candidate;
use crate::formatting::{moment, weight};
use crate::view::PageContext;

/// More steps would not fit on a phone.
const DISPLAYED_MAX: usize = 6;

/// Renders nothing for a rollout with a single stage, because there is no progress between stages to show.
pub(super) fn show(rollout: &Rollout, happened: &[RolloutHappening], view: &PageContext) -> Html {
    let count = rollout.stages.len();
    let present = rollout.stage as usize;
    let visible = window(count, present);
    html! {
        @if count > 1 {
            ol.steps {
                @for index in visible.clone() {
                    @if let Some(stage) = rollout.stages.get(index) {
                        @let (state, text) = state(rollout, index, stage, happened);
                        li class=[(state == StageState::Done).then_some("done")]
                            aria-current=[(state == StageState::Present).then_some("step")] {
                            b { (label(rollout, stage)) }
                            @if let Some(at) = entered(happened, index) && index <= present {
                                (view.time(at)) ", "
                            }
                            (text)
                        }
                    }
                }
            }
            @if visible.len() < count { p.more.soft { "Stage " (present + 1) " of " (count) } }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StageState {
    Done,
    Present,
    /// A stage that was not reached, or in which the rollout was rolled back or aborted.
    Open,
}

fn state(
    rollout: &Rollout,
    index: usize,
    stage: &RolloutStage,
    happened: &[RolloutHappening],
) -> (StageState, String) {
    let present = rollout.stage as usize;
    match rollout.ending() {
        _ if index < present => (StageState::Done, outcome(happened, index)),
        _ if index > present => (StageState::Open, length(stage)),
        RolloutEnding::None => (StageState::Present, "now".to_owned()),
        RolloutEnding::Promoted | RolloutEnding::Completed | RolloutEnding::Undone => {
            (StageState::Done, outcome(happened, index))
        }
        RolloutEnding::RolledBack | RolloutEnding::Aborted => (StageState::Open, "ended here".to_owned()),
    }
}

/// Describes how a stage was left: by its checks, or by a user's promotion. `happened` has the newest events first.
fn outcome(happened: &[RolloutHappening], index: usize) -> String {
    let leaves_stage = |event: &&RolloutHappening| {
        event.ending() != RolloutEnding::None || event.stage.is_some_and(|stage| stage as usize > index)
    };
    match happened.iter().rfind(leaves_stage) {
        Some(event) if event.why == MANUAL_PROMOTION_REASON => format!("skipped by {}", event.principal),
        _ => "passed".to_owned(),
    }
}

/// How long the stage takes at least.
fn length(stage: &RolloutStage) -> String {
    match (stage.until_approved, stage.hold_ms) {
        (true, _) => "until approved".to_owned(),
        (false, 0) => String::new(),
        (false, hold_ms) => duration::from_millis(hold_ms),
    }
}

fn label(rollout: &Rollout, stage: &RolloutStage) -> String {
    match stage.kind() {
        StageKind::Validate => "shadow".to_owned(),
        _ => weight(weight_of(stage, candidate(rollout))),
    }
}

pub(super) fn weight_of(stage: &RolloutStage, version: &str) -> u32 {
    stage.weights.iter().find(|weighted| weighted.version == version).map_or(0, |found| found.weight_ppm)
}

/// The time at which the rollout entered a stage. `happened` has the newest events first.
fn entered(happened: &[RolloutHappening], index: usize) -> Option<Timestamp> {
    let entry_event =
        happened.iter().find(|happening| happening.stage.is_some_and(|stage| stage as usize == index));
    moment(entry_event?.wall_time_us)
}

/// The stages that are shown, with the present one among them.
fn window(count: usize, present: usize) -> Range<usize> {
    let first = present.saturating_sub(1).min(count.saturating_sub(DISPLAYED_MAX));
    first..(first + DISPLAYED_MAX).min(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_current_stage_is_among_the_visible_ones() {
        for (count, present, expected) in
            [(4, 1, 0..4), (6, 5, 0..6), (64, 0, 0..6), (64, 20, 19..25), (64, 63, 58..64)]
        {
            assert_eq!(window(count, present), expected, "{present} of {count}");
        }
    }
}
