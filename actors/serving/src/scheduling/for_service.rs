//! The data other than tensors that a request carries through the queue if a remote service runs its version.

use std::sync::Arc;

use starling_engine::remote::CallerParts;

use crate::traceparent::Traceparent;

#[derive(Debug, Clone)]
pub(crate) struct RemoteCallContext {
    pub trace: Option<Traceparent>,
    pub parts: Arc<CallerParts>,
}

impl RemoteCallContext {
    /// Whether two requests can share a call.
    pub(crate) fn are_compatible(one: Option<&Self>, other: Option<&Self>) -> bool {
        one.map(|it| &it.parts) == other.map(|it| &it.parts)
    }
}
