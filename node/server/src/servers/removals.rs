//! Tracks the `starling node remove` operations that run on this node. The removed node's data transfer may outlast the
//! call, so a retry joins the running operation.

use std::collections::VecDeque;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use starling_domain::{NodeId, RequestId};
use starling_proto::admin::WriteResponse;
use tokio::task::{AbortHandle, JoinHandle};
use tonic::Status;

const REMOVALS_MAX: usize = 64;

/// The id of the request, and the node that it removes.
pub(super) type RemovalKey = (RequestId, NodeId);
type Outcome = Result<WriteResponse, Status>;
type Pending = Shared<BoxFuture<'static, Outcome>>;

/// Removals whose result no caller has received yet, the oldest first.
#[derive(Default)]
pub(crate) struct Removals(Mutex<VecDeque<(RemovalKey, AbortHandle, Pending)>>);

impl Removals {
    /// Waits for the removal with this key, which `start` begins unless it is under way.
    pub(super) async fn join(&self, key: RemovalKey, start: impl FnOnce() -> JoinHandle<Outcome>) -> Outcome {
        let pending = self.find_or_start(key, start);
        let busy =
            || Status::resource_exhausted(format!("{REMOVALS_MAX} nodes are being removed; try again later"));
        let outcome = pending.ok_or_else(busy)?.await;
        self.0.lock().retain(|(known, ..)| *known != key);
        outcome
    }

    pub(super) fn includes(&self, member: NodeId) -> bool {
        self.0.lock().iter().any(|((_, node), ..)| *node == member)
    }

    pub(super) fn has(&self, key: RemovalKey) -> bool {
        self.0.lock().iter().any(|(known, ..)| *known == key)
    }

    /// `None` if too many removals are running.
    fn find_or_start(&self, key: RemovalKey, start: impl FnOnce() -> JoinHandle<Outcome>) -> Option<Pending> {
        let mut removals = self.0.lock();
        if let Some((.., pending)) = removals.iter().find(|(known, ..)| *known == key) {
            return Some(pending.clone());
        }
        if removals.len() >= REMOVALS_MAX {
            let finished = removals.iter().position(|(_, task, _)| task.is_finished())?;
            removals.remove(finished);
        }
        let task = start();
        let handle = task.abort_handle();
        let failed =
            |_| Err(Status::internal("the removal failed with an internal error; see the log of this node"));
        let pending = task.map(move |ended| ended.unwrap_or_else(failed)).boxed().shared();
        removals.push_back((key, handle, pending.clone()));
        Some(pending)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_removal_outlasts_its_caller_and_a_retry_gets_its_result() {
        let removals = Removals::default();
        let key = (RequestId::new(uuid::Uuid::now_v7()), NodeId::new(7));
        let (finish, finished) = tokio::sync::oneshot::channel();
        let start = || {
            tokio::spawn(async {
                Ok(WriteResponse { notice: finished.await.unwrap(), ..Default::default() })
            })
        };
        assert!(removals.join(key, start).now_or_never().is_none());
        finish.send("first".to_owned()).unwrap();
        assert_eq!(removals.join(key, || panic!("it was started twice")).await.unwrap().notice, "first");
        assert!(!removals.has(key));
    }
}
