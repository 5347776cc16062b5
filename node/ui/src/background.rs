//! Runs slow admin calls in the background, so that a page is sent at once and its result fills in later.
//! `page.js` fetches a page again every second while it has an element with `data-pending`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{HeaderMap, header};
use jiff::Timestamp;
use maud::{Html, html};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::formatting::duration;
use super::view::PageContext;

/// A page waits this long for a result, so that a quick one needs no second request.
const WAIT_MAX: Duration = Duration::from_millis(250);
/// A result that has been shown is reused for this long after it was computed.
const RESULT_TTL: Duration = Duration::from_secs(30);
/// A result that has not been shown yet is kept this long, since its page may be in a hidden browser tab.
const UNSEEN_RESULT_TTL: Duration = Duration::from_mins(10);
/// A running call is cancelled in favor of others if no page has asked for it for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(15);
const CALLS_MAX: usize = 32;
/// Each call starts a process that reads the inference log, so a node runs only a few at a time.
static RUNNING: Semaphore = Semaphore::const_new(2);

pub(super) enum CallProgress<T> {
    /// The page was opened from another site, which must not start a call.
    NotStarted,
    Running {
        since: Timestamp,
    },
    Failed(Status),
    Done {
        at: Timestamp,
        result: Arc<T>,
    },
}

/// A finished call: when it ended by the monotonic clock (for expiry) and the wall clock (for display), and its result.
type Outcome<T> = (Instant, Timestamp, Result<Arc<T>, Status>);

struct Call<T> {
    since: Timestamp,
    /// When a page last asked for the result.
    requested_at: Instant,
    was_displayed: bool,
    /// Holds `None` until the call ends.
    outcome: watch::Receiver<Option<Outcome<T>>>,
    _task: AbortOnDropHandle<()>,
}

impl<T> Call<T> {
    fn is_obsolete(&self) -> bool {
        match &*self.outcome.borrow() {
            None => false,
            // Reloading the page after an error tries again.
            Some((_, _, Err(_))) if self.was_displayed => true,
            Some((ended_at, ..)) if self.was_displayed => ended_at.elapsed() > RESULT_TTL,
            Some((ended_at, ..)) => ended_at.elapsed() > UNSEEN_RESULT_TTL,
        }
    }

    fn is_abandoned(&self) -> bool {
        self.outcome.borrow().is_none() && self.requested_at.elapsed() > ABANDONED_AFTER
    }
}

/// Calls by a key that names all their arguments. Pages with the same key share one call.
pub(super) struct BackgroundCalls<T>(Mutex<HashMap<String, Call<T>>>);

