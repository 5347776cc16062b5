//! Keeps snapshots (marks) of the request counts in a rollout's current stage, so that gates can evaluate a sliding
//! window. A new leader starts without any, and reports how much of the window it has seen.
//!
//! The counts of a window are the current counts minus those of a mark that is about one window old.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use starling_domain::rollouts::spec::Millis;
use starling_domain::{LogTime, Ordinal, Rollout};

use super::measures::Measures;
use starling_serving::traffic::TrafficCell;
use starling_serving::traffic::stage_traffic::CopyCounts;

/// A mark is taken every quarter of a window. So the numbers cover at least the last three quarters of the
/// window.
const MARKS_PER_WINDOW: u64 = 4;

/// Earlier counts of one stage, by the length of the window.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Lookback {
    /// When the stage began, by the clock of the Raft log. The marks are discarded when a new stage begins.
    stage_start: Option<LogTime>,
    marks: BTreeMap<Millis, VecDeque<Mark>>,
}

/// The counts at one moment.
#[derive(Debug, Clone, PartialEq)]
struct Mark {
    at: LogTime,
    counts: Arc<Counts>,
}

/// Counts that only grow during a stage.
#[derive(Debug, Clone, Default, PartialEq)]
struct Counts {
    requests: BTreeMap<Ordinal, TrafficCell>,
    copies: BTreeMap<Ordinal, CopyCounts>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct LastWindow {
    /// Without rewards, because they may come late.
    pub measures: Measures,
    /// `None` if the numbers cover the whole window. Otherwise this leader is new, and has seen only this
    /// much of it.
    pub partial_span: Option<Duration>,
}

impl Lookback {
    /// Adds the counts of this evaluation. `has_all_nodes` tells whether they include those of every live node.
    #[must_use]
    pub fn after(
        &self,
        rollout: &Rollout,
        windows: impl Iterator<Item = Millis>,
        measures: &Measures,
        now: LogTime,
        has_all_nodes: bool,
    ) -> Self {
        let stage_start = Some(stage_started(rollout));
        let known = if self.stage_start == stage_start { self.marks.clone() } else { BTreeMap::new() };
        let mut next = Self { stage_start, marks: BTreeMap::new() };
        let mut counts = None;
        for window in windows {
            if next.marks.contains_key(&window) {
                continue;
            }
            let mut marks = known.get(&window).cloned().unwrap_or_default();
            let mark_interval_us = window.as_micros() / MARKS_PER_WINDOW;
            let is_due = marks.back().is_none_or(|newest| micros_between(newest.at, now) >= mark_interval_us);
            if is_due && has_all_nodes {
                let counts = counts.get_or_insert_with(|| Arc::new(Counts::new(measures)));
                marks.push_back(Mark { at: now, counts: Arc::clone(counts) });
            }
            // Of the marks that are old enough to cover the window, only the newest is needed.
            while marks.get(1).is_some_and(|second| covers_window(window, second.at, now)) {
                marks.pop_front();
            }
            next.marks.insert(window, marks);
        }

        next
    }

    /// Returns the numbers of the last window; `None` if the stage is younger than that.
    pub fn last_window(
        &self,
        rollout: &Rollout,
        window: Millis,
        measures: &Measures,
        now: LogTime,
    ) -> Option<LastWindow> {
        let started = stage_started(rollout);
        if micros_between(started, now) <= window.as_micros() {
            return None;
        }
        let marks = if self.stage_start == Some(started) { self.marks.get(&window) } else { None };
        let Some(mark) = marks.and_then(VecDeque::front) else {
            return Some(LastWindow { measures: Measures::default(), partial_span: Some(Duration::ZERO) });
        };
        let seen = Duration::from_micros(micros_between(mark.at, now));
        let partial_span = (!covers_window(window, mark.at, now)).then_some(seen);
        Some(LastWindow { measures: mark.counts.since(measures), partial_span })
    }
}

impl Counts {
    fn new(measures: &Measures) -> Self {
        Self { requests: measures.requests.clone(), copies: measures.copies.clone() }
    }

