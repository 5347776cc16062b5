//! The nodes that the clients call, and the calls that may go to any of them.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, bail};
use parking_lot::Mutex;
use tonic::{Code, Response, Status};

use crate::client::{NodeClient, Service, describe};

/// Time limit of an administrative call.
pub(super) const CALL_LIMIT: Duration = Duration::from_secs(4);
/// Each attempt gets more time than the one before, in case the cluster is merely slow. The time grows up to this
/// multiple of the first attempt's.
const LIMIT_FACTOR_MAX: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_millis(200);

pub(super) struct TargetNode {
    pub(super) index: usize,
    pub(super) client: NodeClient,
    is_retired: AtomicBool,
    /// Time of the last write that this node has answered, or 0 after a failed call.
    last_write_ns: AtomicU64,
}

impl TargetNode {
    /// Whether the clients of this node should continue.
    pub(super) fn is_active(&self) -> bool {
        !self.is_retired.load(Ordering::Relaxed)
    }

    pub(super) fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }

    /// Makes this node the last choice of `TargetNodes::best`.
    pub(super) fn record_failure(&self) {
        self.last_write_ns.store(0, Ordering::Relaxed);
    }

    pub(super) fn record_write(&self, at_ns: u64) {
        self.last_write_ns.store(at_ns, Ordering::Relaxed);
    }
}

#[derive(Default)]
pub(super) struct TargetNodes {
    by_index: Mutex<BTreeMap<usize, Arc<TargetNode>>>,
    /// The last error after which a call was repeated.
    last_error: Mutex<String>,
}

impl TargetNodes {
    pub(super) fn add(&self, index: usize, client: NodeClient) -> Arc<TargetNode> {
        let node = TargetNode {
            index,
            client,
            is_retired: AtomicBool::new(false),
            last_write_ns: AtomicU64::new(0),
        };
        let node = Arc::new(node);
        self.by_index.lock().insert(index, Arc::clone(&node));
        node
    }

    pub(super) fn remove(&self, index: usize) {
        if let Some(node) = self.by_index.lock().remove(&index) {
            node.retire();
        }
    }

    pub(super) fn all(&self) -> Vec<Arc<TargetNode>> {
        self.by_index.lock().values().cloned().collect()
    }

    /// The node that has most recently shown that it reaches a quorum, or else a random one.
    pub(super) fn best(&self) -> Option<Arc<TargetNode>> {
        let nodes = self.all().into_iter();
        nodes.max_by_key(|node| (node.last_write_ns.load(Ordering::Relaxed), rand::random::<u32>()))
    }

    /// Sends a request to one node after the other, until one of them accepts or rejects it. The caller must
    /// limit the time.
    pub(super) async fn call_any<R: Clone, T, F>(
        &self,
        limit: Duration,
        request: R,
        call: impl Fn(Service, R) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut attempt_limit = limit;
        loop {
            let node = self.best().ok_or_else(|| Status::unavailable("there is no node"))?;
            match node.client.call(attempt_limit, |service| call(service, request.clone())).await {
                Err(status) if is_temporary(&status) => *self.last_error.lock() = describe(&status),
                answer => return answer,
            }
            node.record_failure();
            attempt_limit = (attempt_limit + limit / 2).min(limit * LIMIT_FACTOR_MAX);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Limits the time of work that uses [`Self::call_any`].
    pub(super) async fn within<T>(
        &self,
        limit: Duration,
        what: &str,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        self.last_error.lock().clear();
        if let Ok(outcome) = tokio::time::timeout(limit, work).await {
            return outcome;
        }
        match self.last_error.lock().as_str() {
            "" => bail!("{what} took more than {limit:?}"),
            error => bail!("{what} took more than {limit:?}; the last error was {error}"),
        }
    }
}

fn is_temporary(status: &Status) -> bool {
    let is_transport_error = status.source().is_some();
    is_transport_error
        || matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled)
}

pub(super) fn request_id() -> String {
    uuid::Uuid::now_v7().to_string()
}
