//! Notifies the leader if this node stays beyond its memory budget, or unloads versions that it soon needs
//! again.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use starling_proto::peer::node_report::Machine;
use tokio::time::Instant;

/// Exceeding the budget is reported only after this long, so that evictions have time to free memory.
const OVER_BUDGET_MIN: Duration = Duration::from_secs(10);
/// A load counts as a reload if the version has been evicted within this time.
const RELOAD_WITHIN: Duration = Duration::from_secs(30);
const RELOADS_WINDOW: Duration = Duration::from_mins(1);

#[derive(Debug, Default)]
pub(crate) struct MemoryPressure(Mutex<Pressure>);

#[derive(Debug, Default)]
struct Pressure {
    /// Since when the models take more than the budget, and how many bytes more they take now.
    over_budget: Option<(Instant, u64)>,
    reloads: VecDeque<Instant>,
}

impl MemoryPressure {
    pub(super) fn note_use(&self, used: u64, budget: u64, now: Instant) {
        let over_budget = &mut self.0.lock().over_budget;
        *over_budget = (used > budget).then(|| (over_budget.map_or(now, |(since, _)| since), used - budget));
    }

    /// Records the reload of an evicted version.
    pub(super) fn note_load(&self, displaced_at: Instant, now: Instant) {
        if now.duration_since(displaced_at) <= RELOAD_WITHIN {
            let mut pressure = self.0.lock();
            pressure.forget_old(now);
            pressure.reloads.push_back(now);
        }
    }

    pub(crate) fn report(&self, machine: &mut Machine, now: Instant) {
        let mut pressure = self.0.lock();
        pressure.forget_old(now);
        let lasting = pressure.over_budget.filter(|(since, _)| now.duration_since(*since) >= OVER_BUDGET_MIN);
        machine.model_bytes_beyond = lasting.map_or(0, |(_, bytes)| bytes);
        machine.reloads = u32::try_from(pressure.reloads.len()).unwrap_or(u32::MAX);
    }
}

impl Pressure {
    fn forget_old(&mut self, now: Instant) {
        while self.reloads.front().is_some_and(|at| now.duration_since(*at) > RELOADS_WINDOW) {
            self.reloads.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_excess_and_quick_recent_reloads_are_reported() {
        let pressure = MemoryPressure::default();
        let started = Instant::now();
        let at = |seconds| started + Duration::from_secs(seconds);
        let reported = |seconds| {
            let mut machine = Machine::default();
            pressure.report(&mut machine, at(seconds));
            (machine.model_bytes_beyond, machine.reloads)
        };
        pressure.note_use(120, 100, at(0));
        pressure.note_use(130, 100, at(8));
        pressure.note_load(at(0), at(5));
        assert_eq!((reported(9), reported(10)), ((0, 1), (30, 1)));
        pressure.note_use(100, 100, at(11));
        pressure.note_load(at(5), at(40));
        assert_eq!((reported(40), reported(66)), ((0, 1), (0, 0)));
    }
}
