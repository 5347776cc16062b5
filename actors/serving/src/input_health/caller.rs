//! The state of one caller of one model. A request takes its lock only if it fails or is sampled.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::{Mutex, MutexGuard};
use starling_proto::peer::node_report::BadData;

use super::failures::{Failure, Failures};
use super::names::CallerName;

#[derive(Debug)]
pub(super) struct Caller {
    name: String,
    pub is_named_by_agent: bool,
    /// The requests that `state` does not include yet.
    new_requests: AtomicU64,
    state: Mutex<CallerState>,
}

#[derive(Debug, Default)]
struct CallerState {
    last_seen_s: u32,
    failures: Failures,
}

impl Caller {
    pub(super) fn new(name: CallerName<'_>, now_s: u32) -> Self {
        Self {
            name: name.to_string(),
            is_named_by_agent: name.is_agent(),
            new_requests: AtomicU64::new(0),
            state: Mutex::new(CallerState { last_seen_s: now_s, ..CallerState::default() }),
        }
    }

    pub(super) fn count_request(&self) {
        self.new_requests.fetch_add(1, Relaxed);
    }

    /// Locks the state, and brings it up to date.
    fn state(&self, now_s: u32) -> MutexGuard<'_, CallerState> {
        let mut state = self.state.lock();
        let requests = self.new_requests.swap(0, Relaxed);
        if requests > 0 {
            state.last_seen_s = now_s;
            state.failures.add_requests(now_s, requests);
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
        let problems = state.failures.problems(now_s, to_unix_s);
        (!problems.is_empty()).then(|| BadData { caller: self.name.clone(), problems, ..BadData::default() })
    }
}
