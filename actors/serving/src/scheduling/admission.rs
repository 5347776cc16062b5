//! Admits requests while the node accepts work and has memory for them, and counts those in progress.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use prometheus::{IntCounter, IntGauge};
use starling_engine::InferError;
use starling_engine::error::Overload;
use starling_proto::inference::{InferTensorContents, ModelInferRequest};
use tokio::sync::Notify;

use crate::context::RequestContext;

/// Delay that a client refused for lack of memory should wait before it tries again. It allows time for large
/// requests to finish and release their memory.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(100);
/// Requests that are still being received may use all but `1 / SHARE_DIVISOR` of the memory. That share is
/// kept for complete requests, however many clients stop halfway.
const SHARE_DIVISOR: u64 = 4;

/// Admission control of the data plane.
#[derive(Debug)]
pub struct Admission {
    closed: AtomicBool,
    /// Number of admitted requests that have not ended.
    inside: IntGauge,
    max_bytes: u64,
    /// Memory that all permits together have reserved.
    bytes: AtomicU64,
    refused: IntCounter,
    /// Notified when a request ends after the admission was closed.
    request_ended: Notify,
}

/// An admitted request. Dropping it releases its memory.
#[derive(Debug)]
pub struct AdmissionPermit {
    admission: Arc<Admission>,
    bytes: u64,
    /// It belongs to an upstream call of a request that was alone.
    is_unlimited: bool,
}

/// Memory for a request that is still being received, released when this is dropped. The complete request is
/// admitted separately.
#[derive(Debug)]
pub struct ReceivePermit {
    admission: Arc<Admission>,
    bytes: u64,
}

impl AdmissionPermit {
    /// Whether no other request holds memory.
    pub(crate) fn is_alone(&self) -> bool {
        self.is_unlimited || self.admission.bytes.load(Ordering::Relaxed) == self.bytes
    }

    /// Reserves memory for the body that is passed together with the tensors, if there is one.
    pub(crate) fn reserve_body_memory(
        &mut self,
        facts: &starling_proto::peer::RunFacts,
    ) -> Result<(), InferError> {
        let Some(body) = &facts.body else { return Ok(()) };
        let header_bytes: usize = body.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
        self.grow((body.bytes.len() + header_bytes) as u64)
    }

    /// Reserves memory for values that are added to the request. If they do not fit next to the other requests,
    /// fails and releases the reservation.
    pub(crate) fn grow(&mut self, bytes: u64) -> Result<(), InferError> {
        let admission = &self.admission;
        let held_bytes = std::mem::take(&mut self.bytes);
        let max_bytes = if self.is_unlimited { u64::MAX } else { admission.max_bytes };
        if !admission.exchange(held_bytes, held_bytes + bytes, max_bytes) {
            return Err(admission.no_memory(bytes));
        }
        self.bytes = held_bytes + bytes;
        Ok(())
    }
}

