//! The state of one caller of one model. A request takes its lock only if it fails or is sampled.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::{Mutex, MutexGuard};
use starling_proto::peer::node_report::BadData;
use starling_proto::peer::node_report::bad_data::{Kind, Problem};
use starling_statistics::input_health::{CallerWatch, Mark, Value};

use super::failures::{Failure, Failures};
use super::names::CallerName;
use super::rows::Layout;

/// The number of rows that sampling aims at for each window.
const SAMPLED_ROWS: u64 = 100;
const NAMED_INPUTS_MAX: usize = 3;

#[derive(Debug)]
pub(super) struct Caller {
    name: String,
    pub is_named_by_agent: bool,
    /// The requests that `state` does not include yet.
    new_requests: AtomicU64,
    /// One in this many requests is sampled.
    stride: AtomicU64,
    state: Mutex<CallerState>,
}

#[derive(Debug, Default)]
struct CallerState {
    last_seen_s: u32,
    failures: Failures,
    /// Names the inputs of `values`; `None` until there is space for their baselines.
    layout: Option<Arc<Layout>>,
    values: CallerWatch,
    requests_in_window: u64,
}

impl Caller {
    pub(super) fn new(name: CallerName<'_>, now_s: u32) -> Self {
        Self {
            name: name.to_string(),
            is_named_by_agent: name.is_agent(),
            new_requests: AtomicU64::new(0),
            stride: AtomicU64::new(1),
            state: Mutex::new(CallerState { last_seen_s: now_s, ..CallerState::default() }),
        }
    }

    /// Returns whether the request is sampled. The choice is random, because a caller's requests may form a cycle.
    pub(super) fn count_request(&self) -> bool {
        self.new_requests.fetch_add(1, Relaxed);
        rand::random_range(0..self.stride.load(Relaxed)) == 0
    }

    pub(super) fn baselines(&self) -> usize {
        self.state.lock().values.inputs.len()
    }

    /// Adds the row that `read` returns. `reserve` asks for space for this many further baselines.
    pub(super) fn sample(
        &self,
        now_s: u32,
        layout: &Arc<Layout>,
        reserve: impl FnOnce(usize) -> bool,
        read: impl FnOnce() -> Vec<Value>,
    ) {
        let mut state = self.state(now_s);
        if !state.layout.as_ref().is_some_and(|own| Arc::ptr_eq(own, layout)) {
            if !reserve(layout.inputs.len().saturating_sub(state.values.inputs.len())) {
                return self.stride.store(u64::MAX, Relaxed);
            }
            // An input keeps its baseline through a release, unless it changes between number and text.
            let previous = state.layout.replace(Arc::clone(layout));
            let names = previous.iter().flat_map(|layout| &layout.inputs);
            let mut known = HashMap::<_, _>::from_iter(names.zip(state.values.inputs.drain(..)));
            state.values.inputs =
                layout.inputs.iter().map(|it| known.remove(it).unwrap_or_default()).collect();
        }
        state.values.add(now_s, &read());
        if state.values.is_full() {
            self.stride.store(u64::MAX, Relaxed);
        }
    }

    /// Locks the state, and brings it up to date.
    fn state(&self, now_s: u32) -> MutexGuard<'_, CallerState> {
        let mut state = self.state.lock();
        let requests = self.new_requests.swap(0, Relaxed);
        if requests > 0 {
            state.last_seen_s = now_s;
            state.failures.add_requests(now_s, requests);
            state.requests_in_window += requests;
        }
        if state.values.advance(now_s) {
            self.stride.store((std::mem::take(&mut state.requests_in_window) / SAMPLED_ROWS).max(1), Relaxed);
        } else if state.values.lacks_rows(now_s) {
            self.stride.store(1, Relaxed);
        }
        state
    }

    pub(super) fn count(&self, now_s: u32, failure: Failure<'_>) {
        let mut state = self.state(now_s);
        state.last_seen_s = now_s;
        state.failures.add(now_s, failure);
    }

    pub(super) fn idle_s(&self, now_s: u32) -> u32 {
        now_s.saturating_sub(self.state.lock().last_seen_s)
    }

    /// The caller's finding, without the model's id.
    pub(super) fn evaluate(&self, now_s: u32, to_unix_s: &dyn Fn(u32) -> u64) -> Option<BadData> {
        let mut state = self.state(now_s);
        let mut problems = state.failures.problems(now_s, to_unix_s);

        // A missing input is null too, but its refusal says more.
        let is_refused = |name: &str| {
            let is_about = |input: &str| {
                name.strip_prefix(input).is_some_and(|rest| rest.is_empty() || rest.starts_with('['))
            };
            problems.iter().any(|it| it.kind() != Kind::NonFinite && is_about(&it.name))
        };
        let inputs = state.layout.iter().flat_map(|layout| &layout.inputs).zip(&state.values.inputs);
        let mut changes =
            Vec::from_iter(inputs.filter_map(|((name, _), input)| Some((name, input.finding()?))));
        changes.retain(|(name, _)| !is_refused(name));
        changes.sort_by_key(|(_, finding)| (finding.withheld_until_s > now_s, Reverse(finding.marked)));
        let further = changes.iter().skip(NAMED_INPUTS_MAX).filter(|(_, it)| it.withheld_until_s <= now_s);
        let further_inputs = further.count() as u32;
        problems.extend(changes.iter().take(NAMED_INPUTS_MAX).map(|(name, finding)| Problem {
            kind: kind_of(finding.mark).into(),
            name: (*name).clone(),
            affected: finding.marked.into(),
            total: finding.rows.into(),
            since_unix_s: to_unix_s(finding.since_s),
            is_withheld: finding.withheld_until_s > now_s,
        }));
        (!problems.is_empty()).then(|| BadData {
            model_id: 0,
            caller: self.name.clone(),
            problems,
            further_inputs,
        })
    }
}

fn kind_of(mark: Mark) -> Kind {
    match mark {
        Mark::Null => Kind::NullValues,
        Mark::High => Kind::High,
        Mark::Low => Kind::Low,
        Mark::New => Kind::NewCategories,
        Mark::Stuck => Kind::Stuck,
        Mark::Respelled => Kind::Respelled,
        Mark::Swapped => Kind::Swapped,
    }
}