impl<T> Default for BackgroundCalls<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Send + Sync + 'static> BackgroundCalls<T> {
    /// Drops the result that a page has shown if the user reloads that page. Browsers send `Cache-Control` on a reload.
    pub(super) fn renew_on_reload(&self, key: &str, headers: &HeaderMap) {
        if headers.contains_key(header::CACHE_CONTROL) {
            let mut calls = self.0.lock();
            calls.retain(|known, call| known != key || !call.was_displayed);
        }
    }

    /// Starts `call` unless one with this key is running or has a recent result.
    pub(super) async fn progress(
        &self,
        key: String,
        call: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> CallProgress<T> {
        let Some((since, mut outcome)) = self.join_or_start(&key, call) else {
            return CallProgress::Failed(Status::resource_exhausted("this node is busy with other reports"));
        };
        let waited = tokio::time::timeout(WAIT_MAX, outcome.wait_for(Option::is_some)).await;
        let ended = match waited {
            Err(_) => return CallProgress::Running { since },
            Ok(ended) => ended.ok().and_then(|ended| (*ended).clone()),
        };
        let mut calls = self.0.lock();
        let Some((_, at, result)) = ended else {
            // The task ended without sending an outcome, as after a panic.
            calls.remove(&key);
            return CallProgress::Failed(Status::internal(
                "the computation has failed; see the log of this node",
            ));
        };
        // A newer call may have taken the key during the wait, so the start times are compared.
        if let Some(call) = calls.get_mut(&key).filter(|call| call.since == since) {
            call.was_displayed = true;
        }
        result.map_or_else(CallProgress::Failed, |result| CallProgress::Done { at, result })
    }

    /// Returns the start time of the call with this key and a receiver for its outcome; `None` if too many are running.
    fn join_or_start(
        &self,
        key: &str,
        call: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Option<(Timestamp, watch::Receiver<Option<Outcome<T>>>)> {
        let mut calls = self.0.lock();
        calls.retain(|known, call| !call.is_obsolete() && (known == key || !call.is_abandoned()));
        if calls.len() >= CALLS_MAX && !calls.contains_key(key) {
            let ended = calls.iter().filter(|(_, call)| call.outcome.borrow().is_some());
            let oldest = ended.min_by_key(|(_, call)| call.requested_at)?.0.clone();
            calls.remove(&oldest);
        }
        let known = calls.entry(key.to_owned()).or_insert_with(|| {
            let (sender, outcome) = watch::channel(None);
            let task = tokio::spawn(async move {
                let _permit = RUNNING.acquire().await;
                let result = call.await.map(Arc::new);
                sender.send_replace(Some((Instant::now(), Timestamp::now(), result)));
            });
            let since = Timestamp::now();
            let requested_at = Instant::now();
            Call { since, requested_at, was_displayed: false, outcome, _task: AbortOnDropHandle::new(task) }
        });
        known.requested_at = Instant::now();
        Some((known.since, known.outcome.clone()))
    }
}

impl<T> CallProgress<T> {
    /// Shows the result, or the state of the call. `advice` says what to do about an error.
    pub(super) fn show(
        &self,
        view: &PageContext,
        advice: impl FnOnce(&Status) -> Html,
        result: impl FnOnce(&T) -> Html,
    ) -> Html {
        let here = format!("{}{}", view.link(&[]), view.here);
        html! {
            // Screen readers announce changes of this element, so it is there in every state.
            p.hidden #progress role="status" {
                @match self {
                    Self::NotStarted => {}
                    Self::Running { .. } => "Reading the inference log.",
                    Self::Failed(_) => "There is no result.",
                    Self::Done { .. } => "The result is ready.",
                }
            }
            @match self {
                Self::NotStarted => { p.after { a.button href=(here) { "Compute from the inference log" } } }
                Self::Running { since } => {
                    div.notice.after #pending data-pending {
                        p { "Reading the inference log, for " (duration(view.now.duration_since(*since))) " so far. The result will appear here." }
                        noscript { p { a href=(here) { "Reload" } } }
                    }
                }
                Self::Failed(status) => {
                    div.notice.after #failed {
                        p.long { b { "No result: " } (status.message()) }
                        (advice(status))
                        p.more { a href=(here) { "Try again" } }
                    }
                }
                Self::Done { at, result: found } => {
                    div #result {
                        (result(found))
                        p.more.soft.after { "Computed at " (view.exact_time(*at)) "." }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::sync::oneshot;

    use super::*;

    async fn ended(calls: &BackgroundCalls<u8>, key: &str) -> Result<u8, Status> {
        loop {
            match calls.progress(key.to_owned(), pending()).await {
                CallProgress::Done { result, .. } => return Ok(*result),
                CallProgress::Failed(status) => return Err(status),
                CallProgress::Running { .. } | CallProgress::NotStarted => {}
            }
        }
    }

    #[tokio::test]
    async fn a_page_does_not_wait_for_a_slow_call_and_an_error_is_tried_again() {
        let calls = BackgroundCalls::default();
        let (sender, receiver) = oneshot::channel();
        let slow = async { receiver.await.map_err(|_| Status::aborted("dropped")) };
        assert!(matches!(calls.progress("slow".to_owned(), slow).await, CallProgress::Running { .. }));
        assert_eq!(sender.send(7), Ok(()));
        assert_eq!(ended(&calls, "slow").await.ok(), Some(7));

        calls.join_or_start("flaky", ready(Err(Status::unavailable("down"))));
        assert!(ended(&calls, "flaky").await.is_err());
        calls.join_or_start("flaky", ready(Ok(1)));
        assert_eq!(ended(&calls, "flaky").await.ok(), Some(1));
    }
}