impl ReceivePermit {
    /// Reserves `bytes` in place of the bytes reserved before. If they do not fit next to the other requests,
    /// fails and releases the reservation. A request that is alone always fits.
    pub fn keep(&mut self, bytes: u64) -> Result<(), InferError> {
        let admission = &self.admission;
        let held_bytes = std::mem::take(&mut self.bytes);
        // Shrinking always succeeds.
        let max_bytes = if bytes <= held_bytes {
            u64::MAX
        } else {
            admission.max_bytes - admission.max_bytes / SHARE_DIVISOR
        };
        if !admission.exchange(held_bytes, bytes, max_bytes) {
            return Err(admission.no_memory(bytes));
        }
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for ReceivePermit {
    fn drop(&mut self) {
        self.admission.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Admission {
    /// Starts open. `inside` shows the number of admitted requests; their contents may have `max_bytes`
    /// together. `refused` counts requests refused for lack of memory.
    pub fn new(inside: IntGauge, max_bytes: u64, refused: IntCounter) -> Self {
        let closed = AtomicBool::new(false);
        Self { closed, inside, max_bytes, bytes: AtomicU64::new(0), refused, request_ended: Notify::new() }
    }

    /// Admits a request, unless the node is shutting down or the contents of all admitted requests would
    /// become too large. A request that is alone is never too large.
    pub fn enter(self: &Arc<Self>, request: &ModelInferRequest) -> Result<AdmissionPermit, InferError> {
        // The request is counted before the check, so that a caller who closes the admission and then counts
        // misses none.
        self.inside.inc();
        let mut admitted = AdmissionPermit { admission: Arc::clone(self), bytes: 0, is_unlimited: false };
        if self.is_closed() {
            return Err(InferError::Unavailable("node is shutting down; ask another node".to_owned()));
        }
        let bytes = content_bytes(request);
        if !self.exchange(0, bytes, self.max_bytes) {
            return Err(self.no_memory(bytes));
        }
        admitted.bytes = bytes;
        Ok(admitted)
    }

    /// Like [`Self::enter`], but an upstream call is part of a request that is admitted already and has its tensors.
    pub(crate) fn enter_as(
        self: &Arc<Self>,
        request: &ModelInferRequest,
        context: &RequestContext<'_>,
    ) -> Result<AdmissionPermit, InferError> {
        let Some(downstream) = &context.downstream else { return self.enter(request) };
        self.inside.inc();
        Ok(AdmissionPermit { admission: Arc::clone(self), bytes: 0, is_unlimited: downstream.is_alone })
    }

    /// Starts the reservation for a request that a client has begun to send. Nothing is reserved yet.
    pub fn begin(self: &Arc<Self>) -> ReceivePermit {
        ReceivePermit { admission: Arc::clone(self), bytes: 0 }
    }

    /// Always releases `held_bytes`. Then reserves `bytes` and returns true, if the total stays within `max_bytes`
    /// or no other request holds memory. This is one atomic step: if two requests arrive together and only one fits,
    /// only one is refused.
    fn exchange(&self, held_bytes: u64, bytes: u64, max_bytes: u64) -> bool {
        let fits = |others: u64| others == 0 || others.saturating_add(bytes) <= max_bytes;
        let total = self.bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, |total| {
            let others = total - held_bytes;
            Some(if fits(others) { others + bytes } else { others })
        });
        // The closure never returns `None`, so both variants hold the previous value.
        let (Ok(total) | Err(total)) = total;
        fits(total - held_bytes)
    }

    fn no_memory(&self, bytes: u64) -> InferError {
        self.refused.inc();
        let text = format!(
            "the requests inside this node may have {} bytes together (config key `max_request_bytes_in_flight`), and there is no capacity for {bytes} more; try again later",
            self.max_bytes
        );
        InferError::Overloaded { reason: Overload::Memory, text, retry_after: RETRY_AFTER }
    }

    /// Whether the node has stopped accepting requests.
    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }

    /// Number of admitted requests.
    pub fn inside(&self) -> usize {
        usize::try_from(self.inside.get()).unwrap_or(0)
    }

    /// Refuses new requests from now on. Admitted requests may finish.
    pub fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
    }

    /// Returns true once no request is left inside, or false after `timeout`.
    pub async fn wait_until_empty(&self, timeout: Duration) -> bool {
        let empty = async {
            loop {
                let request_ended = self.request_ended.notified();
                tokio::pin!(request_ended);
                request_ended.as_mut().enable();
                if self.inside() == 0 {
                    return;
                }
                request_ended.await;
            }
        };
        tokio::time::timeout(timeout, empty).await.is_ok()
    }
}

impl Drop for AdmissionPermit {
    fn drop(&mut self) {
        self.admission.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.admission.inside.dec();
        if self.admission.is_closed() {
            self.admission.request_ended.notify_waiters();
        }
    }
}

/// Size of the tensors and of the id, which is kept until the response repeats it. Names and parameters are
/// not counted.
pub(crate) fn content_bytes(request: &ModelInferRequest) -> u64 {
    let raw: usize = request.raw_input_contents.iter().map(bytes::Bytes::len).sum();
    let typed = request.inputs.iter().filter_map(|input| input.contents.as_ref()).map(typed_bytes);
    (raw + typed.sum::<usize>() + request.id.len()) as u64
}

fn typed_bytes(contents: &InferTensorContents) -> usize {
    contents.bool_contents.len()
        + size_of_val(contents.int_contents.as_slice())
        + size_of_val(contents.int64_contents.as_slice())
        + size_of_val(contents.uint_contents.as_slice())
        + size_of_val(contents.uint64_contents.as_slice())
        + size_of_val(contents.fp32_contents.as_slice())
        + size_of_val(contents.fp64_contents.as_slice())
        + contents
            .bytes_contents
            .iter()
            .map(|element| element.len() + size_of::<bytes::Bytes>())
            .sum::<usize>()
}

#[cfg(test)]
mod tests {
    use starling_proto::inference::model_infer_request::InferInputTensor;

    use super::*;

    fn admission() -> Arc<Admission> {
        let inside = IntGauge::new("inside", "for a test").unwrap();
        let refused = IntCounter::new("refused", "for a test").unwrap();
        Arc::new(Admission::new(inside, 100, refused))
    }

