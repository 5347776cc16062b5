//! Keeps the instances that have no thread because they were idle, and wakes them when there is work.
//!
//! An instance parks under the lock of the queue, and only if no request waits. A request therefore finds
//! either a thread that will poll the queue again, or a parked instance to wake.

use std::sync::Arc;

use parking_lot::MutexGuard;

use super::{Open, RequestQueue, State, refuse_all};

/// An instance that can give up its thread.
pub(crate) trait Parked: Send + Sync {
    /// Starts a thread for the instance. Must not block.
    fn wake(self: Arc<Self>);
}

impl RequestQueue {
    /// Keeps an instance until there is work for it. Returns false if the instance needs a thread now, because
    /// a request waits, the queue is closed, or `stopped` returns true.
    pub(crate) fn park(&self, instance: Arc<dyn Parked>, stopped: impl Fn() -> bool) -> bool {
        let mut state = self.state.lock();
        let may_park = state.waiting.is_empty() && matches!(state.open, Open::Yes) && !stopped();
        if may_park {
            state.parked.push(instance);
        }
        may_park
    }

    /// Parks an instance for which no thread could be started. The next request wakes it again. If no instance
    /// has a thread, the waiting requests are refused with the reason. Returns false if the instance must end.
    pub(crate) fn park_after_failure(
        &self,
        instance: Arc<dyn Parked>,
        reason: &str,
        stopped: impl Fn() -> bool,
    ) -> bool {
        let mut state = self.state.lock();
        let is_open = matches!(state.open, Open::Yes);
        let may_park = is_open && !stopped();
        if may_park {
            state.parked.push(instance);
        }
        let another_will_poll = is_open && state.parked.len() < state.parallelism.instances;
        let refused = if another_will_poll { Vec::new() } else { state.waiting.take_all() };
        drop(state);
        refuse_all(refused, reason);
        may_park
    }

    /// Makes every instance poll the queue, and check whether it is stopped.
    pub(crate) fn wake_all(&self) {
        let parked = std::mem::take(&mut self.state.lock().parked);
        self.arrived.notify_all();
        parked.into_iter().for_each(Parked::wake);
    }

    /// Number of instances without a thread.
    #[cfg(test)]
    pub(crate) fn parked_instances(&self) -> usize {
        self.state.lock().parked.len()
    }
}

/// Releases the lock, and wakes a parked instance if requests wait and no thread is free for them.
pub(super) fn wake_one_if_needed(mut state: MutexGuard<'_, State>) {
    if state.idle > 0 || state.waiting.is_empty() {
        return;
    }
    let instance = state.parked.pop();
    drop(state);
    if let Some(instance) = instance {
        instance.wake();
    }
}
