//! Tracks whether a task watches something that requests use, such as the local instances or the health of a
//! version. It is watched only while it is in use, so that a node with thousands of models and no requests
//! can sleep.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU8, Ordering::SeqCst};

/// No task watches.
const NONE: u8 = 0;
/// A task watches, and no request has arrived since its last check.
const CHECKED: u8 = 1;
/// A task watches, and a request has arrived since its last check.
const REQUESTED: u8 = 2;

/// Shared by the requests and the task that watches.
#[derive(Default)]
pub(crate) struct WatchSignal {
    state: AtomicU8,
    call: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl WatchSignal {
    /// Sets the callback for a request that finds no task watching. It must soon lead to a check. Only the
    /// first callback is kept.
    pub(crate) fn on_use(&self, call: impl Fn() + Send + Sync + 'static) {
        let _ = self.call.set(Box::new(call));
    }

    /// Records a request, and calls the callback if no task watches.
    pub(crate) fn request(&self) {
        if self.state.load(SeqCst) != REQUESTED
            && self.state.swap(REQUESTED, SeqCst) == NONE
            && let Some(call) = self.call.get()
        {
            call();
        }
    }

    /// Called after each check. Returns whether another one is needed; if not, the next request calls the
    /// callback. `busy` means that requests are still in flight, however long ago they arrived.
    pub(crate) fn needs_check(&self, busy: bool) -> bool {
        let was_requested = self.state.swap(CHECKED, SeqCst) == REQUESTED;
        was_requested || busy || self.state.compare_exchange(CHECKED, NONE, SeqCst, SeqCst).is_err()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_request_calls_and_looks_go_on_until_nobody_has_come() {
        static CALLS: AtomicU8 = AtomicU8::new(0);
        let watch_signal = WatchSignal::default();
        watch_signal.on_use(|| {
            CALLS.fetch_add(1, SeqCst);
        });
        let calls_after_a_request = || {
            watch_signal.request();
            CALLS.load(SeqCst)
        };
        assert_eq!(calls_after_a_request(), 1);
        assert_eq!(calls_after_a_request(), 1, "one call is enough");
        assert!(watch_signal.needs_check(false), "somebody has come");
        assert_eq!(calls_after_a_request(), 1, "somebody looks already");
        assert!(watch_signal.needs_check(false));
        assert!(watch_signal.needs_check(true), "a long run is on");
        assert!(!watch_signal.needs_check(false));
        assert_eq!(calls_after_a_request(), 2, "and after a pause somebody is called again");
    }
}
