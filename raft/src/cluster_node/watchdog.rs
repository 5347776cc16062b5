//! Notices when a part that the node cannot do without has ended, and keeps the reason.

use std::future::Future;

use openraft::RaftMetrics;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal as RaftFatal;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::Fatal;
use crate::consensus::raft_types::TypeConfig;

/// Marks a part that the node cannot do without. The task, thread or actor that does its work holds the
/// value. If it panics, the node must end. Cheap to clone.
#[derive(Debug, Clone)]
pub struct CriticalGuard {
    part: &'static str,
    watchdog: Watchdog,
}

impl Drop for CriticalGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.watchdog.raise(Fatal::transient(format!("{} has panicked", self.part)));
        }
    }
}

/// Keeps the first reason for which the node must end. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Watchdog {
    reason: watch::Sender<Option<Fatal>>,
}

impl Watchdog {
    pub(crate) fn new() -> Self {
        Self { reason: watch::Sender::new(None) }
    }

    /// Reports that the node must end. Later reasons are ignored.
    pub(super) fn raise(&self, fatal: Fatal) {
        self.reason.send_if_modified(|known| {
            if known.is_some() {
                return false;
            }
            tracing::error!(reason = fatal.reason, "this node must end");
            *known = Some(fatal);
            true
        });
    }

    /// Resolves once there is a reason to end.
    pub(super) async fn fatal(&self) -> Fatal {
        let mut reason = self.reason.subscribe();
        loop {
            if let Some(fatal) = reason.borrow_and_update().clone() {
                return fatal;
            }
            if reason.changed().await.is_err() {
                // This cannot happen, because `self` holds the sender.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Returns a value that the worker of this part must hold.
    pub(crate) fn vital(&self, part: &'static str) -> CriticalGuard {
        CriticalGuard { part, watchdog: self.clone() }
    }

    /// Runs the work of a part in a task. If it panics, the node must end.
    pub(crate) fn spawn(
        &self,
        part: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        let vital = self.vital(part);
        tokio::spawn(async move {
            let _vital = vital;
            work.await;
        })
    }

    /// Reports the reason that `part` resolves to, if it ever does.
    pub(super) fn watch(&self, part: impl Future<Output = Option<Fatal>> + Send + 'static) -> JoinHandle<()> {
        let watchdog = self.clone();
        tokio::spawn(async move {
            if let Some(fatal) = part.await {
                watchdog.raise(fatal);
            }
        })
    }
}

/// Resolves when the Raft core has died, or with `None` if it was shut down.
pub(super) async fn raft_has_died(
    mut metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
) -> Option<Fatal> {
    while metrics.borrow_watched().running_state.is_ok() && metrics.changed().await.is_ok() {}
    // A panic closes the channel without a last report.
    let cause = metrics.borrow_watched().running_state.clone().err().unwrap_or(RaftFatal::Panicked);
    if cause == RaftFatal::Stopped {
        return None;
    }
    Some(Fatal::transient(format!(
        "the Raft core has died: {cause}; it recovers from disk when the node is started again"
    )))
}

/// Resolves when the log store has failed to write.
pub(super) async fn log_has_failed(mut fatal: watch::Receiver<Option<String>>) -> Option<Fatal> {
    let failed = fatal.wait_for(Option::is_some).await.ok()?;
    failed.as_ref().map(|reason| Fatal::transient(format!("the log cannot be written: {reason}")))
}

#[cfg(test)]
mod tests {
    use openraft::async_runtime::watch::WatchSender;
    use openraft::type_config::TypeConfigExt;

    use super::*;

    #[tokio::test]
    async fn a_raft_core_that_ends_without_an_orderly_stop_ends_the_node() {
        for (running_state, is_fatal) in
            [(Ok(()), true), (Err(RaftFatal::Panicked), true), (Err(RaftFatal::Stopped), false)]
        {
            let (core, metrics) = TypeConfig::watch_channel(RaftMetrics::new_initial(1000));
            let end = async move {
                core.send(RaftMetrics { running_state, ..RaftMetrics::new_initial(1000) }).unwrap()
            };
            let (fatal, ()) = tokio::join!(raft_has_died(metrics), end);
            assert_eq!(fatal.is_some(), is_fatal);
        }
    }

    #[tokio::test]
    async fn a_part_that_panics_ends_the_node_and_one_that_is_done_or_stopped_does_not() {
        let watchdog = Watchdog::new();
        watchdog.spawn("what is done", async {}).await.unwrap();
        let stopped = watchdog.spawn("what is stopped", std::future::pending());
        stopped.abort();
        assert!(stopped.await.unwrap_err().is_cancelled());
        assert!(watchdog.reason.borrow().is_none());

        let died = watchdog.spawn("the part that says who is alive", async { panic!("a defect") });
        assert!(died.await.unwrap_err().is_panic());
        assert_eq!(watchdog.fatal().await.reason, "the part that says who is alive has panicked");
    }
}