    /// Returns the numbers that were added after these counts.
    fn since(&self, now: &Measures) -> Measures {
        let requests = now.requests.iter().map(|(version, cell)| {
            let before = self.requests.get(version);
            (*version, before.map_or_else(|| cell.clone(), |before| cell.without(before)))
        });
        let copies = now.copies.iter().map(|(version, copies)| {
            let before = self.copies.get(version);
            (*version, before.map_or_else(|| copies.clone(), |before| copies.without(before)))
        });
        let earlier = now.earlier.clone();
        let baseline = now.baseline.clone();
        Measures {
            requests: requests.collect(),
            copies: copies.collect(),
            earlier,
            baseline,
            ..Measures::default()
        }
    }
}

/// Returns the log time at which the stage began. A rollout keeps only its newest epochs, so the start of the
/// first stage (stratum 0) is taken from the rollout itself.
fn stage_started(rollout: &Rollout) -> LogTime {
    let Some(newest) = rollout.epochs.last() else { return rollout.started };
    // The epochs of one stage share a stratum number. Go back in time until that number changes.
    let mut started = newest.since;
    for epoch in rollout.epochs.iter().rev() {
        if epoch.stratum != newest.stratum {
            return started;
        }
        started = epoch.since;
    }
    if newest.stratum == 0 { rollout.started } else { started }
}

/// Whether a window fits between two moments, at the resolution of the marks.
fn covers_window(window: Millis, before: LogTime, after: LogTime) -> bool {
    micros_between(before, after) >= window.as_micros() / MARKS_PER_WINDOW * (MARKS_PER_WINDOW - 1)
}

fn micros_between(before: LogTime, after: LogTime) -> u64 {
    after.as_micros().saturating_sub(before.as_micros())
}

#[cfg(test)]
mod tests {
    use super::super::testing::{CANDIDATE, World, canary};
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);
    const WINDOW: Millis = Millis::from_secs(300);

    fn at(world: &World) -> LogTime {
        LogTime::from_micros(world.now_micros)
    }

    fn looked(world: &World, before: &Lookback, has_all_nodes: bool) -> Lookback {
        before.after(&world.rollout(), [WINDOW].into_iter(), &world.measures(), at(world), has_all_nodes)
    }

    /// Returns the candidate's requests in the last window. If not all of the window was seen, adds the
    /// seconds that were.
    fn lately(world: &World, lookback: &Lookback) -> Option<(u64, Option<u64>)> {
        let lately = lookback.last_window(&world.rollout(), WINDOW, &world.measures(), at(world))?;
        let requests = lately.measures.requests.get(&CANDIDATE).map_or(0, |cell| cell.requests);
        Some((requests, lately.partial_span.map(|partial_span| partial_span.as_secs())))
    }

    #[test]
    fn a_stage_that_is_younger_than_the_window_is_evaluated_in_full() {
        let mut world = World::start(canary(vec![]));
        let lookback = looked(&world, &Lookback::default(), true);
        world.pass(MINUTE * 5);
        assert_eq!(lately(&world, &lookback), None);
        world.pass(MINUTE);
        assert_eq!(lately(&world, &lookback), Some((0, None)));
    }

    #[test]
    fn what_came_before_the_window_is_left_out() {
        let mut world = World::start(canary(vec![]));
        let mut lookback = looked(&world, &Lookback::default(), true);
        for minute in 1..=60 {
            world.pass(MINUTE);
            world.requests(CANDIDATE, minute, 0, Duration::from_millis(1));
            lookback = looked(&world, &lookback, true);
            assert!(lookback.marks[&WINDOW].len() <= 5, "{} marks", lookback.marks[&WINDOW].len());
        }
        let (requests, partial_span) = lately(&world, &lookback).unwrap();
        let last = |minutes: u64| (61 - minutes..=60).sum::<u64>();
        assert!((last(4)..=last(5)).contains(&requests), "{requests} requests");
        assert_eq!(partial_span, None);
    }

    #[test]
    fn a_new_leader_reports_its_partial_window_and_waits_for_all_nodes() {
        let mut world = World::start(canary(vec![]));
        world.requests(CANDIDATE, 1_000, 0, Duration::from_millis(1));
        world.pass(MINUTE * 60);
        let nothing = Lookback::default();
        assert_eq!(lately(&world, &nothing), Some((0, Some(0))));
        let unreported = looked(&world, &nothing, false);
        assert_eq!(
            lately(&world, &unreported),
            Some((0, Some(0))),
            "another node's counts are still to come"
        );
        let lookback = looked(&world, &unreported, true);
        world.pass(MINUTE);
        world.requests(CANDIDATE, 7, 0, Duration::from_millis(1));
        assert_eq!(lately(&world, &lookback), Some((7, Some(60))));
        world.pass(MINUTE * 4);
        assert_eq!(lately(&world, &lookback), Some((7, None)));
    }

    #[test]
    fn a_new_stage_resets_the_lookback() {
        let mut world = World::start(canary(vec![]));
        world.requests(CANDIDATE, 1, 0, Duration::from_millis(1));
        world.pass(MINUTE * 60);
        let lookback = looked(&world, &Lookback::default(), true);
        world.step();
        assert_eq!(world.rollout().stage, 1);
        assert_eq!(lately(&world, &lookback), None);
        assert_eq!(looked(&world, &lookback, true).marks[&WINDOW].len(), 1);
    }
}