    fn from_bytes(raw: usize, typed: usize) -> ModelInferRequest {
        let contents = InferTensorContents { fp32_contents: vec![0.0; typed / 4], ..Default::default() };
        let input = InferInputTensor { contents: Some(contents), ..Default::default() };
        ModelInferRequest {
            inputs: vec![input],
            raw_input_contents: vec![vec![0; raw].into()],
            ..Default::default()
        }
    }

    #[test]
    fn those_inside_have_so_many_bytes_together_and_no_more() {
        let admission = admission();
        let first = admission.enter(&from_bytes(60, 0)).unwrap();
        let _second = admission.enter(&from_bytes(0, 40)).unwrap();
        let refused = admission.enter(&from_bytes(1, 0)).unwrap_err();
        assert!(
            matches!(&refused, InferError::Overloaded { reason: Overload::Memory, text, .. }
                if text.contains("100 bytes") && text.contains("max_request_bytes_in_flight")),
            "{refused}"
        );
        assert_eq!((admission.inside(), admission.refused.get()), (2, 1));
        drop(first);
        admission.enter(&from_bytes(60, 0)).expect("there is room again");
    }

    #[test]
    fn one_that_is_alone_is_never_too_large() {
        let admission = admission();
        let large = admission.enter(&from_bytes(1_000, 0)).unwrap();
        assert!(admission.enter(&from_bytes(1, 0)).is_err());
        assert!(admission.enter(&from_bytes(0, 0)).is_err());
        drop(large);
        assert!(admission.enter(&from_bytes(0, 0)).is_ok());
    }

    #[test]
    fn the_received_bytes_of_a_request_count_until_it_is_admitted() {
        let admission = admission();
        let mut arriving = admission.begin();
        arriving.keep(60).unwrap();
        assert!(admission.enter(&from_bytes(41, 0)).is_err());
        let _inside = admission.enter(&from_bytes(10, 0)).unwrap();
        drop(arriving);
        let _all = admission.enter(&from_bytes(90, 0)).expect("nothing of it counts twice");
    }

    #[test]
    fn partial_requests_leave_capacity_for_complete_ones() {
        let admission = admission();
        let mut halves = [admission.begin(), admission.begin()];
        halves[0].keep(40).unwrap();
        halves[1].keep(35).unwrap();
        let refused = halves[1].keep(36).unwrap_err();
        assert!(matches!(refused, InferError::Overloaded { reason: Overload::Memory, .. }), "{refused}");
        let mut third = admission.begin();
        third.keep(35).expect("the room of the refused is free, although it is still there");
        let _all = admission.enter(&from_bytes(25, 0)).expect("a quarter of the room is left");
        third.keep(34).expect("less than before always fits");
        assert_eq!(admission.refused.get(), 1);
    }

    #[test]
    fn concurrent_requests_are_refused_only_as_far_as_they_exceed_the_capacity() {
        let admission = admission();
        let together = std::sync::Barrier::new(4);
        for _ in 0..200 {
            let refused = std::thread::scope(|scope| {
                let comes = || {
                    let mut arriving = admission.begin();
                    together.wait();
                    let refused = arriving.keep(25).is_err();
                    together.wait();
                    refused
                };
                let all = [(); 4].map(|()| scope.spawn(comes));
                all.into_iter().map(|one| one.join().unwrap()).filter(|refused| *refused).count()
            });
            assert_eq!(refused, 1);
        }
        assert_eq!(admission.bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn a_request_that_is_alone_may_come_however_large_it_is() {
        let admission = admission();
        let mut large = admission.begin();
        large.keep(50).unwrap();
        large.keep(1_000).unwrap();
        drop(large);
        assert_eq!(admission.bytes.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn closed_admission_refuses_new_requests_and_waits_for_those_in_flight() {
        let admission = admission();
        let inside = admission.enter(&from_bytes(0, 0)).unwrap();
        admission.close();
        assert!(matches!(admission.enter(&from_bytes(0, 0)), Err(InferError::Unavailable(_))));
        assert_eq!(admission.inside(), 1);
        let waiting = tokio::spawn({
            let admission = Arc::clone(&admission);
            async move { admission.wait_until_empty(Duration::from_secs(30)).await }
        });
        tokio::task::yield_now().await;
        drop(inside);
        assert!(waiting.await.unwrap());
    }

    #[tokio::test]
    async fn waiting_for_those_inside_is_bounded() {
        let admission = admission();
        let _inside = admission.enter(&from_bytes(0, 0)).unwrap();
        admission.close();
        assert!(!admission.wait_until_empty(Duration::from_millis(10)).await);
    }
}
